//! A running agent, until it is asked to stop, a component fails, or another process takes over.

use std::convert::Infallible;
use std::fs::File;
use std::mem;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_net::listeners::Listeners;
use mesh_net::notify;
use mesh_net::tasks::TaskError;
use mesh_net::telemetry::Chain;
use mesh_proxy::runtime::ProxyHandle;
use mesh_proxy::runtime::drain::CLOSING;
use mesh_proxy::{ListenerState, MetricsRenderer, ProxyMetrics, VirtualIpState};
use mesh_telemetry::access_log::{AccessLog, AccessMetrics};
use mesh_telemetry::trace::Tracer;
use prometheus_client::registry::Registry;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::retire::{self, ThisProcess};
use super::tasks::{self, AdminState, AuxListeners, HostFileHandles, TaskGroup};
use super::{AgentParts, TaskChannels};
use crate::admin::Admin;
use crate::app_metrics::AppMetrics;
use crate::containers::{ContainerFollower, FollowerDeps};
use crate::control::QueryContext;
use crate::control::advertise::AdvertiseAddress;
use crate::control::recording::RecordingUploader;
use crate::error::RunError;
use crate::firewall;
use crate::health::{self, HealthStore};
use crate::hot_restart::is_binary_replaced;
use crate::hot_restart::{Handover, HandoverError, InFlightCounts, Predecessor, Successor};
use crate::metrics::ControlMetrics;
use crate::reconcile::AttestationState;
use crate::registry::bridges;
use crate::run::sd_notify::SETTLED_WITHIN;
use crate::status::{ListenerLine, NameLine, StatusRegistry};

const STATUS_EVERY: Duration = Duration::from_secs(1);

/// How long inherited sockets are kept while nothing has claimed them.
const UNCLAIMED: Duration = Duration::from_secs(10);

/// What an agent knows about its process.
pub(super) struct ProcessContext<'a> {
    pub(super) handover: Handover,
    /// The process that this one takes over from.
    pub(super) predecessor: Option<&'a Predecessor>,
    /// The lock that the writer of the data directory holds.
    pub(super) lock: File,
    pub(super) shutdown: CancellationToken,
}

/// A running agent.
pub(super) struct RunningAgent {
    parts: AgentParts,
    channels: TaskChannels,
    files: HostFileHandles,
    /// The address that other agents dial.
    advertise: AdvertiseAddress,
    proxy: ProxyHandle,
    stop_proxy: CancellationToken,
    /// Tasks that run until the last request has finished.
    proxy_tasks: TaskGroup,
    /// Tasks that write to the data directory and represent the host to the servers. Only one
    /// process runs them at a time.
    writer_tasks: TaskGroup,
    /// Tasks that respond to operators and systemd. Only the main process runs them.
    admin_tasks: TaskGroup,
    /// The state for the admin tasks, held until this becomes the main process.
    admin_state: Option<AdminState>,
}

/// The reason an agent stops serving.
enum StopReason {
    /// It was asked to stop.
    Requested,
    /// One of its components failed.
    Failed(RunError),
    /// Another process has taken over.
    Replaced(Successor),
}

impl From<TaskError<Infallible>> for StopReason {
    fn from(failed: TaskError<Infallible>) -> Self {
        Self::Failed(failed.into())
    }
}

