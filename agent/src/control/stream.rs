//! The agent's stream to a server. It receives and applies config, and sends acknowledgements,
//! heartbeats, health and subscriptions.

mod report;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mesh_core::resource::{Resource, ResourceKey};
use mesh_core::revision::Revision;
use mesh_core::stream::{Ack1, AgentHello1, Leave1, Nack1, Redirect1, ServerHello1, ToServer};
use mesh_net::client::{ClientError, StreamReceiver, StreamSender};
use mesh_net::telemetry::Chain;
use mesh_proxy::state::config_store::{BatchRejected, ConfigStore, MeshBatch};
use mesh_proxy::state::identities::Identities;
use mesh_proxy::state::rate_limiter::Limiter;
pub(crate) use report::StatusReports;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, timeout};
use tokio_util::sync::CancellationToken;

use super::queries::{ActiveQueries, QueryContext};
use super::session::{ProtocolError, Session, SessionEvent};
use super::{ApiClients, DrainTracker, subscriptions};
use crate::flows::Outbox;
use crate::metrics::{ControlMetrics, OutcomeLabels};
use crate::registry::HostState;
use crate::status::StatusRegistry;
use crate::{Clock, backoff};

/// How often the demand on global rate limits is reported to the servers.
const REPORT_EVERY: Duration = Duration::from_millis(500);
const STREAM_OPEN: Duration = Duration::from_secs(15);
const STREAM_GREETING: Duration = Duration::from_secs(10);
const STREAM_SEND: Duration = Duration::from_secs(10);

/// How long a stopping agent waits for its callers to be notified.
const LEAVE_MAX: Duration = Duration::from_secs(2);
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(100);
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The dependencies and state of the stream task.
pub(crate) struct ControlStream {
    pub(crate) live: Arc<ConfigStore>,
    pub(crate) limiter: Arc<Limiter>,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) identities: Arc<Identities>,
    pub(crate) clients: Arc<ApiClients>,
    pub(crate) host: watch::Receiver<Arc<HostState>>,
    pub(crate) reports: StatusReports,
    /// Counts streams on which a server sent its hello.
    pub(crate) connected: watch::Sender<u64>,
    pub(crate) board: Arc<StatusRegistry>,
    pub(crate) metrics: ControlMetrics,
    pub(crate) clock: Clock,
    /// Increases with each agent process.
    pub(crate) generation: u64,
    /// Whether this agent is shutting down.
    pub(crate) leaving: LeaveSignal,
    /// Tracks whether callers know which instances are out of service.
    pub(crate) drains: DrainTracker,
    /// Set when a delta did not match the version held here, so that the next stream requests all
    /// resources again.
    pub(crate) distrusts: bool,
    /// The state from which remote queries are served.
    pub(crate) answers: Arc<QueryContext>,
}

/// Lets a stopping agent withdraw its instances from load balancing. Clones share the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaveSignal {
    /// Cancelled when the shutdown should be announced.
    asked: CancellationToken,
    /// Whether another agent process is expected to start.
    returns: Arc<AtomicBool>,
    /// Cancelled when the announcement is confirmed or cannot be sent.
    done: CancellationToken,
    /// Cancelled when another process reports for the host. This one then only receives config.
    replaced: CancellationToken,
}

impl LeaveSignal {
    /// Stops reporting this host's health, because another process has taken over.
    pub(crate) fn hand_over(&self) {
        self.replaced.cancel();
    }

    /// Asks the servers to steer callers away, and returns once the callers know or after
    /// `LEAVE_MAX`. If the agent `returns` immediately, this only applies to services that have
    /// other endpoints.
    pub(crate) async fn announce_shutdown(&self, returns: bool) {
        self.returns.store(returns, Ordering::Relaxed);
        self.asked.cancel();
        if timeout(LEAVE_MAX, self.done.cancelled()).await.is_err() {
            tracing::warn!(
                "shutdown was not confirmed in time; callers may still send requests to this host"
            );
        }
    }
}

