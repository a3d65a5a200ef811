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
use mesh_proxy::{ListenerState, MakePage, NameState, ProxyMetrics};
use mesh_telemetry::access_log::{AccessLog, AccessMetrics};
use mesh_telemetry::trace::Tracer;
use prometheus_client::registry::Registry;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::tasks::{self, Doors, Face, Files, Group};
use super::{Cells, Parts};
use crate::admin::Admin;
use crate::app_metrics::Apps;
use crate::control::Answers;
use crate::control::advertise::Place;
use crate::error::RunError;
use crate::health::{self, HealthStore};
use crate::hot_restart::{Carried, Handover, HandoverError, Over, Predecessor, Successor};
use crate::metrics::ControlMetrics;
use crate::reconcile::Recognised;
use crate::run::sd_notify::SETTLED_WITHIN;
use crate::status::{Board, ListenerLine, NameLine};

const STATUS_EVERY: Duration = Duration::from_secs(1);

/// How long inherited sockets are kept while nothing has claimed them.
const UNCLAIMED: Duration = Duration::from_secs(10);

/// What an agent knows about its process.
pub(super) struct Process<'a> {
    pub(super) handover: Handover,
    /// The process that this one takes over from.
    pub(super) before: Option<&'a Arc<Predecessor>>,
    /// The lock that the writer of the data directory holds.
    pub(super) lock: File,
    pub(super) shutdown: CancellationToken,
}

/// A running agent.
pub(super) struct Running {
    parts: Parts,
    cells: Cells,
    files: Files,
    /// The address that other agents dial.
    place: Place,
    proxy: ProxyHandle,
    stop_proxy: CancellationToken,
    /// Tasks that run until the last request has finished.
    lasting: Group,
    /// Tasks that write to the data directory and represent the host to the servers. Only one
    /// process runs them at a time.
    writing: Group,
    /// Tasks that respond to operators and systemd. Only the main process runs them.
    facing: Group,
    /// The state for the admin tasks, held until this becomes the main process.
    face: Option<Face>,
}

/// The reason an agent stops serving.
enum End {
    /// It was asked to stop.
    Asked,
    /// One of its components failed.
    Failed(RunError),
    /// Another process has taken over.
    Replaced(Successor),
}

impl From<TaskError<Infallible>> for End {
    fn from(failed: TaskError<Infallible>) -> Self {
        Self::Failed(failed.into())
    }
}

impl Running {
    /// Starts serving from the state on disk, and begins to sync with the servers.
    pub(super) async fn start(
        parts: Parts, address: Option<IpAddr>, mut registry: Registry, listeners: &Listeners,
    ) -> Result<Self, RunError> {
        mesh_net::metrics::register_build(&mut registry, env!("CARGO_PKG_VERSION"));
        let metrics = ControlMetrics::register(&mut registry);
        let proxy_metrics = ProxyMetrics::register(&mut registry);
        let (tracer, spans) = Tracer::new(parts.config.otlp.clone(), &mut registry);
        let mut loader = parts.loader();
        let found = loader.scan();
        let store = HealthStore::new(&parts.config.data_dir);
        let cells = Cells::new(health::initial(&found, &store), found);
        let doors = Doors::open(&parts.config, listeners)?;
        // Apply the host's own config before the first connection is accepted.
        let mut local = parts.local(&cells);
        local.publish();
        let mut recognised = Recognised::default();
        local.recognise(&mut recognised).await;
        parts.restore(&cells);
        let stop_proxy = CancellationToken::new();
        let (sinks, node) = (&parts.config.access_log, &parts.enrolled.host.node);
        let (access_log, writers) =
            AccessLog::open(sinks, node, &AccessMetrics::register(&mut registry));
        let exemplars = proxy_metrics.exemplars();
        let seen = (proxy_metrics, access_log, tracer);
        let apps = Apps::new(parts.config.node.to_string());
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
        let page = MakePage::new(move |accept| shown.page(accept));
        let deps = parts.proxy(seen, page, stop_proxy.clone(), listeners.clone());
        let proxy = mesh_proxy::start(deps).await?;
        parts.board.update(|status| status.listening = true);

        let place = Place::new(&parts.config, address, proxy.inbound().port());
        let files = Files::new(loader);
        let names = parts.dns(&proxy, &cells, &metrics, listeners.clone());
        let settings = format!("{:#?}\n", parts.config);
        let answers = Answers { admin: admin.clone(), viewer: proxy.viewer(), settings };
        Ok(Self {
            lasting: parts.lasting((local, recognised), &cells, answers, (writers, spans)),
            face: Some(Face { doors, viewer: proxy.viewer(), names, admin, apps }),
            facing: Group::default(),
            writing: parts.writing(&cells, &files, &place),
            parts,
            cells,
            files,
            place,
            proxy,
            stop_proxy,
        })
    }

    /// Serves until the agent has to stop, and then shuts down gracefully.
    pub(super) async fn serve(mut self, process: &Process<'_>) -> Result<(), RunError> {
        let end = match self.lead(process).await {
            Ok(()) => self.wait(process).await,
            Err(why) => End::Failed(why),
        };
        match end {
            End::Asked => self.stop(process).await,
            End::Failed(why) => self.stop(process).await.and(Err(why)),
            End::Replaced(successor) => self.retire(&successor, process).await,
        }
    }

