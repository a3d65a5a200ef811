//! The entries of the Raft log. [`CommandKind`] is released and gains no variant, so a new command is
//! a [`TableChange`].

use std::collections::BTreeMap;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};

use super::{Command, CommandKind, SyncInstances1};
use crate::catalog::{HostAddresses, InstanceAttributes};
use crate::feature::Feature;
use crate::kv::{KvChange, KvVerb};
use crate::name::{InstanceId, NodeName, RequestId, SiteName};
use crate::sso::SsoChange;
use crate::time::UnixMillis;
use crate::trust::{Permission, Principal, SealedKey, permits};

/// An entry of the Raft log. It is encoded as the bare command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
#[non_exhaustive]
pub enum LogEntry {
    /// A command of feature levels 1 to 4.
    Command(Command),
    /// A later command.
    Table(TableCommand),
}

impl LogEntry {
    /// Returns the feature level that every server must support before this may enter the log.
    pub fn level(&self) -> u32 {
        match self {
            Self::Command(command) => command.kind.level(),
            Self::Table(command) => command.change.feature().level(),
        }
    }

    /// Returns the principal that requested the action, and the leader's timestamp.
    pub fn author(&self) -> (&Principal, UnixMillis) {
        match self {
            Self::Command(Command { by, at, .. }) | Self::Table(TableCommand { by, at, .. }) => {
                (by, *at)
            }
        }
    }

    /// Sets the leader's timestamp.
    pub fn set_time(&mut self, now: UnixMillis) {
        match self {
            Self::Command(Command { at, .. }) | Self::Table(TableCommand { at, .. }) => *at = now,
        }
    }
}

impl<'de> Deserialize<'de> for LogEntry {
    /// An untagged enum would buffer the whole entry, and lose the cause of an error.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields, rename = "LogEntry")]
        struct Fields {
            at: UnixMillis,
            by: Principal,
            kind: Option<CommandKind>,
            request: Option<RequestId>,
            change: Option<TableChange>,
        }
        match Fields::deserialize(deserializer)? {
            Fields { at, by, kind: Some(kind), request: None, change: None } => {
                Ok(Self::Command(Command { at, by, kind }))
            }
            Fields { at, by, kind: None, request, change: Some(change) } => {
                Ok(Self::Table(TableCommand { at, by, request, change }))
            }
            Fields { .. } => Err(D::Error::custom("expected either a kind or a change")),
        }
    }
}

/// A change to a replicated table, with its principal and the leader's timestamp.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct TableCommand {
    /// The leader's timestamp.
    pub at: UnixMillis,
    /// The principal that requested the change.
    pub by: Principal,
    /// The ID of the API request, for the audit log.
    pub request: Option<RequestId>,
    /// The change.
    pub change: TableChange,
}

/// A change to a replicated table.
///
/// A payload may gain a field that is omitted while it is unset. `feature` must then return a new
/// feature whenever that field is set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub enum TableChange {
    /// Adds, updates and removes a node's instances together with their attributes.
    SyncInstances(InstanceSync),
    /// Deletes the login keys of a site. Its gateways create new ones, and all sessions end.
    RotateLoginKeys(SiteName),
    /// Replaces sealed values with the same values under another key-encryption key.
    Reseal(Reseal),
    /// Deletes usage totals.
    PurgeUsage(crate::usage::UsagePurge),
    /// Changes keys or sessions of the KV store.
    Kv(crate::kv::KvCommand),
    /// Stores the chain from a root to an upstream CA.
    SetUpstreamChain(Box<crate::upstream_ca::UpstreamChain>),
    /// Changes auth methods or their sessions.
    Sso(SsoChange),
    /// Changes the peer with this name.
    Peer(crate::name::Datacenter, crate::peering::PeerChange),
    /// Ends a user's sessions at a site of a gateway that the proposing node hosts.
    LogOut(crate::secret::Logout),
    /// Stores what the peer with this name has used of shared quotas.
    PeerUsage(crate::name::Datacenter, crate::usage::QuotaReply),
    /// Changes a node without an agent.
    Agentless(Box<crate::consul::agentless::AgentlessChange>),
    /// Changes the keys that sign JWT-SVIDs.
    JwtKeys(crate::jwt_issuer::JwtKeyChange),
    /// Changes the addresses of a host.
    Addresses(AddressChange),
    /// Changes the plans of adopted hosts.
    Adoption(crate::adoption::AdoptionChange),
    /// Starts a release.
    StartRelease(crate::rollout::ReleaseStart),
}

/// See [`TableChange::Addresses`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub enum AddressChange {
    /// Replaces the addresses that the proposing node claims.
    Report(NodeName, HostAddresses),
    /// Lets callers connect to the addresses of a removed node again.
    Release(NodeName),
}

/// What a table tells the proposer of a change besides the outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub enum TableReply {
    /// The result of [`TableChange::Kv`].
    Kv(crate::kv::KvReply),
}

