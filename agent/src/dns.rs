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

use std::net::SocketAddr;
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
use crate::registry::HostState;
use crate::status::StatusRegistry;

/// The dependencies and settings of the DNS server.
pub(crate) struct Dns {
    pub(crate) live: Arc<ConfigStore>,
    pub(crate) names: Arc<NameTracker>,
    /// The proxy's listeners for each name.
    pub(crate) states: watch::Receiver<VirtualIpStates>,
    pub(crate) host: watch::Receiver<Arc<HostState>>,
    pub(crate) board: Arc<StatusRegistry>,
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
    let Dns { live, names, states, host, board, metrics, zone, mesh, consul, sockets } = dns;
    let (turn, first_use) = (AtomicU64::new(0), FIRST_USE_TIMEOUT);
    let patience = Semaphore::new(FIRST_USES_MAX);
    let known = names.clone();
    let forwarder = Forwarder::default();
    let desk =
        QueryHandler { live, names: known, states, metrics, turn, first_use, patience, forwarder };
    let desk = Arc::new(desk);
    let mut watcher = mesh.and_then(UpstreamWatcher::new);
    // Load the upstream servers first, because early queries would otherwise be refused.
    if let Some(watcher) = &mut watcher {
        watcher.reload(&desk.forwarder).await;
    }
    let reloading = async {
        let Some(mut watcher) = watcher else { return };
        loop {
            tokio::time::sleep(RESOLV_CONF_INTERVAL).await;
            watcher.reload(&desk.forwarder).await;
        }
    };
    let tell = |key: &'static str| {
        let board = board.clone();
        move |why: Option<String>| {
            if let Some(why) = &why {
                tracing::warn!("{why}; is another process on it? change {key} in agent.toml");
            }
            board.update(|status| match why {
                Some(why) => drop(status.dns_errors.insert(key.to_owned(), why)),
                None => drop(status.dns_errors.remove(key)),
            });
        }
    };
    let zone = Zone::Mesh(zone.split('.').map(str::to_owned).collect());
    let of_mesh = mesh.map(|at| server::serve(desk.clone(), zone, (at, &sockets), tell("dns")));
    let of_consul = consul
        .map(|at| server::serve(desk.clone(), Zone::Consul, (at, &sockets), tell("dns_consul")));
    let answered = CancellationToken::new();
    let serving = async {
        let all = async {
            let (mesh, consul) = (OptionFuture::from(of_mesh), OptionFuture::from(of_consul));
            tokio::join!(mesh, consul, reloading);
            // Reached only if neither listener is configured.
            std::future::pending::<()>().await;
        };
        let _: Option<()> = shutdown.run_until_cancelled(all).await;
        answered.cancel();
    };
    // The name tracker outlives the last response, so that the next process inherits every name
    // that was looked up.
    tokio::join!(serving, names::run_name_tracker(names, host, answered.clone()));
}

#[cfg(test)]
mod tests;
