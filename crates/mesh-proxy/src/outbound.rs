//! The outbound (caller) side of the proxy: accept → identify → route → pick → send.
//!
//! The caller's agent never grants access. It only determines who is calling, which service, and
//! which endpoint.

mod attempt;
mod attempt_log;
pub(crate) mod bridge;
pub(crate) mod by_name;
mod canary;
mod certificates;
mod connect;
mod downgrade;
mod exchange;
mod failover;
mod fallback;
mod fault;
pub(crate) mod held;
mod http_proxy;
pub(crate) mod instance;
pub(crate) mod intercepted_http;
mod metered;
mod mirror;
mod normalized;
mod not_http;
mod recorder;
mod recording;
mod redirect_watch;
mod refusals;
mod relays;
mod release;
mod request_info;
mod retry;
mod reverse_rewrite;
pub(crate) mod route_actions;
mod routing;
mod send;
pub(crate) mod site;
mod sticky;
mod stream;
mod tunnel;
mod upload_timeout;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mesh_core::api::Condition;
use mesh_core::hostfile::Bridge;
use mesh_core::identity::SpiffeId;
use mesh_core::name::{InstanceId, ServiceName};
use mesh_core::remedy;
use mesh_core::resource::{Resilience, ServiceRoutes};
use mesh_core::snapshot::ProxySnapshot;
use mesh_http::message::{Request, Response};
use mesh_http::{
    DetectedProtocol, Interim, NoInterim, RecvBody, Reject, Service, Transport, http1, http2,
};
use mesh_net::tls::SvidSource;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

pub(crate) use self::instance::Destination;
use self::intercepted_http::InterceptedHost;
use self::redirect_watch::RedirectWatch;
use self::site::SiteRequest;
use crate::attest::{Caller, UnknownReason, release_fin};
use crate::body::ProxyBody;
use crate::config::LocalCallers;
use crate::connection::close_signal::CloseSignal;
use crate::connection::cut::Cut;
use crate::connection::peer::short_name;
use crate::connection::tracker::{AuthzCheck, Registration};
use crate::container_sockets::NeighborPath;
use crate::error::RequestError;
use crate::shares::LocalCaller;
use crate::state::members::HostPath;
use crate::state::model::{HttpLimits, ProxyConfig, RouteTable};
use crate::state::shares::Account;
use crate::tcp;
use crate::telemetry::metrics::Side;
use crate::upstream::binding::Binding;
use crate::upstream::pool::configure_client_socket;
use crate::worker::Worker;

/// The identity of a local caller and the certificate to present for it.
#[derive(Clone, Debug)]
pub(crate) struct CallerIdentity {
    /// The SPIFFE ID.
    pub(crate) id: SpiffeId,
    /// The short name, for metrics and logs.
    name: Arc<str>,
    /// Provides the current certificate.
    svid: Arc<SvidSource>,
}

impl CallerIdentity {
    fn new(id: SpiffeId, svid: Arc<SvidSource>) -> Self {
        Self { name: short_name(&id).into(), id, svid }
    }
}

/// How the destination of requests on a local HTTP connection is chosen.
#[derive(Clone, Debug)]
pub(crate) enum TargetMode {
    /// Always this service, regardless of the Host header.
    Fixed(ServiceName),
    /// Always this instance, regardless of the Host header and of routes.
    Instance(Arc<instance::InstanceTarget>),
    /// The service that the Host header names.
    ByHost,
    /// The external host that the Host header names.
    Intercepted(Box<InterceptedHost>),
}

impl TargetMode {
    fn intercepted(&self) -> Option<&InterceptedHost> {
        if let Self::Intercepted(first) = self { Some(first) } else { None }
    }

    /// Returns the service that every request of a connection goes to, unless the host decides.
    fn fixed_service(&self) -> Option<&ServiceName> {
        match self {
            Self::Fixed(service) => Some(service),
            Self::Instance(target) => Some(&target.service),
            Self::ByHost | Self::Intercepted(_) => None,
        }
    }
}

