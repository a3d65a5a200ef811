//! The replicated state machine. `ClusterState` results from applying the Raft log, and is
//! byte-identical on every server.

mod access;
mod addresses;
mod adoptions;
mod agentless;
mod apply;
mod attributes;
mod audit;
mod audit_format;
mod ca;
mod clock_steps;
mod cluster;
mod diff;
mod events;
mod groups;
mod history;
mod host_addresses;
mod jwt_keys;
mod kv;
mod live_catalog;
mod logins;
mod node_lifecycle;
mod nodes;
mod peer_usage;
mod peers;
mod pending_confirm;
mod policy;
mod recover;
mod register;
mod release_starts;
mod releases;
mod rollouts;
mod sameness;
mod scale;
mod secrets;
mod sentences;
mod sources;
mod sso;
mod table;
mod transparency;
mod trust;
mod upstream_ca;
mod usage;
mod withdrawn_keys;

use std::collections::BTreeSet;
use std::sync::Arc;

pub use cluster::ClusterState;
pub use diff::ChangeVisitor;
pub use events::StateEvent;
pub use history::{PolicyTexts, undo};
use imbl::OrdMap;
pub(crate) use policy::PolicyView;
pub use releases::ChangeOrigin;
pub use secrets::SealedName;

use crate::catalog::{Instance, ServiceGlob};
#[doc(hidden)]
pub use crate::compat::state_aliases::*;
use crate::identity::SpiffeId;
use crate::name::{InstanceId, NodeName, ServiceName};
pub use crate::replicated::{
    ActiveFile, Addresses, Mesh, MeshState, PendingVersion, Policy, PolicyOfService, PolicyVersion,
    ReplacedFiles, ServiceInstances, StateExtensions,
};
use crate::trust::Bundle;

/// The instances of one service on one node.
type NodeInstances = OrdMap<InstanceId, Arc<Instance>>;

impl PolicyOfService {
    /// Returns whether any active policy refers to the service.
    pub fn has_policy(&self) -> bool {
        let declared = self.service.is_some() || self.external.is_some();
        declared || !self.rules.is_empty() || !self.limits.is_empty()
    }
}

impl MeshState {
    /// Returns the instances of `service`.
    pub fn instances(&self, service: &ServiceName) -> impl Iterator<Item = &Arc<Instance>> {
        self.services
            .get(service)
            .into_iter()
            .flat_map(|entry| entry.instances.iter())
            .flat_map(|(_, instances)| instances.iter().map(|(_, instance)| instance))
    }

    /// Returns whether `node` has an instance of `service`.
    pub fn is_host(&self, node: &NodeName, service: &ServiceName) -> bool {
        let instances = self.services.get(service).and_then(|entry| entry.instances.get(node));
        instances.is_some_and(|instances| !instances.is_empty())
    }

    /// Returns the instances on `node`.
    pub fn instances_on<'a>(
        &'a self, node: &'a NodeName,
    ) -> impl Iterator<Item = &'a Arc<Instance>> {
        self.hosted_on(node).into_iter().flat_map(|(_, instances)| instances.values())
    }

    /// Returns the instances on `node`, grouped by service and sorted.
    ///
    /// A node hosts only what its node policy allows. If that policy has no wildcards, only the
    /// listed services are looked up instead of scanning all of them.
    fn hosted_on(&self, node: &NodeName) -> Vec<(&ServiceName, &NodeInstances)> {
        let globs = self.nodes.get(node).map(|record| &record.policy.services);
        let named: Option<BTreeSet<&str>> =
            globs.and_then(|globs| globs.iter().map(ServiceGlob::exact_name).collect());
        let services: &mut dyn Iterator<Item = _> = match &named {
            Some(names) => &mut names.iter().filter_map(|name| self.services.get_key_value(*name)),
            None => &mut self.services.iter(),
        };
        services.filter_map(|(name, entry)| Some((name, entry.instances.get(node)?))).collect()
    }

    /// Returns the instances on `node` that have one of `ids`. A host can have a thousand
    /// instances, and usually only one is wanted.
    pub fn instances_named<'a>(
        &'a self, node: &NodeName, ids: &BTreeSet<&InstanceId>,
    ) -> Vec<&'a Arc<Instance>> {
        let mut found = Vec::new();
        for (_, instances) in self.hosted_on(node) {
            if ids.len() < instances.len() {
                found.extend(ids.iter().filter_map(|id| instances.get(*id)));
            } else {
                found.extend(instances.values().filter(|instance| ids.contains(&instance.spec.id)));
            }
        }
        found
    }

    /// Returns the trust bundle, or `None` before `mesh server init`.
    pub fn bundle(&self) -> Option<Bundle> {
        let mesh = self.mesh.as_ref()?;
        Some(Bundle {
            trust_domain: mesh.trust_domain.clone(),
            roots: self.anchors(),
            revoked: self.revoked.iter().cloned().collect(),
        })
    }

    /// Returns the identity of `service` in this datacenter, or `None` before `mesh server init`.
    pub fn service_id(&self, service: &ServiceName) -> Option<SpiffeId> {
        let mesh = self.mesh.as_ref()?;
        Some(SpiffeId::service(&mesh.trust_domain, &mesh.datacenter, service))
    }

    /// Returns the service that `id` names, unless that is a peer's.
    pub fn own_service<'a>(&self, id: &'a SpiffeId) -> Option<&'a ServiceName> {
        let (_, service) = id.as_service()?;
        (self.service_id(service).as_ref() == Some(id)).then_some(service)
    }

    /// Returns the identity of `node` in this datacenter, or `None` before `mesh server init`.
    pub fn node_id(&self, node: &NodeName) -> Option<SpiffeId> {
        let mesh = self.mesh.as_ref()?;
        Some(SpiffeId::node(&mesh.trust_domain, &mesh.datacenter, node))
    }

    /// Returns whether `service` has instances or policy.
    pub fn has_service(&self, service: &ServiceName) -> bool {
        // An empty entry only records its last change and does not count as a service.
        let registered = self.services.get(service).is_some_and(|of| !of.instances.is_empty());
        registered || self.policy.services.get(service).is_some_and(|entry| entry.has_policy())
    }

    /// Returns all services that have instances or policy, sorted and without duplicates.
    pub fn service_names(&self) -> Vec<ServiceName> {
        // An empty entry only records its last change and does not count as a service.
        let registered = self.services.iter().filter(|(_, entry)| !entry.instances.is_empty());
        let with_policy = self.policy.services.iter().filter(|(_, entry)| entry.has_policy());
        let mut names: Vec<_> = registered.map(|(name, _)| name.clone()).collect();
        names.extend(with_policy.map(|(name, _)| name.clone()));
        names.sort();
        names.dedup();
        names
    }
}

#[cfg(test)]
mod tests;
