//! Connections to one particular instance: to a member of a cluster, or from a client that does its
//! own load balancing.
//!
//! They skip routes, retries, hedging and fallbacks, so that no other instance responds unless the whole
//! service has failed over. The callee authorizes them like any other.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_core::name::ServiceName;
use mesh_core::policy::egress::HostPattern;
use mesh_core::policy::name_at;
use mesh_core::resource::{Endpoint, EndpointState, ServiceEndpoints, ServiceRoutes};
use tokio::net::TcpStream;

use super::{CallerIdentity, ServeFuture, serve_target};
use crate::container_sockets::NeighborPath;
use crate::shares::LocalCaller;
use crate::state::members::HostPath;
pub use crate::state::members::InstanceTarget;
use crate::state::model::{ProxyConfig, ServiceConfig};
use crate::state::source_port::SourcePort;
use crate::upstream::endpoints::PickParams;
use crate::worker::Worker;

/// What a local caller has dialed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Destination {
    pub(crate) service: ServiceName,
    /// The only instance that may take the connection.
    pub(crate) instance: Option<Arc<InstanceTarget>>,
    /// The path to that instance, if it was dialed at an address that its link must use too.
    pub(crate) path: Option<HostPath>,
    /// One of the instances' further ports, or 0 for their main one. With a `path`, the dialed
    /// port.
    pub(crate) port: u16,
    /// The host of an external service that the client has named.
    pub(crate) host: Option<Box<HostPattern>>,
    /// The address of an external service that the client has dialed.
    pub(crate) address: Option<SocketAddr>,
    /// What the application is to see of the client's source port.
    pub(crate) source_port: SourcePort,
    /// Whether an intercepted client has begun to send HTTP/1 requests to that host.
    pub(crate) is_plain_http: bool,
    /// Set if a container has dialed `instance` at its address, which ends with the instance.
    pub(crate) neighbor: Option<NeighborPath>,
}

impl From<ServiceName> for Destination {
    fn from(service: ServiceName) -> Self {
        Self {
            service,
            instance: None,
            path: None,
            port: 0,
            host: None,
            address: None,
            source_port: SourcePort::default(),
            is_plain_http: false,
            neighbor: None,
        }
    }
}

impl Destination {
    /// Returns whether its connections carry HTTP requests, each of which is routed.
    pub(crate) fn is_http(&self, worker: &Worker, routes: &ServiceRoutes) -> bool {
        routes.protocol.is_some_and(|protocol| protocol.is_http())
            && !worker
                .shared
                .config
                .read(|config| self.is_member_port(config.service(&self.service)))
    }

    /// Notes the source port of `client`, if the application is shown its callers' addresses.
    pub(super) fn keep_source_port(
        &mut self, worker: &Worker, client: impl FnOnce() -> Option<SocketAddr>,
    ) {
        let config = &worker.shared.config;
        let is_shown = config.read_service(&self.service, |it| it.preserves_source_address());
        let Some(client) = is_shown.then(client).flatten() else { return };
        let ident = SocketAddr::new(client.ip().to_canonical(), SourcePort::IDENT);
        let exact = worker.shared.callers.has_listener(ident).then_some(client.port());
        self.source_port = SourcePort { is_privileged: client.port() < 1024, exact };
    }

    /// Makes the link start at the address of `client`, a caller in the host's network.
    pub(crate) fn keep_source(&mut self, client: impl FnOnce() -> Option<SocketAddr>) {
        if let Some(path) = &mut self.path {
            path.source = client().map(|client| client.ip().to_canonical());
            path.source.take_if(|source| source.is_loopback());
        }
    }

    /// Returns whether the port is one of `member_ports`.
    pub(super) fn is_member_port(&self, settings: &ServiceConfig) -> bool {
        self.port != 0
            && match &self.instance {
                Some(target) => settings
                    .attributes(&target.node, &target.instance)
                    .is_some_and(|of| of.has_member_port(self.port)),
                None => settings.all_attributes().any(|of| of.has_member_port(self.port)),
            }
    }
}