impl RunningAgent {
    /// Starts serving from the state on disk, and begins to sync with the servers.
    pub(super) async fn start(
        parts: AgentParts, address: Option<IpAddr>, mut registry: Registry,
        follower: ContainerFollower, listeners: &Listeners,
    ) -> Result<Self, RunError> {
        mesh_net::metrics::register_build(&mut registry, env!("CARGO_PKG_VERSION"));
        let metrics = ControlMetrics::register(&mut registry);
        let proxy_metrics = ProxyMetrics::register(&mut registry);
        let (tracer, spans) = Tracer::new(parts.config.otlp.clone(), &mut registry);
        let mut loader = parts.loader();
        let host = loader.scan_host();
        let store = HealthStore::new(&parts.config.data_dir);
        let channels = TaskChannels::new(health::restore(&host, &store), host);
        channels.reader.metrics.register(&mut registry);
        let aux_listeners = AuxListeners::open(&parts, listeners)?;
        // Apply the host's own config before the first connection is accepted.
        let mut publisher = parts.local(&channels);
        publisher.publish();
        let mut attestation = AttestationState::default();
        publisher.update_caller_rules(&mut attestation).await;
        parts.restore(&channels);
        let stop_proxy = CancellationToken::new();
        let (sinks, node) = (&parts.config.access_log, &parts.enrolled.host.node);
        let (access_log, writers) =
            AccessLog::open(sinks, node, &AccessMetrics::register(&mut registry));
        let exemplars = proxy_metrics.exemplars();
        let telemetry = (proxy_metrics, access_log, tracer);
        let apps = AppMetrics::new(parts.config.node.to_string());
        registry.register_collector(Box::new(apps.clone()));
        let admin = Arc::new(Admin {
            config_store: parts.config_store.clone(),
            status_registry: parts.status_registry.clone(),
            metrics: metrics.clone(),
            registry: registry.into(),
            exemplars,
            apps: apps.clone(),
        });
        let metrics_source = admin.clone();
        let renderer = MetricsRenderer::new(move |accept| metrics_source.render_metrics(accept));
        let usage = crate::usage::HostUsage::open(
            &parts.config.data_dir,
            parts.config_store.clone(),
            parts.clock.clone(),
        );
        let deps = parts.proxy(telemetry, renderer, stop_proxy.clone(), listeners.clone());
        let mut proxy = mesh_proxy::start_with_auth(deps, parts.auth.clone()).await?;
        if !parts.config.avoids_io_uring {
            proxy.allow_io_uring();
        }
        parts.status_registry.update(|status| status.listening = true);

        let advertise = AdvertiseAddress::new(&parts.config, address, proxy.inbound())
            .with_port(parts.config.advertise_port)
            .with_servers(&parts.enrolled.servers);
        advertise.warn_if_unusable();
        let files = HostFileHandles::new(loader);
        let consul = super::consul::open(&parts, &channels, &files, &mut proxy, listeners).await?;
        let containers = follower.serve(FollowerDeps {
            listeners: proxy.containers(),
            servers: super::consul::agent_servers(&parts, &channels, consul.as_ref()),
            sources: parts.config.sources.clone(),
            status: parts.status_registry.clone(),
            config: parts.config_store.clone(),
            health: channels.health.subscribe(),
            plaintext_flows: parts.plaintext_flows.clone(),
            data_dir: parts.config.data_dir.clone(),
        });
        let containers = containers.await;
        let dns = parts.dns(&proxy, &channels, &metrics, listeners.clone());
        let settings = parts.config.description.clone();
        let query_context = QueryContext {
            adoption: parts.adoption.clone(),
            old_processes: parts.old_processes.clone(),
            usage: usage.clone(),
            recording: RecordingUploader::new(
                proxy.viewer(),
                parts.clients.clone(),
                parts.clock.clone(),
            ),
            admin: admin.clone(),
            viewer: proxy.viewer(),
            settings,
            commands: files.commands.clone(),
        };
        let mut proxy_tasks = parts.spawn_proxy_support(
            (publisher, attestation),
            &channels,
            query_context,
            (writers, spans),
        );
        proxy_tasks.spawn_until_stopped("containers", containers);
        proxy.use_helper(firewall::connector(firewall::socket_path()));
        super::losses::restore(&parts.config.data_dir, &proxy.viewer());
        if let Some(requests) = proxy.take_firewall_requests() {
            proxy_tasks
                .spawn_until_stopped("firewall", firewall::run(firewall::socket_path(), requests));
        }
        Ok(Self {
            proxy_tasks,
            admin_state: Some(AdminState {
                usage,
                aux_listeners,
                viewer: proxy.viewer(),
                dns_server: dns,
                consul,
                admin,
                apps,
            }),
            admin_tasks: TaskGroup::default(),
            writer_tasks: parts.spawn_writers(&channels, &files, &advertise),
            parts,
            channels,
            files,
            advertise,
            proxy,
            stop_proxy,
        })
    }

    /// Serves until the agent has to stop, and then shuts down gracefully.
    pub(super) async fn serve(mut self, process: &ProcessContext<'_>) -> Result<(), RunError> {
        let reason = match self.become_main(process).await {
            Ok(()) => self.wait(process).await,
            Err(error) => StopReason::Failed(error),
        };
        match reason {
            StopReason::Requested => self.stop(process).await,
            StopReason::Failed(error) => self.stop(process).await.and(Err(error)),
            StopReason::Replaced(successor) => self.retire(successor, process).await,
        }
    }

