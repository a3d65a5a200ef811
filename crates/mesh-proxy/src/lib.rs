//! The data path. It sees compiled types and the live snapshot, never policy or the catalog.
//!
//! A call in stages, one function each: at the caller accept → identify → route → pick → send
//! ([`outbound`]), at the callee accept → verify → decide → send ([`inbound`]), observed at both
//! ([`observe`]).

pub mod attest;
mod worker;
mod listener;
mod telemetry;
mod runtime;
mod connection;
mod upstream;
mod http;
mod state;
mod body;
mod inbound;
mod outbound;
mod error;
mod tcp;
mod log_throttle;
mod inspect;

use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use telemetry::exemplars::Exemplars;
pub use inbound::MakePage;
pub use listener::explicit::ListenerState;
use mesh_core::name::ZoneName;
use mesh_core::snapshot::ProxySnapshot;
use mesh_net::listeners::{Listeners, Listening};
pub use listener::virtual_ip::{NameState, NameStates, Named};
pub use telemetry::metrics::ProxyMetrics;
pub use upstream::pool::LinkLimits;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
pub use inspect::Viewer;

use mesh_telemetry::access_log::AccessLog;
use crate::attest::Callers;
use mesh_http::{http1, http2};
use mesh_agent::identity::Identities;
use crate::state::rate_limiter::Limiter;
use crate::state::config_store::Live;
use mesh_telemetry::trace::{Ids, Past, Slow, Tracer};

/// What a caller that is known but matches no service may do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LocalCallers {
    /// Nothing.
    #[default]
    Deny,
    /// Call as the node.
    Node,
}

/// What bounds the proxy; every wait and queue of it.
#[derive(Clone, Copy, Debug)]
pub struct ProxyLimits {
    /// Connections accepted by one listener at a time.
    pub connections_max: usize,
    /// For a TLS handshake, and a link's greeting.
    pub handshake: Duration,
    /// For the head of a request, from its first byte on.
    pub head: Duration,
    /// How long a kept connection may rest. Longer than clients usually keep theirs, for one that
    /// is closed here just as the client sends on it is a lost request.
    pub rest: Duration,
    /// A connection on which nothing moves either way is closed after this.
    pub idle: Duration,
    /// At shutdown, for what is in flight.
    pub drain: Duration,
    /// How long a first use of an undeclared service waits for its routes.
    pub first_use: Duration,
    /// Of links to other agents.
    pub links: LinkLimits,
}

impl Default for ProxyLimits {
    fn default() -> Self {
        Self {
            connections_max: 8_000,
            handshake: Duration::from_secs(5),
            head: Duration::from_secs(10),
            rest: Duration::from_secs(75),
            idle: Duration::from_secs(3600),
            drain: Duration::from_secs(5),
            first_use: Duration::from_secs(2),
            links: LinkLimits::default(),
        }
    }
}

/// Where connections arrive that the packet filter redirects, and what becomes of some.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redirected {
    /// On 127.0.0.1. The same port of ::1 is listened on as well, if the host has IPv6.
    pub address: SocketAddr,
    /// Whether those to addresses where no service of the mesh is go on there as they are.
    pub passes: bool,
}

/// What the proxy is given.
#[derive(Debug)]
pub struct ProxyDeps {
    /// The config in force.
    pub live: Arc<Live>,
    /// Certificates and trust.
    pub identities: Arc<Identities>,
    /// Who is calling on this host.
    pub callers: Arc<Callers>,
    /// How often its services were called.
    pub limiter: Arc<Limiter>,
    /// Counters.
    pub metrics: ProxyMetrics,
    /// What is logged, and where.
    pub access_log: Arc<AccessLog>,
    /// What is recorded.
    pub tracer: Arc<Tracer>,
    /// Where they are read.
    pub page: MakePage,
    /// See [`LocalCallers`].
    pub local_callers: LocalCallers,
    /// Where other agents connect.
    pub inbound: SocketAddr,
    /// Where local callers connect to be routed by Host; `None` for nowhere.
    pub http: Option<SocketAddr>,
    /// Where redirected connections arrive; `None` for nowhere.
    pub redirected: Option<Redirected>,
    /// Which services are called by their names' addresses; `None` for no such listeners.
    pub named: Option<Named>,
    /// The DNS zone whose names the Host header may carry, such as `mesh`.
    pub dns_zone: String,
    /// Where this host stands, for services that prefer near endpoints.
    pub zone: Option<ZoneName>,
    /// The CA certificates by which hosts outside of the mesh are verified.
    pub ca_bundle: PathBuf,
    /// Bounds.
    pub limits: ProxyLimits,
    /// Threads that carry calls, at least one.
    pub workers: usize,
    /// Ends the proxy: it drains, then stops.
    pub shutdown: CancellationToken,
    /// Where it gets its listening sockets from.
    pub listeners: Listeners,
}