/// Why a stream ended.
#[derive(Debug, thiserror::Error)]
enum DisconnectReason {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(transparent)]
    Protocol(#[from] ProtocolError),
    #[error("server closed the stream")]
    Closed,
    #[error("server ends the stream: {0}")]
    Goodbye(String),
    #[error("{0} timed out after {1:?}")]
    Late(&'static str, Duration),
    #[error("config batch rejected, reconnecting: {0}")]
    Refused(ApplyError),
    /// Not an error: the agent should connect to another server, or later.
    #[error("server asks to connect again: {}", .0.reason)]
    Redirect(Redirect1),
    /// Not an error: the node certificate was renewed.
    #[error("reconnecting with the renewed certificate")]
    Renewed,
}

/// Maintains a stream to one of the servers until `shutdown`.
pub(crate) async fn run(mut streamer: ControlStream, shutdown: CancellationToken) {
    let mut attempt: u32 = 0;
    let mut renewed = streamer.clients.renewed();
    let work = async {
        loop {
            let streams = *streamer.connected.borrow();
            let ended = match streamer.run_stream(&mut renewed).await {
                Err(ended) => ended,
                Ok(never) => match never {},
            };
            streamer.on_disconnected(&ended);
            let greeted = *streamer.connected.borrow() > streams;
            let Some(wait) = streamer.wait_after(&ended, greeted, &mut attempt) else { continue };
            // Cancel safe: neither branch consumes anything.
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                _ = renewed.changed() => attempt = 0,
            }
        }
    };
    let _: Option<()> = shutdown.run_until_cancelled(work).await;
}

/// One open stream.
struct OpenStream {
    sender: StreamSender,
    receiver: StreamReceiver,
    session: Session,
    /// The subscriptions that the server knows about.
    told: BTreeSet<ResourceKey>,
    /// Whether the shutdown was announced, after which no health is reported.
    leaving: bool,
    heartbeat: Interval,
    answering: ActiveQueries,
}

impl ControlStream {
    /// Returns the delay before reconnecting after `ended`, or `None` to reconnect immediately.
    fn wait_after(
        &self, ended: &DisconnectReason, greeted: bool, attempt: &mut u32,
    ) -> Option<Duration> {
        let client = self.clients.current();
        match ended {
            DisconnectReason::Renewed => return None,
            DisconnectReason::Redirect(Redirect1 { server: Some(server), pause_ms: 0, .. })
                if greeted =>
            {
                client.prefer(server);
                return None;
            }
            DisconnectReason::Redirect(Redirect1 { pause_ms, .. }) if !greeted => {
                return Some(backoff::server_requested_delay(
                    *pause_ms,
                    backoff::random_permille(),
                ));
            }
            // Try another server after a goodbye or an error.
            DisconnectReason::Client(_)
            | DisconnectReason::Protocol(_)
            | DisconnectReason::Closed
            | DisconnectReason::Goodbye(_)
            | DisconnectReason::Late(..)
            | DisconnectReason::Refused(_)
            | DisconnectReason::Redirect(_) => client.prefer_next(),
        }
        *attempt = next_attempt(ended, greeted, *attempt);
        Some(backoff::wait_before(*attempt, backoff::random_permille()))
    }

