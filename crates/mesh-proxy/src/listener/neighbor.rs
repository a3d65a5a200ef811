//! Chooses where a container's connection to another container's address, or to a ClusterIP, goes.
//!
//! An address means one instance, as it does without the mesh. Only the catalog vouches that an
//! instance is there, so a connection to any other container is passed through.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_core::resource::{Endpoint, EndpointState};
use tokio::time::timeout;

use crate::container_sockets::NeighborPath;
use crate::outbound::Destination;
use crate::state::members::InstanceTarget;
use crate::state::model::ProxyConfig;
use crate::worker::Worker;

/// How far the catalog may lag behind a platform that has found a container ready.
const CATALOG_LAG: Duration = Duration::from_secs(2);

/// A container's port that a dialed address leads to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Neighbor {
    address: SocketAddr,
    member: Option<Member>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Member {
    service: ServiceName,
    instance: String,
    port: u16,
}

impl Neighbor {
    /// Returns a port outside the mesh.
    pub fn outside(address: SocketAddr) -> Self {
        Self { address, member: None }
    }

    /// Returns a port of `instance`, whose name may lack its last part. The main port of `service`
    /// is not `is_further`.
    pub fn member(
        address: SocketAddr, service: ServiceName, instance: String, is_further: bool,
    ) -> Self {
        let port = if is_further { address.port() } else { 0 };
        Self { address, member: Some(Member { service, instance, port }) }
    }
}

impl Member {
    /// A replaced pod may have the name of one that is still draining.
    fn endpoint<'a>(&self, config: &'a ProxyConfig) -> Option<&'a Endpoint> {
        let is_named = |endpoint: &&Endpoint| {
            let name = endpoint.instance.as_str();
            name == self.instance || name.rsplit_once('-').is_some_and(|it| it.0 == self.instance)
        };
        let named = config.endpoints_of(&self.service).filter(is_named);
        named.max_by_key(|endpoint| endpoint.state.usable())
    }
}

/// Where a connection goes.
pub(crate) enum NeighborChoice {
    Mesh(Destination),
    Outside(SocketAddr),
}

/// Returns the first of `candidates` that can serve `client`, or else the first of all.
pub(crate) async fn choose(
    worker: &Worker, candidates: &[Neighbor], client: IpAddr,
) -> Option<NeighborChoice> {
    let (store, first) = (&worker.shared.config, candidates.first()?);
    let mut changed = store.changed();
    let is_usable = |config: &ProxyConfig, neighbor: &Neighbor| match &neighbor.member {
        Some(member) => member.endpoint(config).is_some_and(|endpoint| endpoint.state.usable()),
        None => true,
    };
    if let Some(member) = &first.member {
        // Without routes, the connection fails later with that reason.
        if worker.wait_for_routes(&member.service).await.is_err() {
            let port = member.port;
            return Some(NeighborChoice::Mesh(Destination {
                port,
                ..member.service.clone().into()
            }));
        }
    }
    let usable = async {
        loop {
            let found = store.read(|config| {
                let found = candidates.iter().find(|neighbor| is_usable(config, neighbor));
                found.or(is_settled(config, first).then_some(first))
            });
            if found.is_some() || store.is_unregistered() {
                return found;
            }
            changed.changed().await.ok()?;
        }
    };
    let chosen = timeout(CATALOG_LAG, usable).await.ok().flatten().unwrap_or(first);
    Some(store.read(|config| destination(config, chosen, client, store.is_unregistered())))
}

/// Returns whether waiting for `neighbor` is useless, or other instances can take its requests.
fn is_settled(config: &ProxyConfig, neighbor: &Neighbor) -> bool {
    let Some(member) = &neighbor.member else { return true };
    let mut all = config.endpoints_of(&member.service);
    member.endpoint(config).is_some_and(|endpoint| {
        // Only a container on this host is known by its full name, and its port is open.
        endpoint.state == EndpointState::Draining
            || endpoint.instance.as_str() == member.instance
            || config.is_http(&member.service) && all.any(|other| other.state.usable())
    })
}

/// Other instances serve the HTTP requests of one that cannot, but never its TCP connections. While
/// the servers cannot be told of a new container, callers only know the one that it replaces.
fn destination(
    config: &ProxyConfig, neighbor: &Neighbor, client: IpAddr, is_unregistered: bool,
) -> NeighborChoice {
    let Some(member @ Member { service, port, .. }) = &neighbor.member else {
        return NeighborChoice::Outside(neighbor.address);
    };
    let is_http = config.is_http(service);
    let is_interchangeable = is_http || config.endpoints_of(service).count() == 1;
    let instance = match member.endpoint(config) {
        Some(Endpoint { node, instance, state, .. }) => {
            let (service, node, instance) = (service.clone(), node.clone(), instance.clone());
            let target = InstanceTarget { service, node, instance };
            (!is_http || state.usable() || target.is_last_resort(config)).then(|| Arc::new(target))
        }
        None if is_unregistered && is_interchangeable => None,
        None => return NeighborChoice::Outside(neighbor.address),
    };
    let service = service.clone().into();
    let path = NeighborPath { client, dialed: neighbor.address.ip() };
    NeighborChoice::Mesh(Destination { instance, port: *port, neighbor: Some(path), ..service })
}