/// What the client of a local HTTP connection has dialed.
#[derive(Clone, Debug)]
pub(crate) struct HttpTarget {
    mode: TargetMode,
    port: u16,
    path: Option<Box<HostPath>>,
    neighbor: Option<Box<NeighborPath>>,
}

impl HttpTarget {
    pub(crate) fn by_host() -> Self {
        Self { mode: TargetMode::ByHost, port: 0, path: None, neighbor: None }
    }
}

impl From<Destination> for HttpTarget {
    fn from(Destination { service, instance, path, port, neighbor, .. }: Destination) -> Self {
        let path = path.map(Box::new);
        let mode = instance.map_or(TargetMode::Fixed(service), TargetMode::Instance);
        Self { mode, port, path, neighbor: neighbor.map(Box::new) }
    }
}

/// The future that serves a connection once it has been set up.
pub(crate) struct ServeFuture(pub(crate) Pin<Box<dyn Future<Output = ()> + Send>>);

/// Runs the setup future and then the future that it returns, so that a long-lived connection does
/// not keep the setup state in memory.
pub(crate) async fn set_up_and_serve(setup: Pin<Box<impl Future<Output = ServeFuture>>>) {
    setup.await.0.await;
}

pub(crate) fn serve_by_host(
    worker: Arc<Worker>, stream: TcpStream, caller: LocalCaller,
) -> impl Future<Output = ()> + Send {
    set_up_and_serve(Box::pin(async move {
        let source = worker.identify(&stream, None, &caller);
        ServeFuture(Box::pin(serve_http(
            worker,
            stream,
            source,
            HttpTarget::by_host(),
            caller.registration,
        )))
    }))
}

/// Serves one connection on an explicit port.
pub(crate) fn serve_explicit(
    worker: Arc<Worker>, stream: TcpStream, upstream: Arc<ExplicitUpstream>, caller: LocalCaller,
) -> impl Future<Output = ()> + Send {
    set_up_and_serve(Box::pin(async move {
        caller.registration.close.set_destination(&upstream.target);
        let source = worker.identify(&stream, Some(&upstream), &caller);
        // Nothing else would notice that the container of an idle connection has gone.
        if upstream.bridge.is_some()
            && let Err(error) = configure_client_socket(&stream)
        {
            tracing::debug!(%error, "local connection ended at once");
        }
        serve_target(worker, stream, source, upstream.target.clone().into(), caller.registration)
            .await
    }))
}

/// Serves one connection to the port `dialed` of the virtual IP of `service`.
pub(crate) fn serve_virtual_ip(
    worker: Arc<Worker>, stream: TcpStream, (service, dialed): (ServiceName, u16),
    caller: LocalCaller,
) -> impl Future<Output = ()> + Send {
    set_up_and_serve(Box::pin(async move {
        caller.registration.close.set_destination(&service);
        let source = worker.identify(&stream, None, &caller);
        let config = worker.shared.config.current();
        let port = config.further_port(&service, dialed);
        drop(config);
        if port == 0 {
            worker.shared.name_ports.record_served(&service, dialed);
        }
        serve_target(
            worker,
            stream,
            source,
            Destination { port, ..service.into() },
            caller.registration,
        )
        .await
    }))
}

