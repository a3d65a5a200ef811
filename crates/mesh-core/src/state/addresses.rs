//! Allocates virtual IPs. Each service gets its own loopback address, which its name resolves to on
//! every host.

use std::net::Ipv4Addr;
use std::sync::Arc;

use super::{Addresses, MeshState};
use crate::feature::Feature;
use crate::limits::{ADDRESSES_MAX, ADDRESSES_SKIPPED};
use crate::name::ServiceName;

impl Addresses {
    /// Allocates the next address to `service`. If the range is exhausted, the service gets none.
    fn allocate(&mut self, service: ServiceName) {
        let next = self.last.saturating_add(1);
        if next < ADDRESSES_MAX {
            self.last = next;
            self.by_service.insert(service, Ipv4Addr::from(BASE_ADDRESS.to_bits() | next));
        }
    }

    /// Skips addresses that may have been allocated after this state was saved.
    pub(super) fn skip(&mut self) {
        if !self.is_empty() {
            self.last = self.last.saturating_add(ADDRESSES_SKIPPED);
        }
    }
}

impl MeshState {
    /// Returns the virtual IP of `service`, or `None` if the service does not exist.
    pub fn address_of(&self, service: &ServiceName) -> Option<Ipv4Addr> {
        let address = self.addresses.by_service.get(service).copied();
        address.filter(|_| self.has_service(service))
    }

    /// Allocates an address to each service that is new since `before`.
    pub(super) fn allocate_addresses(&mut self, before: &Self) {
        if !self.supports(Feature::VirtualIps) {
            return;
        }
        let is_first = !before.supports(Feature::VirtualIps);
        let names = if is_first { self.service_names() } else { self.changed_services(before) };
        for name in names {
            if self.addresses.by_service.contains_key(&name) || !self.has_service(&name) {
                continue;
            }
            if is_first {
                self.touch_service(&name);
            }
            self.addresses.allocate(name);
        }
    }

    /// Allocates an address to `service`, which may so far exist only in a peer.
    pub(super) fn reserve_address(&mut self, service: &ServiceName) {
        if !self.addresses.by_service.contains_key(service) {
            self.addresses.allocate(service.clone());
        }
    }

    /// Adjusts the addresses of a restored state so that those already sent to hosts stay valid.
    /// `current` is the state before the restore.
    pub(super) fn preserve_addresses(&mut self, current: &Self) {
        if current.is_same_mesh(self) {
            self.addresses = current.addresses.clone();
        } else {
            self.addresses.skip();
        }
    }

    /// Returns the services that changed since `before`, sorted and without duplicates.
    fn changed_services(&self, before: &Self) -> Vec<ServiceName> {
        let mut names: Vec<_> = self.services_changed_since(before).cloned().collect();
        names.sort();
        names.dedup();
        names
    }

    /// Marks the endpoints of `name` as changed, so that subscribers get an update.
    fn touch_service(&mut self, name: &ServiceName) {
        let revision = self.revision;
        if let Some(entry) = self.services.get_mut(name) {
            Arc::make_mut(entry).modified = revision;
        } else if let Some(entry) = self.policy.services.get_mut(name) {
            Arc::make_mut(entry).modified = revision;
        }
    }
}

/// The base address of 127.64.0.0/10, which is never allocated.
const BASE_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 64, 0, 0);
