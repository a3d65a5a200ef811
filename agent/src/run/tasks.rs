//! The tasks of an agent, in groups that stop together.

use std::convert::Infallible;
use std::net::TcpListener as StdTcp;
use std::os::unix::net::UnixListener as StdUnix;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::snapshot::ProxySnapshot;
use mesh_net::listeners::{Listeners, Listening};
use mesh_net::tasks::{TaskError, Tasks};
use mesh_proxy::Viewer;
use mesh_proxy::runtime::ProxyHandle;
use mesh_telemetry::access_log;
use mesh_telemetry::access_log::SinkWriter;
use mesh_telemetry::trace::SpanExporter;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::sd_notify::notify_systemd;
use super::{AgentParts, TaskChannels};
use crate::admin::{self, Admin};
use crate::app_metrics::AppMetrics;
use crate::config::Config;
use crate::control::QueryContext;
use crate::control::advertise::AdvertiseAddress;
use crate::control::cache::{self, Cache};
use crate::control::register::{self, Registrar};
use crate::control::stream::{self, ControlStream, StatusReports};
use crate::dns::{self, Dns};
use crate::error::RunError;
use crate::health::{self, HealthStore, HealthUpdate, Sources};
use crate::hot_restart::{Handover, InFlightCounts};
use crate::identity::{self, CertManager};
use crate::metrics::ControlMetrics;
use crate::reconcile::{AttestationState, LocalPublisher};
use crate::registry::{HostCommand, Loader, exposed};
use crate::{app_metrics, flows, reconcile, registry};

const COMMANDS_MAX: usize = 16;
const STOP_WITHIN: Duration = Duration::from_secs(5);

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

    /// Stops the tasks and waits for them.
    pub(super) async fn shut_down(self) -> Result<(), TaskError<Infallible>> {
        self.stop.cancel();
        self.tasks.stop(STOP_WITHIN).await
    }
}

/// Stops all `groups` concurrently.
pub(super) async fn shut_down_all<const N: usize>(groups: [TaskGroup; N]) -> Result<(), RunError> {
    let ended = join_all(groups.map(TaskGroup::shut_down)).await;
    Ok(ended.into_iter().collect::<Result<(), _>>()?)
}

/// The listeners that do not belong to the proxy.
pub(super) struct AuxListeners {
    socket: Option<Listening<StdUnix>>,
    admin: Option<Listening<StdTcp>>,
}

impl AuxListeners {
    pub(super) fn open(config: &Config, listeners: &Listeners) -> Result<Self, RunError> {
        let socket = config
            .socket
            .as_deref()
            .map(|path| admin::socket::bind(path, listeners))
            .transpose()?;
        let admin =
            |address| listeners.tcp(address).map_err(|source| RunError::Admin { address, source });
        Ok(Self { socket, admin: config.admin.map(admin).transpose()? })
    }
}

/// The state that admin requests are served from.
pub(super) struct AdminState {
    pub(super) doors: AuxListeners,
    pub(super) viewer: Viewer,
    pub(super) names: Dns,
    pub(super) admin: Arc<Admin>,
    pub(super) apps: Arc<AppMetrics>,
}

/// The loader of the host's files, and the channels for commands that change them.
#[derive(Clone)]
pub(super) struct HostFileHandles {
    commands: mpsc::Sender<HostCommand>,
    /// The task that reads the files holds both this receiver and the loader.
    asked: Arc<tokio::sync::Mutex<mpsc::Receiver<HostCommand>>>,
    loader: Arc<Mutex<Option<Loader>>>,
    /// Health updates for instances with a `ttl` check.
    words: mpsc::Sender<HealthUpdate>,
    told: Arc<tokio::sync::Mutex<mpsc::Receiver<HealthUpdate>>>,
}

impl HostFileHandles {
    pub(super) fn new(loader: Loader) -> Self {
        let (commands, asked) = mpsc::channel(COMMANDS_MAX);
        let (words, told) = mpsc::channel(TTL_UPDATES_MAX);
        let (asked, told) = (tokio::sync::Mutex::new(asked), tokio::sync::Mutex::new(told));
        let loader = Arc::new(Mutex::new(Some(loader)));
        Self { commands, asked: Arc::new(asked), loader, words, told: Arc::new(told) }
    }

    /// Discards pending commands, because another process now writes to the data directory.
    pub(super) fn discard_pending(&self) {
        if let Ok(mut asked) = self.asked.try_lock() {
            while asked.try_recv().is_ok() {}
        }
    }
}

