//! The table of instance attributes.
//!
//! Every registration of an instance replaces its attributes. They are read only through an existing
//! instance, so those of one that was removed in another way can wait for the clean-up.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use super::apply::not_found;
use super::diff::diff_map;
use super::table::{Applied, Context, Finished, Table};
use super::{ChangeVisitor, ClusterState, StateExtensions, audit_format};
use crate::catalog::{ConsulService, Health, Instance, InstanceAttributes, Liveness};
use crate::command::{CommandKind, InstanceSync, Rejected, SyncInstances1};
use crate::name::{InstanceId, NodeName, ServiceName};
use crate::time::UnixMillis;

impl ClusterState {
    /// Returns the attributes of `instance`, if it has any.
    pub fn attributes(&self, instance: &Instance) -> Option<&InstanceAttributes> {
        let key = (instance.node.clone(), instance.spec.id.clone());
        self.extensions.instance_attributes.get(&key).map(Arc::as_ref)
    }

    /// Returns what Consul's API shows of `instance` besides its registration, if anything.
    pub fn consul_service(&self, instance: &Instance) -> Option<&ConsulService> {
        self.attributes(instance)?.consul.as_deref()
    }

    /// Returns the instances of `service` that have attributes, in order, as agents get them.
    pub(crate) fn attributes_of(
        &self, service: &ServiceName,
    ) -> Vec<((&NodeName, &InstanceId), InstanceAttributes)> {
        if self.extensions.instance_attributes.is_empty() {
            return Vec::new();
        }
        let for_agents = |instance: &Instance| {
            let InstanceAttributes {
                ports,
                member_ports,
                port_ranges,
                member_port_ranges,
                unix_socket,
                consul,
                egress_gateway,
                container,
                transparent: _,
            } = self.attributes(instance)?;
            Some(InstanceAttributes {
                ports: ports.clone(),
                member_ports: member_ports.clone(),
                port_ranges: port_ranges.clone(),
                member_port_ranges: member_port_ranges.clone(),
                // To a caller of any release, both mean that the node does not have the port.
                unix_socket: *unix_socket || container.is_some(),
                container: None,
                // Agents get the result for the whole service.
                transparent: false,
                consul: consul.as_ref().and_then(|consul| self.for_dns(instance, consul)),
                egress_gateway: *egress_gateway,
            })
        };
        let all = self.instances(service);
        let all = all.filter_map(|one| Some(((&one.node, &one.spec.id), for_agents(one)?)));
        all.filter(|(_, attributes)| !attributes.is_empty()).collect()
    }

    /// Returns the part of `consul` that DNS needs. An instance without a port is no endpoint, so it
    /// always gets an address, and is left out while it is not healthy.
    fn for_dns(&self, instance: &Instance, consul: &ConsulService) -> Option<Box<ConsulService>> {
        let Instance { node, spec, .. } = instance;
        let is_label = |tag: &&String| {
            tag.len() <= 253
                && tag.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
        };
        let own = consul.address.as_ref().and_then(|address| address.parse::<IpAddr>().ok());
        let mut address = own.filter(|address| !address.is_loopback());
        if spec.is_client_only() {
            let node = self.nodes.get(node)?;
            let is_up = node.liveness != Liveness::Gone && node.drained.is_none();
            if !is_up || spec.health != Health::Passing || !consul.is_listed() {
                return None;
            }
            address = address.or(Some(node.address));
        }
        Some(Box::new(ConsulService {
            name: consul.alias_of(&spec.service).map(str::to_ascii_lowercase),
            address: address.map(|address| address.to_string()),
            weights: consul.weights,
            dns_tags: spec.tags().iter().filter(is_label).map(|tag| tag.to_lowercase()).collect(),
            ..ConsulService::default()
        }))
    }

    /// Raises the revision of the routes of each service whose attributes differ from `before`,
    /// because agents get them together.
    fn touch_routes(&mut self, before: &Self) {
        let changed = self.services_changed_since(before);
        let changed = changed.filter(|name| self.attributes_of(name) != before.attributes_of(name));
        for service in changed.cloned().collect::<Vec<_>>() {
            self.touch_policy(&service);
        }
    }

    /// Replaces the attributes of the instances that `sync` has written.
    fn put_attributes(&mut self, sync: &SyncInstances1, with: Option<&InstanceSync>) {
        for id in &sync.remove {
            self.extensions.instance_attributes.remove(&(sync.node.clone(), id.clone()));
        }
        for spec in &sync.upsert {
            let new = with.and_then(|with| with.attributes.get(&spec.id));
            let new = new.filter(|new| !new.is_empty());
            let (table, key) =
                (&mut self.extensions.instance_attributes, (sync.node.clone(), spec.id.clone()));
            let old = match new {
                Some(new) => table.insert(key, Arc::new(new.clone())),
                None => table.remove(&key),
            };
            if old.as_deref() != new {
                self.core_mut().write_instance(&sync.node, spec);
            }
        }
    }
}

