//! The tasks of an agent, in groups that stop together.

use std::convert::Infallible;
use std::net::TcpListener as StdTcp;
use std::os::unix::net::UnixListener as StdUnix;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::resource::ServiceEndpoints;
use mesh_core::snapshot::ProxySnapshot;
use mesh_net::listeners::{Listeners, Listening};
use mesh_net::tasks::{TaskError, Tasks};
use mesh_proxy::Viewer;
use mesh_proxy::runtime::ProxyHandle;
use mesh_sys::sync::Unpoisoned;
use mesh_telemetry::access_log;
use mesh_telemetry::access_log::SinkWriter;
use mesh_telemetry::trace::SpanExporter;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::sd_notify::notify_systemd;
use super::{AgentParts, TaskChannels};
use crate::admin::{self, Admin};
use crate::adoption::{self, AdoptionDeps};
use crate::app_metrics::AppMetrics;
use crate::control::QueryContext;
use crate::control::advertise::AdvertiseAddress;
use crate::control::cache::{self, Cache};
use crate::control::conditions;
use crate::control::monitor::{self, Monitor};
use crate::control::register::{self, Registrar};
use crate::control::stream::{self, ControlStream, StatusReports};
use crate::dns::{self, Dns};
use crate::error::RunError;
use crate::gateway::{self, GatewayDeps};
use crate::health::{self, CheckerInputs, HealthStore, HealthUpdate};
use crate::hot_restart::{Handover, InFlightCounts};
use crate::identity::{self, CertFollower, CertManager};
use crate::metrics::ControlMetrics;
use crate::pools::{self, ManagerDeps};
use crate::reconcile::{AttestationState, LocalPublisher};
use crate::registry::{HostCommand, Loader, exposed};
use crate::{app_metrics, flows, reconcile, registry};

const COMMANDS_MAX: usize = 16;
const STOP_WITHIN: Duration = Duration::from_secs(5);
const OLD_PROCESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A worker that runs no task for this long counts as stalled.
const WORKER_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of queued TTL updates.
const TTL_UPDATES_MAX: usize = 64;

/// Tasks that stop together.
#[derive(Default)]
pub(super) struct TaskGroup {
    pub(super) tasks: Tasks<Infallible>,
    stop: CancellationToken,
}

impl TaskGroup {
    fn spawn<F>(&mut self, name: &'static str, work: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let work = work(self.stop.clone());
        self.tasks.spawn(name, async move {
            work.await;
            Ok(())
        });
    }

    /// Spawns `work`, which is dropped when the group stops.
    pub(super) fn spawn_until_stopped(
        &mut self, name: &'static str, work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn(name, |stop| async move { _ = stop.run_until_cancelled(work).await });
    }

    /// Stops the tasks and waits for them.
    pub(super) async fn shut_down(self) -> Result<(), TaskError<Infallible>> {
        self.stop.cancel();
        self.tasks.stop(STOP_WITHIN).await
    }
}

/// Stops all `groups` concurrently.
pub(super) async fn shut_down_all<const N: usize>(groups: [TaskGroup; N]) -> Result<(), RunError> {
    let results = join_all(groups.map(TaskGroup::shut_down)).await;
    Ok(results.into_iter().collect::<Result<(), _>>()?)
}

/// The listeners that do not belong to the proxy.
pub(super) struct AuxListeners {
    socket: Option<Listening<StdUnix>>,
    admin: Option<Listening<StdTcp>>,
    workload: Option<Listening<StdUnix>>,
}

impl AuxListeners {
    pub(super) fn open(parts: &AgentParts, listeners: &Listeners) -> Result<Self, RunError> {
        let config = &parts.config;
        let workload = config.workload_socket.as_deref();
        let workload =
            workload.map(|path| admin::socket::bind_public(path, listeners)).transpose()?;
        let socket = config
            .socket
            .as_deref()
            .map(|path| admin::socket::bind(path, listeners))
            .transpose()?;
        let admin =
            |address| listeners.tcp(address).map_err(|source| RunError::Admin { address, source });
        Ok(Self { socket, admin: config.admin.map(admin).transpose()?, workload })
    }
}