impl AgentParts {
    /// Spawns the tasks that the proxy needs for as long as any request is open. They supply the
    /// host's declarations and the servers' config.
    pub(super) fn spawn_proxy_support(
        &self, (local, recognised): (LocalPublisher, AttestationState), cells: &TaskChannels,
        answers: QueryContext, (writers, spans): (Vec<SinkWriter>, Option<SpanExporter>),
    ) -> TaskGroup {
        let registered = cells.registered.subscribe();
        let viewer = answers.viewer.clone();
        let (health, exposed) = (cells.health.subscribe(), cells.exposed.subscribe());
        let streamer = ControlStream {
            live: self.live.clone(),
            limiter: self.limiter.clone(),
            outbox: self.outbox.clone(),
            identities: self.identities.clone(),
            clients: self.clients.clone(),
            host: cells.host.subscribe(),
            reports: StatusReports::new(health, registered, exposed, cells.host.subscribe()),
            connected: cells.connected.clone(),
            board: self.board.clone(),
            metrics: answers.admin.metrics.clone(),
            clock: self.clock.clone(),
            generation: self.board.status().generation,
            leaving: cells.leaving.clone(),
            drains: cells.drains.clone(),
            distrusts: false,
            answers: Arc::new(answers),
        };
        let mut group = TaskGroup::default();
        let (counts, outbox, clock) = (viewer, self.outbox.clone(), self.clock.clone());
        let plain = self.plain.clone();
        let collect = move || {
            let mut all = counts.take_flows();
            all.push(plain.take());
            all
        };
        group.spawn("flows", |stop| flows::run(collect, outbox, clock, stop));
        group.spawn("access log", |stop| access_log::run(writers, stop));
        if let Some(spans) = spans {
            let node = self.config.node.clone();
            group.spawn("spans", |stop| spans.run(node, stop));
        }
        group.spawn("local", |stop| reconcile::run(local, recognised, stop));
        group.spawn("stream", |stop| stream::run(streamer, stop));
        group
    }

    /// Spawns the tasks that write to the data directory and represent the host to the servers.
    pub(super) fn spawn_writers(
        &self, cells: &TaskChannels, files: &HostFileHandles, place: &AdvertiseAddress,
    ) -> TaskGroup {
        let (host, health) = (cells.host.subscribe(), cells.health.subscribe());
        let registrar = Registrar {
            clients: self.clients.clone(),
            host: host.clone(),
            health,
            connected: cells.connected.subscribe(),
            registered: cells.registered.clone(),
            board: self.board.clone(),
            place: place.clone(),
        };
        // Reload it, because the certificate may have been renewed since startup.
        let enrolled = self.store.enrolled().ok().flatten();
        let keeper = CertManager {
            identities: self.identities.clone(),
            store: self.store.clone(),
            enrolled: enrolled.unwrap_or_else(|| self.enrolled.clone()),
            clients: self.clients.clone(),
            host: host.clone(),
            registered: cells.registered.subscribe(),
            live: self.live.changed(),
            board: self.board.clone(),
            clock: self.clock.clone(),
        };
        let (address, found) = (place.address(), cells.exposed.clone());
        let (cache, kept) = self.open_cache();
        let store = HealthStore::new(&self.config.data_dir);
        let report = cells.health.clone();
        let mut group = self.spawn_file_watcher(cells, files);
        let cgroups = self.callers.cgroup_root().map(Path::to_owned);
        let sources = Sources { host: host.clone(), words: files.told.clone(), cgroups };
        group.spawn("health", |stop| health::run(sources, report, store, stop));
        group.spawn("exposed", |stop| exposed::run(host, address, found, stop));
        group.spawn("cache", |stop| cache::run(cache, self.live.clone(), kept, stop));
        group.spawn("identity", |stop| identity::run(keeper, stop));
        group.spawn("register", |stop| register::run(registrar, stop));
        group
    }

    /// Builds the DNS server for service names.
    pub(super) fn dns(
        &self, proxy: &ProxyHandle, cells: &TaskChannels, metrics: &ControlMetrics,
        sockets: Listeners,
    ) -> Dns {
        // Subscribe before the first request to the servers, because applications may have cached
        // these names' addresses.
        for service in self.names.looked_up().iter().filter(|_| self.config.dns.is_some()) {
            self.live.want(service);
        }
        Dns {
            live: self.live.clone(),
            names: self.names.clone(),
            states: proxy.names(),
            host: cells.host.subscribe(),
            board: self.board.clone(),
            metrics: metrics.clone(),
            zone: self.config.dns_zone.clone(),
            mesh: self.config.dns,
            consul: self.config.dns_consul,
            sockets,
        }
    }