/// Serves one connection for `destination`, using the protocol of its service.
pub(crate) async fn serve_target(
    worker: Arc<Worker>, stream: TcpStream, source: Result<CallerIdentity, RequestError>,
    mut destination: Destination, registration: Registration,
) -> ServeFuture {
    let mut routes = worker.wait_for_routes(&destination.service).await;
    if routes.as_ref().is_ok_and(|(_, routes)| destination.is_http(&worker, routes)) {
        return ServeFuture(Box::pin(serve_http(
            worker,
            stream,
            source,
            destination.into(),
            registration,
        )));
    }
    registration.set_check(local_caller_check(&source));
    if let Err(error) = &source {
        worker.report_lost_data(error, &stream);
    }
    if let (Ok(source), Some(target), 0) = (&source, &destination.instance, destination.port) {
        destination.instance = target.follow_failover(&worker, source);
        if let Some(standby) =
            destination.instance.as_ref().filter(|it| it.service != destination.service)
        {
            destination.service = standby.service.clone();
            routes = worker.wait_for_routes(&destination.service).await;
        }
    }
    destination.keep_source_port(&worker, || stream.peer_addr().ok());
    let is_held = worker
        .shared
        .config
        .read_service(&destination.service, |settings| settings.pins_addresses());
    ServeFuture(Box::pin(async move {
        let close = &registration.close;
        let stream = match source.as_ref().ok().filter(|_| is_held) {
            Some(source) => {
                Box::pin(held::hand_over(&worker, stream, (source, &destination), close)).await
            }
            None => Some(stream),
        };
        let Some(stream) = stream else { return };
        // Boxed, because an `async fn` stores its arguments twice.
        Box::pin(stream::serve(&worker, stream, source, (destination, false), routes, close)).await;
    }))
}

/// Returns the check that closes a connection once the service that it acts as leaves this host.
fn local_caller_check(source: &Result<CallerIdentity, RequestError>) -> AuthzCheck {
    AuthzCheck::Local(calling_service(source))
}

fn calling_service(source: &Result<CallerIdentity, RequestError>) -> Option<ServiceName> {
    source.as_ref().ok()?.id.as_service().map(|(_, service)| service.clone())
}

/// Serves a local HTTP connection. This is not an `async fn`, because that would store its
/// arguments twice.
pub(crate) fn serve_http<IO: Transport>(
    worker: Arc<Worker>, stream: IO, source: Result<CallerIdentity, RequestError>,
    target: HttpTarget, registration: Registration,
) -> impl Future<Output = ()> + Send {
    registration.set_check(local_caller_check(&source));
    let (stream, activity) = tcp::counted(stream);
    let mut service = LocalConnection::new(worker, source, target);
    service.account = registration.close.host_account().cloned();
    async move {
        let is_http2 = AtomicBool::new(false);
        let stalled = async {
            activity.stalled(service.worker.shared.limits.idle).await;
            if is_http2.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            service.record_cut(Cut::IdleTimeout);
        };
        let serving = async {
            let Worker { shared, future_cache: places, .. } = &*service.worker;
            let (close_idle, limits) = (service.close_idle(), &shared.limits);
            let config = http1::Config { rest: limits.rest, head: limits.head, places };
            // Boxed, so that an idle connection does not keep this state.
            let (protocol, stream) = Box::pin(not_http::detect(&service, stream, &config)).await?;
            // During shutdown, requests in flight finish and the client reconnects elsewhere.
            // HTTP/1.1 can only signal this in a response, so the proxy waits for a client that has
            // not had one yet.
            Some(match protocol {
                DetectedProtocol::Http1 => {
                    http1::serve(stream, &service, &config, close_idle).await
                }
                // Boxed, so that HTTP/1.1 connections do not carry this future's state.
                DetectedProtocol::Http2 => {
                    // Streams may be idle for any time, and the server closes a connection without any.
                    is_http2.store(true, Ordering::Relaxed);
                    let closing = service.closing();
                    http1::Outcome::Ended(
                        Box::pin(http2::serve(stream, &service, &config, &closing)).await,
                    )
                }
            })
        };
        let outcome = tokio::select! {
            outcome = serving => outcome,
            () = registration.close.closed() => None,
            () = stalled => None,
        };
        match outcome {
            Some(http1::Outcome::Switched(caller, body)) => {
                Box::pin(service.relay_upgraded(caller, body, &registration.close)).await;
            }
            Some(http1::Outcome::Ended(served)) => {
                tracing::trace!(?served, "local connection ended");
            }
            None => {}
        }
    }
}

/// Returns the caller's short name, or `unknown`.
fn caller_name(source: &Result<CallerIdentity, RequestError>) -> &str {
    source.as_ref().map_or("unknown", |source| &source.name)
}