pub(super) struct Attributes;

impl Table for Attributes {
    type Change<'a> = &'a InstanceSync;

    fn apply(
        state: &mut ClusterState, change: &InstanceSync, context: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        let sync = &change.instances;
        let registered: BTreeSet<_> = sync.upsert.iter().map(|spec| &spec.id).collect();
        if let Some(id) = change.attributes.keys().find(|id| !registered.contains(id)) {
            return Err(not_found("in this registration, instance", id));
        }
        state.core_mut().sync_instances(sync)?;
        state.core_mut().allocate_addresses(context.before);
        state.put_attributes(sync, Some(change));
        state.touch_routes(context.before);
        let [before, after] =
            [context.before, state].map(|state| audit_format::affected_instances(state, sync));
        Ok((before != after).then(|| audit_format::sync(sync, &before, &after)).into())
    }

    /// The attributes belong to the instances of the backup. Agents then register their own again.
    fn restore(state: &mut ClusterState, backup: &StateExtensions, _is_same_mesh: bool) {
        state.extensions.instance_attributes = backup.instance_attributes.clone();
    }

    fn changes(before: &ClusterState, after: &ClusterState, visitor: &mut impl ChangeVisitor) {
        let [old, new] = [before, after].map(|state| &state.extensions.instance_attributes);
        diff_map("instance_attributes", old, new, visitor);
    }

    fn after_command(state: &mut ClusterState, command: &Finished<'_>) {
        let Some(before) = command.before else { return };
        if let Some(CommandKind::SyncInstances1(sync)) = command.accepted {
            state.put_attributes(sync, None);
        }
        state.touch_routes(before);
    }

    fn clean_up(state: &mut ClusterState, _now: UnixMillis) {
        for key @ (node, id) in state.extensions.instance_attributes.clone().keys() {
            if state.instances_named(node, &BTreeSet::from([id])).is_empty() {
                state.extensions.instance_attributes.remove(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, Outcome, TableChange};
    use crate::compile;
    use crate::resource::ResourceKey;
    use crate::testing::{START, World, admin, agent, name, restore_cluster, spec, sync};

    fn mesh_at(level: u32) -> ClusterState {
        let mut world = World::new();
        world.level(level);
        world.node("n-1", &["web"], 1);
        world.state.into()
    }

    fn register(state: &mut ClusterState, by: &str, id: &str, port: u16) -> Outcome {
        let (node, upsert) = (name("n-1"), vec![spec("web-1", "web", &[])]);
        let attributes =
            [(name(id), InstanceAttributes { ports: [port].into(), ..Default::default() })].into();
        let sync = InstanceSync::new(SyncInstances1 { node, upsert, remove: vec![] }, attributes);
        let entry = TableChange::SyncInstances(sync).proposed_by(agent(by), None);
        state.apply_entry(state.revision.index + 1, &entry)
    }

    fn apply(state: &mut ClusterState, by: crate::trust::Principal, kind: CommandKind) {
        let at = state.clock.max(START).plus(3_600_000);
        state.apply(state.revision.index + 1, &Command { at, by, kind }).revision().unwrap();
    }

    fn sample(state: &ClusterState) -> Option<u16> {
        state.attributes(state.instances(&name("web")).next()?)?.further_ports().next()
    }

    #[test]
    fn only_the_node_sets_attributes_of_its_instances_from_level_5() {
        for (level, by, id) in [(4, "n-1", "web-1"), (5, "n-2", "web-1"), (5, "n-1", "other")] {
            let mut state = mesh_at(level);
            assert!(matches!(register(&mut state, by, id, 7), Outcome::Rejected(_)), "{by} {id}");
            assert_eq!(state, mesh_at(level));
        }
    }

    #[test]
    fn attributes_follow_their_instance() {
        let (mut state, key) = (mesh_at(5), ResourceKey::Routes(name("web")));
        register(&mut state, "n-1", "web-1", 7).revision().unwrap();
        let backup = state.clone();
        assert!(state.address_of(&name("web")).is_some());
        let changed = register(&mut state, "n-1", "web-1", 8).revision().unwrap();
        register(&mut state, "n-1", "web-1", 8).revision().unwrap();
        assert_eq!((sample(&state), compile::modified(&state, &key)), (Some(8), changed));

        // This is what an agent sends after a downgrade.
        apply(&mut state, agent("n-1"), sync("n-1", vec![spec("web-1", "web", &[])], &[]));
        assert_eq!((sample(&state), compile::modified(&state, &key)), (None, state.revision));

        let restore = restore_cluster(2, &backup);
        assert_eq!(restore.level(), 5);
        apply(&mut state, admin(), restore);
        assert_eq!(sample(&state), Some(7));
        apply(&mut state, admin(), CommandKind::RemoveNode1(name("n-1")));
        assert!(state.extensions.instance_attributes.is_empty());
        assert_eq!(compile::modified(&state, &key), state.revision);
    }
}
