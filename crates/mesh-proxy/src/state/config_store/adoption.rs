//! What the proxy does and learns for the adoption of a fleet.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use mesh_core::adoption::{AdoptionProgress, CallEventKind, CallEvents, HostPlan};
use mesh_core::name::ServiceName;
use mesh_sys::sync::Unpoisoned;

use super::ConfigStore;

impl ConfigStore {
    /// Publishes the `plan` of this host, and the local services that are `adopted`
    /// with the clients that the firewall has admitted to each. The ports of `closed` refuse
    /// direct connections.
    pub fn set_adoption(
        &self, plan: &HostPlan, adopted: &BTreeMap<ServiceName, BTreeSet<IpAddr>>,
        closed: &BTreeSet<ServiceName>,
    ) {
        self.update_destinations(|local| {
            local.paused.clone_from(&plan.paused);
            local.auditing = &(&adopted.keys().cloned().collect() - &plan.enforced) - closed;
            local.adopted.clone_from(adopted);
            local.closed.clone_from(closed);
        });
    }

    /// Adds to `progress` what this host knows of its callees, given the number of connections to
    /// each `dialed` address, and those whose SYNs are `lost`. Returns the new events.
    pub fn report_adoption(
        &self, dialed: &BTreeMap<SocketAddr, u64>, lost: &BTreeSet<SocketAddr>,
        progress: &mut AdoptionProgress,
    ) -> CallEvents {
        let config = self.current();
        for service in self.callees() {
            let endpoints = config.endpoints_of(&service).filter(|endpoint| endpoint.port != 0);
            for endpoint in endpoints.clone().filter(|far| far.node != config.snapshot.host.node) {
                let confirmed = config.confirmed_addresses(&service, endpoint);
                for ip in config.claimed_addresses(&service, endpoint) {
                    let Some(count) = dialed.get(&(ip, endpoint.port).into()) else { continue };
                    progress.connections += count;
                    if !confirmed.contains(&ip) {
                        let agent = SocketAddr::new(ip, endpoint.address.port());
                        let all = progress.unreachable.entry(service.clone()).or_default();
                        all.push(format!("{} at {agent}", endpoint.node));
                    } else if lost.contains(&(ip, endpoint.port).into())
                        && !config.local.paused.contains(&service)
                    {
                        self.record_call(
                            CallEventKind::Failed,
                            &service,
                            endpoint.node.to_string(),
                        );
                    }
                }
            }
            progress.callees.insert(service, endpoints.count() as u64);
        }
        std::mem::take(&mut *self.call_events.lock().unpoisoned())
    }

    /// Remembers a redirected call, because a firewall may admit only some of the host's addresses.
    pub(crate) fn note_path(&self, source: IpAddr, destination: SocketAddr) {
        const PATHS_MAX: usize = 16_384;
        let mut paths = self.used_paths.lock().unpoisoned();
        if paths.len() < PATHS_MAX {
            paths.insert((destination, source));
        }
    }

    #[cold]
    pub(crate) fn record_call(&self, kind: CallEventKind, service: &ServiceName, peer: String) {
        self.call_events.lock().unpoisoned().add(
            kind,
            service.clone(),
            peer,
            mesh_net::clock::now(),
        );
    }
}
