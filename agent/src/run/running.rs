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

use super::tasks::{self, AdminState, AuxListeners, HostFileHandles, TaskGroup};
use super::{AgentParts, TaskChannels};
use crate::admin::Admin;
use crate::app_metrics::AppMetrics;
use crate::control::QueryContext;
use crate::control::advertise::AdvertiseAddress;
use crate::error::RunError;
use crate::health::{self, HealthStore};
use crate::hot_restart::{
    DrainCutoff, Handover, HandoverError, InFlightCounts, Predecessor, Successor,
};
use crate::metrics::ControlMetrics;
use crate::reconcile::AttestationState;
use crate::run::sd_notify::SETTLED_WITHIN;
use crate::status::{ListenerLine, NameLine, StatusRegistry};

const STATUS_EVERY: Duration = Duration::from_secs(1);

/// How long inherited sockets are kept while nothing has claimed them.
const UNCLAIMED: Duration = Duration::from_secs(10);

/// What an agent knows about its process.
pub(super) struct ProcessContext<'a> {
    pub(super) handover: Handover,
    /// The process that this one takes over from.
    pub(super) before: Option<&'a Arc<Predecessor>>,
    /// The lock that the writer of the data directory holds.
    pub(super) lock: File,
    pub(super) shutdown: CancellationToken,
}

/// A running agent.
pub(super) struct RunningAgent {
    parts: AgentParts,
    cells: TaskChannels,
    files: HostFileHandles,
    /// The address that other agents dial.
    place: AdvertiseAddress,
    proxy: ProxyHandle,
    stop_proxy: CancellationToken,
    /// Tasks that run until the last request has finished.
    lasting: TaskGroup,
    /// Tasks that write to the data directory and represent the host to the servers. Only one
    /// process runs them at a time.
    writing: TaskGroup,
    /// Tasks that respond to operators and systemd. Only the main process runs them.
    facing: TaskGroup,
    /// The state for the admin tasks, held until this becomes the main process.
    face: Option<AdminState>,
}