/// Returns the resilience policy of `route`, an index into `routes`, or else that of the service.
fn route_resilience(routes: &ServiceRoutes, route: Option<usize>) -> &Resilience {
    let route = route.and_then(|at| routes.routes.get(at));
    route.map_or(&routes.resilience, |route| &route.resilience)
}

/// Returns the routes of the backend `service`, which is usually the service of `routes` itself.
/// They hold the settings for all traffic to that backend.
fn backend_routes<'a>(
    snapshot: &'a ProxySnapshot, routes: &'a ServiceRoutes, service: &ServiceName,
) -> Option<&'a ServiceRoutes> {
    if *service == routes.service {
        return Some(routes);
    }
    snapshot.routes.get(service).map(|routes| &**routes)
}

/// Returns the identity at the other end of a link to `service`, whose `routes` may be at hand.
fn link_identity(
    snapshot: &ProxySnapshot, routes: Option<&ServiceRoutes>, service: &ServiceName,
) -> SpiffeId {
    routes.map_or_else(|| snapshot.link_identity(service), |routes| routes.id.clone())
}

/// Handles the requests of one connection from a local caller or from a client of a gateway.
pub(crate) struct LocalConnection {
    pub(crate) worker: Arc<Worker>,
    source: Result<CallerIdentity, RequestError>,
    target_mode: TargetMode,
    /// One of the instances' further ports, or 0 for their main one.
    port: u16,
    path: Option<Box<HostPath>>,
    redirect: Option<Box<RedirectWatch>>,
    binding: Binding,
    /// The share of a local caller.
    account: Option<Arc<Account>>,
    last_stream: http_proxy::LastStream,
}

impl LocalConnection {
    /// Creates the handler for a client of `gateway`, whose traffic has the gateway's identity.
    pub(crate) fn for_gateway(worker: Arc<Worker>, gateway: &ServiceName) -> Self {
        Self::acting_as(worker, gateway, TargetMode::ByHost)
    }

    fn acting_as(worker: Arc<Worker>, service: &ServiceName, target_mode: TargetMode) -> Self {
        let source = worker.identity_of_service(service);
        Self::new(worker, source, HttpTarget { mode: target_mode, ..HttpTarget::by_host() })
    }

    fn new(
        worker: Arc<Worker>, source: Result<CallerIdentity, RequestError>, target: HttpTarget,
    ) -> Self {
        let redirect = match (&target.mode, &target.path) {
            (TargetMode::Instance(instance), Some(path)) => {
                RedirectWatch::start(&worker, calling_service(&source), instance, path.dialed)
            }
            (TargetMode::Instance(instance), None) => {
                target.neighbor.map(|path| RedirectWatch::of_neighbor(&worker, instance, *path))
            }
            _ => None,
        };
        Self {
            worker,
            source,
            target_mode: target.mode,
            port: target.port,
            path: target.path,
            redirect,
            binding: Binding::default(),
            account: None,
            last_stream: Default::default(),
        }
    }

    /// Returns whether `target`, which the client has dialed, is reached whatever its health.
    fn is_pinned(&self, target: &instance::InstanceTarget) -> bool {
        target.is_pinned(&self.worker, self.path.as_deref().copied(), self.neighbor().is_some())
    }

    fn neighbor(&self) -> Option<NeighborPath> {
        self.redirect.as_ref()?.neighbor
    }

    /// Serves a request whose destination `site` chooses.
    pub(crate) fn serve_site(
        &self, site: &mut SiteRequest<'_>, request: Request<RecvBody>, interim: &dyn Interim,
    ) -> impl Future<Output = Response<ProxyBody>> + Send {
        exchange::serve(self, Some(site), request, interim)
    }

    /// Relays the bytes of `caller` to the TCP service `target`.
    pub(crate) async fn relay(
        &self, caller: impl Transport, target: ServiceName, close: &CloseSignal,
    ) {
        let routes = self.worker.wait_for_routes(&target).await;
        stream::serve(
            &self.worker,
            caller,
            self.source.clone(),
            (target.into(), true),
            routes,
            close,
        )
        .await;
    }

