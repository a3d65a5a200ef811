//! The agent's stream to a server. It receives and applies config, and sends acknowledgements,
//! heartbeats, health and subscriptions.

mod report;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mesh_core::flow::EndpointReport1;
use mesh_core::resource::{Resource, ResourceKey};
use mesh_core::revision::Revision;
use mesh_core::stream::{
    Ack1, AgentHello1, Leave1, Nack1, NodeRecord1, Redirect1, ServerHello1, ToServer,
};
use mesh_net::client::{ClientError, StreamReceiver, StreamSender};
use mesh_net::telemetry::Chain;
use mesh_proxy::state::config_store::{BatchRejected, ConfigStore, MeshBatch};
use mesh_proxy::state::identities::Identities;
use mesh_proxy::state::rate_limiter::Limiter;
pub(crate) use report::StatusReports;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, timeout};
use tokio_util::sync::CancellationToken;

use super::leader_report::{self, ReportSource};
use super::queries::{ActiveQueries, QueryContext};
use super::session::{ProtocolError, Session, SessionEvent};
use super::{ApiClients, subscriptions};
use crate::api_clients::is_node_removed;
use crate::drains::DrainTracker;
use crate::flows::Outbox;
use crate::leave_signal::LeaveSignal;
use crate::metrics::{ControlMetrics, OutcomeLabels};
use crate::registry::Host;
use crate::status::{NODE_REMOVED, StatusRegistry};
use crate::{Clock, backoff};

/// How often the demand on global rate limits is reported to the servers.
const REPORT_EVERY: Duration = Duration::from_millis(500);
/// How often the attempts on each instance are reported to the servers.
const ENDPOINTS_EVERY: Duration = Duration::from_secs(5);
const STREAM_OPEN: Duration = Duration::from_secs(15);
const STREAM_GREETING: Duration = Duration::from_secs(10);
const STREAM_SEND: Duration = Duration::from_secs(10);

const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(100);
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The dependencies and state of the stream task.
pub(crate) struct ControlStream {
    pub(crate) config_store: Arc<ConfigStore>,
    pub(crate) limiter: Arc<Limiter>,
    pub(crate) report_sources: Vec<Arc<dyn ReportSource>>,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) identities: Arc<Identities>,
    pub(crate) clients: Arc<ApiClients>,
    pub(crate) host: watch::Receiver<Arc<Host>>,
    pub(crate) reports: StatusReports,
    /// Counts streams on which a server sent its hello.
    pub(crate) connected: watch::Sender<u64>,
    /// The servers' latest record of this node, for the registrar.
    pub(crate) node_record: watch::Sender<Option<NodeRecord1>>,
    pub(crate) status_registry: Arc<StatusRegistry>,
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
    pub(crate) needs_full_sync: bool,
    /// The state from which remote queries are served.
    pub(crate) query_context: Arc<QueryContext>,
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
    Timeout(&'static str, Duration),
    #[error("config batch rejected, reconnecting: {0}")]
    Rejected(ApplyError),
    /// Not an error: the agent should connect to another server, or later.
    #[error("server asks to connect again: {}", .0.reason)]
    Redirect(Redirect1),
    /// Not an error: the node certificate was renewed.
    #[error("reconnecting with the renewed certificate")]
    Renewed,
}