    /// Becomes the main process, either immediately or by replacing the previous one, which serves
    /// until then.
    async fn become_main(&mut self, process: &ProcessContext<'_>) -> Result<(), RunError> {
        let ProcessContext { handover, predecessor, .. } = process;
        if let Some(predecessor) = predecessor {
            self.parts.status_registry.wait_until_settled(SETTLED_WITHIN).await;
            self.parts.status_registry.status().ready().map_err(RunError::NotReady)?;
            // A released process still serves these.
            let refused = bridges::judge(&self.channels.host.borrow()).1;
            refused.into_iter().try_for_each(|problem| Err(RunError::NotReady(problem.message)))?;
            predecessor.serving(&self.parts.old_processes).await?;
            handover.listeners.lead();
        }
        self.proxy.resume_callers();
        self.proxy.hold_handshakes(firewall::connector(firewall::socket_path()));
        self.proxy.redirect(
            firewall::connector(firewall::socket_path()),
            self.parts.config.intercept.map(|address| address.port()),
            crate::destinations::exceptions(&self.parts.config),
        );
        handover.settle().await;
        if predecessor.is_some() {
            self.parts.take_names().await;
        } else {
            self.proxy.allow_fin_filters(true);
        }
        if let Some(admin_state) = self.admin_state.take() {
            let in_flight = self.in_flight_counts();
            self.admin_tasks = self.parts.spawn_admin(
                &self.channels,
                &self.files,
                admin_state,
                (handover, in_flight),
            )?;
        }
        Ok(())
    }

    async fn wait(&mut self, process: &ProcessContext<'_>) -> StopReason {
        let ProcessContext { handover, shutdown, .. } = process;
        let started_at = Instant::now();
        loop {
            // Cancel safe: `failure` loses no failure, and the other branches consume nothing.
            tokio::select! {
                () = shutdown.cancelled() => return StopReason::Requested,
                failure = self.proxy_tasks.tasks.failure() => return failure.into(),
                failure = self.writer_tasks.tasks.failure() => return failure.into(),
                failure = self.admin_tasks.tasks.failure() => return failure.into(),
                () = sleep(STATUS_EVERY) => {
                    publish_listeners(&self.parts.status_registry, &self.proxy);
                    // By now the other process of a hot restart has stopped accepting.
                    self.proxy.allow_fin_filters(true);
                    if started_at.elapsed() >= UNCLAIMED {
                        handover.listeners.close_unclaimed();
                    }
                    handover.settle().await;
                }
                () = handover.asked.notified() => match self.hand_over(process).await {
                    Ok(successor) => return StopReason::Replaced(successor),
                    Err(error) => {
                        let error = Chain(&error).to_string();
                        tracing::error!(reported = true, "hot restart failed, this process keeps serving: {error}");
                        self.parts.status_registry.update(|status| status.reload_error = Some(error));
                    }
                }
            }
        }
    }

    /// Starts another process that serves alongside this one, and gives it the data directory.
    async fn hand_over(
        &mut self, process: &ProcessContext<'_>,
    ) -> Result<Successor, HandoverError> {
        let ProcessContext { handover, lock, shutdown, .. } = process;
        tracing::info!("starting a hot restart");
        self.parts.status_registry.status().ready().map_err(HandoverError::NotReady)?;
        // Count only the old processes that still run.
        let viewer = self.proxy.viewer();
        self.parts.old_processes.poll(false).await.iter().for_each(|cuts| viewer.add_cuts(cuts));
        self.prepare_listeners_for_next_process();
        // If this is dropped, the new process has not written anything yet, and exits.
        let starting = shutdown
            .run_until_cancelled(Successor::start(handover, self.parts.old_processes.count()));
        let successor = starting.await.ok_or(HandoverError::Stopping)??;
        if let Err(error) = mem::take(&mut self.writer_tasks).shut_down().await {
            tracing::warn!("{}", Chain(&error));
        }
        self.proxy.pause_callers().await;
        let transferred = successor.transfer_lock(lock).await;
        if transferred.is_err() {
            self.proxy.resume_callers();
            self.writer_tasks =
                self.parts.spawn_writers(&self.channels, &self.files, &self.advertise);
            // The new process may have reported something else to the servers.
            self.channels.registered.send_modify(|count| *count += 1);
        }
        transferred.map(|()| successor)
    }

