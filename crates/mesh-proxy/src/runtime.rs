//! Starts and stops the proxy, and runs its background tasks.

pub mod drain;
mod overload;
mod reconcile;

use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;

use mesh_auth::AuthRuntime;
use mesh_core::name::ZoneName;
use mesh_http::{http1, http2};
use mesh_net::listeners::{Listeners, Listening};
use mesh_telemetry::access_log::AccessLog;
use mesh_telemetry::trace::{IdGenerator, SlowHistory, SlowRequests, Tracer};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::attest::Callers;
use crate::config::{LocalCallers, ProxyLimits, TransparentSettings};
use crate::connection::handoff::Handoffs;
use crate::connection::tracker::ConnectionTracker;
use crate::error::ProxyError;
use crate::listener::container::ContainerListeners;
use crate::listener::explicit::{self, ListenerState};
use crate::listener::virtual_ip::{self, VirtualIpSettings, VirtualIpStates};
use crate::listener::{by_host, closing_callers, mtls, transparent};
use crate::non_service_limit::NonServiceLimit;
use crate::state::config_store::ConfigStore;
use crate::state::firewall::{FirewallRequest, HelperConnector};
use crate::state::identities::Identities;
use crate::state::overload::OverloadState;
use crate::state::rate_limiter::Limiter;
use crate::state::shares::HostShares;
use crate::telemetry::Recorder;
use crate::telemetry::exposition::MetricsRenderer;
use crate::telemetry::metrics::{MetricCache, ProxyMetrics};
use crate::upstream::endpoints::LoadBalancer;
use crate::upstream::external::{ExternalClients, ExternalResolver, ExternalTrust};
use crate::upstream::pool::{LinkPool, WorkerLinks, prewarm};
use crate::upstream::resilience::{self, ResilienceRegistry};
use crate::worker::route_state::RouteState;
use crate::worker::thread::{self, WorkerThread};
use crate::worker::{Shared, Worker};
use crate::{gateway, members, redirects};

/// The dependencies and settings of the proxy.
#[derive(Debug)]
pub struct ProxyDeps {
    /// The active config.
    pub live: Arc<ConfigStore>,
    /// Certificates and the trust bundle.
    pub identities: Arc<Identities>,
    /// Identifies local callers.
    pub callers: Arc<Callers>,
    /// The rate limiter for this host's services.
    pub limiter: Arc<Limiter>,
    /// Proxy metrics.
    pub metrics: ProxyMetrics,
    /// The access log.
    pub access_log: Arc<AccessLog>,
    /// Records trace spans.
    pub tracer: Arc<Tracer>,
    /// Renders the metrics response.
    pub page: MetricsRenderer,
    /// How to treat local callers that match no service.
    pub local_callers: LocalCallers,
    /// The listen address for connections from other agents.
    pub inbound: SocketAddr,
    /// The listen address for local requests that are routed by Host header. `None` disables the
    /// listener.
    pub http: Option<SocketAddr>,
    /// The transparent listener. `None` disables it.
    pub redirected: Option<TransparentSettings>,
    /// The services that get a listener on their virtual IP. `None` disables these listeners.
    pub named: Option<VirtualIpSettings>,
    /// The DNS zone whose names the Host header may carry, such as `mesh`.
    pub dns_zone: String,
    /// This host's zone, used by services that prefer nearby endpoints.
    pub zone: Option<ZoneName>,
    /// The CA certificates used to verify external hosts.
    pub ca_bundle: PathBuf,
    /// Timeouts and connection limits.
    pub limits: ProxyLimits,
    /// The number of worker threads. At least one is started.
    pub workers: usize,
    /// When cancelled, the proxy drains and then stops.
    pub shutdown: CancellationToken,
    /// The source of listening sockets.
    pub listeners: Listeners,
}

/// A running proxy.
#[derive(Debug)]
pub struct ProxyHandle {
    pub workers: Arc<[Arc<Worker>]>,
    threads: Vec<WorkerThread>,
    containers: Arc<ContainerListeners>,
    pub listener_states: tokio::sync::watch::Receiver<Vec<ListenerState>>,
    gateway_states: tokio::sync::watch::Receiver<Vec<ListenerState>>,
    /// The listeners whose addresses come from the settings.
    pub fixed_listeners: Vec<Listening<TcpListener>>,
    pub names: tokio::sync::watch::Receiver<VirtualIpStates>,
    inbound: SocketAddr,
    http: Option<SocketAddr>,
}

