//! Maintains the secrets that all hosts of a gateway share: login keys and ACME certificates.
//!
//! Every write is a compare-and-set at the servers, and the result comes back with the config. The
//! proxy serves from that config alone, so no failure in this module stops traffic.

mod acme;
mod chains;
mod keys;
mod logouts;
mod model;
mod secret_store;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use mesh_auth::AuthRuntime;
use mesh_core::name::{NodeName, ServiceName};
use mesh_proxy::state::config_store::{ConfigStore, Edges, Gateways};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::Clock;
use crate::api_clients::ApiClients;
use crate::status::StatusRegistry;

/// The dependencies of the gateway task.
pub(crate) struct GatewayDeps {
    pub(crate) node: NodeName,
    pub(crate) config_store: Arc<ConfigStore>,
    pub(crate) clients: Arc<ApiClients>,
    pub(crate) auth: Arc<AuthRuntime>,
    pub(crate) dns_command: Option<PathBuf>,
    pub(crate) clock: Clock,
    pub(crate) status: Arc<StatusRegistry>,
}

/// Maintains the secrets of this host's gateways until `shutdown`. Only the process that holds the
/// data directory lock may run it.
pub(crate) async fn run(deps: GatewayDeps, shutdown: CancellationToken) {
    let (sender, config) = watch::channel(GatewayConfig::default());
    // Only the last branch ends.
    tokio::select! {
        () = follow_config(&deps.config_store, sender) => {}
        () = keys::run(&*deps.clients, config.clone()) => {}
        () = acme::run(&deps, config.clone()) => {}
        () = chains::run(&deps.status, config.clone()) => {}
        () = logouts::run(&deps.auth, &deps.clients) => {}
        () = shutdown.cancelled() => {}
    }
}

/// The part of the config that this module depends on. It changes far less often than endpoints.
#[derive(Clone, Default, PartialEq, Eq)]
struct GatewayConfig {
    gateways: Arc<Gateways>,
    edges: Arc<Edges>,
    /// The ACME servers, by gateway and name.
    acme: BTreeMap<(ServiceName, ServiceName), model::AcmeServer>,
}

async fn follow_config(store: &ConfigStore, sender: watch::Sender<GatewayConfig>) {
    let mut changed = store.changed();
    loop {
        let config = store.current();
        let (acme, edges) = (model::acme_servers(&config), Arc::clone(&config.edges));
        drop(config);
        let next = GatewayConfig { gateways: store.gateways(), edges, acme };
        if *sender.borrow() != next {
            sender.send_replace(next);
        }
        if changed.changed().await.is_err() {
            return;
        }
    }
}
