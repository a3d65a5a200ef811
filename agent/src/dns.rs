//! The DNS server for mesh names, for applications that are unaware of the mesh.
//!
//! `orders.mesh` resolves to a virtual IP in 127.64.0.0/10, on which the proxy listens for
//! `orders`.
//!
//! - `message` and `write` parse and encode the wire format, and `mesh` and `consul` build the
//!   responses. All four are pure.
//! - `handler` gathers the data that they need, and `server` owns the sockets.
//! - `names` tracks which names are in use.
//! - When the agent is the host's resolver, `forward` relays queries for other zones to the name
//!   servers that `resolv_conf` finds.

mod aliases;
mod consul;
mod forward;
mod handler;
mod limits;
mod mesh;
mod message;
mod names;
mod resolv_conf;
#[cfg(any(test, feature = "fuzzing"))]
mod sample;
mod server;
mod write;

pub(crate) use aliases::Aliases;
pub(crate) use resolv_conf::host_name_servers;

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use forward::Forwarder;
use futures_util::future::OptionFuture;
use handler::{QueryHandler, Zone};
use limits::{FIRST_USE_TIMEOUT, FIRST_USES_MAX, RESOLV_CONF_INTERVAL};
use mesh_net::listeners::Listeners;
use mesh_proxy::listener::virtual_ip::VirtualIpStates;
use mesh_proxy::state::config_store::ConfigStore;
pub(crate) use names::NameTracker;
use resolv_conf::UpstreamWatcher;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use crate::metrics::ControlMetrics;
use crate::registry::Host;
use crate::status::StatusRegistry;

/// The dependencies and settings of the DNS server.
pub(crate) struct Dns {
    pub(crate) config_store: Arc<ConfigStore>,
    pub(crate) names: Arc<NameTracker>,
    pub(crate) container_names: Arc<NameTracker>,
    /// `None` if names always resolve to virtual IPs.
    pub(crate) aliases: Option<Arc<Aliases>>,
    /// The sockets inside containers.
    pub(crate) container_sockets: watch::Receiver<Vec<Arc<UdpSocket>>>,
    /// The listener of Consul's HTTP API.
    pub(crate) consul_api: Option<SocketAddr>,
    /// The proxy's listeners for each name.
    pub(crate) states: watch::Receiver<VirtualIpStates>,
    pub(crate) host: watch::Receiver<Arc<Host>>,
    pub(crate) status_registry: Arc<StatusRegistry>,
    pub(crate) metrics: ControlMetrics,
    /// The mesh's zone, such as `mesh`.
    pub(crate) zone: String,
    /// The listen address for that zone, if enabled.
    pub(crate) mesh: Option<SocketAddr>,
    /// The listen address for Consul-style names, if enabled.
    pub(crate) consul: Option<SocketAddr>,
    /// The source of the listening sockets.
    pub(crate) sockets: Listeners,
}

/// Serves DNS until `shutdown`.
pub(crate) async fn run(dns: Dns, shutdown: CancellationToken) {
    let Dns {
        config_store,
        names,
        container_names,
        aliases,
        container_sockets,
        consul_api,
        states,
        host,
        status_registry,
        metrics,
        zone,
        mesh,
        consul,
        sockets,
    } = dns;
    let handler_of = |names: &Arc<NameTracker>| {
        Arc::new(QueryHandler {
            config_store: config_store.clone(),
            names: names.clone(),
            states: states.clone(),
            aliases: aliases.clone(),
            consul_api,
            metrics: metrics.clone(),
            shuffle_counter: AtomicU64::new(0),
            first_use_timeout: FIRST_USE_TIMEOUT,
            first_use_permits: Semaphore::new(FIRST_USES_MAX),
            forwarder: Forwarder::default(),
        })
    };
    let handler = handler_of(&names);
    let mut watcher = mesh.and_then(UpstreamWatcher::new);
    // Load the upstream servers first, because early queries would otherwise be refused.
    if let Some(watcher) = &mut watcher {
        watcher.reload(&handler.forwarder).await;
    }
    let reloading = async {
        let Some(mut watcher) = watcher else { return };
        loop {
            tokio::time::sleep(RESOLV_CONF_INTERVAL).await;
            watcher.reload(&handler.forwarder).await;
        }
    };
    let error_reporter = |key: &'static str| {
        let status_registry = status_registry.clone();
        move |reason: Option<String>| {
            if let Some(reason) = &reason {
                tracing::warn!("{reason}; is another process on it? change {key} in agent.toml");
            }
            status_registry.update(|status| match reason {
                Some(reason) => drop(status.dns_errors.insert(key.to_owned(), reason)),
                None => drop(status.dns_errors.remove(key)),
            });
        }
    };
    let labels = Vec::from_iter(zone.split('.').map(str::to_owned));
    let (zone, inside) = (Zone::Mesh(labels.clone()), Zone::Container(labels));
    let containers = server::serve_all(handler_of(&container_names), inside, container_sockets);
    let mesh_server = mesh.map(|address| {
        server::serve(handler.clone(), zone, (address, &sockets), error_reporter("dns"))
    });
    let consul_server = consul.map(|address| {
        server::serve(
            handler.clone(),
            Zone::Consul,
            (address, &sockets),
            error_reporter("dns_consul"),
        )
    });
    let stopped = CancellationToken::new();
    let serving = async {
        let all = async {
            let (mesh, consul) =
                (OptionFuture::from(mesh_server), OptionFuture::from(consul_server));
            tokio::join!(mesh, consul, reloading, containers);
        };
        let _: Option<()> = shutdown.run_until_cancelled(all).await;
        stopped.cancel();
    };
    // The name tracker outlives the last response, so that the next process inherits every name
    // that was looked up.
    let track = |names| names::run_name_tracker(names, host.clone(), stopped.clone());
    tokio::join!(serving, track(names), track(container_names));
}

#[cfg(test)]
mod tests;
