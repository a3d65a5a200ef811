//! The commands in the Raft log, which is the source of truth for all replicated state.
//!
//! [`CommandKind`] holds the commands up to feature level 4. It is released, so neither it nor its
//! payloads gain anything; later commands are a [`TableChange`]. A command is proposed only after
//! every voter reports a feature level that supports it. Decoding is strict, and a command that
//! cannot be decoded stops the server.

mod entry;
mod groups;
mod outcome;
mod scale;
mod secrets;
mod sources;
mod usage;

use std::collections::BTreeMap;

pub use entry::{
    AddressChange, InstanceSync, LogEntry, Reseal, TableChange, TableCommand, TableReply,
};
pub use groups::GroupChange1;
pub use outcome::{Outcome, Rejected};
pub use scale::ScaleChange1;
pub use secrets::SecretChange1;
use serde::{Deserialize, Serialize};
pub use sources::{SourceReport, SourceResult, SyncSources1};
pub use usage::UsageChange1;

#[doc(hidden)]
pub use crate::catalog::HealthChange;
use crate::catalog::{InstanceSpec, KeyHash, Liveness, NodePolicy};
use crate::feature::Feature;
use crate::identity::TrustDomain;
use crate::name::{Datacenter, InstanceId, NodeName, RequestId, ServerName, TokenId, ZoneName};
use crate::policy::{AccessMode, PolicyFile};
use crate::query::TapFilter;
pub use crate::replicated::ServerRecord;
use crate::rollout::RolloutChange1;
use crate::rotation::{CrossCert, MissingNodes, Scope};
use crate::time::UnixMillis;
use crate::trust::{self, CertAuthority, Login, Principal, Revocation, SealedKey, Token};

/// The highest feature level that this release supports.
pub const FEATURE_LEVEL: u32 = crate::feature::FEATURE_LEVEL;

/// A Raft log entry: an action, its principal and the proposer's timestamp.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Command {
    /// The leader's timestamp. `apply` never moves the state's clock backwards.
    pub at: UnixMillis,
    /// The principal that requested the action.
    pub by: Principal,
    /// The action.
    pub kind: CommandKind,
}

