//! State transitions for nodes and their instances.

use std::sync::Arc;

use super::MeshState;
use super::apply::{at_most, not_found};
use super::trust::wrong_scope;
use crate::catalog::{Instance, InstanceSpec, Liveness, Node, NodePolicy};
use crate::command::{EnrolNode1, Rejected, SetHealth1, SetLiveness1, SetNodeAddress1};
use crate::feature::Feature;
use crate::limits;
use crate::name::{InstanceId, NodeName, ServiceName};
use crate::time::UnixMillis;
use crate::trust::{Revocation, Revoked, TokenGrant, serials_of};

impl MeshState {
    pub(super) fn enrol_node(
        &mut self, enrol: &EnrolNode1, used_at: UnixMillis,
    ) -> Result<(), Rejected> {
        let consumed = self.use_token(&enrol.token, &enrol.secret, &enrol.key, used_at)?;
        let subject = format!("node {}", enrol.node);
        let TokenGrant::JoinNode { node, policy } = consumed.grant else {
            return Err(wrong_scope("something else", subject));
        };
        if let Some(node) = node.filter(|node| *node != enrol.node) {
            return Err(wrong_scope(format!("node {node}"), subject));
        }
        if let Some(existing) = self.nodes.get(&enrol.node) {
            let (what, name) = ("node".to_owned(), enrol.node.to_string());
            return if existing.key == enrol.key {
                self.reject_if_revoked(&enrol.key, self.node_id(&enrol.node).as_ref(), &subject)
            } else {
                Err(Rejected::Exists { what, name })
            };
        }
        if let Some(used_at) = consumed.used_before {
            return Err(Rejected::TokenUsed(used_at));
        }
        self.reject_if_revoked(&enrol.key, self.node_id(&enrol.node).as_ref(), &subject)?;
        at_most("number of nodes", self.nodes.len() + 1, limits::NODES_MAX)?;
        let node = Node {
            name: enrol.node.clone(),
            address: enrol.address,
            port: enrol.port,
            // The agent reports its zone with its next address update.
            zone: None,
            policy,
            key: enrol.key,
            enrolled_at: self.clock,
            liveness: Liveness::Alive,
            last_seen: self.clock,
            modified: self.revision,
            drained: None,
        };
        self.nodes.insert(enrol.node.clone(), Arc::new(node));
        Ok(())
    }

    pub(super) fn set_node_address(&mut self, set: &SetNodeAddress1) -> Result<(), Rejected> {
        let node = self.node(&set.node)?;
        if node.address == set.address && node.port == set.port && node.zone == set.zone {
            return Ok(());
        }
        let node = self.node_mut(&set.node)?;
        (node.address, node.port) = (set.address, set.port);
        node.zone.clone_from(&set.zone);
        self.touch_services_of(&set.node);
        Ok(())
    }

    pub(super) fn set_node_policy(
        &mut self, name: &NodeName, policy: &NodePolicy,
    ) -> Result<(), Rejected> {
        // Collect these first, because the lookup uses the node's current policy.
        let disallowed: Vec<_> = self
            .instances_on(name)
            .filter(|instance| !policy.allows(&instance.spec.service))
            .map(|instance| (instance.spec.service.clone(), instance.spec.id.clone()))
            .collect();
        self.node_mut(name)?.policy = policy.clone();
        for (service, id) in disallowed {
            self.remove_instance(name, &service, &id);
        }
        Ok(())
    }

    /// Preserves the current node policies (from `current`) across a restore, because a backup must
    /// not restore permissions that were removed.
    pub(super) fn preserve_node_policies(&mut self, current: &Self) -> Result<(), Rejected> {
        if !self.supports(Feature::NodePolicyRestore) || !current.is_same_mesh(self) {
            return Ok(());
        }
        for (name, current_node) in &current.nodes {
            let restored_node =
                self.nodes.get(name).filter(|restored_node| restored_node.key == current_node.key);
            if restored_node
                .is_some_and(|restored_node| restored_node.policy != current_node.policy)
            {
                self.set_node_policy(name, &current_node.policy)?;
            }
        }
        Ok(())
    }