    /// Becomes the main process, either immediately or by replacing the previous one, which serves
    /// until then.
    async fn lead(&mut self, process: &Process<'_>) -> Result<(), RunError> {
        let Process { handover, before, .. } = process;
        if let Some(before) = before {
            self.parts.board.settled(SETTLED_WITHIN).await;
            self.parts.board.status().ready().map_err(RunError::NotReady)?;
            before.serving().await?;
            handover.listeners.lead();
        }
        handover.settle().await;
        if before.is_some() {
            self.parts.take_names().await;
        }
        if let Some(face) = self.face.take() {
            let carried = carried(&self.proxy, *before);
            self.facing = self.parts.facing(&self.cells, &self.files, face, (handover, carried))?;
        }
        Ok(())
    }

    async fn wait(&mut self, process: &Process<'_>) -> End {
        let Process { handover, shutdown, .. } = process;
        let began = Instant::now();
        loop {
            // Cancel safe: `failure` loses no failure, and the other branches consume nothing.
            tokio::select! {
                () = shutdown.cancelled() => return End::Asked,
                failure = self.lasting.tasks.failure() => return failure.into(),
                failure = self.writing.tasks.failure() => return failure.into(),
                failure = self.facing.tasks.failure() => return failure.into(),
                () = sleep(STATUS_EVERY) => {
                    show_listeners(&self.parts.board, &self.proxy);
                    if began.elapsed() >= UNCLAIMED {
                        handover.listeners.close_unclaimed();
                    }
                    handover.settle().await;
                }
                () = handover.asked.notified() => match self.hand_over(process).await {
                    Ok(successor) => return End::Replaced(successor),
                    Err(why) => {
                        let why = Chain(&why).to_string();
                        tracing::error!("no other process takes over, this one goes on: {why}");
                        self.parts.board.update(|status| status.reload_error = Some(why));
                    }
                }
            }
        }
    }

    /// Starts another process that serves alongside this one, and gives it the data directory.
    async fn hand_over(&mut self, process: &Process<'_>) -> Result<Successor, HandoverError> {
        let Process { handover, lock, shutdown, .. } = process;
        tracing::info!("another process is to take over");
        self.parts.board.status().ready().map_err(HandoverError::NotReady)?;
        // If this is dropped, the new process has not written anything yet, and exits.
        let starting = shutdown.run_until_cancelled(Successor::start(handover));
        let successor = starting.await.ok_or(HandoverError::Stopping)??;
        if let Err(why) = mem::take(&mut self.writing).end().await {
            tracing::warn!("{}", Chain(&why));
        }
        let taken = successor.take(lock).await;
        if taken.is_err() {
            self.writing = self.parts.writing(&self.cells, &self.files, &self.place);
            // The new process may have reported something else to the servers.
            self.cells.registered.send_modify(|count| *count += 1);
        }
        taken.map(|()| successor)
    }

    /// Lets open connections continue for as long as allowed, while the new process serves new
    /// ones.
    async fn retire(
        mut self, successor: &Successor, process: &Process<'_>,
    ) -> Result<(), RunError> {
        let Process { handover, before, shutdown, .. } = process;
        if let Some(before) = before {
            before.press();
        }
        handover.listeners.hand_over();
        self.cells.leaving.hand_over();
        // systemd only listens to one process, so this one sends no more notifications.
        if let Err(why) = mem::take(&mut self.facing).end().await {
            tracing::warn!("{}", Chain(&why));
        }
        successor.lead();
        let limits = self.parts.config.limits;
        let (pid, longest) = (successor.pid(), limits.handover);
        tracing::info!(pid, ?longest, "another process serves; this one ends what is open");
        self.files.refuse_asked();
        self.writing = self.parts.reading(&self.cells, &self.files);
        let carried = carried(&self.proxy, *before);
        let pressed = async {
            tokio::select! {
                over = successor.over(&carried) => if over == Over::Ended {
                    // No process serves new connections until this one has exited too.
                    return;
                },
                () = shutdown.cancelled() => {}
            }
            // Keep reporting the requests in flight to the new process.
            let asked = async { while successor.over(&carried).await == Over::Pressed {} };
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
        tasks::end([self.lasting, self.writing]).await
    }

    /// Drains the proxy while the control-plane tasks still support it, and then stops those.
    async fn stop(self, process: &Process<'_>) -> Result<(), RunError> {
        let Process { handover, before, .. } = process;
        let leads = self.face.is_none();
        if leads {
            notify::stopping();
            handover.settle().await;
        }
        // Keep the listeners open for the next process.
        handover.listeners.leave();
        if leads && self.parts.board.status().server.is_some() {
            self.cells.leaving.tell(handover.listeners.outlive()).await;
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
        tasks::end([self.lasting, self.writing, self.facing]).await
    }
}

/// Returns the counters of requests in flight to this host's services, including those in the
/// previous process.
fn carried(proxy: &ProxyHandle, before: Option<&Arc<Predecessor>>) -> Carried {
    let viewer = proxy.viewer();
    let here = Arc::new(move |service: &ServiceName, port| viewer.serving(service, port));
    Carried { here, before: before.cloned() }
}

/// Publishes the state of the explicit ports and virtual IP listeners, including those that could
/// not be bound.
fn show_listeners(board: &Board, proxy: &ProxyHandle) {
    let line = |state: ListenerState| {
        let ListenerState { address, instance, service, error } = state;
        ListenerLine { address, instance, service, error }
    };
    let listeners = proxy.listeners().into_iter().map(line).collect();
    let names = proxy.names().borrow().clone();
    let name = |(service, state): (&ServiceName, &NameState)| {
        let NameState { address, ports, problem } = state.clone();
        (service.clone(), NameLine { address, ports, problem })
    };
    board.update(|status| {
        status.listeners = listeners;
        status.names = names.iter().map(name).collect();
    });
}