    /// Relays a connection that a response with `body` has switched to another protocol.
    pub(crate) async fn relay_upgraded(
        &self, caller: impl Transport, body: ProxyBody, close: &CloseSignal,
    ) {
        if let Some(host) = self.last_stream.take_switched() {
            return http_proxy::relay_switched(caller, host, close).await;
        }
        let Some(upgraded) = body.into_switched() else {
            return debug_assert!(false, "only an upgrade response switches protocols");
        };
        let src = caller_name(&self.source).to_owned();
        stream::relay_upgraded(&self.worker, caller, upgraded, src, close).await;
    }

    /// Returns what makes an HTTP/2 connection send GOAWAY. A caller is identified once per connection,
    /// so one without an identity is told at once to open another.
    fn closing(&self) -> CancellationToken {
        if self.source.is_ok() {
            let own = self.redirect.as_ref().map(|redirect| &redirect.closing);
            return own.unwrap_or(&self.worker.shared.closing).clone();
        }
        let closing = CancellationToken::new();
        closing.cancel();
        closing
    }

    /// Returns what closes an HTTP/1.1 connection while it is idle.
    fn close_idle(&self) -> &CancellationToken {
        let own = self.redirect.as_ref().map(|redirect| &redirect.close_idle);
        own.unwrap_or(&self.worker.shared.close_idle)
    }

    /// Returns whether the client should send further requests on a new connection.
    fn should_reconnect(&self) -> bool {
        self.worker.shared.overload.is_closing()
            || self.redirect.as_ref().is_some_and(|redirect| redirect.closing.is_cancelled())
    }

    fn record_cut(&self, cut: Cut) {
        let dst = self.target_mode.fixed_service().map_or("unknown", ServiceName::as_str);
        let ends = (caller_name(&self.source), dst);
        self.worker.connections.cuts.record(Side::Outbound.as_str(), ends, cut, 1);
    }

    /// Returns the highest limits among the services that this connection may call.
    fn limits(&self) -> HttpLimits {
        self.worker.shared.config.read(|config| match self.target_mode.fixed_service() {
            Some(service) => config.service(service).http_limits(),
            None => config.highest_limits,
        })
    }
}

impl Drop for LocalConnection {
    fn drop(&mut self) {
        if let (Some(bound), Ok(source)) = (self.binding.take(), &self.source) {
            self.worker.spawn(release::notify_endpoints(
                Arc::clone(&self.worker),
                source.clone(),
                *bound,
            ));
        }
    }
}

impl Service for LocalConnection {
    type Body = ProxyBody;

    fn call(&self, request: Request<RecvBody>) -> impl Future<Output = Response<ProxyBody>> + Send {
        exchange::serve(self, None, request, &NoInterim)
    }

    fn call_with(
        &self, request: Request<RecvBody>, interim: &dyn Interim,
    ) -> impl Future<Output = Response<ProxyBody>> + Send {
        exchange::serve(self, None, request, interim)
    }

    fn max_header_bytes(&self) -> usize {
        self.limits().max_header_bytes
    }

    fn max_streams(&self) -> usize {
        self.limits().max_streams
    }

    fn preserves_header_case(&self) -> bool {
        // A route may lead to any service. The agent of one that does not preserve case ignores it.
        self.target_mode.intercepted().is_some()
            || self.worker.shared.config.read(|config| config.highest_limits.preserves_header_case)
    }

    fn refuse(&self, reject: &Reject) -> Response<ProxyBody> {
        not_http::reject(self, reject)
    }

    fn refuse_called(&self, reject: &Reject) -> Response<ProxyBody> {
        // The request was already recorded when it ended.
        RequestError::Rejected(reject.clone()).response()
    }
}

impl Worker {
    /// Sends the agent's own `request` to `target`, with the identity of the hosted service `source`.
    /// A failure becomes a local reply. The future is boxed, because the inbound side calls this and
    /// may in turn be called by it.
    pub(crate) fn call_as(
        self: &Arc<Self>, source: &ServiceName, target: &ServiceName, request: Request<RecvBody>,
    ) -> Pin<Box<dyn Future<Output = Response<ProxyBody>> + Send>> {
        let target_mode = TargetMode::Fixed(target.clone());
        let connection = LocalConnection::acting_as(Arc::clone(self), source, target_mode);
        Box::pin(async move { connection.call(request).await })
    }