    /// Opens a stream and serves it until it ends.
    async fn run_stream(
        &mut self, renewed: &mut watch::Receiver<u64>,
    ) -> Result<std::convert::Infallible, DisconnectReason> {
        renewed.mark_unchanged();
        let mut open = self.open().await?;
        let mut wanted_changed = self.live.wanted_changed();
        self.reports.start();
        self.limiter.start();
        self.outbox.start();
        let mut questions = self.drains.watch_requests();
        // The previous stream may have ended before a response arrived.
        questions.mark_changed();
        let mut demands = every(REPORT_EVERY);
        loop {
            let speaks = !self.leaving.replaced.is_cancelled();
            // Cancel safe: `recv` retains partial input, and the other branches consume nothing.
            tokio::select! {
                () = self.leaving.replaced.cancelled(), if speaks => {}
                message = open.receiver.recv() => {
                    let message = message?.ok_or(DisconnectReason::Closed)?;
                    if let Some(event) = open.session.take(message)? {
                        self.handle(&mut open, event).await?;
                    }
                }
                _ = open.heartbeat.tick() => {
                    let beat = self.reports.heartbeat(self.live.load().revision, &self.identities);
                    open.send(ToServer::Heartbeat(beat)).await?;
                }
                _ = demands.tick(), if speaks => {
                    if let Some(report) = self.limiter.report(&self.live.load()) {
                        open.send(ToServer::Demands(report)).await?;
                    }
                }
                told = open.answering.next() => open.send(ToServer::Told(told)).await?,
                report = self.outbox.next() => open.send(ToServer::Flows(report)).await?,
                () = self.leaving.asked.cancelled(), if !open.leaving => {
                    open.leaving = true;
                    let returns = self.leaving.returns.load(Ordering::Relaxed);
                    open.send(ToServer::Leave(Leave1 { returns })).await?;
                }
                () = self.reports.changed(), if speaks && !open.leaving => open.send_health(&mut self.reports).await?,
                Ok(()) = questions.changed(), if !open.leaving => {
                    let question = self.drains.pending_request(&self.host.borrow());
                    if let Some(question) = question {
                        open.send_health(&mut self.reports).await?;
                        open.send(ToServer::Drain(question)).await?;
                    }
                }
                changed = self.host.changed() => match changed {
                    Ok(()) => self.subscribe(&mut open).await?,
                    Err(_) => return Err(DisconnectReason::Closed),
                },
                _ = wanted_changed.changed() => self.subscribe(&mut open).await?,
                _ = renewed.changed() => return Err(DisconnectReason::Renewed),
            }
        }
    }

    /// Opens a stream and waits for the server's hello.
    async fn open(&mut self) -> Result<OpenStream, DisconnectReason> {
        let wanted = self.wanted();
        let hello = self.hello(&wanted);
        let client = self.clients.current();
        let opened =
            timeout(STREAM_OPEN, client.stream_at(Some(mesh_core::command::FEATURE_LEVEL), hello))
                .await;
        let (sender, mut receiver) =
            opened.map_err(|_| DisconnectReason::Late("opening the stream", STREAM_OPEN))??;
        let mut session = Session::default();
        let greeting = async {
            let message = receiver.recv().await?.ok_or(DisconnectReason::Closed)?;
            Ok::<_, DisconnectReason>(session.take(message)?)
        };
        let event = timeout(STREAM_GREETING, greeting).await;
        let event =
            event.map_err(|_| DisconnectReason::Late("the server's hello", STREAM_GREETING))??;
        let hello = match event {
            Some(SessionEvent::Hello(hello)) => hello,
            Some(SessionEvent::Goodbye(reason)) => return Err(DisconnectReason::Goodbye(reason)),
            Some(SessionEvent::Redirect(redirect)) => {
                return Err(DisconnectReason::Redirect(redirect));
            }
            // The session allows no other event before the hello.
            Some(
                SessionEvent::Batch(_)
                | SessionEvent::Servers(_)
                | SessionEvent::Shares(_)
                | SessionEvent::FlowsTaken(_)
                | SessionEvent::Left(_)
                | SessionEvent::Drained(_)
                | SessionEvent::Ask(_)
                | SessionEvent::Unask(_),
            )
            | None => return Err(DisconnectReason::Closed),
        };
        let heartbeat = heartbeat(&hello);
        self.on_connected(receiver.server().to_owned(), &hello);
        self.distrusts = false;
        let (told, answering) = (wanted, ActiveQueries::new(Arc::clone(&self.answers)));
        Ok(OpenStream { sender, receiver, session, told, leaving: false, heartbeat, answering })
    }