/// Binds the fixed listeners and starts serving. Explicit upstream ports are opened and closed as
/// the snapshot changes.
///
/// # Errors
/// Returns `ProxyError` if a fixed listener cannot be bound, or if TLS or a worker cannot be set
/// up.
pub async fn start(deps: ProxyDeps) -> Result<ProxyHandle, ProxyError> {
    let auth = AuthRuntime::new(deps.ca_bundle.clone(), None);
    start_with_auth(deps, auth).await
}

/// Like `start`, with `auth` to verify end users.
///
/// # Errors
/// The same as `start`.
pub async fn start_with_auth(
    deps: ProxyDeps, auth: Arc<AuthRuntime>,
) -> Result<ProxyHandle, ProxyError> {
    let open = |address, purpose, key| {
        let failed = |source| ProxyError::Bind { address, purpose, key, source };
        deps.listeners.tcp(address).map_err(failed)
    };
    let inbound = open(deps.inbound, "connections from other agents", "inbound")?;
    let http = deps.http.map(|address| open(address, "local HTTP requests", "http")).transpose()?;
    let is_silent = deps.live.destinations().is_redirecting && !deps.listeners.has_predecessor();
    let open_transparent =
        |settings| transparent::TransparentListener::open(settings, &deps.listeners, is_silent);
    let transparent_listener = deps.redirected.map(open_transparent).transpose()?;
    let datacenter = deps.live.load().host.datacenter.clone();
    let config_changed = deps.live.changed();
    deps.live.current().apply_peers(&deps.identities.trust());
    let acceptor = mtls::acceptor(&deps.identities, datacenter).map_err(ProxyError::Tls)?;
    let inbound_address = inbound.local_addr().unwrap_or(deps.inbound);
    let http_address = http.as_ref().and_then(|http| http.local_addr().ok());
    let (workers, threads) = start_workers(&deps, auth).map_err(ProxyError::Worker)?;
    mtls::serve(&workers, &inbound, acceptor).map_err(ProxyError::Worker)?;
    if let Some(http) = &http {
        by_host::serve_http_listener(&workers, http).map_err(ProxyError::Worker)?;
    }
    let redirected = Arc::new(transparent::TransparentShared::new(deps.redirected));
    let mut fixed_listeners: Vec<_> = [inbound].into_iter().chain(http).collect();
    if let Some(open_transparent) = transparent_listener {
        fixed_listeners
            .extend(open_transparent.serve(&workers, &redirected).map_err(ProxyError::Worker)?);
    }
    let (sender, listener_states) = tokio::sync::watch::channel(Vec::new());
    let first = &workers[0];
    let port = deps.redirected.and_then(|it| mesh_core::intercept::bridge_port(it.address.port()));
    let names = port.filter(|_| deps.named.is_some()).map(|port| (port, Arc::clone(&redirected)));
    let ports =
        explicit::reconcile_listeners(Arc::clone(&workers), deps.listeners.clone(), names, sender);
    first.spawn_accepting(ports);
    let gateway_states = gateway::listeners::start(&workers, deps.listeners.clone());
    let (sender, virtual_ip_states) = tokio::sync::watch::channel(VirtualIpStates::default());
    if let Some(settings) = deps.named {
        first.spawn_accepting(virtual_ip::reconcile_virtual_ips(
            Arc::clone(&workers),
            deps.listeners,
            settings,
            sender,
        ));
    }
    first.spawn(reconcile::run_rechecks(Arc::clone(&workers), config_changed));
    first.spawn(crate::inbound::end_user::watch_credentials(Arc::clone(&workers)));
    let pools = workers.iter().map(|worker| Arc::clone(&worker.links)).collect();
    first.spawn(prewarm::run_prewarmer(pools, Arc::clone(&deps.live)));
    first.spawn(resilience::run_evaluator(Arc::clone(&first.shared.resilience), deps.live));
    first.spawn(crate::failover::watch_sites(Arc::clone(first)));
    first.spawn(members::check_own_members(Arc::clone(first)));
    first.spawn(overload::monitor_overload(Arc::clone(&workers)));
    let (inbound, http) = (inbound_address, http_address);
    Ok(ProxyHandle {
        containers: Arc::new(ContainerListeners::new(Arc::clone(&workers), redirected)),
        workers,
        threads,
        listener_states,
        gateway_states,
        names: virtual_ip_states,
        fixed_listeners,
        inbound,
        http,
    })
}