/// The state that admin requests are served from.
pub(super) struct AdminState {
    pub(super) usage: Arc<crate::usage::HostUsage>,
    pub(super) aux_listeners: AuxListeners,
    pub(super) viewer: Viewer,
    pub(super) dns_server: Dns,
    pub(super) consul: Option<(crate::consul::ConsulListeners, crate::consul::ConsulDeps)>,
    pub(super) admin: Arc<Admin>,
    pub(super) apps: Arc<AppMetrics>,
}

/// The loader of the host's files, and the channels for commands that change them.
#[derive(Clone)]
pub(super) struct HostFileHandles {
    pub(super) commands: mpsc::Sender<HostCommand>,
    /// The task that reads the files holds both this receiver and the loader.
    commands_rx: Arc<tokio::sync::Mutex<mpsc::Receiver<HostCommand>>>,
    loader: Arc<Mutex<Option<Loader>>>,
    /// Health updates for instances with a `ttl` check.
    pub(super) health_updates: mpsc::Sender<HealthUpdate>,
    health_updates_rx: Arc<tokio::sync::Mutex<mpsc::Receiver<HealthUpdate>>>,
    /// The same for single checks.
    pub(super) check_updates: mpsc::Sender<health::CheckUpdate>,
    check_updates_rx: health::CheckUpdates,
}

impl HostFileHandles {
    pub(super) fn new(loader: Loader) -> Self {
        let (commands, commands_rx) = mpsc::channel(COMMANDS_MAX);
        let (health_updates, health_updates_rx) = mpsc::channel(TTL_UPDATES_MAX);
        let (commands_rx, health_updates_rx) =
            (tokio::sync::Mutex::new(commands_rx), tokio::sync::Mutex::new(health_updates_rx));
        let loader = Arc::new(Mutex::new(Some(loader)));
        let (check_updates, check_updates_rx) = mpsc::channel(TTL_UPDATES_MAX);
        Self {
            check_updates,
            check_updates_rx: Arc::new(check_updates_rx.into()),
            commands,
            commands_rx: Arc::new(commands_rx),
            loader,
            health_updates,
            health_updates_rx: Arc::new(health_updates_rx),
        }
    }

    /// Discards pending commands, because another process now writes to the data directory.
    pub(super) fn discard_pending(&self) {
        if let Ok(mut commands_rx) = self.commands_rx.try_lock() {
            while commands_rx.try_recv().is_ok() {}
        }
    }
}

impl AgentParts {
    /// Spawns the tasks that the proxy needs for as long as any request is open. They supply the
    /// host's declarations and the servers' config.
    pub(super) fn spawn_proxy_support(
        &self, (local, attestation): (LocalPublisher, AttestationState), channels: &TaskChannels,
        query_context: QueryContext, (writers, spans): (Vec<SinkWriter>, Option<SpanExporter>),
    ) -> TaskGroup {
        let registered = channels.registered.subscribe();
        let viewer = query_context.viewer.clone();
        let usage = Arc::clone(&query_context.usage);
        let recording = Arc::clone(&query_context.recording);
        let (health, exposed) = (channels.health.subscribe(), channels.exposed.subscribe());
        let monitor = Monitor {
            viewer: viewer.clone(),
            clients: self.clients.clone(),
            status: self.status_registry.changed(),
            clock: self.clock.clone(),
            faults: tokio::sync::watch::Sender::default(),
        };
        let reports = StatusReports::new(health, registered, exposed, channels.host.subscribe())
            .with_faults(
                monitor.faults.subscribe(),
                monitor.status.clone(),
                channels.leaving.clone(),
            );
        let control = ControlStream {
            config_store: self.config_store.clone(),
            limiter: self.limiter.clone(),
            report_sources: vec![
                usage.clone(),
                self.pools.clone(),
                Arc::new(crate::control::leader_report::GateReporter(self.config_store.clone())),
            ],
            outbox: self.outbox.clone(),
            identities: self.identities.clone(),
            clients: self.clients.clone(),
            host: channels.host.subscribe(),
            reports,
            connected: channels.connected.clone(),
            node_record: channels.node_record.clone(),
            status_registry: self.status_registry.clone(),
            metrics: query_context.admin.metrics.clone(),
            clock: self.clock.clone(),
            generation: self.status_registry.status().generation,
            leaving: channels.leaving.clone(),
            drains: channels.drains.clone(),
            needs_full_sync: false,
            query_context: Arc::new(query_context),
        };
        let mut group = TaskGroup::default();
        let (clients, reader) = (self.clients.clone(), channels.reader.clone());
        let exchanges = crate::control::exchanges::report(clients, viewer.clone(), reader);
        group.spawn_until_stopped("exchanges", exchanges);
        let outcomes = crate::control::outcomes::report(self.clients.clone(), viewer.clone());
        group.spawn_until_stopped("outcomes", outcomes);
        let (counts, outbox, clock) = (viewer, self.outbox.clone(), self.clock.clone());
        let plaintext_flows = self.plaintext_flows.clone();
        let collect = move || {
            let mut all = counts.take_flows();
            all.push(plaintext_flows.take());
            all
        };
        group.spawn("flows", |stop| flows::run(collect, outbox, clock, stop));
        group.spawn("recording", |stop| recording.run(stop));
        group.spawn("usage", |stop| usage.run(self.store.clone(), self.clients.clone(), stop));
        group.spawn("access log", |stop| access_log::run(writers, stop));
        if let Some(spans) = spans {
            let node = self.config.node.clone();
            let datacenter = self.config_store.load().host.datacenter.clone();
            group.spawn("spans", |stop| spans.run_in(Some(datacenter), node, stop));
        }
        group.spawn("local", |stop| reconcile::run(local, attestation, stop));
        group.spawn("monitor", |stop| monitor::run(monitor, stop));
        group.spawn("stream", |stop| stream::run(control, stop));
        group
    }

