//! Consul's HTTP API (docs/reference/consul-api.md).
//!
//! `sync` copies the visible part of the catalog from the servers, and `read` answers every query
//! from that copy. `register` turns registrations into ordinary instances of this host. `kv` passes
//! requests for keys and sessions on to the servers.
//!
//! - Each client is a service. The kernel or its container says which, and for other machines a token.
//! - A client changes only its own service and what policy grants it, and never which processes
//!   belong to a service.
//! - Without a copy of the catalog, a query fails. It never returns an empty list instead.

mod addresses;
mod agentless;
mod budget;
mod catalog;
mod checks;
mod client;
mod connect;
mod definition;
mod fields;
mod filter;
mod json;
mod kv;
mod listed;
mod listeners;
mod local;
mod own_writes;
mod query;
mod read;
mod register;
mod registration;
mod request;
mod rights;
mod routes;
mod server;
mod share;
mod sync;

use std::collections::BTreeSet;
use std::sync::Arc;

pub(crate) use catalog::Catalog;
pub(crate) use listeners::{ConsulListeners, ContainerConnection, serve};
use mesh_core::snapshot::HostIdentity;
use mesh_proxy::attest::Callers;
use mesh_proxy::state::identities::Identities;
pub(crate) use sync::{load_catalog, sync_catalog};
use tokio::sync::{mpsc, watch};

use crate::Clock;
use crate::api_clients::ApiClients;
use crate::health::{CheckUpdate, Report};
use crate::registry::Host;
use crate::registry::HostCommand;
use crate::status::Status;

/// The parts of the agent that the API uses.
pub(crate) struct ConsulDeps {
    pub(crate) identity: HostIdentity,
    /// The port of the instances' loopback addresses.
    pub(crate) instance_port: u16,
    /// The agent's own ports, which no registration may point to.
    pub(crate) agent_ports: BTreeSet<u16>,
    /// `None` until a server has been reached once.
    pub(crate) catalog: watch::Receiver<Option<Arc<Catalog>>>,
    pub(crate) host: watch::Receiver<Arc<Host>>,
    pub(crate) health: watch::Receiver<Arc<Report>>,
    pub(crate) status: watch::Receiver<Status>,
    pub(crate) commands: mpsc::Sender<HostCommand>,
    pub(crate) check_updates: mpsc::Sender<CheckUpdate>,
    pub(crate) clients: Arc<ApiClients>,
    pub(crate) callers: Arc<Callers>,
    pub(crate) identities: Arc<Identities>,
    pub(crate) clock: Clock,
}

impl ConsulDeps {
    fn peers(&self) -> Vec<mesh_core::name::Datacenter> {
        self.catalog
            .borrow()
            .as_ref()
            .map(|catalog| catalog.extras.peers.clone())
            .unwrap_or_default()
    }

    /// Returns whether the copy of the catalog is being kept up to date.
    fn is_connected(&self) -> bool {
        let is_current =
            self.catalog.borrow().as_ref().is_some_and(|catalog| catalog.stale_since.is_none());
        is_current && self.status.borrow().server.is_some()
    }
}