/// The versioned action of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum CommandKind {
    /// Initializes the mesh. It must be the first command and is rejected afterwards.
    InitMesh1(Box<InitMesh1>),
    /// Stores a new token.
    CreateToken1(Token),
    /// Deletes a token.
    DeleteToken1(TokenId),
    /// Enrolls a node and consumes its join token.
    EnrolNode1(EnrolNode1),
    /// Enrolls a server and consumes its join token. Raft manages membership separately.
    EnrolServer1(EnrolServer1),
    /// Removes a server.
    RemoveServer1(ServerName),
    /// Sets the address of a node's agent.
    SetNodeAddress1(SetNodeAddress1),
    /// Sets the services that a node may host, and removes instances that are no longer allowed.
    SetNodePolicy1 {
        /// The node.
        node: NodeName,
        /// The node's new policy.
        policy: NodePolicy,
    },
    /// Removes a node and its instances, and revokes its key.
    RemoveNode1(NodeName),
    /// Drains a node, or returns it to service.
    DrainNode1(DrainNode1),
    /// Marks suspect nodes as gone.
    AcceptLoss1(AcceptLoss1),
    /// Removes the instances of nodes that have long been unreachable, and optionally the nodes
    /// too.
    ForgetNodes1(ForgetNodes1),
    /// Adds, updates and removes a node's instances.
    SyncInstances1(SyncInstances1),
    /// Updates only the health of instances.
    SetHealth1(SetHealth1),
    /// Records leases that expired or recovered, and coarse last-seen times.
    SetLiveness1(SetLiveness1),
    /// Applies policy files as a new version.
    ApplyPolicy1(ApplyPolicy1),
    /// Adds to the deny list.
    Revoke1(Revocation),
    /// Replaces the whole state with a backup, in a higher epoch.
    Restore1(Restore1),
    /// Sets the feature level that all servers support.
    SetFeatureLevel1(u32),
    /// Records a server's feature level after its software changed.
    SetServerLevel1(SetServerLevel1),
    /// Starts a CA rotation.
    StageCa1(Box<StageCa1>),
    /// Advances or aborts the rotation.
    StepCa1(StepCa1),
    /// Stores a root key and its CSR until an external CA has signed it.
    RequestAnchor1(AnchorRequest1),
    /// Enrolls a server under the name of one that lost its disk. It gets a new ID, and the old key
    /// is revoked.
    ReplaceServer1(ReplaceServer1),
    /// Records that an operator exchanged a token for a certificate.
    LogIn1(Login),
    /// Confirms or rolls back the policy version that is pending confirmation.
    EndTrial1(EndTrial1),
    /// Wraps another command with the ID of its API request, for the audit log.
    Asked1(Box<Asked1>),
    /// Records a tap in the audit log. It changes no other state.
    Tap1(Box<Tap1>),
    /// Records a denied tap in the audit log. It changes no other state.
    TapDenied1(TapDenied1),
    /// Sets the default handling of requests that no rule allows.
    SetAccess1 {
        /// The new mode.
        mode: AccessMode,
    },
    /// Like `RemoveNode1`, but proposed by the node itself.
    LeaveNode1(NodeName),
    /// Records in the audit log that agents evaluate a candidate policy on live requests. It
    /// changes no other state.
    WatchPolicy1 {
        /// The services whose requests are evaluated.
        services: Vec<crate::name::ServiceName>,
        /// The duration.
        seconds: u64,
    },
    /// Records in the audit log that an agent is asked to start or end the maintenance of an
    /// instance. It changes no other state, because the agent owns that setting.
    RequestMaintenance1 {
        /// The instance's node.
        node: NodeName,
        /// The instance.
        instance: InstanceId,
        /// A human-readable reason. `None` ends the maintenance.
        reason: Option<String>,
    },
    /// Changes the secrets, API keys or revoked users of a service.
    ChangeSecrets1(Box<SecretChange1>),
    /// Changes a rollout, or the gates of an unconfirmed policy version.
    ChangeRollout1(Box<RolloutChange1>),
    /// Like `Restore1`, for a backup that has state extensions.
    Restore2(Box<Restore2>),
    /// Adds usage records to the ledger, or grants more of a quota.
    ChangeUsage1(Box<UsageChange1>),
    /// Changes or records the scaling of a service.
    ChangeScale1(crate::name::ServiceName, ScaleChange1),
    /// Changes a host group.
    ChangeGroup1(crate::name::GroupName, Box<GroupChange1>),
    /// Stores what a node has read from registry sources.
    SyncSources1(SyncSources1),
}

impl CommandKind {
    /// Returns the feature level that every server must support before this command may enter the
    /// log.
    pub fn level(&self) -> u32 {
        self.feature().level()
    }

    /// Returns the newest feature that the command uses.
    pub fn feature(&self) -> Feature {
        let newest = |features: &[Feature]| {
            Feature::newest(features.iter().copied()).unwrap_or(Feature::Catalog)
        };
        match self {
            Self::InitMesh1(_)
            | Self::CreateToken1(_)
            | Self::DeleteToken1(_)
            | Self::EnrolNode1(_)
            | Self::EnrolServer1(_)
            | Self::RemoveServer1(_)
            | Self::SetNodeAddress1(_)
            | Self::SetNodePolicy1 { .. }
            | Self::RemoveNode1(_)
            | Self::SyncInstances1(_)
            | Self::SetHealth1(_)
            | Self::SetLiveness1(_)
            | Self::Revoke1(_)
            | Self::SetFeatureLevel1(_)
            | Self::SetServerLevel1(_) => Feature::Catalog,
            Self::ApplyPolicy1(apply) => {
                let confirmation = apply.confirm_ms.map(|_| Feature::PolicyHistory);
                let features = apply.files.iter().map(PolicyFile::feature).chain(confirmation);
                newest(&Vec::from_iter(features))
            }
            Self::Restore1(restore) => restore.state.feature(),
            Self::Restore2(restore) => {
                newest(&[restore.core.state.feature(), restore.extensions.feature()])
            }
            Self::Asked1(wrapper) => newest(&[Feature::RequestIds, wrapper.kind.feature()]),
            Self::StageCa1(_) | Self::StepCa1(_) | Self::RequestAnchor1(_) => Feature::CaRotation,
            Self::ReplaceServer1(_) => Feature::ServerReplacement,
            Self::LogIn1(_) => Feature::OperatorLogins,
            Self::EndTrial1(_) => Feature::PolicyHistory,
            Self::Tap1(_) | Self::TapDenied1(_) => Feature::Taps,
            Self::DrainNode1(_) | Self::AcceptLoss1(_) | Self::ForgetNodes1(_) => {
                Feature::NodeLifecycle
            }
            Self::SetAccess1 { .. } => Feature::AccessMode,
            Self::LeaveNode1(_) => Feature::NodeLeave,
            Self::WatchPolicy1 { .. } => Feature::Recording,
            Self::RequestMaintenance1 { .. } => Feature::RemoteMaintenance,
            Self::ChangeRollout1(_) => Feature::Rollouts,
            Self::ChangeSecrets1(_) => Feature::Secrets,
            Self::ChangeUsage1(_) => Feature::Metering,
            Self::ChangeGroup1(..) => Feature::HostGroups,
            Self::ChangeScale1(..) => Feature::Scaling,
            Self::SyncSources1(_) => Feature::RegistrySources,
        }
    }
}

