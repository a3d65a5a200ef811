//! The data types of the replicated state, as stored in checkpoints and backups.
//!
//! They are below [`crate::command`], because a restore command carries a whole state.
//! [`crate::state`] exports them, and has the code that queries and changes them.

pub(crate) mod policy_index;
mod scale;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
pub use scale::ScaleOverride;
use serde::{Deserialize, Serialize};

use crate::audit::{AuditLog, AuditScope};
use crate::catalog::{HostAddresses, Instance, InstanceAttributes, KeyHash, Node, RemovedHost};
use crate::feature::Feature;
use crate::identity::TrustDomain;
#[cfg(doc)]
use crate::limits::ADDRESSES_MAX;
use crate::name::{Datacenter, InstanceId, NodeName, ServerName, ServiceName, TokenId};
use crate::policy::{AccessMode, External, Limit, PolicyFile, Rule, ServicePolicy, Source};
use crate::revision::Revision;
use crate::rotation::CaHistory;
use crate::secret::SecretStore;
use crate::time::UnixMillis;
use crate::trust::{CertAuthority, Login, Revocation, Token};
use crate::usage::{Account, QuotaBalance};

/// By quota and row, the balance of each peer.
type PeerBalances = OrdMap<(Account, String), BTreeMap<Datacenter, QuotaBalance>>;

/// The replicated data that is not in [`MeshState`], which cannot gain a field.
///
/// It is stored only if it is not empty. Each table is omitted while it is empty, so that adding one
/// changes no stored bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StateExtensions {
    #[serde(skip_serializing_if = "SecretStore::is_empty")]
    pub(crate) secrets: SecretStore,
    #[serde(skip_serializing_if = "crate::usage::Ledger::is_empty")]
    pub(crate) usage: crate::usage::Ledger,
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) scale_overrides: OrdMap<ServiceName, ScaleOverride>,
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) rollouts: OrdMap<ServiceName, Arc<crate::rollout::RolloutRecord>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) trial_gates: Option<Arc<crate::rollout::TrialGates>>,
    #[serde(skip_serializing_if = "crate::group::GroupStore::is_empty")]
    pub(crate) groups: crate::group::GroupStore,
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) instance_attributes: OrdMap<(NodeName, InstanceId), Arc<InstanceAttributes>>,
    /// When each key was put on the deny list.
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) withdrawn_keys: OrdMap<KeyHash, UnixMillis>,
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) releases: OrdMap<ServiceName, Arc<crate::rollout::ReleaseHistory>>,
    #[serde(skip_serializing_if = "crate::kv::KvStore::is_empty")]
    pub(crate) kv: crate::kv::KvStore,
    /// By the SHA-256 of the mesh's root.
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) upstream_chains: OrdMap<KeyHash, Arc<crate::upstream_ca::UpstreamChain>>,
    #[serde(skip_serializing_if = "crate::sso::SsoStore::is_empty")]
    pub(crate) sso: crate::sso::SsoStore,
    #[serde(skip_serializing_if = "crate::peering::PeerStore::is_empty")]
    pub(crate) peers: crate::peering::PeerStore,
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) peer_usage: PeerBalances,
    /// The nodes of `catalog/register`, by lowercase name.
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) agentless: OrdMap<String, Arc<crate::consul::agentless::AgentlessNode>>,
    /// When one of them last changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) agentless_modified: Option<Revision>,
    /// By key ID.
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) jwt_keys: OrdMap<String, Arc<crate::jwt_issuer::JwtKey>>,
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) host_addresses: OrdMap<NodeName, Arc<HostAddresses>>,
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) removed_hosts: OrdMap<ServiceName, Arc<BTreeMap<NodeName, RemovedHost>>>,
    /// Each transparent service, with the callers that its rules allow.
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) transparent_callers: OrdMap<ServiceName, Arc<BTreeSet<Source>>>,
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) adoptions: OrdMap<NodeName, Arc<crate::adoption::HostAdoption>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) clock_doubt: Option<crate::time::ClockDoubt>,
    #[serde(skip)]
    pub(crate) policy_index: policy_index::PolicyIndex,
}

