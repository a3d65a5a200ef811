//! Assigns each instance an address in 127.128.0.0/10. Pure.
//!
//! A client may hold an address for any length of time, so an address belongs to its service for
//! good. It is derived from the instance's name. Unless two names collide, it is therefore the same
//! on every host, even one that has lost its table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use mesh_core::hash::{fnv1a, split_mix};
use mesh_core::name::ServiceName;
use mesh_proxy::listener::instance_address::InstanceTarget;
use serde::{Deserialize, Serialize};

const FIRST: u32 = Ipv4Addr::new(127, 128, 0, 1).to_bits();
/// The number of addresses, without the first and the last of the network.
const RANGE: u64 = (1 << 22) - 2;
/// The maximum size of the table, which keeps most of the range free.
const ADDRESSES_MAX: usize = 1 << 20;
/// How many addresses of removed instances a service keeps before its new instances reuse them.
const RETIRED_MAX: usize = 256;

/// Every address ever assigned, with the instance that had it last. State kind: durable.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct AddressTable(BTreeMap<Ipv4Addr, Arc<InstanceTarget>>);

impl AddressTable {
    pub(super) fn target(&self, address: Ipv4Addr) -> Option<Arc<InstanceTarget>> {
        self.0.get(&address).cloned()
    }

    /// Returns the addresses of the instances of the services that are `wanted`.
    pub(super) fn by_target(
        &self, wanted: impl Fn(&ServiceName) -> bool,
    ) -> BTreeMap<&InstanceTarget, Ipv4Addr> {
        let entries = self.0.iter().filter(|(_, target)| wanted(&target.service));
        entries.map(|(address, target)| (&**target, *address)).collect()
    }

    /// Returns a table that has an address for each of `live`, as far as there is room, or `None`
    /// if this one does. `live` must hold either all or none of the instances of a service.
    pub(super) fn extended(&self, live: &BTreeSet<InstanceTarget>) -> Option<Self> {
        let services: BTreeSet<_> = live.iter().map(|target| &target.service).collect();
        let known = self.by_target(|service| services.contains(service));
        let mut retired = BTreeMap::<&ServiceName, Vec<Ipv4Addr>>::new();
        for (target, address) in known.iter().filter(|(target, _)| !live.contains(**target)) {
            retired.entry(&target.service).or_default().push(*address);
        }
        let mut next: Option<Self> = None;
        for target in live.iter().filter(|target| !known.contains_key(target)) {
            let table = next.get_or_insert_with(|| self.clone());
            let InstanceTarget { service, node, instance } = target;
            let hash = split_mix(fnv1a(format!("{service}/{node}/{instance}").as_bytes()));
            let address = match retired.get_mut(service).filter(|all| all.len() > RETIRED_MAX) {
                Some(all) => Some(all.swap_remove(hash as usize % all.len())),
                None => table.find_free(hash),
            };
            table.0.extend(address.map(|address| (address, Arc::new(target.clone()))));
        }
        next
    }

    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= ADDRESSES_MAX
    }

    fn find_free(&self, hash: u64) -> Option<Ipv4Addr> {
        if self.is_full() {
            return None;
        }
        (hash % RANGE..)
            .map(|offset| Ipv4Addr::from_bits(FIRST + (offset % RANGE) as u32))
            .find(|address| !self.0.contains_key(address))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    fn instances(service: &str, numbers: std::ops::Range<u32>) -> BTreeSet<InstanceTarget> {
        let target = |number| InstanceTarget {
            service: service.parse().unwrap(),
            node: format!("n{number}").parse().unwrap(),
            instance: "i".parse().unwrap(),
        };
        numbers.map(target).collect()
    }

    #[test]
    fn colliding_address_stays_with_its_service() {
        let (web, db) = (instances("web", 0..6000), instances("db", 0..6000));
        let first = AddressTable::default().extended(&web).unwrap();
        let alone = AddressTable::default().extended(&db).unwrap();
        assert!(alone.0.keys().any(|address| first.0.contains_key(address)), "no collision");
        let both = first.extended(&db).unwrap();
        assert_eq!(both.0.len(), 12_000);
        assert!(first.0.iter().all(|(address, target)| both.0[address] == *target));
        assert!(both.extended(&web).is_none());
    }

    #[test]
    fn churn_keeps_live_addresses_and_bounds_the_table() {
        let mut table = AddressTable::default();
        for round in 0..100 {
            let live = instances("web", round * 10..round * 10 + 20);
            let next = table.extended(&live).unwrap();
            let (before, after) = (table.by_target(|_| true), next.by_target(|_| true));
            for target in &live {
                let address = after[target];
                assert!(before.get(target).is_none_or(|old| *old == address));
            }
            table = next;
        }
        assert_eq!(table.0.len(), RETIRED_MAX + 20);
    }
}