impl ProxyHandle {
    /// Returns the address that other agents connect to.
    pub fn inbound(&self) -> SocketAddr {
        self.inbound
    }

    /// Returns the address of the local listener that routes by Host header.
    pub fn http(&self) -> Option<SocketAddr> {
        self.http
    }

    /// Returns what serves the listeners inside containers.
    pub fn containers(&self) -> Arc<ContainerListeners> {
        Arc::clone(&self.containers)
    }

    /// Returns the state of each explicit or gateway port: bound, or the reason it is not.
    pub fn listeners(&self) -> Vec<ListenerState> {
        [&self.listener_states, &self.gateway_states].map(|states| states.borrow().clone()).concat()
    }

    /// Returns the proxy's requests to change nftables rules, the first time. Unless they are
    /// served, clustered services refuse remote callers.
    pub fn take_firewall_requests(&self) -> Option<tokio::sync::mpsc::Receiver<FirewallRequest>> {
        self.workers[0].shared.members.firewall.take_requests()
    }

    /// Starts holding the handshakes with members of clusters, in place of any earlier process.
    pub fn hold_handshakes(&self, helper: HelperConnector) {
        let (first, holding) =
            (&self.workers[0], members::hold_handshakes(Arc::clone(&self.workers), helper));
        let stopped = first.shared.closing.clone().run_until_cancelled_owned(holding);
        first.spawn(async move { _ = stopped.await });
    }

    /// Starts redirecting the addresses of transparent services to the ports from `first_port` on,
    /// in place of any earlier process. `exceptions` returns what must never be redirected.
    pub fn redirect(
        &self, helper: HelperConnector, first_port: Option<u16>,
        exceptions: impl FnMut() -> mesh_core::intercept::Destinations + Send + 'static,
    ) {
        let first = &self.workers[0];
        let tasks = futures_util::future::join4(
            redirects::confirm_addresses(Arc::clone(first)),
            redirects::report_moved_addresses(Arc::clone(first)),
            redirects::report_firewall_conflicts(Arc::clone(first), Arc::clone(&helper)),
            redirects::keep_redirects(Arc::clone(first), helper, first_port, exceptions),
        );
        let stopped = first.shared.closing.clone().run_until_cancelled_owned(tasks);
        first.spawn(async move { _ = stopped.await });
    }

    /// Lets busy workers send HTTP/1.1 messages with io_uring, where the kernel allows that.
    pub fn allow_io_uring(&self) {
        self.workers.iter().for_each(|worker| worker.spawn(async { mesh_http::allow_io_uring() }));
    }

    /// Leaves new local callers to the next process, if this host holds handshakes.
    pub async fn pause_callers(&self) {
        let shared = &self.workers[0].shared;
        if members::holds_handshakes(&shared.config) {
            shared.handoffs.finish_and_pause().await;
        }
    }

    /// Accepts local callers, after a pause or in place of the previous process.
    pub fn resume_callers(&self) {
        self.workers[0].shared.handoffs.set_paused(false);
    }

    /// Starts identifying callers that close at once.
    pub fn use_helper(&self, helper: HelperConnector) {
        let first = &self.workers[0];
        let tasks = futures_util::future::join(
            closing_callers::filter_listeners(Arc::clone(first), Arc::clone(&helper)),
            closing_callers::stamp_users(Arc::clone(first), helper),
        );
        let stopped = first.shared.closing.clone().run_until_cancelled_owned(tasks);
        first.spawn(async move { _ = stopped.await });
    }

    /// Says whether the listeners may hold back FINs. A process of an earlier release must not accept
    /// on one that does.
    pub fn allow_fin_filters(&self, is_allowed: bool) {
        self.workers[0].shared.caller_listeners.set_may_filter(is_allowed);
    }