    /// Identifies the caller on `stream` by asking the kernel, before any data is read.
    fn identify(
        &self, stream: &TcpStream, upstream: Option<&ExplicitUpstream>, local: &LocalCaller,
    ) -> Result<CallerIdentity, RequestError> {
        let registration = &local.registration;
        let identified = match upstream {
            Some(ExplicitUpstream { source, bridge: Some(network), .. }) => {
                release_fin(stream);
                if bridge::is_from_container(stream, network) {
                    self.identity_of_service(source)
                } else {
                    // Every process on the host can connect, and must not fill the listener.
                    let stranger = Caller::Unknown { reason: UnknownReason::Gone };
                    self.shared.non_service_limit.count(&stranger, registration);
                    Err(RequestError::PortOfContainers(source.to_string()))
                }
            }
            // The port alone identifies the caller, because the service specifies neither a unit
            // nor a user.
            Some(upstream) if !upstream.exclusive => {
                release_fin(stream);
                self.identity_of_service(&upstream.source)
            }
            _ => {
                let caller = self.shared.callers.identify_inline(stream);
                self.shared.non_service_limit.count(&caller, registration);
                self.identity_of_caller(caller, upstream.map(|upstream| &upstream.source))
            }
        };
        let service = identified.as_ref().ok().and_then(|source| source.id.as_service());
        let seated = self.seat_caller(local, service.map(|(_, service)| service));
        self.count_if_rejected(seated.and(identified))
    }

    /// Tells `mesh status` if the caller on `stream` has sent data, and closed too soon to be identified.
    #[cold]
    fn report_lost_data(&self, error: &RequestError, stream: &TcpStream) {
        let is_for = |reason: UnknownReason| *error == RequestError::CallerUnknown(reason.as_str());
        let fix = match is_for(UnknownReason::Gone) {
            true => Some(remedy::start_helper()),
            false => is_for(UnknownReason::Busy).then(remedy::name_users),
        };
        if let Some(fix) = fix
            && rustix::io::ioctl_fionread(stream).is_ok_and(|bytes| bytes > 0)
        {
            let message = "a local process sent data and closed before the agent could identify it, so the data was dropped";
            let lost = Condition::warning("closed_caller", None, message.to_owned(), fix.into());
            self.shared.members.report("closed caller", Duration::from_secs(900), lost);
        }
    }

    /// Counts `identified` if it is an error, and returns it. The caller's requests are logged
    /// individually as they are rejected.
    pub(crate) fn count_if_rejected(
        &self, identified: Result<CallerIdentity, RequestError>,
    ) -> Result<CallerIdentity, RequestError> {
        if let Err(error) = &identified {
            self.recorder.metrics.caller_refused(error.code());
        }
        identified
    }

    /// Tells `mesh status` about a caller that has no identity because of `error`.
    #[cold]
    fn report_refused_caller(&self, error: &RequestError) {
        let uid = match error {
            RequestError::CallerNoService(uid) => Some(*uid),
            RequestError::PortOfOtherService(_, uid) => *uid,
            RequestError::CallerUnknown(_) | RequestError::PortOfContainers(_) => None,
            // The fault is not the caller's.
            _ => return,
        };
        self.shared.callers.record_refusal(uid, error.to_string());
    }

    /// Returns whether a process that is no service calls `destination` as the node. It does so at
    /// the address of a transparent service, which it could dial before there was a mesh, and which
    /// it cannot help being redirected from. The callee's rules then decide.
    pub(crate) fn lends_node_identity(&self, destination: &Destination) -> bool {
        destination.path.is_some()
            && self
                .shared
                .config
                .read_service(&destination.service, |settings| settings.is_transparent())
    }

