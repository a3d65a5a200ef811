//! The table of the addresses that hosts claim, and of those that removed hosts had.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::apply::{at_most, not_found};
use super::audit_format::{entry_body, list};
use super::diff::diff_map;
use super::table::{Applied, Context, Finished, Table};
use super::{ChangeVisitor, ClusterState, StateExtensions};
use crate::catalog::{HostAddresses, Instance, Liveness, Node, RemovedHost};
use crate::command::{AddressChange, CommandKind, Rejected};
use crate::feature::Feature;
use crate::name::{NodeName, ServiceName};
use crate::time::UnixMillis;

/// Maximum number of pairs of a removed host and one of its services. The oldest are dropped.
const REMOVED_MAX: usize = 4_096;

/// Maximum size of the addresses that agents get for one service, which must fit into one message.
const SIZE_PER_SERVICE_MAX: usize = 65_536;

impl ClusterState {
    /// Returns the addresses that `node` has reported.
    pub fn host_addresses(&self, node: &NodeName) -> Option<&HostAddresses> {
        self.extensions.host_addresses.get(node).map(Arc::as_ref)
    }

    /// Returns the addresses of the hosts of `service`, except where the endpoint's is the only
    /// one.
    pub(crate) fn addresses_of(&self, service: &ServiceName) -> BTreeMap<NodeName, HostAddresses> {
        let hosts = self.services.get(service).into_iter().flat_map(|entry| &entry.instances);
        let all = hosts.filter_map(|(node, instances)| {
            let mut own = self.host_addresses(node)?.clone();
            own.instances.retain(|id, _| instances.contains_key(id));
            let advertised = self.nodes.get(node)?.address;
            let is_implied = own.instances.is_empty() && own.host.iter().eq([&advertised]);
            (!is_implied).then(|| (node.clone(), own))
        });
        let mut size = 0;
        let fits = |(_, own): &(NodeName, HostAddresses)| {
            size += own.size();
            size <= SIZE_PER_SERVICE_MAX
        };
        all.take_while(fits).collect()
    }

    /// Returns the removed hosts that ran `service`.
    pub(crate) fn removed_hosts_of(
        &self, service: &ServiceName,
    ) -> Option<&BTreeMap<NodeName, RemovedHost>> {
        self.extensions.removed_hosts.get(service).map(Arc::as_ref)
    }

    fn report_addresses(&mut self, node: &NodeName, new: &HostAddresses) -> Result<(), Rejected> {
        self.node(node)?;
        at_most("number of a host's addresses", new.host.len(), HostAddresses::HOST_MAX)?;
        at_most("number of its instances' addresses", new.size(), HostAddresses::SIZE_MAX)?;
        let mut new = new.clone();
        new.host.retain(|address| HostAddresses::is_claimable(*address));
        self.release_addresses(|_, address| new.host.contains(address));
        self.put_addresses(node, new);
        self.drop_moved_addresses();
        Ok(())
    }

    fn put_addresses(&mut self, node: &NodeName, mut new: HostAddresses) {
        for own in new.instances.values_mut().chain([&mut new.former]) {
            own.retain(|address| new.host.contains(address));
        }
        if self.host_addresses(node) == Some(&new) {
            return;
        }
        self.extensions.host_addresses.insert(node.clone(), Arc::new(new));
        let hosted = self.hosted_on(node).into_iter().map(|(service, _)| service);
        let pinned: Vec<_> = hosted.filter(|name| self.pins_addresses(name)).cloned().collect();
        pinned.iter().for_each(|service| self.touch_policy(service));
    }

    /// Ends the claims to floating addresses that a live host holds now: those that the claimant
    /// has lost, and all of a claimant without a lease. The new holder may not run the same
    /// services, and callers would then wait for it in vain.
    fn drop_moved_addresses(&mut self) {
        if !self.has_transparent_services() {
            return;
        }
        let table = self.extensions.host_addresses.clone();
        let all = || table.iter().filter_map(|(node, own)| Some((self.nodes.get(node)?, own)));
        let is_doubtful = |node: &Node, own: &HostAddresses, ip: &IpAddr| {
            *ip != node.address && (node.liveness != Liveness::Alive || own.former.contains(ip))
        };
        let (mut doubtful, mut moved) = (BTreeSet::<&IpAddr>::new(), BTreeSet::<&IpAddr>::new());
        for (node, own) in all() {
            doubtful.extend(own.host.iter().filter(|ip| is_doubtful(node, own, ip)));
        }
        for (node, own) in all().filter(|(node, _)| node.liveness == Liveness::Alive) {
            let held = own.host.iter().filter(|ip| !is_doubtful(node, own, ip));
            moved.extend(held.filter(|ip| doubtful.contains(ip)));
        }
        let mut changed = Vec::new();
        for (node, own) in all().filter(|(_, own)| own.host.iter().any(|ip| moved.contains(ip))) {
            let mut kept = HostAddresses::clone(own);
            kept.host.retain(|ip| !(moved.contains(ip) && is_doubtful(node, own, ip)));
            changed.push((node.name.clone(), kept));
        }
        changed.into_iter().for_each(|(node, kept)| self.put_addresses(&node, kept));
    }

    /// Stops refusing the addresses that are `released`, and returns them.
    fn release_addresses(
        &mut self, is_released: impl Fn(&NodeName, &IpAddr) -> bool,
    ) -> BTreeSet<IpAddr> {
        let mut released = BTreeSet::new();
        for (service, hosts) in &self.extensions.removed_hosts.clone() {
            let mut kept = BTreeMap::clone(hosts);
            kept.retain(|node, host| {
                released.extend(host.addresses.extract_if(.., |ip| is_released(node, ip)));
                !host.addresses.is_empty()
            });
            self.put_removed_hosts(service, kept);
        }
        released
    }