    /// Spawns the tasks that write to the data directory and represent the host to the servers.
    pub(super) fn spawn_writers(
        &self, channels: &TaskChannels, files: &HostFileHandles, advertise: &AdvertiseAddress,
    ) -> TaskGroup {
        let (host, health) = (channels.host.subscribe(), channels.health.subscribe());
        let registrar = Registrar {
            adoption: self.adoption.clone(),
            config_store: self.config_store.clone(),
            clients: self.clients.clone(),
            host: host.clone(),
            health,
            connected: channels.connected.subscribe(),
            node_record: channels.node_record.subscribe(),
            allowed: self.allowed_services.clone(),
            registered: channels.registered.clone(),
            status_registry: self.status_registry.clone(),
            advertise: advertise.clone(),
        };
        // Reload it, because the certificate may have been renewed since startup.
        let enrolled = self.store.enrolled().ok().flatten();
        let cert_manager = CertManager {
            identities: self.identities.clone(),
            store: self.store.clone(),
            enrolled: enrolled.unwrap_or_else(|| self.enrolled.clone()),
            clients: self.clients.clone(),
            host: host.clone(),
            registered: channels.registered.subscribe(),
            config_changes: self.config_store.changed(),
            config: Arc::clone(&self.config_store),
            status_registry: self.status_registry.clone(),
            clock: self.clock.clone(),
        };
        let (address, exposed_tx) = (advertise.address(), channels.exposed.clone());
        let (cache, persisted) = self.open_cache();
        let store = HealthStore::new(&self.config.data_dir);
        let report = channels.health.clone();
        let mut group = self.spawn_file_watcher(channels, files);
        let cgroup_root = self.callers.cgroup_root().map(Path::to_owned);
        let readings = channels.reader.clone().run(host.clone(), cgroup_root.clone());
        group.spawn_until_stopped("readings", readings);
        let inputs = CheckerInputs {
            host: host.clone(),
            updates: files.health_updates_rx.clone(),
            check_updates: files.check_updates_rx.clone(),
            cgroup_root,
        };
        group.spawn("health", |stop| health::run_checks(inputs, report, store, stop));
        let bypass = registry::bypass::BypassWatch {
            host: host.clone(),
            callers: self.callers.clone(),
            config: self.config_store.clone(),
            intercept_file: self.config.services_dir.with_file_name("intercept.toml"),
        };
        let status = self.status_registry.clone();
        group
            .spawn_until_stopped("bypass", bypass.run(move |all| status.report_all("bypass", all)));
        group.spawn("exposed", |stop| exposed::watch_ports(host, address, exposed_tx, stop));
        let status = self.status_registry.clone();
        let report = move |condition| status.report("cache", condition);
        group.spawn("cache", |stop| {
            cache::run_reporting(cache, self.config_store.clone(), persisted, report, stop)
        });
        let (data_dir, config_store) = (self.config.data_dir.clone(), self.config_store.clone());
        group.spawn("destinations", |stop| crate::destinations::save(data_dir, config_store, stop));
        group.spawn("adoption", |stop| adoption::run(self.adoption_deps(channels, files), stop));
        group.spawn("identity", |stop| identity::run(cert_manager, stop));
        group.spawn_until_stopped("jwts", self.jwts.clone().run());
        group.spawn("register", |stop| register::run(registrar, stop));
        if self.config.consul_http.is_some() {
            let (clients, connected) = (self.clients.clone(), channels.connected.subscribe());
            let (data_dir, catalog) = (self.config.data_dir.clone(), channels.catalog.clone());
            group.spawn("catalog", |stop| {
                crate::consul::sync_catalog(clients, connected, data_dir, catalog, stop)
            });
        }
        let gateway = GatewayDeps {
            node: self.enrolled.host.node.clone(),
            config_store: self.config_store.clone(),
            clients: self.clients.clone(),
            auth: self.auth.clone(),
            dns_command: self.config.acme_dns_command.clone(),
            clock: self.clock.clone(),
            status: self.status_registry.clone(),
        };
        group.spawn("gateway", |stop| gateway::run(gateway, stop));
        group.spawn("pools", |stop| pools::run(self.pool_deps(channels), stop));
        group.spawn_until_stopped(
            "pool orders",
            pools::poll_orders(self.pools.clone(), self.clients.clone()),
        );
        if !self.config.sources.is_empty() {
            let (node, sources) = (self.enrolled.host.node.clone(), self.config.sources.clone());
            let deps = (self.clients.clone(), self.status_registry.clone());
            group.spawn("sources", |stop| crate::sources::run(node, sources, deps, stop));
        }
        group
    }