impl StateExtensions {
    /// Returns whether there is nothing to store.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the newest feature that a release needs in order to read these tables.
    pub(crate) fn feature(&self) -> Feature {
        let features = self.instance_attributes.values().map(|attributes| attributes.feature());
        let withdrawals = (!self.withdrawn_keys.is_empty()).then_some(Feature::LastingWithdrawals);
        let is_itemized = self.secrets.iter().any(|(_, entry)| entry.items.is_some());
        let large = is_itemized.then_some(Feature::LargeEdges);
        let releases = Feature::newest(self.releases.values().map(|history| history.feature()));
        let shares = (!self.usage.days_kept_from.is_empty()).then_some(Feature::LedgerShares);
        let kv = (!self.kv.is_empty()).then_some(Feature::KvStore);
        let chains = (!self.upstream_chains.is_empty()).then_some(Feature::UpstreamCa);
        let sso = (!self.sso.is_empty()).then(|| self.sso.feature());
        let peers = (!self.peers.is_empty()).then(|| self.peers.feature());
        let usage = (!self.peer_usage.is_empty()).then_some(Feature::PeerUsers);
        let agentless = self.agentless_modified.map(|_| Feature::AgentlessNodes);
        let jwt = (!self.jwt_keys.is_empty()).then_some(Feature::WorkloadJwts);
        let others =
            [withdrawals, large, releases, shares, kv, chains, sso, peers, usage, agentless, jwt]
                .into_iter()
                .flatten();
        let has_addresses = !(self.host_addresses.is_empty() && self.removed_hosts.is_empty());
        let transparency = (has_addresses || !self.transparent_callers.is_empty())
            .then_some(Feature::Transparency);
        let adoption = (!self.adoptions.is_empty()).then_some(Feature::Adoption);
        let clock = self.clock_doubt.map(|_| Feature::ClockSteps);
        Feature::newest(features.chain(others).chain(transparency).chain(adoption).chain(clock))
            .unwrap_or(Feature::StateExtensions)
    }
}

/// The replicated catalog, policy and trust. It is cheap to clone, because its maps are persistent
/// and its values shared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MeshState {
    /// The revision of the last change.
    pub revision: Revision,
    /// The latest timestamp of any applied command.
    pub clock: UnixMillis,
    /// The feature level that all servers support.
    pub feature_level: u32,
    /// `None` until `mesh server init`.
    pub mesh: Option<Arc<Mesh>>,
    /// Control servers, by name.
    pub servers: OrdMap<ServerName, Arc<ServerRecord>>,
    /// The highest Raft ID ever assigned. IDs are never reused.
    pub server_id_last: u64,
    /// Nodes, by name.
    pub nodes: OrdMap<NodeName, Arc<Node>>,
    /// Instances, by service, then by node and instance.
    pub services: OrdMap<ServiceName, Arc<ServiceInstances>>,
    /// The active policy.
    pub policy: Policy,
    /// Tokens, by id.
    pub tokens: OrdMap<TokenId, Arc<Token>>,
    /// The deny list, in order.
    pub revoked: OrdSet<Revocation>,
    /// The revision of the last change to the trust bundle or the deny list.
    pub trust_modified: Revision,
    /// The CA's rotation state. Requires feature level 2, and is omitted when unset so that a level
    /// 1 release can read the state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<Arc<CaHistory>>,
    /// The audit log of changes by admins and servers. Requires feature level 2 and is omitted when
    /// unset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audit: Option<Arc<AuditLog>>,
    /// The audit log of changes by nodes. It is separate so that a node cannot evict the entries of
    /// users. Requires feature level 2 and is omitted when unset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audit_nodes: Option<Arc<AuditLog>>,
    /// The audit log of changes by operators, which is separate for the same reason. Requires
    /// feature level 2 and is omitted when unset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audit_operators: Option<Arc<AuditLog>>,
    /// Operator certificates, by serial. Requires feature level 2 and is omitted when empty.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub logins: OrdMap<String, Arc<Login>>,
    /// The virtual IPs of services. Requires feature level 2 and is omitted when empty.
    #[serde(default, skip_serializing_if = "Addresses::is_empty")]
    pub addresses: Addresses,
    /// The latest change among the services whose entries were evicted from the catalog or the
    /// policy index. A change to shared policy counts too, because it affects services that have
    /// no entry. `None` if neither has happened.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub services_forgotten: Option<Revision>,
    /// The revision of the last change to `Mesh::access`, or `None` if it is unchanged since `mesh
    /// server init`. Requires feature level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_modified: Option<Revision>,
}