    fn put_removed_hosts(&mut self, service: &ServiceName, hosts: BTreeMap<NodeName, RemovedHost>) {
        if self.removed_hosts_of(service).unwrap_or(&BTreeMap::new()) == &hosts {
            return;
        }
        match hosts.is_empty() {
            true => self.extensions.removed_hosts.remove(service),
            false => self.extensions.removed_hosts.insert(service.clone(), Arc::new(hosts)),
        };
        self.touch_policy(service);
    }

    /// Records where the instances of `node` listened `before` its removal.
    fn record_removal(&mut self, node: &NodeName, before: &Self) {
        let Some(record) = before.nodes.get(node) else { return };
        let reported = before.host_addresses(node).into_iter().flat_map(|all| &all.host);
        let mut addresses: BTreeSet<IpAddr> = reported.copied().chain([record.address]).collect();
        addresses.retain(|ip| HostAddresses::is_claimable(*ip) && self.node_at(ip).is_none());
        for (service, instances) in before.hosted_on(node) {
            let ports = instances.values().flat_map(|instance| before.host_ports(instance));
            let host = RemovedHost {
                at: self.clock,
                addresses: addresses.clone(),
                ports: ports.collect(),
                was_transparent: before.is_transparent(service),
            };
            if !host.addresses.is_empty() && !host.ports.is_empty() {
                let mut hosts = self.removed_hosts_of(service).cloned().unwrap_or_default();
                hosts.insert(node.clone(), host);
                self.put_removed_hosts(service, hosts);
            }
        }
        self.drop_oldest_removals();
    }

    /// Returns a node that claims `address`. This scans all nodes.
    pub(crate) fn node_at(&self, address: &IpAddr) -> Option<&NodeName> {
        let claimant = self.nodes.values().find(|node| {
            node.address == *address
                || self.host_addresses(&node.name).is_some_and(|all| all.host.contains(address))
        });
        claimant.map(|node| &node.name)
    }

    /// Returns the ports of `instance` that exist on its host's addresses.
    fn host_ports(&self, instance: &Instance) -> Vec<(u16, u16)> {
        let keys = self.attributes(instance).cloned().unwrap_or_default();
        if keys.unix_socket || keys.egress_gateway || keys.container.is_some() {
            return Vec::new();
        }
        let single = keys.further_ports().chain([instance.spec.port]).filter(|port| *port != 0);
        single.map(|port| (port, port)).chain(keys.ranges().map(|all| all.into_inner())).collect()
    }

    fn drop_oldest_removals(&mut self) {
        let table = self.extensions.removed_hosts.clone();
        let mut all = Vec::new();
        for (service, hosts) in &table {
            all.extend(hosts.iter().map(|(node, host)| (host.at, service, node)));
        }
        all.sort();
        for (_, service, node) in all.into_iter().rev().skip(REMOVED_MAX) {
            let mut hosts = self.removed_hosts_of(service).cloned().unwrap_or_default();
            hosts.remove(node);
            self.put_removed_hosts(service, hosts);
        }
    }
}

pub(super) struct ClaimedAddresses;

impl Table for ClaimedAddresses {
    type Change<'a> = &'a AddressChange;

    fn apply(
        state: &mut ClusterState, change: &AddressChange, _: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        match change {
            AddressChange::Report(node, addresses) => {
                state.report_addresses(node, addresses).map(|()| Applied::default())
            }
            AddressChange::Release(node) => {
                let released = state.release_addresses(|removed, _| removed == node);
                if released.is_empty() {
                    return Err(not_found("removed node with refused addresses", node));
                }
                Ok(Some(entry_body("release_node", node, list(released), String::new())).into())
            }
        }
    }

    /// Agents report their addresses again. A host that was removed since the backup stays refused.
    fn restore(state: &mut ClusterState, backup: &StateExtensions, is_same_mesh: bool) {
        state.extensions.host_addresses = backup.host_addresses.clone();
        if !is_same_mesh {
            state.extensions.removed_hosts = backup.removed_hosts.clone();
        }
    }

    fn changes(before: &ClusterState, after: &ClusterState, visitor: &mut impl ChangeVisitor) {
        let (old, new) = (&before.extensions, &after.extensions);
        diff_map("host_addresses", &old.host_addresses, &new.host_addresses, visitor);
        diff_map("removed_hosts", &old.removed_hosts, &new.removed_hosts, visitor);
    }

    fn after_command(state: &mut ClusterState, command: &Finished<'_>) {
        if !command.has_advanced || !state.supports(Feature::Transparency) {
            return;
        }
        match (command.accepted, command.before) {
            (Some(CommandKind::RemoveNode1(node)), Some(before)) => {
                state.extensions.host_addresses.remove(node);
                state.record_removal(node, before);
            }
            (Some(CommandKind::EnrolNode1(enrol)), _) => {
                state.release_addresses(|_, address| *address == enrol.address);
            }
            (Some(CommandKind::SetLiveness1(change)), _) if !change.nodes.is_empty() => {
                state.drop_moved_addresses();
            }
            _ => {}
        }
    }

    fn clean_up(state: &mut ClusterState, _now: UnixMillis) {
        for node in state.extensions.host_addresses.clone().keys() {
            if !state.nodes.contains_key(node) {
                state.extensions.host_addresses.remove(node);
            }
        }
    }
}
