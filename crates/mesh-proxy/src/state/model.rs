//! The proxy's model of its configuration, and the conversion into it.
//!
//! Released types cannot gain fields, so a service, route, rule, site or instance arrives as a
//! released value with a companion beside it. The two are joined here, once for each change. All
//! other code sees one value, whatever release added a setting.
//!
//! Each type copies what it needs of the released value, which never grows, and dereferences to the
//! companion, so that a new key needs no change here. State kind: *derived*.

mod external;
mod hosts;
mod instance;
mod route;
mod service;
mod site;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) use external::External;
use hashbrown::HashMap;
pub(crate) use instance::{AppListener, AppListeners, GatewayInstance, GatewayInstances};
use mesh_core::name::ServiceName;
use mesh_core::policy::egress::{HostIndex, index_service};
use mesh_core::snapshot::ProxySnapshot;
use mesh_net::tls::TrustStore;
pub(crate) use route::{Route, RouteTable};
pub use service::ServiceConfig;
pub(crate) use service::{HttpLimits, Rollout, Rules};
pub(crate) use site::Site;

use super::config_store::{ActiveConfig, ConfigStore, Edges};
use super::destinations::LocalDestinations;

type Services = BTreeMap<ServiceName, Arc<ServiceConfig>>;

/// Everything that the servers have sent, at one revision.
#[derive(Clone, Debug)]
pub struct ProxyConfig {
    /// The endpoints, this host's instances and the trust bundle.
    pub snapshot: Arc<ProxySnapshot>,
    /// The secrets and end-user settings of the services on this host.
    pub edges: Arc<Edges>,
    services: Arc<Services>,
    /// The same, for the lookups of each request.
    by_name: Arc<HashMap<ServiceName, Arc<ServiceConfig>>>,
    /// The highest limits of any service.
    pub(crate) highest_limits: HttpLimits,
    /// What this host has learned about the addresses of other hosts.
    pub(crate) local: Arc<LocalDestinations>,
    /// What this was converted from, which is also what the agent stores.
    pub(super) received: Arc<ActiveConfig>,
}

impl ProxyConfig {
    /// Converts `received`, and reuses what is unchanged since `previous`.
    pub(crate) fn new(received: ActiveConfig, previous: Option<&Self>) -> Self {
        let ActiveConfig { snapshot, options, edges } = &received;
        let names = (snapshot.routes.keys().chain(snapshot.access.keys()))
            .chain(options.names())
            .chain(edges.all().map(|edge| &edge.service));
        let convert = |name: &ServiceName| {
            let before = previous.and_then(|previous| previous.services.get(name));
            (name.clone(), ServiceConfig::convert(name, &received, before))
        };
        let services: Services = BTreeSet::from_iter(names).into_iter().map(convert).collect();
        let limits = services.values().map(|service| service.http_limits());
        Self {
            snapshot: Arc::clone(snapshot),
            edges: Arc::clone(edges),
            highest_limits: limits.fold(ServiceConfig::unknown().http_limits(), HttpLimits::max),
            by_name: Arc::new(services.clone().into_iter().collect()),
            services: Arc::new(services),
            local: previous.map(|previous| Arc::clone(&previous.local)).unwrap_or_default(),
            received: Arc::new(received),
        }
    }

    pub(crate) fn converted_again(&self) -> Self {
        Self::new(ActiveConfig::clone(&self.received), Some(self))
    }

    pub(crate) fn with_local(&self, local: LocalDestinations) -> Self {
        Self { local: Arc::new(local), ..self.clone() }
    }

    /// Returns the service `name`. One that is not known here has the default settings.
    pub fn service(&self, name: &ServiceName) -> &Arc<ServiceConfig> {
        self.by_name.get(name).unwrap_or_else(|| ServiceConfig::unknown())
    }

    /// Returns the services that are known here, sorted by name.
    pub fn services(&self) -> impl Iterator<Item = (&ServiceName, &ServiceConfig)> {
        self.services.iter().map(|(name, service)| (name, &**service))
    }

    /// Returns the index of external hosts, once a server has responded. An older one has none.
    pub fn host_index(&self) -> Option<Arc<HostIndex>> {
        self.received.host_index()
    }

    /// Returns `dialed`, a port of the virtual IP of `service`, if it is a further port of its
    /// instances, and otherwise 0.
    pub(crate) fn further_port(&self, service: &ServiceName, dialed: u16) -> u16 {
        let is_further = self.service(service).all_attributes().any(|keys| keys.has_port(dialed));
        let mut endpoints =
            self.snapshot.endpoints.get(service).into_iter().flat_map(|all| &all.endpoints);
        if is_further && endpoints.all(|endpoint| endpoint.port != dialed) { dialed } else { 0 }
    }

    /// Makes `trust` accept exactly the peers of this config.
    pub(crate) fn apply_peers(&self, trust: &TrustStore) {
        let peers = self.services.values().filter_map(|service| service.peer_trust.clone());
        trust.set_peers(&Vec::from_iter(peers));
    }

    /// Returns the config of `snapshot` with these `options`.
    #[cfg(test)]
    pub(crate) fn for_test(
        snapshot: Arc<ProxySnapshot>, options: super::config_store::Options,
    ) -> Arc<Self> {
        let received = ActiveConfig { snapshot, options: Arc::new(options), edges: Arc::default() };
        Arc::new(Self::new(received, None))
    }
}

impl ActiveConfig {
    /// Returns the index of external hosts, once a server has responded. An older one has none.
    pub fn host_index(&self) -> Option<Arc<HostIndex>> {
        self.snapshot.routes.get(index_service())?;
        Some(self.options.of(index_service()).host_index.clone().unwrap_or_default())
    }
}

impl ConfigStore {
    /// Like [`Self::current_as_probed`], in the form in which the config was received.
    pub fn load_as_probed(&self, services: &[ServiceName]) -> ActiveConfig {
        let ProxyConfig { snapshot, received, .. } = self.current_as_probed(services);
        ActiveConfig { snapshot, ..ActiveConfig::clone(&received) }
    }
}

#[cfg(test)]
mod tests;