    fn hello(&self, wanted: &BTreeSet<ResourceKey>) -> AgentHello1 {
        let now = self.live.load();
        let held = now.held();
        let revision = |key: &ResourceKey| match held.get(key) {
            Some(revision) if !self.distrusts => *revision,
            Some(_) | None => Revision::ZERO,
        };
        AgentHello1 {
            node: now.host.node.clone(),
            generation: self.generation,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            applied: now.revision,
            subscriptions: wanted.iter().map(|key| (key.clone(), revision(key))).collect(),
        }
    }

    fn wanted(&self) -> BTreeSet<ResourceKey> {
        let declared = self.host.borrow().wanted();
        subscriptions::wanted(&declared, &self.live.wanted(), &self.live.load())
    }

    /// Sends any subscription changes to the server.
    async fn subscribe(&mut self, open: &mut OpenStream) -> Result<(), DisconnectReason> {
        self.host.mark_unchanged();
        let wanted = self.wanted();
        if let Some(change) = subscriptions::change(&open.told, &wanted) {
            open.send(ToServer::Subscribe(change)).await?;
            open.told = wanted;
        }
        Ok(())
    }

    async fn handle(
        &mut self, open: &mut OpenStream, event: SessionEvent,
    ) -> Result<(), DisconnectReason> {
        match event {
            // The session rejects a second hello.
            SessionEvent::Hello(_) => Ok(()),
            SessionEvent::Goodbye(reason) => Err(DisconnectReason::Goodbye(reason)),
            SessionEvent::Redirect(redirect) => Err(DisconnectReason::Redirect(redirect)),
            SessionEvent::Left(left) => {
                tracing::info!(known = left.known, "this host no longer receives new requests");
                self.leaving.done.cancel();
                Ok(())
            }
            SessionEvent::Drained(drained) => {
                self.drains.record_response(drained);
                Ok(())
            }
            SessionEvent::Servers(servers) => {
                self.clients.set_discovered(&servers);
                Ok(())
            }
            SessionEvent::Shares(shares) => {
                self.limiter.apply_quotas(&shares);
                Ok(())
            }
            SessionEvent::Ask(ask) => {
                open.answering.start_query(ask);
                Ok(())
            }
            SessionEvent::Unask(id) => {
                open.answering.cancel_query(id);
                Ok(())
            }
            SessionEvent::FlowsTaken(taken) => {
                self.outbox.acknowledge(taken);
                Ok(())
            }
            SessionEvent::Batch(batch) => self.apply(open, batch).await,
        }
    }

    /// Applies `batch` and acknowledges it. On failure, sends a NACK and keeps the active config.
    async fn apply(
        &mut self, open: &mut OpenStream, batch: MeshBatch,
    ) -> Result<(), DisconnectReason> {
        let (before, revision) = (self.live.load().revision, batch.revision);
        let applied = self.try_apply(&batch);
        let outcome = if applied.is_ok() { "applied" } else { "refused" };
        self.metrics.batches.get_or_create(&OutcomeLabels { outcome }).inc();
        let error = match applied {
            Ok(()) => {
                self.board.update(|status| status.revision = revision);
                open.send(ToServer::Ack(Ack1 { revision })).await?;
                if is_restored(before, revision) {
                    // After a restore, the servers only know this host's state as of the backup.
                    self.reports.start();
                    self.connected.send_modify(|count| *count += 1);
                }
                // New routes may lead to services that are not subscribed yet.
                return self.subscribe(open).await;
            }
            Err(error) => error,
        };
        tracing::error!(%revision, "cannot apply config batch: {error}");
        open.send(ToServer::Nack(Nack1 { revision, error: error.to_string() })).await?;
        self.distrusts |= matches!(error, ApplyError::Refused(BatchRejected::OtherBase { .. }));
        if error.needs_reconnect() { Err(DisconnectReason::Refused(error)) } else { Ok(()) }
    }