/// One worker of the proxy, shared by all its tasks: what is config and what is counted belongs to
/// the host, what was learned and what is pooled to the worker.
#[derive(Debug)]
pub(crate) struct Proxy {
    live: Arc<Live>,
    identities: Arc<Identities>,
    callers: Arc<Callers>,
    limiter: Arc<Limiter>,
    authorities: Arc<crate::upstream::external::Authorities>,
    names: Arc<crate::upstream::external::Names>,
    metrics: ProxyMetrics,
    access_log: Arc<AccessLog>,
    page: MakePage,
    local_callers: LocalCallers,
    dns_zone: String,
    limits: ProxyLimits,
    known: crate::telemetry::metrics::Known,
    endpoints: crate::upstream::endpoints::Endpoints,
    tally: crate::worker::route_state::Tally,
    ids: Ids,
    tracer: Arc<Tracer>,
    slow: Slow,
    guards: Arc<crate::upstream::resilience::Guards>,
    gate: Arc<crate::runtime::overload::Gate>,
    taps: Arc<crate::telemetry::tap::Taps>,
    connections: Arc<crate::connection::tracker::Connections>,
    links: crate::upstream::pool::Links,
    apps: Arc<http1::Client>,
    /// The connections that belong to one client connection. All workers share them, because the
    /// requests of that client may arrive at any.
    bound_apps: Arc<http1::Client>,
    outsides: crate::upstream::external::Outsides,
    hands: inbound::Hands,
    places: http1::Places,
    h2_apps: http2::Client,
    /// The runtime that its tasks run on, and end with.
    runtime: Handle,
    /// What accepts, so that the drain knows when nothing more comes.
    accepting: TaskTracker,
    /// Stop accepting.
    closing: CancellationToken,
    /// Let go of clients that have nothing under way.
    parting: CancellationToken,
}

impl Proxy {
    fn load(&self) -> Arc<ProxySnapshot> {
        self.live.load()
    }

    /// Runs `work` as a task of this worker, which ends with the worker at the latest.
    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(work);
    }

    /// [`Self::spawn`] for a loop that accepts connections until [`Proxy::closing`].
    fn spawn_accepting(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn(self.accepting.track_future(work));
    }
}

/// A running proxy.
#[derive(Debug)]
pub struct ProxyHandle {
    workers: Arc<[Arc<Proxy>]>,
    threads: Vec<crate::listener::accept::Thread>,
    states: tokio::sync::watch::Receiver<Vec<ListenerState>>,
    /// Those that the settings name.
    fixed: Vec<Listening<TcpListener>>,
    names: tokio::sync::watch::Receiver<NameStates>,
    inbound: SocketAddr,
    http: Option<SocketAddr>,
}