    /// Takes over the DNS names that the previous process resolved while this one was starting.
    pub(super) async fn take_names(&self) {
        let names = self.names.clone();
        let taken = tokio::task::spawn_blocking(move || names.take_over()).await;
        // A panic in that task has already been logged.
        for service in taken.iter().flatten().filter(|_| self.config.dns.is_some()) {
            self.live.want(service);
        }
    }

    /// Creates a loader for the host's files that remembers what is on disk.
    pub(super) fn loader(&self) -> Loader {
        let loader = Loader::new(&self.config.services_dir, &self.config.data_dir);
        loader.with_cgroups(self.callers.cgroup_root())
    }

    /// Spawns the task that watches the host's files.
    pub(super) fn spawn_file_watcher(
        &self, cells: &TaskChannels, files: &HostFileHandles,
    ) -> TaskGroup {
        let left = lock(&files.loader).take();
        // There is no loader left if the disk was so slow that the previous task was aborted.
        let loader = left.unwrap_or_else(|| self.loader());
        let (files, state) = (files.clone(), cells.host.clone());
        let mut group = TaskGroup::default();
        group.spawn("host", |stop| async move {
            let left = registry::run(loader, state, files.asked.clone(), stop).await;
            *lock(&files.loader) = left;
        });
        group
    }

    /// Spawns the tasks that serve operators and notify systemd.
    ///
    /// # Errors
    /// Fails if a listener cannot be registered with the runtime.
    pub(super) fn spawn_admin(
        &self, cells: &TaskChannels, files: &HostFileHandles, face: AdminState,
        (handover, carried): (&Handover, InFlightCounts),
    ) -> Result<TaskGroup, RunError> {
        let AdminState { doors: AuxListeners { socket, admin: door }, viewer, names, admin, apps } =
            face;
        let (mut group, workers) = (TaskGroup::default(), viewer.clone());
        if let Some(held) = socket {
            let listener = held.try_clone().and_then(UnixListener::from_std);
            let listener = listener.map_err(RunError::Accept)?;
            let (store, identities) = (self.store.clone(), self.identities.clone());
            let service = admin::socket::SocketService {
                commands: files.commands.clone(),
                host: cells.host.subscribe(),
                board: self.board.clone(),
                words: files.words.clone(),
                drains: cells.drains.clone(),
                proxy: Box::new(move || viewer.view()),
                carried,
                plain: self.plain.clone(),
                handover: handover.clone(),
                identity: Box::new(move |service| {
                    identity::export_identity(&store, &identities, service)
                }),
            };
            group.spawn("socket", |stop| async move {
                admin::socket::serve(listener, service, stop).await;
                drop(held);
            });
        }
        if let Some(held) = door {
            let listener = held.try_clone().and_then(TcpListener::from_std);
            let listener = listener.map_err(RunError::Accept)?;
            group.spawn("admin", |stop| async move {
                admin::serve(listener, admin, stop).await;
                drop(held);
            });
        }
        group.spawn("dns", |stop| dns::run(names, stop));
        group.spawn("apps", |stop| app_metrics::run(apps, cells.host.subscribe(), stop));
        let board = self.board.clone();
        group.spawn("ready", |stop| notify_systemd(board, stop));
        group.spawn("watchdog", |stop| async move {
            // Feeding the watchdog shows that this runtime and those of the workers are making
            // progress.
            let fed = mesh_net::notify::watchdog(|| {
                workers.clone().workers_respond(WORKER_STALL_TIMEOUT)
            });
            let _ = stop.run_until_cancelled(fed).await;
        });
        Ok(group)
    }

    /// Returns the cache and the snapshot that it holds.
    fn open_cache(&self) -> (Cache, Arc<ProxySnapshot>) {
        let first = lock(&self.cache).take();
        first.unwrap_or_else(|| {
            // Another process may have written to it in the meantime.
            let (cache, found) = Cache::open(&self.config.data_dir, &self.enrolled.host);
            (cache, found.snapshot.map_or_else(|| self.live.load(), Arc::new))
        })
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
