//! Assembles an agent, runs it, and then shuts it down or hands over to another process.

mod consul;
mod losses;
mod retire;
mod running;
mod sd_notify;
mod start;
mod tasks;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};

use mesh_auth::AuthRuntime;
use mesh_core::snapshot::ProxySnapshot;
use mesh_net::listeners::Listeners;
use mesh_net::open_files;
use mesh_net::tls::{Svid, SvidSource, TrustStore};
use mesh_proxy::attest::Callers;
use mesh_proxy::config::{ProxyLimits, TransparentSettings};
use mesh_proxy::state::config_store::ConfigStore;
use mesh_proxy::state::identities::Identities;
use mesh_proxy::state::rate_limiter::Limiter;
use mesh_proxy::{MetricsRenderer, ProxyDeps, ProxyMetrics, VirtualIpSettings};
use mesh_telemetry::access_log::AccessLog;
use mesh_telemetry::trace::Tracer;
use prometheus_client::registry::Registry;
use running::{ProcessContext, RunningAgent};
use start::{first_address, first_snapshot, lock, take_over};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::config::{AgentSettings, Config, ExtendedConfig, InterceptOthers};
use crate::containers::{ContainerFollower, Containers};
use crate::control::ApiClients;
use crate::control::cache::Cache;
use crate::dns::NameTracker;
use crate::drains::DrainTracker;
use crate::error::RunError;
use crate::flows::{Outbox, PlaintextFlows};
use crate::health::Report;
use crate::hot_restart::{Handover, OldProcesses, Predecessor};
use crate::identity::{Enrolled, IdentityStore, Join, load_or_enrol};
use crate::leave_signal::LeaveSignal;
use crate::pools::Pools;
use crate::reconcile::LocalPublisher;
use crate::registry::AllowedServices;
use crate::registry::Host;
use crate::status::StatusRegistry;
use crate::workload::TokenStore;
use crate::{Clock, generation, identity};

/// The dependencies that the caller of `run` provides.
pub struct Deps {
    /// The wall clock.
    pub clock: Clock,
    /// The metrics registry, which the admin listener exposes.
    pub registry: Registry,
    /// When cancelled, the agent drains and stops.
    pub shutdown: CancellationToken,
    /// The means for another process to take over in a hot restart.
    pub handover: Handover,
    /// The running process that this one takes over from, if any.
    pub predecessor: Option<Predecessor>,
}

/// Runs an agent until `deps.shutdown` is cancelled, or until it has drained after another process
/// took over.
///
/// Everything that it starts has stopped by the time it returns.
///
/// # Errors
/// Returns `RunError` if the agent cannot start or one of its components fails.
pub async fn run(config: Config, deps: Deps) -> Result<(), RunError> {
    run_extended(config, ExtendedConfig::default(), deps).await
}

/// Like [`run()`], with the settings of `extended` instead of their defaults.
///
/// # Errors
/// Same as [`run()`].
pub async fn run_extended(
    config: Config, extended: ExtendedConfig, mut deps: Deps,
) -> Result<(), RunError> {
    let predecessor = deps.predecessor.take();
    let result = start(AgentSettings::new(config, extended), deps, predecessor.as_ref()).await;
    if let (Err(reason), Some(predecessor)) = (&result, &predecessor) {
        predecessor.refuse(reason);
    }
    result
}

