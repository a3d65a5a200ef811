//! The parts of the config that imports, exports and failover use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_core::name::ServiceName;
use mesh_core::peer_trust::trust_service;
use mesh_core::resource::{EndpointState, ServiceEndpoints};

use super::ConfigStore;
use crate::state::model::ProxyConfig;

impl ConfigStore {
    /// Returns the further names that the subscribed services need: their standbys, their members in
    /// peers, and the trust of the peers that they are imported from or exported to.
    pub fn peer_dependencies(
        &self, is_subscribed: impl Fn(&ServiceName) -> bool,
    ) -> BTreeSet<ServiceName> {
        let (config, mut needed) = (self.current(), BTreeSet::new());
        for (_, settings) in config.services().filter(|(name, _)| is_subscribed(name)) {
            let others = settings.standbys().iter().chain(&settings.remote_members);
            let all = others.clone().map(|name| &**config.service(name)).chain([settings]);
            let imported = all.filter_map(|one| Some(&one.import.as_ref()?.peer));
            needed.extend(imported.chain(&settings.exported_to).filter_map(trust_service));
            needed.extend(others.cloned());
        }
        needed
    }

    /// Returns `service` and its standbys in the order in which a client without an identity should try
    /// them. Those that this host's probes find down come last.
    pub fn failover_order(&self, service: &ServiceName) -> Vec<ServiceName> {
        self.read_service(service, |settings| {
            if settings.failover.is_none() {
                return vec![service.clone()];
            }
            let mut order = self.failover.order(service, settings.standbys(), 0.0);
            order.retain(|to| !settings.failover_bars.iter().any(|bar| bar.takes_away(to)));
            order
        })
    }

    /// Returns the active config, in which the endpoints of `services` are healthy if they have recovered
    /// without the servers' knowledge.
    pub fn current_as_probed(&self, services: &[ServiceName]) -> ProxyConfig {
        let mut config = ProxyConfig::clone(&self.current());
        for service in services {
            let Some(known) = config.snapshot.endpoints.get(service).cloned() else { continue };
            let recovered = self.failover.recovered_endpoints(&known);
            if !recovered.is_empty() {
                let mut probed = ServiceEndpoints::clone(&known);
                let all = probed.endpoints.iter_mut().filter(|one| recovered.contains(&&**one));
                all.for_each(|one| one.state = EndpointState::Healthy);
                Arc::make_mut(&mut config.snapshot)
                    .endpoints
                    .insert(service.clone(), probed.into());
            }
        }
        config
    }

    /// Returns, for each declared upstream, a service on this host that declares it.
    pub(crate) fn declared_callers(&self) -> BTreeMap<ServiceName, ServiceName> {
        self.declared_upstreams
            .load()
            .iter()
            .map(|(caller, to)| (to.clone(), caller.clone()))
            .collect()
    }
}
