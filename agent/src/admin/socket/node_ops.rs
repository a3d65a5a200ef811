//! Socket requests that let the CLI work on a node without an API token.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_core::policy::Protocol;
use mesh_core::why::WhyQuery;
use mesh_net::client::{Client, ClientError};
use mesh_net::telemetry::Chain;
use serde::Serialize;

use super::SocketService;
use super::instance_ops::json;
use crate::registry::Instance;

/// The timeout for a request to the servers. It is shorter than the socket's own timeout, so that
/// the cause is reported.
const SERVER_TIMEOUT: Duration = Duration::from_secs(8);

/// One entry in the response to `Catalog`.
#[derive(Debug, Serialize)]
struct CatalogEntry<'a> {
    service: &'a ServiceName,
    protocol: Option<Protocol>,
    healthy: usize,
    instances: usize,
    /// How many of the healthy instances are on this node.
    healthy_here: usize,
    hosted: bool,
    external: bool,
    /// Whether a service that it fails over to has a usable endpoint.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    has_standby: bool,
}

impl SocketService {
    /// Lists the services in the proxy's configuration. This works without servers.
    pub(super) fn catalog(&self) -> Result<serde_json::Value, String> {
        let (snapshot, hosted) = (self.config_store.load(), self.host.borrow().services());
        let (config, mut entries) = (self.config_store.current(), Vec::new());
        let is_usable = |name| {
            snapshot
                .endpoints
                .get(name)
                .is_some_and(|of| of.endpoints.iter().any(|one| one.state.usable()))
        };
        for routes in snapshot.service_routes() {
            let service = &routes.service;
            let endpoints = snapshot
                .endpoints
                .get(service)
                .map(|all| all.endpoints.as_slice())
                .unwrap_or_default();
            let endpoints = endpoints.iter().filter(|endpoint| !endpoint.is_idle_pool());
            let healthy = endpoints.clone().filter(|endpoint| endpoint.state.usable());
            let settings = config.service(service);
            entries.push(CatalogEntry {
                service,
                protocol: routes.protocol,
                healthy: healthy.clone().count(),
                instances: endpoints.count(),
                healthy_here: healthy.filter(|one| snapshot.is_local(service, one)).count(),
                hosted: hosted.contains(service),
                external: routes.outside.is_some(),
                has_standby: settings.standbys().iter().any(|standby| {
                    is_usable(standby)
                        && !settings.failover_bars.iter().any(|bar| bar.takes_away(standby))
                }),
            });
        }
        json(&entries)
    }

    /// Lists the local instances to which the agent connects from loopback, and tells nothing else
    /// about their callers.
    pub(super) fn loopback_callers(&self) -> Result<serde_json::Value, String> {
        let (config, host) = (self.config_store.current(), self.host.borrow().clone());
        let unaware = host.instances.values().filter(|instance| {
            let settings = config.service(&instance.service);
            let knows_callers = settings.preserves_source_address() || settings.proxy_protocol;
            let is_on_loopback = instance.address.is_loopback() && instance.network().is_none();
            !instance.is_client_only() && is_on_loopback && !knows_callers
        });
        let entry = |instance: &Arc<Instance>| {
            let Instance { id, service, port, unit, .. } = &**instance;
            serde_json::json!({ "instance": id, "service": service, "port": port, "unit": unit })
        };
        Ok(unaware.map(entry).collect())
    }

    pub(super) fn undecided_upstreams(&self) -> BTreeSet<ServiceName> {
        let (config, host) = (self.config_store.current(), self.host.borrow().clone());
        let upstreams = host.instances.values().flat_map(|instance| &instance.upstreams);
        let by_address = upstreams.filter(|upstream| upstream.listen.is_none());
        let is_undecided = |service: &&ServiceName| {
            let (settings, routes) =
                (config.service(service), config.snapshot.routes.get(*service));
            let is_in_mesh =
                routes.is_some_and(|routes| routes.outside.is_none()) && settings.import.is_none();
            is_in_mesh && settings.transparent.is_none() && !settings.clustered
        };
        by_address.map(|upstream| &upstream.service).filter(is_undecided).cloned().collect()
    }

    /// Relays `query` to a server, because a calling host does not have the callee's rules.
    pub(super) async fn why(&self, query: &WhyQuery) -> Result<serde_json::Value, String> {
        if !self.config_store.load().routes.contains_key(&query.to) {
            return Err(format!(
                "this node neither hosts nor calls {}\n  hint: asking about other services needs an API token; pass one with --token-file",
                query.to
            ));
        }
        let response = self.client().node_why(query).await.map_err(|error| describe(&error))?;
        json(&response.value)
    }

    /// Asks the servers to remove this node.
    pub(super) async fn leave(&self) -> Result<serde_json::Value, String> {
        let node = self.status_registry.status().node;
        self.usage.prepare_to_leave().await;
        let client = self.client();
        let response = self.config_store.suspend_redirects(client.leave_node(&node)).await;
        let response = response.map_err(|error| describe(&error))?;
        tracing::warn!("this node has left the mesh, because root ran mesh node leave");
        json(&response)
    }

    /// Asks the servers whether this node can leave.
    pub(super) async fn check_leave(&self) -> Result<serde_json::Value, String> {
        let node = self.status_registry.status().node;
        self.client().check_leave(&node).await.map_err(|error| describe(&error))
    }

    pub(super) fn client(&self) -> Client {
        self.clients.current().with_timeout(SERVER_TIMEOUT)
    }
}

fn describe(error: &ClientError) -> String {
    let text = Chain(error).to_string();
    if matches!(error, ClientError::Api { status: 404, .. }) {
        return format!("{text}; the servers may need an upgrade to do this without an API token");
    }
    text
}