    fn adoption_deps(&self, channels: &TaskChannels, files: &HostFileHandles) -> AdoptionDeps {
        AdoptionDeps {
            adoption: self.adoption.clone(),
            plaintext_flows: self.plaintext_flows.clone(),
            data_dir: self.config.data_dir.clone(),
            cgroup_root: self.callers.cgroup_root().map(Path::to_owned),
            config_store: self.config_store.clone(),
            host: channels.host.subscribe(),
            commands: files.commands.clone(),
            status_registry: self.status_registry.clone(),
        }
    }

    fn pool_deps(&self, channels: &TaskChannels) -> ManagerDeps {
        ManagerDeps {
            pools: self.pools.clone(),
            config_store: self.config_store.clone(),
            host: channels.host.subscribe(),
            health: channels.health.subscribe(),
            drains: channels.drains.clone(),
        }
    }

    /// Builds the DNS server for service names.
    pub(super) fn dns(
        &self, proxy: &ProxyHandle, channels: &TaskChannels, metrics: &ControlMetrics,
        sockets: Listeners,
    ) -> Dns {
        // Subscribe before the first request to the servers, because applications may have cached
        // these names' addresses.
        for service in self.names.looked_up().iter().filter(|_| self.config.dns.is_some()) {
            self.config_store.want(service);
        }
        self.container_names.looked_up().iter().for_each(|it| _ = self.config_store.want(it));
        Dns {
            container_names: self.container_names.clone(),
            aliases: (!self.config.has_loopback_names).then(Arc::default),
            container_sockets: self.containers.dns_sockets.subscribe(),
            consul_api: self.config.consul_http,
            config_store: self.config_store.clone(),
            names: self.names.clone(),
            states: proxy.names(),
            host: channels.host.subscribe(),
            status_registry: self.status_registry.clone(),
            metrics: metrics.clone(),
            zone: self.config.dns_zone.clone(),
            mesh: self.config.dns,
            consul: self.config.dns_consul,
            sockets,
        }
    }

    /// Takes over the DNS names that the previous process resolved while this one was starting.
    pub(super) async fn take_names(&self) {
        let of_host = self.config.dns.map(|_| self.names.clone());
        for names in of_host.into_iter().chain([self.container_names.clone()]) {
            let taken = tokio::task::spawn_blocking(move || names.take_over()).await;
            // A panic in that task has already been logged.
            taken.iter().flatten().for_each(|service| _ = self.config_store.want(service));
        }
    }