/// Returns whether an authenticated principal may propose this kind of command. `apply` repeats the
/// check on every replica, so that a bug in one API handler cannot bypass it.
pub fn may_propose(principal: &Principal, kind: &CommandKind) -> bool {
    use trust::Permission::{Admin, Public, Tokens, WritePolicy};
    let is_own_node = |node: &NodeName| matches!(principal, Principal::Node(n) if n == node);
    let is_server = matches!(principal, Principal::Server(_));
    match kind {
        CommandKind::InitMesh1(_)
        | CommandKind::SetLiveness1(_)
        | CommandKind::SetFeatureLevel1(_) => is_server,
        CommandKind::SetServerLevel1(set) => {
            matches!(principal, Principal::Server(name) if *name == set.server)
        }
        CommandKind::EnrolNode1(_)
        | CommandKind::EnrolServer1(_)
        | CommandKind::ReplaceServer1(_) => trust::permits(principal, Public),
        CommandKind::CreateToken1(_) => trust::permits(principal, Tokens),
        CommandKind::DeleteToken1(_)
        | CommandKind::SetNodePolicy1 { .. }
        | CommandKind::RemoveNode1(_)
        | CommandKind::Revoke1(_)
        | CommandKind::Restore1(_)
        | CommandKind::Restore2(_) => trust::permits(principal, Admin),
        CommandKind::DrainNode1(_)
        | CommandKind::AcceptLoss1(_)
        | CommandKind::RequestMaintenance1 { .. }
        | CommandKind::SetAccess1 { .. } => trust::permits(principal, Admin),
        CommandKind::RemoveServer1(_) | CommandKind::StageCa1(_) | CommandKind::ForgetNodes1(_) => {
            is_server || trust::permits(principal, Admin)
        }
        CommandKind::StepCa1(step) => match step.step {
            // An admin can force these steps instead of waiting.
            CaStep::Acknowledge { .. } | CaStep::Retire => {
                is_server || trust::permits(principal, Admin)
            }
            CaStep::Activate | CaStep::Forget => is_server,
            CaStep::Abort => trust::permits(principal, Admin),
        },
        CommandKind::RequestAnchor1(_) => trust::permits(principal, Admin),
        CommandKind::LogIn1(login) => {
            trust::permits(principal, trust::Permission::Login)
                && matches!(principal, Principal::Token { id, role }
                    if *id == login.token && *role == login.role)
        }
        CommandKind::EndTrial1(_) => is_server || trust::permits(principal, WritePolicy),
        CommandKind::Tap1(tap) => {
            trust::permits(principal, trust::Permission::Tap)
                && trust::may_write(principal, &tap.filter.service)
        }
        CommandKind::WatchPolicy1 { services, .. } => {
            trust::permits(principal, WritePolicy)
                && services.iter().all(|service| trust::may_write(principal, service))
        }
        CommandKind::TapDenied1(_) => principal.role().is_some(),
        CommandKind::Asked1(wrapper) => match &wrapper.kind {
            CommandKind::Asked1(_) => false,
            kind => may_propose(principal, kind),
        },
        CommandKind::ChangeRollout1(change) => match &**change {
            RolloutChange1::Act { service, .. } => {
                is_server || trust::may_write(principal, service)
            }
            RolloutChange1::GateTrial(_) => trust::permits(principal, WritePolicy),
            RolloutChange1::FailTrial { .. } => is_server,
        },
        CommandKind::ChangeUsage1(change) => change.is_permitted(principal),
        CommandKind::ChangeSecrets1(change) => change.is_permitted(principal),
        CommandKind::ChangeScale1(service, change) => change.is_permitted(principal, service),
        CommandKind::ChangeGroup1(_, change) => change.is_permitted(principal),
        CommandKind::LeaveNode1(node) => is_own_node(node),
        CommandKind::SyncSources1(sync) => is_own_node(&sync.node),
        CommandKind::SetNodeAddress1(set) => is_own_node(&set.node),
        CommandKind::SyncInstances1(sync) => is_own_node(&sync.node),
        CommandKind::SetHealth1(set) => is_own_node(&set.node) || is_server,
        CommandKind::ApplyPolicy1(apply) => {
            let services = || apply.files.iter().flat_map(|f| &f.objects);
            trust::permits(principal, WritePolicy)
                && services().all(|o| trust::may_write_object(principal, o))
        }
    }
}