/// Why the proxy did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProxyError {
    /// A fixed listener could not be bound.
    #[error(
        "cannot listen on {address} for {purpose}; is another process on it? change {key} in agent.toml or stop that process"
    )]
    Bind {
        /// The address.
        address: SocketAddr,
        /// For what.
        purpose: &'static str,
        /// The key of agent.toml that sets it.
        key: &'static str,
        /// Why.
        #[source]
        source: std::io::Error,
    },
    /// A worker could not be started.
    #[error("cannot start a worker of the proxy")]
    Worker(#[source] std::io::Error),
    /// The TLS side could not be set up.
    #[error("cannot set up TLS for the inbound listener")]
    Tls(#[source] mesh_net::tls::TlsError),
}

/// Binds the fixed listeners and starts serving; explicit ports follow the snapshot.
///
/// # Errors
/// [`ProxyError`] if a fixed listener cannot be had.
pub async fn start(deps: ProxyDeps) -> Result<ProxyHandle, ProxyError> {
    let open = |address, purpose, key| {
        let failed = |source| ProxyError::Bind { address, purpose, key, source };
        deps.listeners.tcp(address).map_err(failed)
    };
    let inbound = open(deps.inbound, "connections from other agents", "inbound")?;
    let http = deps.http.map(|address| open(address, "local HTTP calls", "http")).transpose()?;
    let door = |redirected| crate::listener::transparent::Door::open(redirected, &deps.listeners);
    let redirected = deps.redirected.map(door).transpose()?;
    let acceptor = inbound::acceptor(&deps.identities).map_err(ProxyError::Tls)?;
    let inbound_address = inbound.local_addr().unwrap_or(deps.inbound);
    let http_address = http.as_ref().and_then(|http| http.local_addr().ok());
    let (workers, threads) = start_workers(&deps).map_err(ProxyError::Worker)?;
    inbound::serve(&workers, &inbound, acceptor).map_err(ProxyError::Worker)?;
    if let Some(http) = &http {
        outbound::serve_http_listener(&workers, http).map_err(ProxyError::Worker)?;
    }
    let mut fixed: Vec<_> = [inbound].into_iter().chain(http).collect();
    if let Some(door) = redirected {
        fixed.extend(door.serve(&workers).map_err(ProxyError::Worker)?);
    }
    let (sender, states) = tokio::sync::watch::channel(Vec::new());
    let first = &workers[0];
    let ports = crate::listener::explicit::follow(Arc::clone(&workers), deps.listeners.clone(), sender);
    first.spawn_accepting(ports);
    let (sender, names) = tokio::sync::watch::channel(NameStates::default());
    if let Some(named) = deps.named {
        first.spawn_accepting(crate::listener::virtual_ip::follow(Arc::clone(&workers), deps.listeners, named, sender));
    }
    first.spawn(crate::connection::tracker::recheck(Arc::clone(&workers), first.live.changed()));
    first.spawn(crate::upstream::pool::prewarm::follow(Arc::clone(&workers)));
    first.spawn(crate::upstream::resilience::keep(Arc::clone(first)));
    first.spawn(crate::runtime::overload::watch(Arc::clone(&workers)));
    let (inbound, http) = (inbound_address, http_address);
    Ok(ProxyHandle { workers, threads, states, names, fixed, inbound, http })
}

type Started = (Arc<[Arc<Proxy>]>, Vec<crate::listener::accept::Thread>);

/// Starts the workers, one at least.
fn start_workers(deps: &ProxyDeps) -> std::io::Result<Started> {
    let (mut workers, mut threads) = (Vec::new(), Vec::new());
    let (accepting, parting) = (TaskTracker::new(), CancellationToken::new());
    let authorities = crate::upstream::external::Authorities::new(deps.ca_bundle.clone());
    let count = deps.workers.max(1);
    let names = Arc::<crate::upstream::external::Names>::default();
    let guards = crate::upstream::resilience::Guards::new(deps.metrics.guards(), Arc::clone(&names));
    let gate = Arc::default();
    let taps = Arc::<crate::telemetry::tap::Taps>::default();
    let links = crate::upstream::pool::Host::new(count, deps.limits.links.max, deps.metrics.links());
    let tables = Arc::default();
    let bound_apps = Arc::default();
    let past = Arc::<Past>::default();
    for number in 0..count {
        let (thread, runtime) = crate::listener::accept::start(number)?;
        threads.push(thread);
        workers.push(Arc::new(Proxy {
            live: deps.live.clone(),
            identities: deps.identities.clone(),
            callers: deps.callers.clone(),
            limiter: deps.limiter.clone(),
            authorities: Arc::clone(&authorities),
            names: Arc::clone(&names),
            metrics: deps.metrics.clone(),
            access_log: Arc::clone(&deps.access_log),
            page: deps.page.clone(),
            local_callers: deps.local_callers,
            dns_zone: deps.dns_zone.clone(),
            limits: deps.limits,
            known: crate::telemetry::metrics::Known::default(),
            endpoints: crate::upstream::endpoints::Endpoints::new(
                deps.zone.clone(),
                Arc::clone(&tables),
                deps.metrics.guards(),
            ),
            tally: crate::worker::route_state::Tally::new(u64::from(std::process::id()) << number),
            ids: Ids::default(),
            tracer: Arc::clone(&deps.tracer),
            slow: Slow::new(&past),
            guards: Arc::clone(&guards),
            gate: Arc::clone(&gate),
            taps: Arc::clone(&taps),
            connections: crate::connection::tracker::Connections::new(),
            links: crate::upstream::pool::Links::new(&links, number),
            apps: Arc::default(),
            bound_apps: Arc::clone(&bound_apps),
            outsides: crate::upstream::external::Outsides::default(),
            hands: inbound::Hands::default(),
            places: http1::Places::new(),
            h2_apps: {
                let runtime = runtime.clone();
                http2::Client::new(move |work| drop(runtime.spawn(work)))
            },
            runtime,
            accepting: accepting.clone(),
            closing: deps.shutdown.clone(),
            parting: parting.clone(),
        }));
    }
    Ok((workers.into(), threads))
}

impl ProxyHandle {
    /// Where other agents connect.
    pub fn inbound(&self) -> SocketAddr {
        self.inbound
    }

    /// Where local callers connect to be routed by Host.
    pub fn http(&self) -> Option<SocketAddr> {
        self.http
    }

    /// The explicit ports, bound or with the reason why not.
    pub fn listeners(&self) -> Vec<ListenerState> {
        self.states.borrow().clone()
    }

    /// What listens for services that are called by name, as it changes.
    pub fn names(&self) -> tokio::sync::watch::Receiver<NameStates> {
        self.names.clone()
    }
}

#[cfg(test)]
mod tests;