impl MeshState {
    /// Returns the feature level that a release needs in order to read this state.
    pub fn level(&self) -> u32 {
        self.feature().level()
    }

    /// Returns the newest feature that a release needs in order to read this state.
    pub(crate) fn feature(&self) -> Feature {
        let replaced = self.policy.trial.iter().flat_map(|trial| trial.replaced.values().flatten());
        let of_policy = self.policy.files.values().chain(replaced).map(|one| one.file.feature());
        let nodes = || self.services.values().flat_map(|service| service.instances.values());
        let instances = || nodes().flat_map(|instances| instances.values());
        let has_history = !self.policy.versions.is_empty() || self.policy.trial.is_some();
        let is_heavy = |one: &Arc<Instance>| one.spec.weight > crate::limits::INSTANCE_WEIGHT_MAX;
        let used = [
            (instances().any(is_heavy), Feature::ConsulRegistrations),
            (instances().any(|one| one.spec.is_client_only()), Feature::ClientOnlyInstances),
            (self.access_modified.is_some(), Feature::AccessMode),
            (has_history, Feature::PolicyHistory),
            (self.audit_logs().next().is_some(), Feature::AuditLog),
            (!self.logins.is_empty(), Feature::OperatorLogins),
            (!self.addresses.is_empty(), Feature::VirtualIps),
            (self.ca.is_some(), Feature::CaRotation),
        ];
        let used = used.into_iter().filter_map(|(is_used, feature)| is_used.then_some(feature));
        Feature::newest(of_policy.chain(used)).unwrap_or(Feature::Catalog)
    }

    /// Returns the audit log for one kind of principal, or `None` if it has never been written.
    pub fn audit_log(&self, scope: AuditScope) -> Option<&Arc<AuditLog>> {
        match scope {
            AuditScope::Admins => self.audit.as_ref(),
            AuditScope::Operators => self.audit_operators.as_ref(),
            AuditScope::Nodes => self.audit_nodes.as_ref(),
        }
    }

    /// Returns all audit logs that exist.
    pub(crate) fn audit_logs(&self) -> impl Iterator<Item = &Arc<AuditLog>> {
        AuditScope::ALL.into_iter().filter_map(|scope| self.audit_log(scope))
    }
}

/// The mesh-wide settings, first set by `mesh server init`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mesh {
    /// The trust domain of all identities.
    pub trust_domain: TrustDomain,
    /// This datacenter.
    pub datacenter: Datacenter,
    /// The default handling of requests that no rule allows.
    pub access: AccessMode,
    /// The CA.
    pub ca: CertAuthority,
    /// When the mesh was initialized.
    pub created_at: UnixMillis,
}

/// A control server's record in the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServerRecord {
    /// Its name.
    pub name: ServerName,
    /// Its Raft node ID, which is never reused.
    pub id: u64,
    /// Where agents and operators reach its API, as `host:port`.
    pub api_address: String,
    /// Where members reach its Raft port, as `host:port`.
    pub raft_address: String,
    /// SHA-256 of its public key.
    pub key: KeyHash,
    /// The highest feature level that it supports.
    pub feature_level: u32,
}

