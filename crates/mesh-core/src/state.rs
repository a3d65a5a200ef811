//! [`MeshState`]: the fold of the log, *replicated* state, the same bytes on every server.

mod access;
mod addresses;
mod apply;
mod audit;
mod ca;
mod changes;
mod events;
mod fleet;
mod history;
mod logins;
mod nodes;
mod policy;
mod recover;
mod register;
mod say;
mod trial;
mod trust;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

use crate::audit::AuditLog;
use crate::catalog::{Instance, Node, ServiceGlob};
use crate::command::ServerRecord;
use crate::identity::{SpiffeId, TrustDomain};
use crate::name::{Datacenter, InstanceId, NodeName, ServerName, ServiceName, TokenId};
use crate::policy::{AccessMode, External, Limit, PolicyFile, Rule, ServicePolicy};
use crate::revision::Revision;
use crate::rotation::CaLife;
use crate::time::UnixMillis;
use crate::trust::{Bundle, CertAuthority, Login, Revocation, Token};

pub use addresses::Addresses;
pub use changes::Changes;
pub use events::Happened;
pub use history::{PolicyVersion, Texts, undo};
pub use trial::{Replaced, Trial};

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

/// The instances of one service on one node.
type Hosted = OrdMap<InstanceId, Arc<Instance>>;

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

impl PolicyOfService {
    /// Whether policy says anything of the service now.
    fn speaks(&self) -> bool {
        let declared = self.service.is_some() || self.external.is_some();
        declared || !self.rules.is_empty() || !self.limits.is_empty()
    }
}

impl MeshState {
    /// The instances of `service`; none if nobody registered it.
    pub fn instances(&self, service: &ServiceName) -> impl Iterator<Item = &Arc<Instance>> {
        self.services
            .get(service)
            .into_iter()
            .flat_map(|entry| entry.instances.iter())
            .flat_map(|(_, of_node)| of_node.iter().map(|(_, instance)| instance))
    }

    /// The instances on `node`.
    pub fn instances_on<'a>(
        &'a self, node: &'a NodeName,
    ) -> impl Iterator<Item = &'a Arc<Instance>> {
        self.hosted_on(node).into_iter().flat_map(|(_, here)| here.values())
    }

    /// The same by service, in order.
    ///
    /// A node hosts only what its policy allows. Where that names each service, those alone are looked
    /// at, and not all that the mesh has.
    fn hosted_on(&self, node: &NodeName) -> Vec<(&ServiceName, &Hosted)> {
        let globs = self.nodes.get(node).map(|known| &known.policy.services);
        let named: Option<BTreeSet<&str>> =
            globs.and_then(|globs| globs.iter().map(ServiceGlob::only).collect());
        let services: &mut dyn Iterator<Item = _> = match &named {
            Some(names) => &mut names.iter().filter_map(|name| self.services.get_key_value(*name)),
            None => &mut self.services.iter(),
        };
        services.filter_map(|(name, entry)| Some((name, entry.instances.get(node)?))).collect()
    }

    /// Those of them that have one of `ids`: a host may have a thousand, and mostly one is asked for.
    pub fn instances_named<'a>(
        &'a self, node: &NodeName, ids: &BTreeSet<&InstanceId>,
    ) -> Vec<&'a Arc<Instance>> {
        let mut found = Vec::new();
        for (_, here) in self.hosted_on(node) {
            if ids.len() < here.len() {
                found.extend(ids.iter().filter_map(|id| here.get(*id)));
            } else {
                found.extend(here.values().filter(|known| ids.contains(&known.spec.id)));
            }
        }
        found
    }

    /// What everyone verifies against; `None` before `mesh init`.
    pub fn bundle(&self) -> Option<Bundle> {
        let mesh = self.mesh.as_ref()?;
        Some(Bundle {
            trust_domain: mesh.trust_domain.clone(),
            roots: self.anchors(),
            revoked: self.revoked.iter().cloned().collect(),
        })
    }

    /// The identity of `service` in this datacenter; `None` before `mesh init`.
    pub fn service_id(&self, service: &ServiceName) -> Option<SpiffeId> {
        let mesh = self.mesh.as_ref()?;
        Some(SpiffeId::service(&mesh.trust_domain, &mesh.datacenter, service))
    }

    /// The identity of `node` in this datacenter; `None` before `mesh init`.
    pub fn node_id(&self, node: &NodeName) -> Option<SpiffeId> {
        let mesh = self.mesh.as_ref()?;
        Some(SpiffeId::node(&mesh.trust_domain, &mesh.datacenter, node))
    }

    /// Whether `service` is registered, or policy speaks of it.
    pub fn has_service(&self, service: &ServiceName) -> bool {
        // an emptied entry stays to tell its last change, and is no service any more
        let registered = self.services.get(service).is_some_and(|of| !of.instances.is_empty());
        registered || self.policy.services.get(service).is_some_and(|entry| entry.speaks())
    }

    /// Every service that is registered or that policy speaks of, in order, without doubles.
    pub fn service_names(&self) -> Vec<ServiceName> {
        // an emptied entry stays to tell its last change, and is no service any more
        let registered = self.services.iter().filter(|(_, entry)| !entry.instances.is_empty());
        let spoken_of = self.policy.services.iter().filter(|(_, entry)| entry.speaks());
        let mut names: Vec<_> = registered.map(|(name, _)| name.clone()).collect();
        names.extend(spoken_of.map(|(name, _)| name.clone()));
        names.sort();
        names.dedup();
        names
    }
}

#[cfg(test)]
mod tests;