/// Maintains a stream to one of the servers until `shutdown`.
pub(crate) async fn run(mut control: ControlStream, shutdown: CancellationToken) {
    let mut attempt: u32 = 0;
    let mut renewed = control.clients.renewed();
    let work = async {
        loop {
            let streams = *control.connected.borrow();
            let reason = match control.run_stream(&mut renewed).await {
                Err(reason) => reason,
                Ok(never) => match never {},
            };
            control.on_disconnected(&reason);
            let hello_received = *control.connected.borrow() > streams;
            let Some(wait) = control.wait_after(&reason, hello_received, &mut attempt) else {
                continue;
            };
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
    subscriptions: BTreeSet<ResourceKey>,
    /// Whether the shutdown was announced, after which no health is reported.
    leaving: bool,
    /// Whether the server has shown that it can read `ToServer::Endpoints`.
    accepts_endpoints: bool,
    heartbeat: Interval,
    queries: ActiveQueries,
}

impl ControlStream {
    /// Returns the delay before reconnecting after `reason`, or `None` to reconnect immediately.
    fn wait_after(
        &self, reason: &DisconnectReason, hello_received: bool, attempt: &mut u32,
    ) -> Option<Duration> {
        let client = self.clients.current();
        match reason {
            DisconnectReason::Renewed => return None,
            DisconnectReason::Redirect(Redirect1 { server: Some(server), pause_ms: 0, .. })
                if hello_received =>
            {
                client.prefer(server);
                return None;
            }
            DisconnectReason::Redirect(Redirect1 { pause_ms, .. }) if !hello_received => {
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
            | DisconnectReason::Timeout(..)
            | DisconnectReason::Rejected(_)
            | DisconnectReason::Redirect(_) => client.prefer_next(),
        }
        *attempt = next_attempt(reason, hello_received, *attempt);
        Some(backoff::wait_before(*attempt, backoff::random_permille()))
    }

    /// Opens a stream and serves it until it ends.
    async fn run_stream(
        &mut self, renewed: &mut watch::Receiver<u64>,
    ) -> Result<std::convert::Infallible, DisconnectReason> {
        renewed.mark_unchanged();
        let mut stream = self.open().await?;
        let mut wanted_changed = self.config_store.wanted_changed();
        self.reports.start();
        self.limiter.start();
        self.outbox.start();
        let mut drain_requests = self.drains.watch_requests();
        // The previous stream may have ended before a response arrived.
        drain_requests.mark_changed();
        let mut demands = every(REPORT_EVERY);
        // The report to the leader uses every other tick, so that it adds no wake-up.
        let mut is_report_due = false;
        // Attempts that were counted without a stream would appear as a burst.
        drop(self.query_context.viewer.take_endpoint_counts());
        let mut endpoints = every(ENDPOINTS_EVERY);
        loop {
            let is_active = !self.leaving.replaced.is_cancelled();
            // Cancel safe: `recv` retains partial input, and the other branches consume nothing.
            tokio::select! {
                () = self.leaving.replaced.cancelled(), if is_active => {}
                message = stream.receiver.recv() => {
                    let message = message?.ok_or(DisconnectReason::Closed)?;
                    if let Some(event) = stream.session.take(message)? {
                        self.handle(&mut stream, event).await?;
                    }
                }
                _ = stream.heartbeat.tick() => {
                    let beat = self.reports.heartbeat(self.config_store.load().revision, &self.identities);
                    stream.send(ToServer::Heartbeat(beat)).await?;
                }
                _ = demands.tick(), if is_active => {
                    if let Some(report) = self.limiter.report(&self.config_store.load()) {
                        stream.send(ToServer::Demands(report)).await?;
                    }
                    is_report_due = !is_report_due;
                    if is_report_due {
                        self.report_to_leader(&mut stream).await?;
                    }
                }
                _ = endpoints.tick() => self.report_endpoints(&mut stream).await?,
                response = stream.queries.next() => stream.send(ToServer::Told(response)).await?,
                report = self.outbox.next() => stream.send(ToServer::Flows(report)).await?,
                () = self.leaving.requested.cancelled(), if !stream.leaving => {
                    stream.leaving = true;
                    let is_restart = self.leaving.is_restart.load(Ordering::Relaxed);
                    stream.send(ToServer::Leave(Leave1 { returns: is_restart })).await?;
                }
                () = self.reports.changed(), if is_active && !stream.leaving => stream.send_health(&mut self.reports).await?,
                Ok(()) = drain_requests.changed(), if !stream.leaving => {
                    let request = self.drains.pending_request(&self.host.borrow());
                    if let Some(request) = request {
                        stream.send_health(&mut self.reports).await?;
                        stream.send(ToServer::Drain(request)).await?;
                    }
                }
                changed = self.host.changed() => match changed {
                    Ok(()) => self.subscribe(&mut stream).await?,
                    Err(_) => return Err(DisconnectReason::Closed),
                },
                _ = wanted_changed.changed() => self.subscribe(&mut stream).await?,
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
            opened.map_err(|_| DisconnectReason::Timeout("opening the stream", STREAM_OPEN))??;
        let mut session = Session::default();
        let greeting = async {
            let message = receiver.recv().await?.ok_or(DisconnectReason::Closed)?;
            Ok::<_, DisconnectReason>(session.take(message)?)
        };
        let event = timeout(STREAM_GREETING, greeting).await;
        let event = event
            .map_err(|_| DisconnectReason::Timeout("the server's hello", STREAM_GREETING))??;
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
                | SessionEvent::Reply(_)
                | SessionEvent::FlowsTaken(_)
                | SessionEvent::Left(_)
                | SessionEvent::Drained(_)
                | SessionEvent::NodeRecord(_)
                | SessionEvent::Ask(_)
                | SessionEvent::Unask(_),
            )
            | None => return Err(DisconnectReason::Closed),
        };
        let heartbeat = heartbeat(&hello);
        self.on_connected(receiver.server().to_owned(), &hello);
        self.needs_full_sync = false;
        let (subscriptions, queries) =
            (wanted, ActiveQueries::new(Arc::clone(&self.query_context)));
        Ok(OpenStream {
            sender,
            receiver,
            session,
            subscriptions,
            leaving: false,
            accepts_endpoints: false,
            heartbeat,
            queries,
        })
    }

    fn hello(&self, wanted: &BTreeSet<ResourceKey>) -> AgentHello1 {
        let snapshot = self.config_store.load();
        let held = snapshot.held();
        let revision = |key: &ResourceKey| match held.get(key) {
            Some(revision) if !self.needs_full_sync => *revision,
            Some(_) | None => Revision::ZERO,
        };
        AgentHello1 {
            node: snapshot.host.node.clone(),
            generation: self.generation,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            applied: snapshot.revision,
            subscriptions: wanted.iter().map(|key| (key.clone(), revision(key))).collect(),
        }
    }

    fn wanted(&self) -> BTreeSet<ResourceKey> {
        let (mut declared, active) =
            (self.host.borrow().to_state().wanted(), self.config_store.current());
        declared.extend(subscriptions::destinations(&active.edges));
        let mut first_use = self.config_store.wanted();
        first_use.extend(self.config_store.callees());
        let keys = subscriptions::wanted(&declared, &first_use, &active.snapshot);
        let is_subscribed =
            |service: &_| keys.contains(&ResourceKey::Routes(Clone::clone(service)));
        let mut further = self.config_store.egress_dependencies(is_subscribed);
        further.extend(self.config_store.peer_dependencies(is_subscribed));
        if further.is_empty() {
            return keys;
        }
        first_use.extend(further);
        subscriptions::wanted(&declared, &first_use, &active.snapshot)
    }

    /// Sends the attempts since the last call, or discards them if the server is too old.
    async fn report_endpoints(&mut self, stream: &mut OpenStream) -> Result<(), DisconnectReason> {
        let counts = self.query_context.viewer.take_endpoint_counts();
        if stream.accepts_endpoints {
            for chunk in counts.chunks(EndpointReport1::ENDPOINTS_MAX) {
                let report = EndpointReport1 { endpoints: chunk.to_vec() };
                stream.send(ToServer::Endpoints(report)).await?;
            }
        }
        Ok(())
    }

    async fn report_to_leader(&mut self, stream: &mut OpenStream) -> Result<(), DisconnectReason> {
        if !stream.accepts_endpoints {
            return Ok(());
        }
        let Some(report) = leader_report::collect(&self.report_sources) else { return Ok(()) };
        stream.send(ToServer::Report(Box::new(report))).await
    }

    /// Sends any subscription changes to the server.
    async fn subscribe(&mut self, stream: &mut OpenStream) -> Result<(), DisconnectReason> {
        self.host.mark_unchanged();
        let wanted = self.wanted();
        if let Some(change) = subscriptions::change(&stream.subscriptions, &wanted) {
            stream.send(ToServer::Subscribe(change)).await?;
            stream.subscriptions = wanted;
        }
        Ok(())
    }

    async fn handle(
        &mut self, stream: &mut OpenStream, event: SessionEvent,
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
            SessionEvent::NodeRecord(record) => {
                stream.accepts_endpoints = true;
                self.node_record.send_replace(Some(record));
                Ok(())
            }
            SessionEvent::Servers(servers) => {
                self.clients.set_discovered(&servers);
                Ok(())
            }
            SessionEvent::Reply(reply) => {
                self.report_sources.iter().for_each(|source| source.on_reply(&reply));
                Ok(())
            }
            SessionEvent::Shares(shares) => {
                self.limiter.apply_quotas(&shares);
                Ok(())
            }
            SessionEvent::Ask(query) => {
                stream.queries.start_query(query);
                Ok(())
            }
            SessionEvent::Unask(id) => {
                stream.queries.cancel_query(id);
                Ok(())
            }
            SessionEvent::FlowsTaken(ack) => {
                self.outbox.acknowledge(ack);
                Ok(())
            }
            SessionEvent::Batch(batch) => self.apply(stream, batch).await,
        }
    }

    /// Applies `batch` and acknowledges it. On failure, sends a NACK and keeps the active config.
    async fn apply(
        &mut self, stream: &mut OpenStream, batch: MeshBatch,
    ) -> Result<(), DisconnectReason> {
        let (before, revision) = (self.config_store.load().revision, batch.revision);
        let applied = self.try_apply(&batch);
        let outcome = if applied.is_ok() { "applied" } else { "refused" };
        self.metrics.batches.get_or_create(&OutcomeLabels { outcome }).inc();
        let error = match applied {
            Ok(()) => {
                self.status_registry.update(|status| status.revision = revision);
                stream.send(ToServer::Ack(Ack1 { revision })).await?;
                if is_restored(before, revision) {
                    // After a restore, the servers only know this host's state as of the backup.
                    self.reports.start();
                    self.connected.send_modify(|count| *count += 1);
                }
                // New routes may lead to services that are not subscribed yet.
                return self.subscribe(stream).await;
            }
            Err(error) => error,
        };
        tracing::error!(reported = true, %revision, "cannot apply config batch: {error}");
        stream.send(ToServer::Nack(Nack1 { revision, error: error.to_string() })).await?;
        self.needs_full_sync |=
            matches!(error, ApplyError::Rejected(BatchRejected::OtherBase { .. }));
        if error.needs_reconnect() { Err(DisconnectReason::Rejected(error)) } else { Ok(()) }
    }

    fn try_apply(&self, batch: &MeshBatch) -> Result<(), ApplyError> {
        let wanted = self.wanted();
        self.config_store.accepts(batch, &wanted)?;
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
                .map_err(|error| ApplyError::Trust(Chain(&error).to_string()))?;
        }
        Ok(self.config_store.publish_mesh(batch, &wanted)?)
    }

    fn on_connected(&mut self, address: String, hello: &ServerHello1) {
        tracing::info!(server = %hello.server, %address, revision = %hello.revision, "stream is open");
        self.config_store.confirm();
        self.clients.set_discovered(&hello.servers);
        self.metrics.streams.inc();
        self.status_registry.update(|status| {
            status.server = Some(address);
            status.stale_since = None;
            status.stream_error = None;
        });
        self.connected.send_modify(|count| *count += 1);
    }

    fn on_disconnected(&self, reason: &DisconnectReason) {
        if self.leaving.requested.is_cancelled() {
            // No server can be notified in time.
            self.leaving.done.cancel();
        }
        if let DisconnectReason::Client(error) = reason
            && error.has_code("certificate_expired")
        {
            // The CA may have been replaced meanwhile, which only an open stream would tell.
            self.clients.renewal_demanded.notify_one();
        }
        let now = (self.clock)();
        let cause = match reason {
            DisconnectReason::Client(error) if is_node_removed(error) => NODE_REMOVED.to_owned(),
            _ => Chain(reason).to_string(),
        };
        let first = self.status_registry.status().stream_error.as_ref() != Some(&cause);
        match reason {
            DisconnectReason::Renewed | DisconnectReason::Redirect(_) => tracing::debug!("{cause}"),
            _ if first => tracing::warn!("stream is not open: {cause}"),
            _ => tracing::debug!("stream is not open: {cause}"),
        }
        self.status_registry.update(|status| {
            status.server = None;
            status.stale_since.get_or_insert(now);
            status.stream_error = Some(cause);
        });
    }
}

/// Why a batch was not applied.
#[derive(Debug, thiserror::Error)]
enum ApplyError {
    #[error(transparent)]
    Rejected(#[from] BatchRejected),
    #[error("bundle cannot be used: {0}")]
    Trust(String),
}

impl ApplyError {
    /// Returns whether the agent is missing the batch's contents. The server assumes that they were
    /// delivered, and only resends them after the hello on a new stream.
    fn needs_reconnect(&self) -> bool {
        match self {
            Self::Rejected(BatchRejected::Older { .. }) => false,
            Self::Rejected(
                BatchRejected::EpochNotFull { .. } | BatchRejected::OtherBase { .. },
            )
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
        Ok(sent.map_err(|_| DisconnectReason::Timeout("sending", STREAM_SEND))??)
    }
}

/// Returns the number of the next connection attempt. The count resets if the server sent its
/// hello, unless a batch was rejected, because that may happen again.
fn next_attempt(reason: &DisconnectReason, hello_received: bool, attempt: u32) -> u32 {
    let was_healthy = hello_received && !matches!(reason, DisconnectReason::Rejected(_));
    if was_healthy { 1 } else { attempt.saturating_add(1) }
}

/// Returns whether a backup was restored between the previously active revision, if any, and `current`.
fn is_restored(before: Revision, current: Revision) -> bool {
    before != Revision::ZERO && current.epoch > before.epoch
}

fn heartbeat(hello: &ServerHello1) -> Interval {
    every(
        Duration::from_millis(hello.heartbeat_ms)
            .clamp(HEARTBEAT_INTERVAL_MIN, HEARTBEAT_INTERVAL_MAX),
    )
}

fn every(period: Duration) -> Interval {
    let mut ticks = tokio::time::interval_at(Instant::now(), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

#[cfg(test)]
mod tests;