    /// Creates a loader for the host's files that remembers what is on disk.
    pub(super) fn loader(&self) -> Loader {
        let mut loader = Loader::new(&self.config.services_dir, &self.config.data_dir);
        loader.slots = self.pools.view.subscribe();
        loader.containers = self.containers.instances.subscribe();
        loader.allowed = self.allowed_services.subscribe();
        loader.with_cgroups(self.callers.cgroup_root())
    }

    /// Spawns the tasks with which an old process follows the host's files and certificates.
    pub(super) fn spawn_followers(
        &self, channels: &TaskChannels, files: &HostFileHandles,
    ) -> TaskGroup {
        files.loader.lock().unpoisoned().get_or_insert_with(|| self.loader()).stop_storing_copies();
        let mut group = self.spawn_file_watcher(channels, files);
        let (store, host) = (self.store.clone(), self.enrolled.host.clone());
        let follower =
            CertFollower::new(store, host, self.identities.clone(), self.clients.clone());
        group.spawn_until_stopped("identity", follower.run());
        group
    }

    /// Spawns the tasks that supervise the old processes and report the host's conditions and outcomes.
    fn spawn_conditions(&self, group: &mut TaskGroup, viewer: &Viewer) {
        let (old, proxy) = (self.old_processes.clone(), viewer.clone());
        let (status, names) = (self.status_registry.clone(), self.names.clone());
        let resolver = crate::status::resolver::ResolverWatch::default();
        let aliases = (!self.config.has_loopback_names).then(dns::Aliases::default);
        let is_resolver = self.config.dns.is_some_and(|address| address.port() == 53);
        let collect = move || {
            let looked_up = names.looked_up();
            let mut all = status.conditions(&looked_up);
            all.extend(resolver.check(!looked_up.is_empty()));
            let lacks_aliases =
                || !looked_up.is_empty() && aliases.as_ref().is_some_and(dns::Aliases::are_missing);
            all.extend(crate::status::resolver::loopback_in_containers(is_resolver, lacks_aliases));
            let logged = mesh_net::logged_errors::conditions("mesh-agent");
            [all, old.conditions(), proxy.conditions(), logged].concat()
        };
        let (status, data_dir) = (self.status_registry.clone(), self.config.data_dir.clone());
        let report = move |all| status.report_all("disks", all);
        group.spawn_until_stopped("disks", crate::status::disks::watch(data_dir, report));
        let (names, config) = (self.names.clone(), self.config_store.clone());
        let (status, zone) = (self.status_registry.clone(), self.config.dns_zone.clone());
        let name_in_use = move || {
            let (snapshot, mut names) = (config.load(), names.looked_up().into_iter());
            let has_endpoint =
                |all: &Arc<ServiceEndpoints>| all.endpoints.iter().any(|it| it.state.usable());
            let service = names.find(|name| snapshot.endpoints.get(name).is_some_and(has_endpoint));
            service.map(|service| format!("{service}.{zone}."))
        };
        let report = move |condition| status.report("resolver", condition);
        group.spawn_until_stopped("resolver", crate::status::resolver::watch(name_in_use, report));
        group.spawn_until_stopped("conditions", conditions::report(self.clients.clone(), collect));
        let (old, proxy, status) =
            (self.old_processes.clone(), viewer.clone(), self.status_registry.changed());
        group.spawn_until_stopped("old processes", async move {
            while old.count() > 0 {
                let is_connected = status.borrow().server.is_some();
                old.poll(is_connected).await.iter().for_each(|cuts| proxy.add_cuts(cuts));
                tokio::time::sleep(OLD_PROCESS_POLL_INTERVAL).await;
            }
            std::future::pending().await
        });
    }

    /// Spawns the task that watches the host's files.
    fn spawn_file_watcher(&self, channels: &TaskChannels, files: &HostFileHandles) -> TaskGroup {
        let idle_loader = files.loader.lock().unpoisoned().take();
        // There is no loader left if the disk was so slow that the previous task was aborted.
        let loader = idle_loader.unwrap_or_else(|| self.loader());
        let (files, state) = (files.clone(), channels.host.clone());
        let mut group = TaskGroup::default();
        group.spawn("host", |stop| async move {
            let commands = files.commands_rx.clone();
            let idle_loader = registry::watch_files(
                loader,
                |host| registry::publish(&state, host),
                commands,
                stop,
            )
            .await;
            *files.loader.lock().unpoisoned() = idle_loader;
        });
        group
    }