async fn start(
    config: AgentSettings, deps: Deps, predecessor: Option<&Predecessor>,
) -> Result<(), RunError> {
    let Deps { clock, registry, shutdown, handover, predecessor: _ } = deps;
    let lock = match predecessor {
        None => lock(&config.data_dir)?,
        Some(predecessor) => take_over(&config, &handover.listeners, predecessor).await?,
    };
    let store = IdentityStore::open(&config.data_dir)?;
    let address = first_address(&config, &store)?;
    let credential = identity::credential(std::env::var_os("CREDENTIALS_DIRECTORY"));
    let port = config.advertise_port.unwrap_or(config.inbound.port());
    let join = Join {
        node: &config.node,
        servers: &config.servers,
        token_file: credential.as_deref().or(config.token_file.as_deref()),
        // The address is always known on a host that has yet to join, and is not used on any other.
        address: address.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
        // A port that the system assigns is reported later, once it is known.
        port: Some(port).filter(|port| *port != 0).unwrap_or(INBOUND_PORT),
    };
    let Some(joined) = shutdown.run_until_cancelled(load_or_enrol(&store, join)).await else {
        return Ok(());
    };
    let (enrolled, svid) = joined?;
    let generation = generation::next(&config.data_dir);
    let status_registry = StatusRegistry::new(config.node.clone(), generation, clock());
    let status_registry = Arc::new(status_registry);
    let parts = AgentParts::new(config, enrolled, svid, store, status_registry, clock)?;
    let mut follower = ContainerFollower::new(parts.containers.clone(), &parts.config.services_dir);
    // Otherwise the follower keeps trying, and reports it.
    if let (Err(error), Some(_)) = (follower.start().await, predecessor) {
        return Err(RunError::Containers(error));
    }
    let running =
        RunningAgent::start(parts, address, registry, follower, &handover.listeners).await?;
    running.serve(&ProcessContext { handover, predecessor, lock, shutdown }).await
}

/// The state shared by an agent's tasks.
struct AgentParts {
    config: AgentSettings,
    enrolled: Enrolled,
    store: IdentityStore,
    identities: Arc<Identities>,
    clients: Arc<ApiClients>,
    jwts: Arc<TokenStore>,
    config_store: Arc<ConfigStore>,
    auth: Arc<AuthRuntime>,
    limiter: Arc<Limiter>,
    outbox: Arc<Outbox>,
    /// Connections that bypass this agent, on their way to the outbox.
    plaintext_flows: Arc<PlaintextFlows>,
    /// The cache and its snapshot, until the task that writes the cache takes them.
    cache: Mutex<Option<(Cache, Arc<ProxySnapshot>)>>,
    callers: Arc<Callers>,
    pools: Arc<Pools>,
    allowed_services: watch::Sender<AllowedServices>,
    adoption: Arc<crate::adoption::Adoption>,
    names: Arc<NameTracker>,
    containers: Arc<Containers>,
    /// The names that containers have looked up.
    container_names: Arc<NameTracker>,
    old_processes: Arc<OldProcesses>,
    status_registry: Arc<StatusRegistry>,
    clock: Clock,
}

/// The channels through which tasks notify each other of changes.
struct TaskChannels {
    /// The catalog that Consul's API serves.
    catalog: watch::Sender<Option<Arc<crate::consul::Catalog>>>,
    host: watch::Sender<Arc<Host>>,
    health: watch::Sender<Arc<Report>>,
    exposed: watch::Sender<Vec<mesh_core::stream::ExposedPort>>,
    connected: watch::Sender<u64>,
    node_record: watch::Sender<Option<mesh_core::stream::NodeRecord1>>,
    registered: watch::Sender<u64>,
    leaving: LeaveSignal,
    drains: DrainTracker,
    reader: Arc<crate::readings::HostReader>,
}