/// See [`CommandKind::InitMesh1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InitMesh1 {
    /// The trust domain, which can never be changed.
    pub trust_domain: TrustDomain,
    /// The datacenter, which can never be changed.
    pub datacenter: Datacenter,
    /// The default handling of requests that no rule allows.
    pub access: AccessMode,
    /// The CA, with sealed keys.
    pub ca: CertAuthority,
    /// The first admin token.
    pub token: Token,
    /// The first server.
    pub server: ServerRecord,
}

/// The payload of `CommandKind::Restore1`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Restore1 {
    /// The new epoch, which is higher than any seen before.
    pub epoch: u64,
    /// The backup.
    pub state: Box<crate::replicated::MeshState>,
}

/// See [`CommandKind::Restore2`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Restore2 {
    /// The new epoch, and the backup's catalog, policy and trust.
    pub core: Restore1,
    /// The rest of the backup.
    pub extensions: crate::replicated::StateExtensions,
}

/// The payload of `CommandKind::EnrolServer1`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EnrolServer1 {
    /// The join token.
    pub token: TokenId,
    /// SHA-256 of the secret presented.
    pub secret: KeyHash,
    /// The requested server name.
    pub name: ServerName,
    /// See [`ServerRecord::api_address`].
    pub api_address: String,
    /// See [`ServerRecord::raft_address`].
    pub raft_address: String,
    /// SHA-256 of the server's public key.
    pub key: KeyHash,
    /// The highest feature level that it supports.
    pub feature_level: u32,
}

/// The payload of `CommandKind::ReplaceServer1`. Requires feature level 2.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplaceServer1 {
    /// The new server, with a token that was issued for exactly this name.
    pub enrol: EnrolServer1,
    /// The Raft ID that currently has the name. It prevents two new servers from replacing each
    /// other.
    pub replaces: u64,
}

/// See [`CommandKind::SetServerLevel1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetServerLevel1 {
    /// The server.
    pub server: ServerName,
    /// The highest feature level that the server supports.
    pub level: u32,
}

/// The payload of `CommandKind::EnrolNode1`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EnrolNode1 {
    /// The join token.
    pub token: TokenId,
    /// SHA-256 of the secret presented.
    pub secret: KeyHash,
    /// The requested node name.
    pub node: NodeName,
    /// SHA-256 of the node's public key.
    pub key: KeyHash,
    /// The address of the node's agent.
    pub address: std::net::IpAddr,
    /// The agent's inbound port.
    pub port: u16,
}

/// See [`CommandKind::SetNodeAddress1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetNodeAddress1 {
    /// The node.
    pub node: NodeName,
    /// The address of the node's agent.
    pub address: std::net::IpAddr,
    /// The agent's inbound port.
    pub port: u16,
    /// The zone that the agent reports.
    pub zone: Option<ZoneName>,
}

/// See [`CommandKind::SetLiveness1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetLiveness1 {
    /// The new liveness by node. Unknown nodes are ignored.
    pub nodes: BTreeMap<NodeName, Liveness>,
    /// Coarse last-seen times, by node; unknown ones are ignored.
    pub seen: BTreeMap<NodeName, UnixMillis>,
}

/// See [`CommandKind::DrainNode1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrainNode1 {
    /// The node.
    pub node: NodeName,
    /// A human-readable reason for the drain. `None` returns the node to service.
    pub reason: Option<String>,
}

/// See [`CommandKind::AcceptLoss1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AcceptLoss1 {
    /// The nodes to mark as gone. Unknown nodes and nodes that are not suspect are skipped.
    pub nodes: Vec<NodeName>,
}

