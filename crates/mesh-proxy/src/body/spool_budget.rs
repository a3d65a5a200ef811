//! Shares the memory, files and disk space for buffered bodies among the clients of gateways.
//!
//! A client may hold only as much as is still free. So one client gets at most half, two get a
//! third each, and a new client always finds room.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use mesh_net::peer::network;
use mesh_sys::sync::Unpoisoned;

#[derive(Clone, Copy, Debug)]
pub(super) enum Resource {
    Memory,
    Files,
    Disk,
}

impl Resource {
    /// In bytes, or in files.
    fn capacity(self) -> u64 {
        match self {
            Self::Memory => 64 << 20,
            Self::Files => 4_096,
            Self::Disk => 64 << 30,
        }
    }
}

/// What all clients of an agent hold of each resource. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(crate) struct SpoolBudget([Mutex<Usage>; 3]);

#[derive(Debug, Default)]
struct Usage {
    total: u64,
    by_client: HashMap<IpAddr, u64>,
}

/// The account of one client, which is an IPv4 address or an IPv6 /64.
#[derive(Clone, Debug)]
pub(crate) struct ClientShare {
    budget: Arc<SpoolBudget>,
    client: IpAddr,
}

/// Holds an amount of a resource until it is dropped.
#[derive(Debug)]
pub(super) struct Lease {
    share: ClientShare,
    resource: Resource,
    amount: u64,
}

impl SpoolBudget {
    pub(crate) fn share_of(self: &Arc<Self>, client: IpAddr) -> ClientShare {
        ClientShare { budget: Arc::clone(self), client: network(client) }
    }
}

impl ClientShare {
    /// Returns an empty lease.
    pub(super) fn lease(&self, resource: Resource) -> Lease {
        Lease { share: self.clone(), resource, amount: 0 }
    }
}

impl Lease {
    /// Takes `more`, if the client may. The host has `available` left, and all clients together
    /// leave it at least as much as they hold.
    pub(super) fn grow(&mut self, more: u64, available: u64) -> bool {
        let ClientShare { budget, client } = &self.share;
        let usage = &mut *budget.0[self.resource as usize].lock().unpoisoned();
        let capacity = self.resource.capacity().min(available.saturating_add(usage.total) / 2);
        let own = usage.by_client.get(client).copied().unwrap_or_default() + more;
        let may_grow = own <= capacity.saturating_sub(usage.total + more);
        if may_grow && more > 0 {
            usage.by_client.insert(*client, own);
            usage.total += more;
            self.amount += more;
        }
        may_grow
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if self.amount == 0 {
            return;
        }
        let ClientShare { budget, client } = &self.share;
        let usage = &mut *budget.0[self.resource as usize].lock().unpoisoned();
        usage.total -= self.amount;
        let rest = usage.by_client.remove(client).unwrap_or_default().saturating_sub(self.amount);
        usage.by_client.extend((rest > 0).then_some((*client, rest)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_leaves_room_for_the_next() {
        let budget = Arc::<SpoolBudget>::default();
        let greedy = |number| {
            let mut lease = budget.share_of([10, 0, 0, number].into()).lease(Resource::Files);
            while lease.grow(1, u64::MAX) {}
            lease
        };
        let leases = [1, 2, 3, 1].map(greedy);
        assert_eq!(leases.each_ref().map(|lease| lease.amount), [2_048, 1_024, 512, 0]);
        drop(leases);
        assert!(budget.0[Resource::Files as usize].lock().unpoisoned().by_client.is_empty());
        assert_eq!(greedy(2).amount, 2_048);
    }

    #[test]
    fn small_disk_keeps_most_of_its_space() {
        let budget = Arc::<SpoolBudget>::default();
        let mut lease = budget.share_of([10, 0, 0, 1].into()).lease(Resource::Disk);
        while lease.grow(1, 1_000 - lease.amount) {}
        assert_eq!(lease.amount, 250);
    }
}