/// The reason an agent stops serving.
enum StopReason {
    /// It was asked to stop.
    Asked,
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
        parts: AgentParts, address: Option<IpAddr>, mut registry: Registry, listeners: &Listeners,
    ) -> Result<Self, RunError> {
        mesh_net::metrics::register_build(&mut registry, env!("CARGO_PKG_VERSION"));
        let metrics = ControlMetrics::register(&mut registry);
        let proxy_metrics = ProxyMetrics::register(&mut registry);
        let (tracer, spans) = Tracer::new(parts.config.otlp.clone(), &mut registry);
        let mut loader = parts.loader();
        let found = loader.scan();
        let store = HealthStore::new(&parts.config.data_dir);
        let cells = TaskChannels::new(health::initial(&found, &store), found);
        let doors = AuxListeners::open(&parts.config, listeners)?;
        // Apply the host's own config before the first connection is accepted.
        let mut local = parts.local(&cells);
        local.publish();
        let mut recognised = AttestationState::default();
        local.update_caller_rules(&mut recognised).await;
        parts.restore(&cells);
        let stop_proxy = CancellationToken::new();
        let (sinks, node) = (&parts.config.access_log, &parts.enrolled.host.node);
        let (access_log, writers) =
            AccessLog::open(sinks, node, &AccessMetrics::register(&mut registry));
        let exemplars = proxy_metrics.exemplars();
        let seen = (proxy_metrics, access_log, tracer);
        let apps = AppMetrics::new(parts.config.node.to_string());
        registry.register_collector(Box::new(apps.clone()));
        let admin = Arc::new(Admin {
            live: parts.live.clone(),
            board: parts.board.clone(),
            metrics: metrics.clone(),
            registry: registry.into(),
            exemplars,
            apps: apps.clone(),
        });
        let shown = admin.clone();
        let page = MetricsRenderer::new(move |accept| shown.render_metrics(accept));
        let deps = parts.proxy(seen, page, stop_proxy.clone(), listeners.clone());
        let proxy = mesh_proxy::start(deps).await?;
        parts.board.update(|status| status.listening = true);

        let place = AdvertiseAddress::new(&parts.config, address, proxy.inbound().port());
        let files = HostFileHandles::new(loader);
        let names = parts.dns(&proxy, &cells, &metrics, listeners.clone());
        let settings = format!("{:#?}\n", parts.config);
        let answers = QueryContext { admin: admin.clone(), viewer: proxy.viewer(), settings };
        Ok(Self {
            lasting: parts.spawn_proxy_support(
                (local, recognised),
                &cells,
                answers,
                (writers, spans),
            ),
            face: Some(AdminState { doors, viewer: proxy.viewer(), names, admin, apps }),
            facing: TaskGroup::default(),
            writing: parts.spawn_writers(&cells, &files, &place),
            parts,
            cells,
            files,
            place,
            proxy,
            stop_proxy,
        })
    }

    /// Serves until the agent has to stop, and then shuts down gracefully.
    pub(super) async fn serve(mut self, process: &ProcessContext<'_>) -> Result<(), RunError> {
        let end = match self.become_main(process).await {
            Ok(()) => self.wait(process).await,
            Err(why) => StopReason::Failed(why),
        };
        match end {
            StopReason::Asked => self.stop(process).await,
            StopReason::Failed(why) => self.stop(process).await.and(Err(why)),
            StopReason::Replaced(successor) => self.retire(&successor, process).await,
        }
    }

    /// Becomes the main process, either immediately or by replacing the previous one, which serves
    /// until then.
    async fn become_main(&mut self, process: &ProcessContext<'_>) -> Result<(), RunError> {
        let ProcessContext { handover, before, .. } = process;
        if let Some(before) = before {
            self.parts.board.wait_until_settled(SETTLED_WITHIN).await;
            self.parts.board.status().ready().map_err(RunError::NotReady)?;
            before.serving().await?;
            handover.listeners.lead();
        }
        handover.settle().await;
        if before.is_some() {
            self.parts.take_names().await;
        }
        if let Some(face) = self.face.take() {
            let carried = in_flight_counts(&self.proxy, *before);
            self.facing =
                self.parts.spawn_admin(&self.cells, &self.files, face, (handover, carried))?;
        }
        Ok(())
    }

    async fn wait(&mut self, process: &ProcessContext<'_>) -> StopReason {
        let ProcessContext { handover, shutdown, .. } = process;
        let began = Instant::now();
        loop {
            // Cancel safe: `failure` loses no failure, and the other branches consume nothing.
            tokio::select! {
                () = shutdown.cancelled() => return StopReason::Asked,
                failure = self.lasting.tasks.failure() => return failure.into(),
                failure = self.writing.tasks.failure() => return failure.into(),
                failure = self.facing.tasks.failure() => return failure.into(),
                () = sleep(STATUS_EVERY) => {
                    publish_listeners(&self.parts.board, &self.proxy);
                    if began.elapsed() >= UNCLAIMED {
                        handover.listeners.close_unclaimed();
                    }
                    handover.settle().await;
                }
                () = handover.asked.notified() => match self.hand_over(process).await {
                    Ok(successor) => return StopReason::Replaced(successor),
                    Err(why) => {
                        let why = Chain(&why).to_string();
                        tracing::error!("hot restart failed, this process keeps serving: {why}");
                        self.parts.board.update(|status| status.reload_error = Some(why));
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
        self.parts.board.status().ready().map_err(HandoverError::NotReady)?;
        // If this is dropped, the new process has not written anything yet, and exits.
        let starting = shutdown.run_until_cancelled(Successor::start(handover));
        let successor = starting.await.ok_or(HandoverError::Stopping)??;
        if let Err(why) = mem::take(&mut self.writing).shut_down().await {
            tracing::warn!("{}", Chain(&why));
        }
        let taken = successor.transfer_lock(lock).await;
        if taken.is_err() {
            self.writing = self.parts.spawn_writers(&self.cells, &self.files, &self.place);
            // The new process may have reported something else to the servers.
            self.cells.registered.send_modify(|count| *count += 1);
        }
        taken.map(|()| successor)
    }

    /// Lets open connections continue for as long as allowed, while the new process serves new
    /// ones.
    async fn retire(
        mut self, successor: &Successor, process: &ProcessContext<'_>,
    ) -> Result<(), RunError> {
        let ProcessContext { handover, before, shutdown, .. } = process;
        if let Some(before) = before {
            before.hurry_drain();
        }
        handover.listeners.hand_over();
        self.cells.leaving.hand_over();
        // systemd only listens to one process, so this one sends no more notifications.
        if let Err(why) = mem::take(&mut self.facing).shut_down().await {
            tracing::warn!("{}", Chain(&why));
        }
        successor.promote();
        let limits = self.parts.config.limits;
        let (pid, longest) = (successor.pid(), limits.handover);
        tracing::info!(
            pid,
            ?longest,
            "the new process is serving; this one drains its open connections"
        );
        self.files.discard_pending();
        self.writing = self.parts.spawn_file_watcher(&self.cells, &self.files);
        let carried = in_flight_counts(&self.proxy, *before);
        let pressed = async {
            tokio::select! {
                over = successor.wait_for_cutoff(&carried) => if over == DrainCutoff::Ended {
                    // No process serves new connections until this one has exited too.
                    return;
                },
                () = shutdown.cancelled() => {}
            }
            // Keep reporting the requests in flight to the new process.
            let asked = async {
                while successor.wait_for_cutoff(&carried).await == DrainCutoff::Pressed {}
            };
            let _late = timeout(limits.drain, asked).await;
        };
        let over = async {
            tokio::select! {
                () = sleep(longest) => {}
                () = pressed => {}
            }
        };
        self.stop_proxy.cancel();
        self.proxy.drained(over).await;
        tasks::shut_down_all([self.lasting, self.writing]).await
    }

    /// Drains the proxy while the control-plane tasks still support it, and then stops those.
    async fn stop(self, process: &ProcessContext<'_>) -> Result<(), RunError> {
        let ProcessContext { handover, before, .. } = process;
        let leads = self.face.is_none();
        if leads {
            notify::stopping();
            handover.settle().await;
        }
        // Keep the listeners open for the next process.
        handover.listeners.leave();
        if leads && self.parts.board.status().server.is_some() {
            self.cells.leaving.announce_shutdown(handover.listeners.outlive()).await;
        }
        if handover.listeners.outlive() {
            // Keep serving until the last moment, so that clients only wait briefly for the next
            // process.
            let lasts = self.parts.config.limits.drain.saturating_sub(CLOSING);
            let rests = async {
                // The next process only starts after both have exited, so the previous one gets the
                // same time to drain.
                if let Some(before) = before {
                    before.ended().await;
                }
                self.proxy.rests().await;
            };
            let _late = timeout(lasts, rests).await;
            self.stop_proxy.cancel();
            self.proxy.closed().await;
            if let Some(before) = before {
                // The previous process exits with this one, so give its connections the full drain
                // time.
                let _late = timeout(CLOSING, before.ended()).await;
            }
        } else {
            self.stop_proxy.cancel();
            self.proxy.stopped().await;
        }
        tasks::shut_down_all([self.lasting, self.writing, self.facing]).await
    }
}

/// Returns the counters of requests in flight to this host's services, including those in the
/// previous process.
fn in_flight_counts(proxy: &ProxyHandle, before: Option<&Arc<Predecessor>>) -> InFlightCounts {
    let viewer = proxy.viewer();
    let here = Arc::new(move |service: &ServiceName, port| viewer.serving(service, port));
    InFlightCounts { here, before: before.cloned() }
}

/// Publishes the state of the explicit ports and virtual IP listeners, including those that could
/// not be bound.
fn publish_listeners(board: &StatusRegistry, proxy: &ProxyHandle) {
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
    board.update(|status| {
        status.listeners = listeners;
        status.names = names.iter().map(name).collect();
    });
}
