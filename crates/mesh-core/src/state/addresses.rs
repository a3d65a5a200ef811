//! The address of each service: one of its own on the loopback of every host, where its name leads.

use std::net::Ipv4Addr;
use std::sync::Arc;

use super::{Addresses, MeshState};
use crate::limits::{ADDRESSES_MAX, ADDRESSES_SKIPPED};
use crate::name::ServiceName;

impl Addresses {
    /// Gives `service` the next one. Once none is left its name leads nowhere.
    fn give(&mut self, service: ServiceName) {
        let next = self.last.saturating_add(1);
        if next < ADDRESSES_MAX {
            self.last = next;
            self.by_service.insert(service, Ipv4Addr::from(FIRST.to_bits() | next));
        }
    }

    /// Passes over what others may have given, of whom this state does not know.
    pub(super) fn skip(&mut self) {
        if !self.is_empty() {
            self.last = self.last.saturating_add(ADDRESSES_SKIPPED);
        }
    }
}

impl MeshState {
    /// Where the name of `service` leads on every host; `None` if there is no such service.
    pub fn address_of(&self, service: &ServiceName) -> Option<Ipv4Addr> {
        let address = self.addresses.by_service.get(service).copied();
        address.filter(|_| self.has_service(service))
    }

    /// Gives an address to each service that there was not `before`.
    pub(super) fn give_addresses(&mut self, before: &Self) {
        if self.feature_level < ADDRESSES_LEVEL {
            return;
        }
        let is_first = before.feature_level < ADDRESSES_LEVEL;
        let names = if is_first { self.service_names() } else { self.changed_services(before) };
        for name in names {
            if self.addresses.by_service.contains_key(&name) || !self.has_service(&name) {
                continue;
            }
            if is_first {
                self.touch_service(&name);
            }
            self.addresses.give(name);
        }
    }

    /// After a restore of this state by one that knew `ours`: what hosts were told stays true.
    pub(super) fn keep_addresses(&mut self, ours: &Self) {
        if ours.is_same_mesh(self) {
            self.addresses = ours.addresses.clone();
        } else {
            self.addresses.skip();
        }
    }

    /// The services that are not as `before`, in order, without doubles.
    fn changed_services(&self, before: &Self) -> Vec<ServiceName> {
        let mut names: Vec<_> = self.services_unlike(before).cloned().collect();
        names.sort();
        names.dedup();
        names
    }

    /// Tells who watches the endpoints of `name` that they changed.
    fn touch_service(&mut self, name: &ServiceName) {
        let revision = self.revision;
        if let Some(entry) = self.services.get_mut(name) {
            Arc::make_mut(entry).modified = revision;
        } else if let Some(entry) = self.policy.services.get_mut(name) {
            Arc::make_mut(entry).modified = revision;
        }
    }
}

/// The first of 127.64.0.0/10, which no service has.
const FIRST: Ipv4Addr = Ipv4Addr::new(127, 64, 0, 0);
/// From which feature level on services have addresses.
const ADDRESSES_LEVEL: u32 = 2;