impl AgentParts {
    fn new(
        config: AgentSettings, enrolled: Enrolled, svid: Svid, store: IdentityStore,
        status_registry: Arc<StatusRegistry>, clock: Clock,
    ) -> Result<Self, RunError> {
        let (cache, cached) = Cache::open(&config.data_dir, &enrolled.host);
        tracing::info!("{}", cached.note);
        let snapshot = match cached.snapshot {
            Some(snapshot) => snapshot,
            None => first_snapshot(&enrolled)?,
        };
        let trust = TrustStore::new(&snapshot.bundle).map_err(RunError::Trust)?;
        status_registry.update(|status| {
            status.cache = cached.note;
            status.revision = snapshot.revision;
        });
        let node = SvidSource::new(svid);
        let servers = config.servers.clone();
        let clients = ApiClients::new(node.clone(), trust.clone(), servers, &enrolled.servers)
            .map_err(RunError::Client)?;
        let callers = Callers::new(config.cgroup_root.clone(), Vec::new())?;
        let config_store = ConfigStore::kept(snapshot);
        config_store.set_options(cache.options());
        config_store.set_edges(cache.edges());
        crate::destinations::restore(&config.data_dir, &config_store);
        let clients = Arc::new(clients);
        Ok(Self {
            adoption: Arc::new(crate::adoption::Adoption::new(&config.services_dir)),
            jwts: Arc::new(TokenStore::open(
                &config.data_dir,
                config_store.clone(),
                clients.clone(),
                trust.clone(),
                status_registry.clone(),
            )),
            identities: Arc::new(Identities::new(node, trust)),
            clients,
            auth: AuthRuntime::with_proxy(
                config.ca_bundle.clone(),
                Some(config.data_dir.join("issuers")),
                config.outbound_proxy.clone(),
            ),
            limiter: Limiter::new(status_registry.status().generation),
            outbox: Outbox::open(
                &config.data_dir.join("flows"),
                status_registry.status().generation,
                clock(),
            ),
            plaintext_flows: Arc::new(PlaintextFlows::new(
                config.services_dir.with_file_name("intercept.toml"),
            )),
            old_processes: Arc::default(),
            cache: Mutex::new(Some((cache, config_store.load()))),
            config_store,
            allowed_services: watch::Sender::new(AllowedServices::Unknown),
            pools: Pools::open(
                &config.data_dir,
                callers.cgroup_root(),
                status_registry.status().generation,
            ),
            callers: Arc::new(callers),
            names: Arc::new(NameTracker::open(&config.data_dir)),
            containers: Arc::default(),
            container_names: Arc::new(NameTracker::of_containers(&config.data_dir)),
            config,
            enrolled,
            store,
            status_registry,
            clock,
        })
    }

    /// Restores the certificates that the previous process had.
    fn restore(&self, channels: &TaskChannels) {
        let (services, now) = (channels.host.borrow().services(), (self.clock)());
        identity::restore(&self.store, &self.enrolled.host, &self.identities, &services, now);
    }

    fn local(&self, channels: &TaskChannels) -> LocalPublisher {
        LocalPublisher {
            config_store: self.config_store.clone(),
            callers: self.callers.clone(),
            status_registry: self.status_registry.clone(),
            host: channels.host.subscribe(),
            health: channels.health.subscribe(),
            exposed: channels.exposed.subscribe(),
        }
    }

    fn proxy(
        &self, (metrics, access_log, tracer): (ProxyMetrics, Arc<AccessLog>, Arc<Tracer>),
        renderer: MetricsRenderer, shutdown: CancellationToken, listeners: Listeners,
    ) -> ProxyDeps {
        let limits = &self.config.limits;
        let reserved_ports = &self.config.dns_left_ports;
        let vip_settings = || VirtualIpSettings {
            services: self.names.all(),
            left: reserved_ports.clone(),
            others: self.names.foreign_ports(),
            redirected: self.config.intercept.map(|address| address.port()),
        };
        ProxyDeps {
            live: self.config_store.clone(),
            identities: self.identities.clone(),
            callers: self.callers.clone(),
            limiter: self.limiter.clone(),
            metrics,
            access_log,
            tracer,
            page: renderer,
            local_callers: self.config.local_callers,
            inbound: self.config.inbound,
            http: self.config.http,
            redirected: self.config.intercept.map(|address| TransparentSettings {
                address,
                passes: self.config.intercept_others == InterceptOthers::Pass,
            }),
            named: self.config.dns.map(|_| vip_settings()),
            dns_zone: self.config.dns_zone.clone(),
            zone: self.config.zone.clone(),
            ca_bundle: self.config.ca_bundle.clone(),
            workers: self.config.workers,
            limits: ProxyLimits {
                connections_max: open_files::connections(limits.connections, open_files::raise()),
                drain: limits.drain,
                ..ProxyLimits::default()
            },
            shutdown,
            listeners,
        }
    }
}

impl TaskChannels {
    fn new(health: Report, host: Host) -> Self {
        Self {
            host: watch::Sender::new(Arc::new(host)),
            health: watch::Sender::new(Arc::new(health)),
            catalog: watch::Sender::default(),
            exposed: watch::Sender::default(),
            connected: watch::Sender::new(0),
            node_record: watch::Sender::new(None),
            registered: watch::Sender::new(0),
            leaving: LeaveSignal::default(),
            drains: DrainTracker::default(),
            reader: Arc::default(),
        }
    }
}

const INBOUND_PORT: u16 = 7443;

#[cfg(test)]
mod tests;