    /// Returns the identity with which `caller` is redirected to `destination`.
    pub(crate) fn identity_towards(
        &self, caller: Caller, destination: &Destination,
    ) -> Result<CallerIdentity, RequestError> {
        let store = &self.shared.config;
        let is_no_service = match &caller {
            Caller::Other { .. } => true,
            // A connection with the service's identity would be reset when the service leaves.
            Caller::Service(service) => {
                store.read(|config| config.local.is_withdrawn(service))
                    && store.redirected_services().contains(&destination.service)
            }
            Caller::Unknown { .. } => false,
        };
        if is_no_service && self.lends_node_identity(destination) {
            return Ok(self.node_identity());
        }
        self.identity_of_caller(caller, None)
    }

    fn node_identity(&self) -> CallerIdentity {
        CallerIdentity::new(self.load().host.node_id(), self.shared.identities.node())
    }

    /// Returns the identity that `caller` acts as. `owner` is the service that owns the port, if
    /// any.
    pub(crate) fn identity_of_caller(
        &self, caller: Caller, owner: Option<&ServiceName>,
    ) -> Result<CallerIdentity, RequestError> {
        let service = match caller {
            Caller::Service(service) => Some(service),
            Caller::Other { uid } => match (owner, self.shared.local_callers) {
                (None, LocalCallers::Node) => None,
                (None, LocalCallers::Deny) => return Err(RequestError::CallerNoService(uid)),
                (Some(owner), _) => {
                    return Err(RequestError::PortOfOtherService(owner.to_string(), Some(uid)));
                }
            },
            Caller::Unknown { reason } => return Err(RequestError::CallerUnknown(reason.as_str())),
        };
        match (service, owner) {
            (Some(service), Some(owner)) if service != *owner => {
                Err(RequestError::PortOfOtherService(owner.to_string(), None))
            }
            (Some(service), _) => self.identity_of_service(&service),
            (None, _) => Ok(self.node_identity()),
        }
    }

    fn identity_of_service(&self, service: &ServiceName) -> Result<CallerIdentity, RequestError> {
        let svid = self.shared.identities.service(service);
        let svid = svid.ok_or_else(|| RequestError::NoIdentity(service.to_string()))?;
        Ok(CallerIdentity::new(self.load().host.service_id(service), svid))
    }

    /// Returns the current snapshot and its routes for `service`. On first use, subscribes to the
    /// service and waits for them.
    pub(crate) async fn wait_for_routes(
        &self, service: &ServiceName,
    ) -> Result<(Arc<ProxySnapshot>, Arc<RouteTable>), RequestError> {
        let unknown = || RequestError::NoRoutes(service.to_string());
        let lookup = |config: &ProxyConfig| {
            let routes = config.service(service).routes.clone();
            // A request needs both routes and endpoints.
            let complete = routes.filter(|_| config.snapshot.endpoints.contains_key(service));
            complete.map(|routes| (Arc::clone(&config.snapshot), routes))
        };
        if let Some(both) = self.shared.config.read(lookup) {
            return Ok(both);
        }
        // Subscribe to changes before requesting the service and before checking again.
        let mut changed = self.shared.config.changed();
        if !self.shared.config.want(service) {
            return Err(unknown());
        }
        let arrives = async {
            loop {
                if let Some(both) = self.shared.config.read(lookup) {
                    return Some(both);
                }
                changed.changed().await.ok()?;
            }
        };
        let arrived = tokio::time::timeout(self.shared.limits.first_use, arrives).await;
        arrived.ok().flatten().ok_or_else(unknown)
    }
}

/// An explicit port: the instance that it belongs to and the service that it connects to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ExplicitUpstream {
    /// The instance whose file declares the port.
    pub(crate) instance: InstanceId,
    /// The service that connecting clients act as.
    pub(crate) source: ServiceName,
    /// Whether only callers identified as `source` may use the port.
    pub(crate) exclusive: bool,
    /// The container network that identifies callers instead, if the port is not on loopback.
    pub(crate) bridge: Option<Bridge>,
    /// The destination service.
    pub(crate) target: ServiceName,
}