/// See [`CommandKind::ForgetNodes1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForgetNodes1 {
    /// The nodes to prune. A node is skipped if it is unknown, is not gone, or was seen after
    /// `seen_until`.
    pub nodes: Vec<NodeName>,
    /// The cutoff for a node's last-seen time.
    pub seen_until: UnixMillis,
    /// Whether to remove the enrollment too, so that the nodes must join again.
    pub enrolment: bool,
}

/// The payload of `CommandKind::SyncInstances1`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SyncInstances1 {
    /// The node.
    pub node: NodeName,
    /// Instances to add or update.
    pub upsert: Vec<InstanceSpec>,
    /// Instances to remove. Unknown ones are ignored.
    pub remove: Vec<InstanceId>,
}

/// The payload of `CommandKind::SetHealth1`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetHealth1 {
    /// The node.
    pub node: NodeName,
    /// The changes by instance. Unknown instances are ignored.
    pub changes: BTreeMap<InstanceId, HealthChange>,
}

/// See [`CommandKind::ApplyPolicy1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApplyPolicy1 {
    /// If set, the command is rejected unless this is the active version.
    pub expected: Option<u64>,
    /// Files to add. Each replaces any file of the same name.
    pub files: Vec<PolicyFile>,
    /// Files to remove.
    pub remove: Vec<String>,
    /// A description of the change.
    pub message: String,
    /// Rolls the version back after this many milliseconds unless it is confirmed. Requires feature
    /// level 2.
    pub confirm_ms: Option<u64>,
}

/// See [`CommandKind::EndTrial1`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndTrial1 {
    /// The version that is pending confirmation.
    pub version: u64,
    /// Whether to keep the version. If false, it is rolled back.
    pub keep: bool,
}

/// See [`CommandKind::StageCa1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StageCa1 {
    /// The rotation number, one higher than that of the previous rotation.
    pub number: u64,
    /// Whether the root or only the intermediates are replaced.
    pub scope: Scope,
    /// The new CA.
    pub next: CertAuthority,
    /// The cross-signed certificates. See `Rotation::crosses`.
    pub crosses: Vec<CrossCert>,
    /// The keys of the active issuers, if the CA may be compromised. They are revoked, and the new
    /// CA becomes active immediately. Empty for a normal rotation.
    pub compromised: Vec<KeyHash>,
}

/// See [`CommandKind::StepCa1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StepCa1 {
    /// The number of the rotation.
    pub number: u64,
    /// The step to take.
    pub step: CaStep,
}

/// A step of a CA rotation. The `rotation` module describes the phases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum CaStep {
    /// From staged to acknowledged.
    Acknowledge {
        /// The nodes that had not acknowledged.
        missing: MissingNodes,
    },
    /// From acknowledged to active.
    Activate,
    /// From active to retiring.
    Retire,
    /// Cancels the rotation. This is possible only until the new CA starts signing.
    Abort,
    /// From retiring to done: servers stop presenting the root that this rotation retired.
    Forget,
}

impl std::fmt::Display for CaStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Acknowledge { .. } => "acknowledging",
            Self::Activate => "activating",
            Self::Retire => "retiring",
            Self::Abort => "aborting",
            Self::Forget => "forgetting",
        })
    }
}

/// See [`CommandKind::RequestAnchor1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AnchorRequest1 {
    /// The sealed key of the new root.
    pub key: SealedKey,
    /// The CSR (PKCS#10 in PEM).
    pub csr_pem: String,
}

/// See [`CommandKind::Tap1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tap1 {
    /// The tapped requests.
    pub filter: TapFilter,
    /// The tapped hosts.
    pub nodes: Vec<NodeName>,
    /// The maximum duration.
    pub seconds: u64,
}

/// See [`CommandKind::TapDenied1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TapDenied1 {
    /// A sentence that names the principal and the missing permission.
    pub why: String,
}

/// The payload of `CommandKind::Asked1`: a command and the ID of the API request that caused it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Asked1 {
    /// The request ID, as it appears in the response and in the server's log.
    pub request: RequestId,
    /// The wrapped command, which is never another `Asked1`.
    pub kind: CommandKind,
}

impl CommandKind {
    /// Returns the inner command and its request ID, if it has one.
    pub fn asked(&self) -> (&Self, Option<&RequestId>) {
        match self {
            Self::Asked1(wrapper) => (&wrapper.kind, Some(&wrapper.request)),
            kind => (kind, None),
        }
    }
}