    /// Returns a receiver for the state of the virtual IP listeners.
    pub fn names(&self) -> tokio::sync::watch::Receiver<VirtualIpStates> {
        self.names.clone()
    }
}

fn shared_state(deps: &ProxyDeps, auth: Arc<AuthRuntime>, count: usize) -> Shared {
    let resolver = Arc::<ExternalResolver>::default();
    let handoffs = Handoffs::default();
    handoffs.set_paused(deps.listeners.has_predecessor() && members::holds_handshakes(&deps.live));
    Shared {
        config: Arc::clone(&deps.live),
        identities: Arc::clone(&deps.identities),
        callers: Arc::clone(&deps.callers),
        limiter: Arc::clone(&deps.limiter),
        auth,
        external_roots: ExternalTrust::new(deps.ca_bundle.clone()),
        resilience: ResilienceRegistry::new(deps.metrics.resilience(), Arc::clone(&resolver)),
        resolver,
        members: Arc::default(),
        handoffs,
        name_ports: Default::default(),
        spools: Arc::default(),
        overload: OverloadState::default(),
        shares: HostShares::new(count),
        caller_listeners: Default::default(),
        trackers: (0..count).map(|_| ConnectionTracker::new(deps.metrics.cuts.clone())).collect(),
        metrics_renderer: deps.page.clone(),
        local_callers: deps.local_callers,
        non_service_limit: NonServiceLimit::new(deps.local_callers, deps.limits.connections_max),
        dns_zone: deps.dns_zone.clone(),
        limits: deps.limits,
        bound_apps: Arc::default(),
        accepting: TaskTracker::new(),
        closing: deps.shutdown.clone(),
        close_idle: CancellationToken::new(),
    }
}

type Workers = Arc<[Arc<Worker>]>;

/// Starts the configured number of workers, and at least one.
fn start_workers(
    deps: &ProxyDeps, auth: Arc<AuthRuntime>,
) -> std::io::Result<(Workers, Vec<WorkerThread>)> {
    let count = deps.workers.max(1);
    let shared = Arc::new(shared_state(deps, auth, count));
    let host_links = LinkPool::new(count, deps.limits.links.max, deps.metrics.links());
    let (taps, tables, slow_history) =
        (Arc::default(), Arc::default(), Arc::<SlowHistory>::default());
    let (mut workers, mut threads, responsive) = (Vec::new(), Vec::new(), Arc::default());
    for index in 0..count {
        let (thread, runtime) = thread::start(index)?;
        threads.push(thread);
        let connections = Arc::clone(&shared.trackers[index]);
        let recorder = Recorder {
            config: Arc::clone(&deps.live),
            metrics: deps.metrics.clone(),
            access_log: Arc::clone(&deps.access_log),
            tracer: Arc::clone(&deps.tracer),
            taps: Arc::clone(&taps),
            cache: MetricCache::default(),
            exchanges: Default::default(),
            kinds: Default::default(),
            slow_requests: SlowRequests::new(&slow_history),
        };
        let links = WorkerLinks {
            pool: Arc::clone(&host_links),
            worker: index,
            identities: Arc::clone(&deps.identities),
            config: Arc::clone(&deps.live),
            connections: Arc::clone(&connections),
            limits: deps.limits.links,
            handshake_timeout: deps.limits.handshake,
            runtime: runtime.clone(),
            closing: deps.shutdown.clone(),
        };
        let spawner = runtime.clone();
        workers.push(Arc::new(Worker {
            shared: Arc::clone(&shared),
            recorder: Arc::new(recorder),
            links: Arc::new(links),
            connections,
            balancer: LoadBalancer::new(
                deps.zone.clone(),
                Arc::clone(&tables),
                Arc::clone(&responsive),
                deps.metrics.resilience(),
            ),
            route_state: RouteState::new(u64::from(std::process::id()) << index),
            ids: IdGenerator::default(),
            apps: Arc::default(),
            h2_apps: http2::Client::new(move |work| drop(spawner.spawn(work))),
            external_clients: ExternalClients::default(),
            future_cache: http1::FutureCache::new(),
            local_verdicts: Default::default(),
            runtime,
        }));
    }
    Ok((workers.into(), threads))
}
