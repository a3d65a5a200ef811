//! The listeners inside containers. The listener is the identity: only processes in that network
//! namespace can reach it, and no address is trusted.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mesh_core::name::ServiceName;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::accept::accept_callers;
use super::instance_address::InstanceTarget;
pub use super::neighbor::Neighbor;
use super::neighbor::{self, NeighborChoice};
use super::transparent::{TransparentShared, original_destination};
use crate::attest::Caller;
use crate::outbound::{
    Destination, HttpTarget, ServeFuture, serve_http, serve_target, set_up_and_serve,
};
use crate::shares::LocalCaller;
use crate::worker::Worker;

/// How often a new container's first connection looks for its certificate.
const CERTIFICATE_POLL: Duration = Duration::from_millis(10);

/// What a container means by an address that is no service's own.
#[non_exhaustive]
pub enum LocalAddress {
    /// The `listen` or `at` address of this upstream.
    Upstream(ServiceName),
    /// The agent's listener that routes by `Host`.
    ByHost,
    /// An address from Consul's API.
    Instance(Arc<InstanceTarget>),
    /// The address of another container or a ClusterIP, which leads to the first usable of these.
    Neighbors(Vec<Neighbor>),
    /// Another server of the agent, which takes the connection.
    Server(Box<dyn FnOnce(std::net::TcpStream) + Send>),
}

/// A container as a caller.
pub trait ContainerCaller: Send + Sync + 'static {
    /// Returns the key of its network.
    fn key(&self) -> &str;
    /// Returns the service that it calls as.
    fn service(&self) -> &ServiceName;
    /// Returns what it reaches at `address`, if that is special to it.
    fn resolve(&self, address: SocketAddr) -> Option<LocalAddress>;
    /// Like `resolve`, with the same result for each call about the connection from `client_port`.
    fn resolve_for(&self, address: SocketAddr, _client_port: u16) -> Option<LocalAddress> {
        self.resolve(address)
    }
}

/// Starts serving the listeners of containers.
#[derive(Debug)]
pub struct ContainerListeners {
    workers: Arc<[Arc<Worker>]>,
    redirected: Arc<TransparentShared>,
    next_worker: AtomicUsize,
}

impl ContainerListeners {
    pub(crate) fn new(workers: Arc<[Arc<Worker>]>, redirected: Arc<TransparentShared>) -> Self {
        Self { workers, redirected, next_worker: 0.into() }
    }

    /// Returns whether this process has stopped accepting connections.
    pub fn is_closing(&self) -> bool {
        self.workers[0].shared.closing.is_cancelled()
    }

    /// Returns whether a connection from or to `service` on this host is open.
    pub fn is_in_use(&self, service: &ServiceName) -> bool {
        self.workers.iter().any(|worker| worker.connections.is_in_use(service))
    }

    /// Serves `listener` for `caller`, until the proxy closes or the returned token is cancelled.
    ///
    /// # Errors
    /// Fails if the process is out of file descriptors.
    pub fn serve(
        &self, listener: &TcpListener, caller: Arc<dyn ContainerCaller>,
    ) -> io::Result<CancellationToken> {
        let (stop, redirected) =
            (self.workers[0].shared.closing.child_token(), self.redirected.clone());
        // One worker accepts, because each would need a descriptor for every container.
        let acceptor = self.next_index();
        let serve = move |worker, stream, local| {
            set_up_and_serve(Box::pin(open(
                worker,
                stream,
                local,
                caller.clone(),
                redirected.clone(),
            )))
        };
        accept_callers(&self.workers, acceptor..acceptor + 1, (listener, false), &stop, serve)?;
        Ok(stop)
    }

    pub(crate) fn next_worker(&self) -> &Arc<Worker> {
        &self.workers[self.next_index()]
    }

    fn next_index(&self) -> usize {
        self.next_worker.fetch_add(1, Ordering::Relaxed) % self.workers.len()
    }
}

async fn open(
    worker: Arc<Worker>, stream: TcpStream, local: LocalCaller,
    container: Arc<dyn ContainerCaller>, redirected: Arc<TransparentShared>,
) -> ServeFuture {
    let done = || ServeFuture(Box::pin(std::future::ready(())));
    let (Some(destination), Ok(client)) = (original_destination(&stream), stream.peer_addr())
    else {
        return done();
    };
    let service = container.service();
    worker.wait_for_certificate(|| worker.is_hosting(&*container)).await;
    let caller = Caller::Service(service.clone());
    let choice = match container.resolve_for(destination, client.port()) {
        Some(LocalAddress::Upstream(service)) => Some(NeighborChoice::Mesh(service.into())),
        Some(LocalAddress::Instance(target)) => {
            let service = target.service.clone().into();
            Some(NeighborChoice::Mesh(Destination { instance: Some(target), ..service }))
        }
        Some(LocalAddress::Neighbors(all)) => {
            let first = neighbor::choose(&worker, &all, client.ip()).await;
            first.or(Some(NeighborChoice::Outside(destination)))
        }
        Some(LocalAddress::ByHost) => None,
        Some(LocalAddress::Server(serve)) => {
            if let Ok(stream) = stream.into_std() {
                serve(stream);
            }
            return done();
        }
        None => Some(NeighborChoice::Outside(destination)),
    };
    let target = match choice {
        Some(NeighborChoice::Outside(address)) => {
            let network = Some(container.key().into());
            return redirected.serve_caller(worker, stream, local, address, caller, network).await;
        }
        Some(NeighborChoice::Mesh(target)) => Some(target),
        None => None,
    };
    target.iter().for_each(|target| local.registration.close.set_destination(&target.service));
    let seated = worker.seat_caller(&local, Some(service));
    let source =
        worker.count_if_rejected(seated.and_then(|()| worker.identity_of_caller(caller, None)));
    let Some(target) = target else {
        let (by_host, registration) = (HttpTarget::by_host(), local.registration);
        return ServeFuture(Box::pin(serve_http(worker, stream, source, by_host, registration)));
    };
    serve_target(worker, stream, source, target, local.registration).await
}

impl Worker {
    /// Gives a container that has just started a moment until it `has_certificate`.
    pub(super) async fn wait_for_certificate(&self, has_certificate: impl Fn() -> bool) {
        if !has_certificate() {
            let issued = async {
                while !has_certificate() {
                    sleep(CERTIFICATE_POLL).await;
                }
            };
            let _late = Box::pin(timeout(self.shared.limits.first_use, issued)).await;
        }
    }

    /// Returns whether `container` is an instance, and its service has a certificate here.
    fn is_hosting(&self, container: &dyn ContainerCaller) -> bool {
        let (service, listeners) = (container.service(), self.shared.config.app_listeners());
        let is_own = |id| listeners.get(id).is_some_and(|of| of.network() == Some(container.key()));
        self.shared.identities.service(service).is_some()
            && self.load().instances_of(service).any(|one| is_own(&one.id))
    }
}
