//! The parts of the config that egress by host name and egress gateways use.

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_core::name::{InstanceId, ServiceName};
use mesh_core::policy::egress::{HostPattern, index_service};
use mesh_core::resource::ServiceRoutes;

use super::ConfigStore;
use crate::state::model::ProxyConfig;

impl ConfigStore {
    /// Publishes the upstreams that this host's services declare, as pairs of caller and upstream.
    pub fn publish_declared_upstreams(&self, pairs: BTreeSet<(ServiceName, ServiceName)>) {
        if **self.declared_upstreams.load() != pairs {
            self.declared_upstreams.store(Arc::new(pairs));
            self.generation.send_modify(|generation| *generation += 1);
        }
    }

    pub(crate) fn declares(&self, caller: &ServiceName, upstream: &ServiceName) -> bool {
        self.declared_upstreams.load().contains(&(caller.clone(), upstream.clone()))
    }

    /// Returns the external service whose rules or gateway forbid `caller` a direct connection to
    /// `host`. It requests the rules that this agent lacks, so that a later call has them.
    pub fn forbidding_service(
        &self, caller: &ServiceName, host: &HostPattern,
    ) -> Option<ServiceName> {
        let config = self.current();
        let (index, id) = (config.host_index()?, config.snapshot.host.service_id(caller));
        let rules = index.candidates(host, |service| self.declares(caller, service), true);
        let forbids = |service: &ServiceName| match &config.service(service).routes {
            Some(routes) => routes.gateway().is_some() || !routes.allow_connection(&id),
            None => {
                self.want(service);
                false
            }
        };
        let first = rules.first()?.service.clone();
        rules.iter().all(|rule| forbids(&rule.service)).then_some(first)
    }

    /// Returns this host's egress gateways, each with its service.
    pub(crate) fn egress_gateways(&self) -> Vec<(InstanceId, ServiceName)> {
        let egress = self.gateway_instances().into_iter().filter(|(_, gateway)| gateway.egress);
        egress.map(|(id, gateway)| (id, gateway.service)).collect()
    }

    /// Returns the further services that egress needs: the gateways of the external services that
    /// this host calls, the external services of its own gateways, and the index of hosts.
    pub fn egress_dependencies(
        &self, is_subscribed: impl Fn(&ServiceName) -> bool,
    ) -> BTreeSet<ServiceName> {
        let (config, own) = (self.current(), self.egress_gateways());
        let index = config.host_index().unwrap_or_default();
        let mut needed: BTreeSet<_> =
            own.iter().flat_map(|(_, gateway)| index.relayed_by(gateway)).cloned().collect();
        let called =
            config.snapshot.routes.values().filter(|routes| is_subscribed(&routes.service));
        needed.extend(called.clone().filter_map(|routes| routes.gateway()).cloned());
        // The index must be on disk before the servers are lost.
        let is_opaque = |routes: &ServiceRoutes| {
            routes.outside.as_ref().is_some_and(|external| external.tls.is_none())
                && !routes.protocol.unwrap_or_default().is_http()
        };
        let needs_index = !own.is_empty() || called.into_iter().any(|routes| is_opaque(routes));
        needed.extend(needs_index.then(|| index_service().clone()));
        needed
    }

    /// Waits until `find` returns something, or until `deadline`.
    pub(crate) async fn wait_for<T>(
        &self, deadline: tokio::time::Instant, find: impl Fn(&ProxyConfig) -> Option<T>,
    ) -> Option<T> {
        let mut changed = self.changed();
        loop {
            if let Some(found) = self.read(&find) {
                return Some(found);
            }
            tokio::time::timeout_at(deadline, changed.changed()).await.ok()?.ok()?;
        }
    }
}