/// The instances of one service, sorted by node and instance.
#[derive(Clone, Debug, Default, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceInstances {
    /// The instances, by node and instance name.
    pub instances: OrdMap<NodeName, OrdMap<InstanceId, Arc<Instance>>>,
    /// The revision of the last change to an instance, or to the liveness or address of its node.
    pub modified: Revision,
}

impl PartialEq for ServiceInstances {
    /// Compares the revision first, as `Instance` does.
    fn eq(&self, other: &Self) -> bool {
        let Self { instances, modified } = self;
        *modified == other.modified && *instances == other.instances
    }
}

/// The active policy files, with an index by service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// The version number, which increases with each apply and is shown as `v12`.
    pub version: u64,
    /// The active files, by name.
    pub files: OrdMap<String, Arc<ActiveFile>>,
    /// The policy of each service, which `apply` derives from the files. It also holds the only
    /// copy of the endpoints that registry sources have discovered.
    pub services: OrdMap<ServiceName, Arc<PolicyOfService>>,
    /// The history, by version. Requires feature level 2 and is omitted when empty.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub versions: OrdMap<u64, Arc<PolicyVersion>>,
    /// The version that is pending confirmation. Requires feature level 2 and is omitted when
    /// unset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<Arc<PendingVersion>>,
}

/// An active policy file and its version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ActiveFile {
    /// The file.
    pub file: PolicyFile,
    /// The version that last changed it.
    pub version: u64,
}

/// All policy for one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyOfService {
    /// `[service.NAME]`.
    pub service: Option<ServicePolicy>,
    /// The version of the file that defines `[service.NAME]`, or 0 if there is none.
    pub service_version: u64,
    /// The allow and deny rules, sorted by ID, each with the version of its file.
    pub rules: Vec<(Rule, u64)>,
    /// The rate limits, sorted by ID, each with the version of its file.
    pub limits: Vec<(Limit, u64)>,
    /// `[external.NAME]`, with the version of its file.
    pub external: Option<(External, u64)>,
    /// The revision of the last change.
    pub modified: Revision,
}

/// One policy version. State kind: *replicated*.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyVersion {
    /// The time of the change, by the mesh's clock.
    pub at: UnixMillis,
    /// The revision that the change produced.
    pub revision: Revision,
    /// Who made the change.
    pub by: String,
    /// The description of the change.
    pub message: String,
    /// The previous version. It is more than one lower if this entry merges several versions.
    pub since: u64,
    /// Whether the change was made by an operator, who may change only some services.
    pub operators: bool,
    /// The previous text of each changed file, or `None` if the file did not exist.
    pub replaced: BTreeMap<String, Option<String>>,
}

/// An active version that is pending confirmation. State kind: *replicated*.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PendingVersion {
    /// The version.
    pub version: u64,
    /// The deadline for confirmation, by the mesh's clock.
    pub until: UnixMillis,
    /// The files that a rollback restores.
    pub replaced: ReplacedFiles,
}

/// The previous contents of files, by name. `None` means that the file did not exist.
pub type ReplacedFiles = OrdMap<String, Option<Arc<ActiveFile>>>;

/// The allocation of virtual IPs in 127.64.0.0/10.
///
/// Applications cache DNS results. A name therefore keeps its address even while the service does
/// not exist, and an address is never reused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Addresses {
    /// The offset of the last allocated address, below `ADDRESSES_MAX`.
    pub last: u32,
    /// The addresses, by service.
    pub by_service: OrdMap<ServiceName, Ipv4Addr>,
}

impl Addresses {
    /// Returns whether no address has been allocated.
    pub(crate) fn is_empty(&self) -> bool {
        self.last == 0 && self.by_service.is_empty()
    }
}