    /// Spawns the tasks that serve operators and notify systemd.
    ///
    /// # Errors
    /// Fails if a listener cannot be registered with the runtime.
    pub(super) fn spawn_admin(
        &self, channels: &TaskChannels, files: &HostFileHandles, admin_state: AdminState,
        (handover, in_flight): (&Handover, InFlightCounts),
    ) -> Result<TaskGroup, RunError> {
        let AdminState {
            usage,
            aux_listeners: AuxListeners { socket, admin: admin_listener, workload },
            viewer,
            dns_server,
            consul,
            admin,
            apps,
        } = admin_state;
        self.pools.in_flight.get_or_init(|| in_flight.clone());
        let (mut group, workers) = (TaskGroup::default(), viewer.clone());
        self.spawn_conditions(&mut group, &viewer);
        if let Some(listening) = socket {
            let listener = listening.try_clone().and_then(UnixListener::from_std);
            let listener = listener.map_err(RunError::Accept)?;
            let (store, identities) = (self.store.clone(), self.identities.clone());
            let service = admin::socket::SocketService {
                usage,
                commands: files.commands.clone(),
                host: channels.host.subscribe(),
                status_registry: self.status_registry.clone(),
                health_updates: files.health_updates.clone(),
                drains: channels.drains.clone(),
                links: Some(viewer.clone()),
                proxy: Box::new(move || viewer.view()),
                in_flight,
                plaintext_flows: self.plaintext_flows.clone(),
                handover: handover.clone(),
                leaving: channels.leaving.clone(),
                callers: self.callers.clone(),
                config_store: self.config_store.clone(),
                clients: self.clients.clone(),
                jwts: self.jwts.clone(),
                identity: identity::IdentityExporter {
                    store,
                    identities,
                    clients: self.clients.clone(),
                },
            };
            group.spawn("socket", |stop| async move {
                admin::socket::serve(listener, service, stop).await;
                drop(listening);
            });
        }
        if let Some(listening) = workload {
            let listener = listening.try_clone().and_then(UnixListener::from_std);
            let listener = listener.map_err(RunError::Accept)?;
            let api = crate::workload::WorkloadApi::new(
                self.callers.clone(),
                channels.host.subscribe(),
                self.config_store.clone(),
                self.identities.clone(),
                self.jwts.clone(),
            );
            group.spawn("workload", |stop| async move {
                crate::workload::serve(listener, api, stop).await;
                drop(listening);
            });
        }
        if let Some(listening) = admin_listener {
            let listener = listening.try_clone().and_then(TcpListener::from_std);
            let listener = listener.map_err(RunError::Accept)?;
            group.spawn("admin", |stop| async move {
                admin::serve(listener, admin, stop).await;
                drop(listening);
            });
        }
        if let Some((listeners, deps)) = consul {
            let serving = crate::consul::serve(listeners, deps, group.stop.clone());
            let serving = serving.map_err(RunError::Accept)?;
            group.spawn("consul", |_| serving);
        }
        group.spawn("dns", |stop| dns::run(dns_server, stop));
        group.spawn("apps", |stop| app_metrics::run(apps, channels.host.subscribe(), stop));
        let status_registry = self.status_registry.clone();
        group.spawn("ready", |stop| notify_systemd(status_registry, stop));
        group.spawn("watchdog", |stop| async move {
            // Feeding the watchdog shows that this runtime and those of the workers are making
            // progress.
            let watchdog = mesh_net::notify::watchdog(|| {
                workers.clone().workers_respond(WORKER_STALL_TIMEOUT)
            });
            let _ = stop.run_until_cancelled(watchdog).await;
        });
        Ok(group)
    }

    /// Returns the cache and the snapshot that it holds.
    fn open_cache(&self) -> (Cache, Arc<ProxySnapshot>) {
        let first = self.cache.lock().unpoisoned().take();
        first.unwrap_or_else(|| {
            // Another process may have written to it in the meantime.
            let (cache, cached) = Cache::open(&self.config.data_dir, &self.enrolled.host);
            (cache, cached.snapshot.map_or_else(|| self.config_store.load(), Arc::new))
        })
    }
}