    pub(super) fn remove_node(&mut self, name: &NodeName) -> Result<(), Rejected> {
        let node = self.node(name)?;
        let revocation = Revocation {
            what: Revoked::Key(node.key),
            at: self.clock,
            reason: format!("node {name} was removed"),
        };
        let hosted: Vec<_> = self
            .instances_on(name)
            .map(|instance| (instance.spec.service.clone(), instance.spec.id.clone()))
            .collect();
        for (service, id) in hosted {
            self.remove_instance(name, &service, &id);
        }
        self.nodes.remove(name);
        if self.supports(Feature::SerialRevocation) {
            // Also revoke the node's service certificates, which would otherwise stay valid for up
            // to a day.
            let what = Revoked::Serial(serials_of(&node.key));
            self.revoke(&Revocation { what, ..revocation.clone() })?;
        }
        self.revoke(&revocation)
    }

    pub(super) fn set_health(&mut self, set: &SetHealth1) -> Result<(), Rejected> {
        self.node(&set.node)?;
        let changed: Vec<_> = self
            .instances_on(&set.node)
            .filter_map(|instance| {
                let change = set.changes.get(&instance.spec.id)?;
                let mut spec = instance.spec.clone();
                (spec.health, spec.checks) = (change.health, change.checks.clone());
                Some(spec)
            })
            .collect();
        for spec in changed {
            spec.check_at_level(self.feature_level)?;
            self.put_instance(&set.node, &spec);
        }
        Ok(())
    }

    pub(super) fn set_liveness(&mut self, set: &SetLiveness1) {
        for (name, seen) in &set.seen {
            if let Some(node) = self.nodes.get_mut(name) {
                let node = Arc::make_mut(node);
                node.last_seen = node.last_seen.max(*seen);
            }
        }
        let revision = self.revision;
        for (name, liveness) in &set.nodes {
            match self.nodes.get_mut(name) {
                Some(node) if node.liveness != *liveness => {
                    let node = Arc::make_mut(node);
                    (node.liveness, node.modified) = (*liveness, revision);
                }
                Some(_) | None => continue,
            }
            self.touch_services_of(name);
        }
    }

    pub(super) fn node(&self, name: &NodeName) -> Result<Arc<Node>, Rejected> {
        self.nodes.get(name).cloned().ok_or_else(|| not_found("node", name))
    }

    pub(super) fn node_mut(&mut self, name: &NodeName) -> Result<&mut Node, Rejected> {
        let revision = self.revision;
        let node = self.nodes.get_mut(name).ok_or_else(|| not_found("node", name))?;
        let node = Arc::make_mut(node);
        node.modified = revision;
        Ok(node)
    }

    pub(super) fn put_instance(&mut self, node: &NodeName, spec: &InstanceSpec) {
        let existing = self.services.get(&spec.service).and_then(|entry| {
            entry.instances.get(node).and_then(|node_instances| node_instances.get(&spec.id))
        });
        if existing.is_none_or(|instance| instance.spec != *spec) {
            self.write_instance(node, spec);
        }
    }

    /// Stores the instance, and marks it, its service and its node as changed.
    pub(super) fn write_instance(&mut self, node: &NodeName, spec: &InstanceSpec) {
        let revision = self.revision;
        self.touch_node(node);
        let instance = Instance { node: node.clone(), spec: spec.clone(), modified: revision };
        let entry = Arc::make_mut(self.services.entry(spec.service.clone()).or_default());
        entry.modified = revision;
        entry
            .instances
            .entry(node.clone())
            .or_default()
            .insert(spec.id.clone(), Arc::new(instance));
    }

    pub(super) fn remove_instance(
        &mut self, node: &NodeName, service: &ServiceName, id: &InstanceId,
    ) {
        let revision = self.revision;
        self.touch_node(node);
        let Some(entry) = self.services.get_mut(service).map(Arc::make_mut) else {
            return;
        };
        entry.modified = revision;
        if let Some(node_instances) = entry.instances.get_mut(node) {
            node_instances.remove(id);
            if node_instances.is_empty() {
                entry.instances.remove(node);
            }
        }
        // An empty entry is kept while there is room, so that its revision tells subscribers about
        // the removal. After eviction, `services_forgotten` serves that purpose.
    }

    pub(super) fn touch_node(&mut self, name: &NodeName) {
        let revision = self.revision;
        if let Some(node) = self.nodes.get_mut(name) {
            Arc::make_mut(node).modified = revision;
        }
    }

    pub(super) fn touch_services_of(&mut self, node: &NodeName) {
        let revision = self.revision;
        let hosted: Vec<_> =
            self.hosted_on(node).into_iter().map(|(name, _)| name.clone()).collect();
        for name in hosted {
            if let Some(entry) = self.services.get_mut(&name) {
                Arc::make_mut(entry).modified = revision;
            }
        }
    }
}