impl InstanceTarget {
    /// Returns the instance's endpoint, unless its agent would reject the request. That of a member
    /// of a cluster rejects none, because a health check may need the members to talk first.
    pub(super) fn pick<'e>(
        &self, worker: &Worker, params: &PickParams<'e>, is_member: bool,
    ) -> Option<&'e Endpoint> {
        let found = self.find(worker, params.endpoints)?;
        worker.balancer.note_pick();
        // The client may not know yet that the instance is draining, and a host that is gone may
        // only have lost its servers.
        Some(found).filter(|one| is_member || one.state != EndpointState::Critical)
    }

    fn find<'e>(&self, worker: &Worker, among: &'e ServiceEndpoints) -> Option<&'e Endpoint> {
        let (all, key) = (&among.endpoints, (&self.node, &self.instance));
        let at = all.binary_search_by(|one| (&one.node, &one.instance).cmp(&key));
        at.ok().map(|at| &all[at]).or_else(|| {
            // Consul's API adds the peer to the ID of an instance that has a registration there.
            let import = worker
                .shared
                .config
                .read_service(&among.service, |settings| settings.import.clone())?;
            let is_named =
                |one: &Endpoint| name_at(&one.instance, &import.peer).as_ref() == Some(key.1);
            all.iter().find(|one| one.node == self.node && is_named(one))
        })
    }

    /// Returns the instance that the address stands for now, or `None` for the whole service. While a
    /// service has failed over, Consul's API lists its standby's instances under its name. Without
    /// servers, it still lists the lost ones.
    pub(super) fn follow_failover(
        self: &Arc<Self>, worker: &Worker, source: &CallerIdentity,
    ) -> Option<Arc<Self>> {
        let fails_over = worker.shared.config.read_service(&self.service, |settings| {
            settings.failover.is_some() && !settings.clustered
        });
        if !fails_over {
            return Some(Arc::clone(self));
        }
        let snapshot = worker.load();
        let has_it = |service: &ServiceName| {
            let found = snapshot.endpoints.get(service).and_then(|all| self.find(worker, all));
            found.is_some_and(|one| one.state.usable())
        };
        let order = worker.shared.config.failover_order(&self.service);
        let mut own =
            snapshot.endpoints.get(&self.service).into_iter().flat_map(|of| &of.endpoints);
        let is_home = order.first() == Some(&self.service) && own.any(|one| one.state.usable());
        let is_own =
            || snapshot.endpoints.get(&self.service).and_then(|all| self.find(worker, all));
        if is_home && is_own().is_some() {
            return Some(Arc::clone(self));
        }
        let sites = super::failover::sites(worker, source, &self.service, None)?;
        let mut standbys = sites.into_iter().filter(|site| *site != self.service);
        // A client may still have a standby's address after the return.
        let standby = if is_home { standbys.find(has_it) } else { standbys.next().filter(has_it) };
        let Some(service) = standby else { return is_home.then(|| Arc::clone(self)) };
        Some(Arc::new(Self { service, node: self.node.clone(), instance: self.instance.clone() }))
    }

    /// Returns whether the instance is reached whatever its health.
    pub(super) fn is_pinned(
        &self, worker: &Worker, path: Option<HostPath>, is_neighbor: bool,
    ) -> bool {
        path.is_some()
            || is_neighbor
            || worker.shared.config.read(|config| config.service(&self.service).clustered)
    }

    /// Returns whether the instance is unhealthy or stopping, and no other can take its calls.
    /// Without the mesh, a container's address works whatever its platform says about its health.
    pub(crate) fn is_last_resort(&self, config: &ProxyConfig) -> bool {
        let is_unusable = |one: &Endpoint| {
            (&one.node, &one.instance) == (&self.node, &self.instance)
                && matches!(one.state, EndpointState::Critical | EndpointState::Draining)
        };
        let all = || config.endpoints_of(&self.service);
        all().any(is_unusable)
            && !(config.is_http(&self.service) && all().any(|other| other.state.usable()))
    }
}

/// Serves one local connection to `target`, using the protocol of its service.
pub(crate) async fn serve(
    worker: Arc<Worker>, stream: TcpStream, target: Arc<InstanceTarget>, caller: LocalCaller,
) -> ServeFuture {
    caller.registration.close.set_destination(&target.service);
    let (source, service) = (worker.identify(&stream, None, &caller), target.service.clone());
    let destination = Destination { instance: Some(target), ..service.into() };
    serve_target(worker, stream, source, destination, caller.registration).await
}