impl TableChange {
    /// Returns the entry by which `by` proposes this change. The leader sets its time.
    pub fn proposed_by(self, by: Principal, request: Option<RequestId>) -> LogEntry {
        LogEntry::Table(TableCommand { at: UnixMillis::default(), by, request, change: self })
    }

    /// Returns the newest feature that the change uses.
    pub fn feature(&self) -> Feature {
        match self {
            Self::SyncInstances(sync) => {
                let features = sync.attributes.values().map(InstanceAttributes::feature);
                Feature::newest(features).unwrap_or(Feature::InstanceAttributes)
            }
            Self::RotateLoginKeys(_) => Feature::LastingWithdrawals,
            Self::Reseal(_) => Feature::KekRotation,
            Self::PurgeUsage(_) => Feature::LedgerShares,
            Self::Kv(command) => match &command.change {
                KvChange::Txn(ops) if ops.iter().any(|op| op.verb == KvVerb::GetOrEmpty) => {
                    Feature::KvGetOrEmpty
                }
                _ => Feature::KvStore,
            },
            Self::JwtKeys(_) => Feature::WorkloadJwts,
            Self::Agentless(_) => Feature::AgentlessNodes,
            Self::Addresses(_) => Feature::Transparency,
            Self::Adoption(_) => Feature::Adoption,
            Self::StartRelease(_) => Feature::Releases,
            Self::SetUpstreamChain(_) => Feature::UpstreamCa,
            Self::Sso(change) => change.feature(),
            Self::LogOut(_) => Feature::ReportedLogouts,
            Self::Peer(_, change) => change.feature(),
            Self::PeerUsage(..) => Feature::PeerUsers,
        }
    }

    /// Checks the permissions that do not depend on the state. The table checks the others.
    pub(crate) fn is_permitted(&self, by: &Principal) -> bool {
        match self {
            Self::RotateLoginKeys(_) | Self::StartRelease(_) => {
                permits(by, Permission::WritePolicy)
            }
            Self::Reseal(_) | Self::PurgeUsage(_) => permits(by, Permission::Admin),
            Self::SetUpstreamChain(_) | Self::JwtKeys(_) => {
                matches!(by, Principal::Server(_)) || permits(by, Permission::Admin)
            }
            Self::Peer(_, change) if change.is_by_admin() => permits(by, Permission::Admin),
            Self::Peer(..) | Self::PeerUsage(..) => matches!(by, Principal::Server(_)),
            Self::Sso(SsoChange::StartSession(..)) => matches!(by, Principal::Server(_)),
            Self::Sso(SsoChange::SignOut) => matches!(by, Principal::Token { .. }),
            Self::Sso(
                SsoChange::SetMethod(..)
                | SsoChange::DeleteMethod(_)
                | SsoChange::Revoke(_)
                | SsoChange::MakeLasting(_),
            ) => permits(by, Permission::Admin),
            Self::LogOut(_) | Self::Agentless(_) => matches!(by, Principal::Node(_)),
            Self::Kv(_) => {
                matches!(by, Principal::Node(_) | Principal::Server(_))
                    || permits(by, Permission::WritePolicy)
            }
            Self::Addresses(AddressChange::Release(_)) | Self::Adoption(_) => {
                permits(by, Permission::Admin)
            }
            Self::Addresses(AddressChange::Report(node, _)) => {
                matches!(by, Principal::Node(own) if own == node)
            }
            Self::SyncInstances(sync) => {
                matches!(by, Principal::Node(node) if *node == sync.instances.node)
            }
        }
    }
}

/// See [`TableChange::SyncInstances`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct InstanceSync {
    /// The instances.
    pub instances: SyncInstances1,
    /// The attributes of those in `instances.upsert` that have any.
    pub attributes: BTreeMap<InstanceId, InstanceAttributes>,
}

impl InstanceSync {
    /// Creates the payload.
    pub fn new(
        instances: SyncInstances1, attributes: BTreeMap<InstanceId, InstanceAttributes>,
    ) -> Self {
        Self { instances, attributes }
    }
}

/// See [`TableChange::Reseal`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reseal {
    /// The ID of the new key, for the audit log.
    pub(crate) key: String,
    /// The start of each old value, and the new value. One that has since changed is left alone.
    pub(crate) values: Vec<(SealedKey, SealedKey)>,
}

impl Reseal {
    /// Creates a change to the key with the ID `key`, which replaces nothing yet.
    pub fn new(key: String) -> Self {
        Self { key, values: Vec::new() }
    }

    /// Adds the replacement of `old`.
    pub fn push(&mut self, old: &SealedKey, new: SealedKey) {
        self.values.push((SealedKey(Self::start_of(old).to_vec()), new));
    }

    /// Returns the bytes that identify `sealed`. They include its random nonce.
    pub(crate) fn start_of(sealed: &SealedKey) -> &[u8] {
        sealed.0.get(..32).unwrap_or(&sealed.0)
    }
}
