//! Moves the calls of a service or a host off the mesh before it leaves, so that none is reset.
//!
//! During a withdrawal, the host claims no address for the service and redirects nothing on its
//! behalf. New connections therefore go directly, while the open ones still work. A withdrawal
//! lapses unless it is renewed, so an interrupted command leaves no call in plaintext.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use mesh_core::name::ServiceName;
use mesh_sys::sync::Unpoisoned;

use crate::state::config_store::ConfigStore;

const LEASE: Duration = Duration::from_secs(20);

/// Each renewal publishes a new config, so the ones in between are skipped.
const RENEW_AFTER: Duration = Duration::from_secs(5);

/// The withdrawal of one local service, or of the whole host.
#[derive(Clone, Copy, Debug)]
pub struct Withdrawal<'a> {
    store: &'a ConfigStore,
    service: Option<&'a ServiceName>,
}

impl<'a> Withdrawal<'a> {
    /// Without a `service`, the whole host is meant. This changes nothing yet.
    pub fn new(store: &'a ConfigStore, service: Option<&'a ServiceName>) -> Self {
        Self { store, service }
    }

    /// Begins the withdrawal, or keeps it from lapsing.
    pub fn renew(self) {
        let until = Instant::now() + LEASE;
        self.store.update_destinations(|local| {
            let lapses_at = local.withdrawals.entry(self.service.cloned()).or_insert(until);
            if *lapses_at + RENEW_AFTER < until {
                *lapses_at = until;
            }
        });
    }

    /// Sends new calls through the mesh again.
    pub fn cancel(self) {
        let key = self.service.cloned();
        self.store.update_destinations(|local| _ = local.withdrawals.remove(&key));
    }

    /// Returns the leaving services whose addresses the servers still tell callers to redirect.
    pub fn claimed_services(self) -> BTreeSet<ServiceName> {
        let config = self.store.current();
        let is_claimed = |service: &&ServiceName| {
            self.covers(service)
                && config.service(service).is_redirected()
                && config.endpoints_of(service).any(|endpoint| {
                    endpoint.node == config.snapshot.host.node
                        && !config.claimed_addresses(service, endpoint).is_empty()
                })
        };
        let hosted = config.snapshot.hosted.values().map(|instance| &instance.service);
        hosted.filter(is_claimed).cloned().collect()
    }

    /// Returns the transparent callees that the host goes on redirecting for other callers. The
    /// processes of the leaving service then call them as the node.
    pub fn shared_callees(self) -> BTreeSet<ServiceName> {
        if self.service.is_none() {
            return BTreeSet::new();
        }
        let of_others = self.store.called_by(|caller| !self.covers(caller));
        &self.callees() & &(&of_others | &self.store.destinations().node_callees)
    }

    /// Returns the main address of each healthy instance that is called directly afterwards, and
    /// each address at which it has been called, with the source address of such a call.
    pub fn direct_addresses(self) -> Vec<(ServiceName, SocketAddr, Option<IpAddr>)> {
        let (config, mut all) = (self.store.current(), Vec::new());
        let used = self.store.used_paths.lock().unpoisoned().clone();
        for callee in self.callees().difference(&self.shared_callees()) {
            let remote =
                config.endpoints_of(callee).filter(|far| far.node != config.snapshot.host.node);
            for endpoint in remote.filter(|endpoint| endpoint.state.usable()) {
                let confirmed = config.confirmed_addresses(callee, endpoint).into_iter();
                let addresses = confirmed.map(|ip| SocketAddr::new(ip, endpoint.port));
                let addresses = Vec::from_iter(addresses);
                let main = addresses.iter().max_by_key(|at| at.ip() == endpoint.address.ip());
                all.extend(main.map(|at| (callee.clone(), *at, None)));
                let paths = used.iter().filter(|(at, _)| addresses.contains(at));
                all.extend(paths.map(|(at, source)| (callee.clone(), *at, Some(*source))));
            }
        }
        all
    }

    fn callees(self) -> BTreeSet<ServiceName> {
        let config = self.store.current();
        let mut all = match self.service {
            Some(_) => self.store.called_by(|caller| self.covers(caller)),
            None => self.store.called_services(),
        };
        all.retain(|callee| {
            config.service(callee).is_redirected() && config.local.confirmed.contains_key(callee)
        });
        all
    }

    fn covers(self, service: &ServiceName) -> bool {
        self.service.is_none_or(|leaving| leaving == service)
    }
}

/// Ends the withdrawals that were not renewed, and those whose service has left.
pub(super) fn end_lapsed(store: &ConfigStore) {
    if store.destinations().withdrawals.is_empty() {
        return;
    }
    let (snapshot, now) = (store.load(), Instant::now());
    let is_hosted = |service: &ServiceName| snapshot.instances_of(service).next().is_some();
    store.update_destinations(|local| {
        local.withdrawals.retain(|service, until| *until > now && service.iter().all(is_hosted));
    });
}
