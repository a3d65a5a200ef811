//! The data types of the replicated state, as stored in checkpoints and backups.
//!
//! They are below [`crate::command`], because a restore command carries a whole state.
//! [`crate::state`] exports them, and has the code that queries and changes them.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use crate::audit::{AuditLog, AuditOf};
use crate::catalog::{Instance, KeyHash, Node};
use crate::identity::TrustDomain;
#[cfg(doc)]
use crate::limits::ADDRESSES_MAX;
use crate::name::{Datacenter, InstanceId, NodeName, ServerName, ServiceName, TokenId};
use crate::policy::{AccessMode, External, Limit, PolicyFile, Rule, ServicePolicy};
use crate::revision::Revision;
use crate::rotation::CaLife;
use crate::time::UnixMillis;
use crate::trust::{CertAuthority, Login, Revocation, Token};

/// Everything the control cluster knows. Cheap to clone: maps are persistent, values shared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MeshState {
    /// The last change.
    pub revision: Revision,
    /// The latest time any command carried.
    pub clock: UnixMillis,
    /// What the servers can all speak.
    pub feature_level: u32,
    /// `None` until `mesh init`.
    pub mesh: Option<Arc<Mesh>>,
    /// Control servers, by name.
    pub servers: OrdMap<ServerName, Arc<ServerRecord>>,
    /// The highest Raft id ever given to a server: ids are never used twice.
    pub server_id_last: u64,
    /// Nodes, by name.
    pub nodes: OrdMap<NodeName, Arc<Node>>,
    /// Instances, by service, then by node and instance.
    pub services: OrdMap<ServiceName, Arc<ServiceInstances>>,
    /// Policy in force.
    pub policy: Policy,
    /// Tokens, by id.
    pub tokens: OrdMap<TokenId, Arc<Token>>,
    /// The deny list, in order.
    pub revoked: OrdSet<Revocation>,
    /// When trust (bundle or deny list) last changed.
    pub trust_modified: Revision,
    /// What became of the CA since `mesh init`. Of feature level 2: left out while there is
    /// nothing to say, so that a release of level 1 reads the state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<Arc<CaLife>>,
    /// Who changed what, but for operators and nodes. Of feature level 2, as above.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audit: Option<Arc<AuditLog>>,
    /// What nodes changed by themselves: a log of their own, so that none of them can push out what
    /// people did. Of feature level 2, as above.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audit_nodes: Option<Arc<AuditLog>>,
    /// What operators changed: a log of their own, for the same reason. Of feature level 2, as above.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audit_operators: Option<Arc<AuditLog>>,
    /// Certificates of operators, by serial. Of feature level 2, as above.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub logins: OrdMap<String, Arc<Login>>,
    /// Where the names of services lead. Of feature level 2, as above.
    #[serde(default, skip_serializing_if = "Addresses::is_empty")]
    pub addresses: Addresses,
    /// The last change of the services whose names were forgotten, by the catalog or by policy; none
    /// while all are known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub services_forgotten: Option<Revision>,
    /// The last change of [`Mesh::access`]; none since `mesh init`. Of feature level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_modified: Option<Revision>,
}

impl MeshState {
    /// The feature level that a release must speak to read this state.
    pub fn level(&self) -> u32 {
        let replaced = self.policy.trial.iter().flat_map(|trial| trial.replaced.values().flatten());
        if self.policy.files.values().chain(replaced).any(|one| one.file.has_options()) {
            return crate::policy::ProxyOptions::LEVEL;
        }
        if self.access_modified.is_some() {
            return 3;
        }
        let of_policy = !self.policy.versions.is_empty() || self.policy.trial.is_some();
        let of_audit = self.audit_logs().next().is_some();
        let of_names = !self.logins.is_empty() || !self.addresses.is_empty();
        let newer = self.ca.is_some() || of_audit || of_names;
        if newer || of_policy { 2 } else { 1 }
    }

    /// The audit log of changes by one kind of principals; none if it was never begun.
    pub fn audit_log(&self, of: AuditOf) -> Option<&Arc<AuditLog>> {
        match of {
            AuditOf::Admins => self.audit.as_ref(),
            AuditOf::Operators => self.audit_operators.as_ref(),
            AuditOf::Nodes => self.audit_nodes.as_ref(),
        }
    }