    fn try_apply(&self, batch: &MeshBatch) -> Result<(), ApplyError> {
        let wanted = self.wanted();
        self.live.accepts(batch, &wanted)?;
        let bundle = batch.resources.iter().find_map(|resource| match resource {
            Resource::Bundle(bundle) => Some(bundle),
            _ => None,
        });
        // Update trust first, because endpoints may refer to agents whose certificates only the new
        // roots verify.
        if let Some(bundle) = bundle {
            self.identities
                .trust()
                .update(bundle)
                .map_err(|why| ApplyError::Trust(Chain(&why).to_string()))?;
        }
        Ok(self.live.publish_mesh(batch, &wanted)?)
    }

    fn on_connected(&mut self, address: String, hello: &ServerHello1) {
        tracing::info!(server = %hello.server, %address, revision = %hello.revision, "stream is open");
        self.live.confirm();
        self.clients.set_discovered(&hello.servers);
        self.metrics.streams.inc();
        self.board.update(|status| {
            status.server = Some(address);
            status.stale_since = None;
            status.stream_error = None;
        });
        self.connected.send_modify(|count| *count += 1);
    }

    fn on_disconnected(&self, ended: &DisconnectReason) {
        if self.leaving.asked.is_cancelled() {
            // No server can be notified in time.
            self.leaving.done.cancel();
        }
        let now = (self.clock)();
        let why = Chain(ended).to_string();
        let first = self.board.status().stream_error.as_ref() != Some(&why);
        match ended {
            DisconnectReason::Renewed | DisconnectReason::Redirect(_) => tracing::debug!("{why}"),
            _ if first => tracing::warn!("stream is not open: {why}"),
            _ => tracing::debug!("stream is not open: {why}"),
        }
        self.board.update(|status| {
            status.server = None;
            status.stale_since.get_or_insert(now);
            status.stream_error = Some(why);
        });
    }
}

/// Why a batch was not applied.
#[derive(Debug, thiserror::Error)]
enum ApplyError {
    #[error(transparent)]
    Refused(#[from] BatchRejected),
    #[error("bundle cannot be used: {0}")]
    Trust(String),
}

impl ApplyError {
    /// Returns whether the agent is missing the batch's contents. The server assumes that they were
    /// delivered, and only resends them after the hello on a new stream.
    fn needs_reconnect(&self) -> bool {
        match self {
            Self::Refused(BatchRejected::Older { .. }) => false,
            Self::Refused(BatchRejected::EpochNotFull { .. } | BatchRejected::OtherBase { .. })
            | Self::Trust(_) => true,
        }
    }
}

impl OpenStream {
    /// Sends the health changes that the server has not received yet.
    async fn send_health(&mut self, reports: &mut StatusReports) -> Result<(), DisconnectReason> {
        for report in reports.health() {
            self.send(ToServer::Health(report)).await?;
        }
        Ok(())
    }

    async fn send(&mut self, message: ToServer) -> Result<(), DisconnectReason> {
        let sent = timeout(STREAM_SEND, self.sender.send(&message)).await;
        Ok(sent.map_err(|_| DisconnectReason::Late("sending", STREAM_SEND))??)
    }
}

/// Returns the number of the next connection attempt. The count resets if the server sent its
/// hello, unless a batch was rejected, because that may happen again.
fn next_attempt(ended: &DisconnectReason, greeted: bool, attempt: u32) -> u32 {
    let was_well = greeted && !matches!(ended, DisconnectReason::Refused(_));
    if was_well { 1 } else { attempt.saturating_add(1) }
}

/// Returns whether a backup was restored between the previously active revision, if any, and `now`.
fn is_restored(before: Revision, now: Revision) -> bool {
    before != Revision::ZERO && now.epoch > before.epoch
}

fn heartbeat(hello: &ServerHello1) -> Interval {
    every(
        Duration::from_millis(hello.heartbeat_ms)
            .clamp(HEARTBEAT_INTERVAL_MIN, HEARTBEAT_INTERVAL_MAX),
    )
}

fn every(time: Duration) -> Interval {
    let mut ticks = tokio::time::interval_at(Instant::now(), time);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

#[cfg(test)]
mod tests;
