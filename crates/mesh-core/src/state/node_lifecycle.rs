//! Drains nodes, marks them as gone and prunes them.

use super::MeshState;
use crate::catalog::{Liveness, Node};
use crate::command::{AcceptLoss1, DrainNode1, ForgetNodes1, Rejected, SetLiveness1};
use crate::limits::FORGET_LEAST_MS;
use crate::name::NodeName;

impl MeshState {
    pub(super) fn drain_node(&mut self, drain: &DrainNode1) -> Result<(), Rejected> {
        let current_reason = self.nodes.get(&drain.node).map(|node| &node.drained);
        if current_reason == Some(&drain.reason) {
            return Ok(());
        }
        self.node_mut(&drain.node)?.drained.clone_from(&drain.reason);
        self.touch_services_of(&drain.node);
        Ok(())
    }

    pub(super) fn accept_loss(&mut self, accept: &AcceptLoss1) {
        let is_suspect = |name: &&NodeName| {
            self.nodes.get(*name).is_some_and(|node| node.liveness == Liveness::Suspect)
        };
        let lost = accept.nodes.iter().filter(is_suspect);
        let nodes = lost.map(|name| (name.clone(), Liveness::Gone)).collect();
        self.set_liveness(&SetLiveness1 { nodes, seen: Default::default() });
    }

    /// Prunes nodes that have long been unreachable. Instances are registered again if a node
    /// returns, but a removed enrollment is not. The key is not revoked, because all certificates
    /// based on it have expired.
    pub(super) fn forget_nodes(&mut self, forget: &ForgetNodes1) {
        let is_stale = |node: &Node| {
            let silent = self.clock.since(node.last_seen) >= FORGET_LEAST_MS;
            node.liveness == Liveness::Gone && silent && node.last_seen <= forget.seen_until
        };
        let stale = |name: &&NodeName| self.nodes.get(*name).is_some_and(|node| is_stale(node));
        let stale: Vec<NodeName> = forget.nodes.iter().filter(stale).cloned().collect();
        for name in &stale {
            let hosted: Vec<_> = self
                .instances_on(name)
                .map(|instance| (instance.spec.service.clone(), instance.spec.id.clone()))
                .collect();
            for (service, id) in hosted {
                self.remove_instance(name, &service, &id);
            }
            if forget.enrolment {
                self.nodes.remove(name);
            }
        }
    }
}