    /// All audit logs that were begun.
    pub(crate) fn audit_logs(&self) -> impl Iterator<Item = &Arc<AuditLog>> {
        AuditOf::ALL.into_iter().filter_map(|of| self.audit_log(of))
    }
}

/// What `mesh init` began with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mesh {
    /// The namespace of all identities.
    pub trust_domain: TrustDomain,
    /// This datacenter.
    pub datacenter: Datacenter,
    /// What happens to calls that no rule allows, unless a service says otherwise.
    pub access: AccessMode,
    /// The CA.
    pub ca: CertAuthority,
    /// When.
    pub created_at: UnixMillis,
}

/// A control server as known to the mesh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServerRecord {
    /// Its name.
    pub name: ServerName,
    /// Its Raft node id: never used twice.
    pub id: u64,
    /// Where agents and operators reach its API, as `host:port`.
    pub api_address: String,
    /// Where members reach its Raft port, as `host:port`.
    pub raft_address: String,
    /// SHA-256 of its public key.
    pub key: KeyHash,
    /// The highest feature level it speaks.
    pub feature_level: u32,
}

/// The instances of one service, in node and instance order.
#[derive(Clone, Debug, Default, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceInstances {
    /// By node and instance name.
    pub instances: OrdMap<NodeName, OrdMap<InstanceId, Arc<Instance>>>,
    /// The last change of any of them, or of the liveness or address of one's node.
    pub modified: Revision,
}

impl PartialEq for ServiceInstances {
    /// The revision first, as for an [`Instance`].
    fn eq(&self, other: &Self) -> bool {
        let Self { instances, modified } = self;
        *modified == other.modified && *instances == other.instances
    }
}

/// Policy in force, and by service what it says.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// Counts applies: `v12`.
    pub version: u64,
    /// The files in force, by name.
    pub files: OrdMap<String, Arc<FileInForce>>,
    /// What the files say, by service: derived from them by `apply`.
    pub services: OrdMap<ServiceName, Arc<PolicyOfService>>,
    /// How it came to be, by version. Of feature level 2: left out while there is nothing to say.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub versions: OrdMap<u64, Arc<PolicyVersion>>,
    /// The version that is taken back unless somebody confirms it. Of feature level 2, as above.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<Arc<Trial>>,
}

/// A policy file and the version that put it in force.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileInForce {
    /// The file.
    pub file: PolicyFile,
    /// The version that last changed it.
    pub version: u64,
}

/// Everything policy says about one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyOfService {
    /// `[service.NAME]`.
    pub service: Option<ServicePolicy>,
    /// The version of the file that holds it; 0 if there is none.
    pub service_version: u64,
    /// Allows and denies, each with the version of its file, in id order.
    pub rules: Vec<(Rule, u64)>,
    /// Limits, each with the version of its file, in id order.
    pub limits: Vec<(Limit, u64)>,
    /// Where it is if it runs outside of the mesh, with the version of the file.
    pub external: Option<(External, u64)>,
    /// The last change.
    pub modified: Revision,
}

/// One version. State kind: *replicated*.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyVersion {
    /// When, by the mesh's clock.
    pub at: UnixMillis,
    /// The state that it made.
    pub revision: Revision,
    /// On whose behalf.
    pub by: String,
    /// For people.
    pub message: String,
    /// The version before it: further back than by one if it stands for several.
    pub since: u64,
    /// Whether an operator made it, who may change some services only.
    pub operators: bool,
    /// The files that it changed, as they were before; none for one that was not there.
    pub replaced: BTreeMap<String, Option<String>>,
}

/// The version in force while it is on trial. State kind: *replicated*.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Trial {
    /// The version.
    pub version: u64,
    /// From then on it is taken back, by the mesh's clock.
    pub until: UnixMillis,
    /// What comes back.
    pub replaced: Replaced,
}

/// Files as they were, by name; none for one that was not there.
pub type Replaced = OrdMap<String, Option<Arc<FileInForce>>>;

/// Which service has which address of 127.64.0.0/10.
///
/// Applications hold on to where a name once led. So a name keeps its address also while there is no
/// such service, and no address is ever given to two.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Addresses {
    /// The number of the last one, below [`ADDRESSES_MAX`].
    pub last: u32,
    /// By service.
    pub by_service: OrdMap<ServiceName, Ipv4Addr>,
}

impl Addresses {
    /// Whether none was given yet.
    pub(crate) fn is_empty(&self) -> bool {
        self.last == 0 && self.by_service.is_empty()
    }
}