    /// Lets open connections continue for as long as allowed, while the new process serves new
    /// ones.
    async fn retire(
        mut self, successor: Successor, process: &ProcessContext<'_>,
    ) -> Result<(), RunError> {
        let ProcessContext { handover, shutdown, .. } = process;
        handover.listeners.hand_over();
        self.channels.leaving.hand_over();
        // systemd only listens to one process, so this one sends no more notifications.
        if let Err(error) = mem::take(&mut self.admin_tasks).shut_down().await {
            tracing::warn!("{}", Chain(&error));
        }
        let (pid, viewer) = (successor.pid(), self.proxy.viewer());
        // They were counted here, and the new process's metrics start at zero.
        viewer.take_cuts(usize::MAX);
        let this = ThisProcess {
            viewer: viewer.clone(),
            status_registry: self.parts.status_registry.clone(),
        };
        let retired = successor.promote(self.in_flight_counts(), Arc::new(this));
        tracing::info!(
            pid,
            "the new process is serving; this one keeps its open connections until they end"
        );
        self.files.discard_pending();
        self.writer_tasks = self.parts.spawn_followers(&self.channels, &self.files);
        self.stop_proxy.cancel();
        self.proxy
            .drained(retire::deadline(&retired, &viewer, self.parts.config.limits, shutdown))
            .await;
        retired.report();
        tasks::shut_down_all([self.proxy_tasks, self.writer_tasks]).await
    }

    /// Removes the listeners' filters if the next process may be of an earlier release.
    fn prepare_listeners_for_next_process(&self) {
        if is_binary_replaced() {
            self.proxy.allow_fin_filters(false);
        }
    }

    /// Returns the counters of requests in flight to this host's services, including those in old
    /// processes.
    fn in_flight_counts(&self) -> InFlightCounts {
        let viewer = self.proxy.viewer();
        let local = Arc::new(move |service: &ServiceName, port| viewer.serving(service, port));
        InFlightCounts { local, old: self.parts.old_processes.clone() }
    }

    /// Drains the proxy while the control-plane tasks still support it, and then stops those.
    async fn stop(self, process: &ProcessContext<'_>) -> Result<(), RunError> {
        let (handover, old) = (&process.handover, &self.parts.old_processes);
        let (is_main, viewer) = (self.admin_state.is_none(), self.proxy.viewer());
        if is_main {
            notify::stopping();
            handover.settle().await;
        }
        // Keep the listeners open for the next process.
        handover.listeners.leave();
        self.prepare_listeners_for_next_process();
        if is_main && self.parts.status_registry.status().server.is_some() {
            self.channels.leaving.announce_shutdown(handover.listeners.outlive()).await;
        }
        if handover.listeners.outlive() {
            // Keep serving until the last moment, so that clients only wait briefly for the next
            // process.
            let drain_timeout = self.parts.config.limits.drain.saturating_sub(CLOSING);
            let idle = async {
                // The next process only starts after all have exited, so the old ones get the same
                // time to drain.
                old.ended().await;
                self.proxy.rests().await;
            };
            let _timed_out = timeout(drain_timeout, idle).await;
            self.proxy.pause_callers().await;
            self.stop_proxy.cancel();
            self.proxy.closed().await;
            // The old processes exit with this one, so give their connections the full drain time.
            let _timed_out = timeout(CLOSING, old.ended()).await;
        } else {
            self.stop_proxy.cancel();
            self.proxy.stopped().await;
        }
        if is_main {
            super::losses::save(&self.parts.config.data_dir, &viewer);
        }
        tasks::shut_down_all([self.proxy_tasks, self.writer_tasks, self.admin_tasks]).await
    }
}

/// Publishes the state of the explicit ports and virtual IP listeners, including those that could
/// not be bound.
fn publish_listeners(status_registry: &StatusRegistry, proxy: &ProxyHandle) {
    let line = |state: ListenerState| {
        let ListenerState { address, instance, service, error } = state;
        ListenerLine { address, instance, service, error }
    };
    let listeners = proxy.listeners().into_iter().map(line).collect();
    let names = proxy.names().borrow().clone();
    let name = |(service, state): (&ServiceName, &VirtualIpState)| {
        let VirtualIpState { address, ports, problem } = state.clone();
        (service.clone(), NameLine { address, ports, problem })
    };
    status_registry.update(|status| {
        status.listeners = listeners;
        status.names = names.iter().map(name).collect();
    });
}
