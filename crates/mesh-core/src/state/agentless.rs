//! The table of the nodes without an agent. Each stays within a `[[consul.register]]` grant.

use std::sync::Arc;

use imbl::OrdMap;

use super::apply::at_most;
use super::diff::diff_map;
use super::table::{Applied, Context, Table};
use super::{ChangeVisitor, ClusterState, StateExtensions};
use crate::command::Rejected;
use crate::consul::agentless::{AgentlessChange, AgentlessNode, AgentlessService};
use crate::policy::RegistrarGrant;
use crate::revision::Revision;
use crate::time::UnixMillis;
use crate::trust::Principal;

/// Agents get all that they may see in one message.
const BYTES_MAX: usize = 1 << 20;

impl ClusterState {
    /// Returns the nodes without an agent.
    pub fn agentless_nodes(&self) -> impl Iterator<Item = &AgentlessNode> {
        self.extensions.agentless.values().map(Arc::as_ref)
    }

    /// Returns when one of them last changed.
    pub fn agentless_modified(&self) -> Option<Revision> {
        self.extensions.agentless_modified
    }

    /// Returns why `by` may not make `change`, and what would allow it.
    pub fn agentless_refusal(&self, by: &Principal, change: &AgentlessChange) -> Option<String> {
        let (Principal::Node(host), Some(registrar)) = (by, &change.node.registrar) else {
            return Some("only a service can register a node".to_owned());
        };
        if !self.is_host(host, registrar) {
            return Some(format!("node {host} does not run {registrar}"));
        }
        let key = change.node.name.to_lowercase();
        let old = self.extensions.agentless.get(&key).map(Arc::as_ref);
        if old.is_none() && self.nodes.contains_key(key.as_str()) {
            return Some(format!("node {key} has an agent: use its /v1/agent/service endpoints"));
        }
        let policy = &self.nodes.get(host)?.policy;
        let mut added = change.node.services.values().filter_map(AgentlessService::mesh_name);
        if let Some(service) = added.find(|service| !policy.allows(service)) {
            return Some(format!(
                "node {host} may not list {service}: an admin can run `mesh node allow {host} {service}`"
            ));
        }
        let Some(grant) = self.tables::<RegistrarGrant>().find(|grant| grant.by == *registrar)
        else {
            return Some(format!(
                "this needs a [[consul.register]] table with by = \"{registrar}\""
            ));
        };
        let new = change.applied_to(old);
        let missing = old.into_iter().chain(&new).find_map(|node| missing_in(grant, node))?;
        Some(format!("the [[consul.register]] table of {registrar} lacks {missing}"))
    }

    /// Replaces the node `key`, and raises the revisions of its services.
    fn put_agentless(&mut self, key: &str, new: Option<Arc<AgentlessNode>>) {
        let old = match &new {
            Some(new) => self.extensions.agentless.insert(key.to_owned(), Arc::clone(new)),
            None => self.extensions.agentless.remove(key),
        };
        if old != new {
            self.extensions.agentless_modified = Some(self.revision);
            let services = old.iter().chain(&new).flat_map(|node| node.services.values());
            for service in services.filter_map(AgentlessService::mesh_name) {
                self.touch_policy(&service);
            }
        }
    }
}

/// Names a service or an address of `node` that `grant` does not cover.
fn missing_in(grant: &RegistrarGrant, node: &AgentlessNode) -> Option<String> {
    let is_granted = |service: &&AgentlessService| {
        service
            .mesh_name()
            .is_some_and(|name| grant.services.iter().any(|glob| glob.matches(&name)))
    };
    if let Some(service) = node.services.values().find(|service| !is_granted(service)) {
        return Some(format!("the service {:?}", service.name));
    }
    let addresses = node.services.values().map(|service| &service.address).chain([&node.address]);
    addresses.filter(|address| !address.is_empty()).find_map(|address| match address.parse() {
        Ok(ip) => (!grant.networks.iter().any(|net| net.contains(ip)))
            .then(|| format!("a network with {ip}")),
        Err(_) => grant
            .networks
            .is_empty()
            .then(|| format!("networks, which the host name {address:?} needs")),
    })
}

pub(super) struct AgentlessNodes;

impl Table for AgentlessNodes {
    type Change<'a> = &'a AgentlessChange;

    fn apply(
        state: &mut ClusterState, change: &AgentlessChange, context: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        if state.agentless_refusal(context.by, change).is_some() {
            return Err(Rejected::Forbidden { by: context.by.to_string() });
        }
        let key = change.node.name.to_lowercase();
        let new = change.applied_to(state.extensions.agentless.get(&key).map(Arc::as_ref));
        if let Some(node) = &new {
            let mut owners = node.checks.values().map(|check| &check.service_id);
            if let Some(id) = owners.find(|id| !id.is_empty() && !node.services.contains_key(*id)) {
                return Err(Rejected::NotFound { what: "service".to_owned(), name: id.clone() });
            }
        }
        state.put_agentless(&key, new.map(Arc::new));
        // The registrar's agent waits for this revision, even if nothing has changed.
        state.extensions.agentless_modified = Some(state.revision);
        let bytes = state.agentless_nodes().map(AgentlessNode::bytes).sum();
        at_most("bytes of the nodes without an agent", bytes, BYTES_MAX)?;
        Ok(Applied::default())
    }

    fn restore(state: &mut ClusterState, backup: &StateExtensions, _is_same_mesh: bool) {
        for key in state.extensions.agentless.clone().keys().chain(backup.agentless.keys()) {
            state.put_agentless(key, backup.agentless.get(key).cloned());
        }
    }

    fn changes(before: &ClusterState, after: &ClusterState, visitor: &mut impl ChangeVisitor) {
        diff_map("agentless", &before.extensions.agentless, &after.extensions.agentless, visitor);
        let [old, new]: [OrdMap<(), Revision>; 2] = [before, after].map(|state| {
            state.agentless_modified().map(|revision| ((), revision)).into_iter().collect()
        });
        diff_map("agentless_modified", &old, &new, visitor);
    }

    /// Withdrawing a grant ends its registrations.
    fn clean_up(state: &mut ClusterState, _now: UnixMillis) {
        for (key, node) in &state.extensions.agentless.clone() {
            let is_granted = state.tables::<RegistrarGrant>().any(|grant| {
                node.registrar.as_ref() == Some(&grant.by) && missing_in(grant, node).is_none()
            });
            if !is_granted {
                state.put_agentless(key, None);
            }
        }
    }
}
