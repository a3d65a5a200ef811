//! The task for one agent's stream, which reads the agent's messages and sends it changes.
//!
//! Sending is level-triggered: each batch is built from the latest state. A slow agent therefore
//! needs no queue and misses only intermediate states.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::channel::Channel;
use mesh_core::batch_plan::{
    BatchPlan, HeldRevisions, Piece, mark_sent, resource_updates, subscribed_services,
};
use mesh_core::command::HealthChange;
use mesh_core::compile::EdgeUpdate;
use mesh_core::feature::Feature;
use mesh_core::flow::{FlowReport1, FlowsTaken1};
use mesh_core::limits::SUBSCRIPTIONS_MAX;
use mesh_core::name::{InstanceId, NodeName};
use mesh_core::query::{AgentQuery, QueryResponseV1, QueryV1, ResponsePart};
use mesh_core::resource::ResourceKey;
use mesh_core::revision::Revision;
use mesh_core::state::{ClusterState, MeshState};
use mesh_core::stream::{
    AgentHello1, Batch1, Demands1, Drain1, Drained1, Goodbye1, LeaderReply1, LeaderReport1, Left1,
    NodeRecord1, Redirect1, ServerHello1, Servers1, Shares1, ToAgent, ToServer,
};
use mesh_core::wording::words;
use mesh_net::clock;
use mesh_net::log_throttle::LogThrottle;
use mesh_net::tls::PeerIdentity;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::Distributor;
use super::cache::Frames;
use super::edges::{SentEdges, open_secret};
use super::latest::LatestValue;
use super::queue::Queue;
use super::subscribers::{EMPTY_EVERY, Subscription};
use super::wire::{CHUNKS_MAX, Incoming, MessageReader, MessageWriter};
use crate::controllers::quota;
use crate::liveness::{AgentStreamId, is_contested};
use crate::query::QueryChannel;

/// The maximum number of one agent's reports that wait to be counted.
const WAITING_MAX: usize = 64;
const HELLO_MAX: Duration = Duration::from_secs(10);
/// The maximum number of unacknowledged batches per agent whose latency is measured.
const UNACKED_MAX: usize = 32;
const GOODBYE_MAX: Duration = Duration::from_secs(1);
/// How often a stream's caller is re-authorized, regardless of activity.
const GUARD_EVERY: Duration = Duration::from_secs(1);
/// The maximum number of log lines per minute of each kind that an agent can cause.
pub(super) const LOG_LINES_MAX: u32 = 60;

/// The authenticated agent that opened the stream.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) node: NodeName,
    pub(crate) peer: PeerIdentity,
    /// The feature level that the agent states; 0 if it states none.
    pub(crate) level: u32,
}

impl Caller {
    fn supports(&self, feature: Feature) -> bool {
        feature.is_supported_at(self.level)
    }
}

/// The reason why this server closes a stream.
enum CloseReason {
    /// A human-readable reason. The agent tries another server.
    Goodbye(String),
    /// The agent should connect to another server or retry later.
    Redirect(Redirect1),
}

impl From<String> for CloseReason {
    fn from(reason: String) -> Self {
        Self::Goodbye(reason)
    }
}

/// Spawns the stream's task and returns the response body.
pub(crate) fn open(
    distributor: &Arc<Distributor>, caller: Caller, incoming: impl Incoming,
) -> Channel<Bytes, Infallible> {
    let (sender, body) = Channel::new(CHUNKS_MAX);
    let task_distributor = Arc::clone(distributor);
    distributor.streams.spawn(async move {
        let distributor = task_distributor;
        distributor.metrics.streams.inc();
        let mut writer = MessageWriter::new(sender);
        let result = run(&distributor, &caller, incoming, &mut writer).await;
        distributor.metrics.streams.dec();
        let last = match result {
            Ok(()) => return,
            Err(CloseReason::Goodbye(reason)) => {
                static THROTTLE: LogThrottle = LogThrottle::per_minute(LOG_LINES_MAX);
                if let Some(suppressed) = THROTTLE.allow() {
                    tracing::info!(node = %caller.node, reason, suppressed, "an agent's stream ended");
                }
                ToAgent::Goodbye(Goodbye1 { reason })
            }
            Err(CloseReason::Redirect(redirect)) => {
                tracing::debug!(node = %caller.node, ?redirect, "redirected an agent");
                distributor.metrics.redirected(redirect.server.is_some());
                ToAgent::Redirect(redirect)
            }
        };
        // The agent may be gone already.
        let _ = timeout(GOODBYE_MAX, writer.message(&last)).await;
    });
    body
}

/// Runs the stream. Returns `Ok` if the agent closed it, or the reason why this server does.
async fn run(
    distributor: &Arc<Distributor>, caller: &Caller, incoming: impl Incoming,
    writer: &mut MessageWriter,
) -> Result<(), CloseReason> {
    let mut reader = MessageReader::new(incoming);
    let first = timeout(HELLO_MAX, reader.next()).await;
    let first = first.map_err(|_| format!("no hello within {HELLO_MAX:?}"))??;
    let Some(ToServer::Hello(hello)) = first else {
        return Err("the first message must be a hello".to_owned().into());
    };
    check_node(caller, &hello)?;
    if let Err(pause) = distributor.admission.try_admit() {
        distributor.liveness.agents.record_redirect(&hello);
        let reason = "too many agents are connecting at once".to_owned();
        let pause_ms = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
        return Err(CloseReason::Redirect(Redirect1 { reason, server: None, pause_ms }));
    }
    let stream = AgentStream::new(distributor, caller, &hello)?;
    static THROTTLE: LogThrottle = LogThrottle::per_minute(LOG_LINES_MAX);
    if let Some(suppressed) = THROTTLE.allow() {
        tracing::info!(node = %caller.node, generation = hello.generation, suppressed, "an agent opened its stream");
    }
    // Cancelling a branch drops its pending work, as closing the stream would anyway.
    let result = tokio::select! {
        result = stream.read(&mut reader) => result.map_err(CloseReason::from),
        result = stream.write(writer) => result,
        result = stream.report_health() => result.map_err(CloseReason::from),
        result = stream.serve_quotas() => result.map_err(CloseReason::from),
        result = stream.serve_reports() => result.map_err(CloseReason::from),
        result = stream.store_flows() => result.map_err(CloseReason::from),
        result = stream.serve_drains() => result.map_err(CloseReason::from),
        never = stream.declare_usage_gaps() => match never {},
        result = stream.supervise() => result,
        () = distributor.stop.cancelled() => Err("this server is stopping".to_owned().into()),
    };
    distributor.liveness.agents.unregister_stream(&caller.node, stream.id);
    result
}

fn check_node(caller: &Caller, hello: &AgentHello1) -> Result<(), String> {
    if hello.node == caller.node {
        return Ok(());
    }
    let (found, expected) = (&hello.node, &caller.node);
    Err(format!("hello names node {found}, but the certificate is for {expected}"))
}

/// The state shared by the concurrent parts of one agent's stream.
pub(super) struct AgentStream<'a> {
    pub(super) distributor: &'a Arc<Distributor>,
    pub(super) caller: &'a Caller,
    /// Identifies the agent's process.
    generation: u64,
    id: AgentStreamId,
    cursor: Revision,
    held_revisions: Mutex<HeldRevisions>,
    sent_edges: Mutex<SentEdges>,
    /// Unacknowledged batches, each with the time at which its change was committed.
    unacked: Mutex<VecDeque<(Revision, Instant)>>,
    pub(super) subscription: Subscription,
    pub(super) health: Mutex<BTreeMap<InstanceId, HealthChange>>,
    pub(super) health_changed: Notify,
    /// The revision of the last health write. Locked while a write is in progress.
    pub(super) health_written: tokio::sync::Mutex<Revision>,
    /// Cancelled when the agent announces that it is shutting down.
    pub(super) leaving: CancellationToken,
    /// Whether the agent is restarting and will be back immediately.
    pub(super) restarting: AtomicBool,
    /// The response to the shutdown announcement, until it is sent.
    pub(super) leave_response: Mutex<Option<Left1>>,
    demands: LatestValue<Demands1>,
    shares: LatestValue<Shares1>,
    report: LatestValue<Box<LeaderReport1>>,
    reply: LatestValue<Box<LeaderReply1>>,
    /// Flow reports waiting to be stored.
    flows: Queue<FlowReport1>,
    /// Acknowledgements of stored flow reports, waiting to be sent.
    flow_acks: Queue<FlowsTaken1>,
    /// Whether the node should have an open usage gap, when the ledger says otherwise.
    usage_gap: LatestValue<bool>,
    /// The latest drain request. `drained` holds the response.
    pub(super) drains: LatestValue<Drain1>,
    pub(super) drained: LatestValue<Drained1>,
    /// The node's changed record, until it is sent.
    node_record: LatestValue<NodeRecord1>,
}

impl<'a> AgentStream<'a> {
    fn new(
        distributor: &'a Arc<Distributor>, caller: &'a Caller, hello: &AgentHello1,
    ) -> Result<Self, String> {
        let mut held: HeldRevisions = hello.subscriptions.iter().cloned().collect();
        held.entry(ResourceKey::Bundle).or_insert(Revision::ZERO);
        check_count(&held)?;
        let subscription = distributor.subscribers.register(hello.applied);
        subscription.follow(subscribed_services(&held));
        Ok(Self {
            distributor,
            caller,
            generation: hello.generation,
            id: distributor.liveness.agents.register_stream(hello)?,
            cursor: hello.applied,
            held_revisions: Mutex::new(held),
            sent_edges: Mutex::default(),
            unacked: Mutex::default(),
            subscription,
            health: Mutex::default(),
            health_changed: Notify::new(),
            health_written: Revision::ZERO.into(),
            demands: LatestValue::default(),
            shares: LatestValue::default(),
            report: LatestValue::default(),
            reply: LatestValue::default(),
            flows: Queue::default(),
            flow_acks: Queue::default(),
            usage_gap: LatestValue::default(),
            drains: LatestValue::default(),
            drained: LatestValue::default(),
            node_record: LatestValue::default(),
            leaving: CancellationToken::new(),
            restarting: AtomicBool::new(false),
            leave_response: Mutex::default(),
        })
    }

    async fn read<I: Incoming>(&self, reader: &mut MessageReader<I>) -> Result<(), String> {
        let (agents, node) = (&self.distributor.liveness.agents, &self.caller.node);
        while let Some(message) = reader.next().await? {
            match message {
                ToServer::Hello(_) => return Err("a second hello".to_owned()),
                ToServer::Subscribe(subscribe) => {
                    let mut held = self.held_revisions.lock().unpoisoned();
                    subscribe.remove.iter().for_each(|key| {
                        held.remove(key);
                    });
                    held.extend(subscribe.add.into_iter().map(|key| (key, Revision::ZERO)));
                    check_count(&held)?;
                    self.subscription.follow(subscribed_services(&held));
                    self.subscription.wake();
                }
                ToServer::Ack(ack) => {
                    agents.record_ack(node, self.id, ack.revision);
                    self.subscription.acked(ack.revision);
                    self.observe_propagation(ack.revision);
                }
                ToServer::Nack(nack) => {
                    static THROTTLE: LogThrottle = LogThrottle::per_minute(LOG_LINES_MAX);
                    if let Some(suppressed) = THROTTLE.allow() {
                        tracing::warn!(%node, revision = %nack.revision, suppressed, "an agent rejected a batch");
                    }
                    self.distributor.metrics.nacks.inc();
                    agents.record_nack(node, self.id, nack.revision, &nack.error);
                }
                ToServer::Leave(leave) => {
                    self.restarting.store(leave.returns, Ordering::Relaxed);
                    self.leaving.cancel();
                }
                ToServer::Heartbeat(report) => {
                    if !self.caller.supports(Feature::EndpointReports) {
                        self.distributor.flows.endpoints.record_older_agent(node, clock::now());
                    }
                    agents.record_heartbeat(node, self.id, report);
                }
                ToServer::Endpoints(report) => {
                    if !report.is_sound() {
                        return Err("an endpoint report exceeds its limits".to_owned());
                    }
                    let (state, flows) = (self.distributor.node.state(), &self.distributor.flows);
                    flows.endpoints.record(&state, &report, clock::now());
                    // Reports of exchanges came in the same release, and show more.
                    if !self.caller.supports(Feature::SocketWatch) {
                        flows.sightings.note_callees(&state, &report, clock::now());
                    }
                }
                ToServer::Report(report) => self.report.put(report),
                ToServer::Demands(demands) => self.demands.put(demands),
                ToServer::Flows(report) => {
                    if self.flows.put([report]) > WAITING_MAX {
                        return Err(format!("more than {WAITING_MAX} flow reports are waiting"));
                    }
                }
                ToServer::Health(report) => self.accept_health(report)?,
                ToServer::Told(response) => self.distributor.queries.deliver_part(node, response),
                ToServer::Drain(drain) => self.accept_drain(drain)?,
            }
        }
        Ok(())
    }

    async fn write(&self, writer: &mut MessageWriter) -> Result<(), CloseReason> {
        let node = &self.distributor.node;
        let mut cursor = self.cursor;
        let mut last_batch: Option<Instant> = None;
        let hello = self.hello(&node.state());
        let mut sent_servers = hello.servers.clone();
        writer.message(&ToAgent::Hello(hello)).await?;
        let mut queries = self.distributor.queries.open(&self.caller.node, self.generation);
        let rebalance = async {
            let redirect = self
                .distributor
                .liveness
                .rebalancer
                .wait_for_redirect(self.distributor.liveness.rules)
                .await;
            if self.leaving.is_cancelled() {
                // Do not redirect an agent that is shutting down. It finishes its last requests on
                // this stream.
                return std::future::pending().await;
            }
            redirect
        };
        tokio::pin!(rebalance);
        let mut has_caught_up = false;
        loop {
            let state = node.cluster_state();
            // A server that is behind the agent may not know of the options yet.
            if !has_caught_up {
                resend_level_dependent(&state, &mut self.held_revisions.lock().unpoisoned());
                has_caught_up = state.revision >= self.cursor;
            }
            self.check_caller(&state)?;
            self.distributor.history.record(&state.core);
            let servers = addresses(&state);
            if servers != sent_servers {
                sent_servers.clone_from(&servers);
                writer.message(&ToAgent::Servers(Servers1 { servers })).await?;
            }
            let leave_response = self.leave_response.lock().unpoisoned().take();
            if let Some(leave_response) = leave_response {
                writer.message(&ToAgent::Left(leave_response)).await?;
            }
            if let Some(batch) = self.plan_batch(&state, cursor) {
                let updates = self.sendable_updates(&state, &batch);
                let idle = last_batch.is_none_or(|at| at.elapsed() >= EMPTY_EVERY);
                let notify_revision = batch.revision > cursor && idle;
                if batch.full || !updates.is_empty() || notify_revision {
                    self.send(writer, &state, &batch, &updates).await?;
                    let now = Instant::now();
                    self.subscription.sent(batch.revision, now);
                    (cursor, last_batch) = (batch.revision, Some(now));
                }
            }
            // Do not keep the state alive during what may be a long wait.
            drop(state);
            let until = async {
                // All branches are cancel safe, or pinned.
                tokio::select! {
                    () = self.subscription.wait_for_change() => Ok(()),
                    redirect = &mut rebalance => Err(CloseReason::Redirect(redirect)),
                }
            };
            self.send_side_messages(writer, &mut queries, until).await?;
        }
    }

    /// Plans the batch from `cursor` to `state`, and records the stream's progress.
    fn plan_batch(&self, state: &ClusterState, cursor: Revision) -> Option<BatchPlan> {
        let (node, held) = (&self.caller.node, self.held_revisions.lock().unpoisoned());
        let newest = state.latest_relevant_revision(node, &held);
        self.distributor.liveness.agents.set_wanted(node, self.id, newest);
        self.subscription.record_examined(state.revision, newest);
        state.plan_batch(node, &held, cursor)
    }

    /// Sends quotas, queries, flow acknowledgements, drain responses and node records as they
    /// arrive, until `until` completes.
    async fn send_side_messages(
        &self, writer: &mut MessageWriter, queries: &mut QueryChannel,
        until: impl Future<Output = Result<(), CloseReason>>,
    ) -> Result<(), CloseReason> {
        tokio::pin!(until);
        loop {
            // All branches are cancel safe, or pinned.
            tokio::select! {
                result = &mut until => return result,
                reply = self.reply.take() => writer.message(&ToAgent::Reply(reply)).await?,
                shares = self.shares.take() => writer.message(&ToAgent::Shares(shares)).await?,
                query = queries.next() => self.send_query(writer, query).await?,
                acks = self.flow_acks.take() => {
                    for ack in acks {
                        writer.message(&ToAgent::FlowsTaken(ack)).await?;
                    }
                }
                drained = self.drained.take() => {
                    writer.message(&ToAgent::Drained(drained)).await?;
                }
                record = self.node_record.take() => {
                    writer.message(&ToAgent::NodeRecord(record)).await?;
                }
            }
        }
    }

    /// Sends `query`, or fails it if the agent is too old to decode it.
    async fn send_query(&self, writer: &mut MessageWriter, query: ToAgent) -> Result<(), String> {
        if let ToAgent::Ask(QueryV1 { id, question, .. }) = &query
            && feature_of(question).is_some_and(|feature| !self.caller.supports(feature))
        {
            let reason = "the agent is too old for this request: upgrade it, or run `mesh service maintenance` on its host";
            let response =
                QueryResponseV1 { id: *id, part: ResponsePart::Failed(reason.to_owned()) };
            self.distributor.queries.deliver_part(&self.caller.node, response);
            return Ok(());
        }
        writer.message(&query).await
    }

    /// Delivers the agent's reports to the leader, one at a time.
    async fn serve_reports(&self) -> Result<(), String> {
        loop {
            let (report, node) = (self.report.take().await, &self.caller.node);
            // Boxed, so that a stream without reports does not hold memory for the RPC.
            match Box::pin(self.distributor.reports.deliver(node, &report)).await {
                Ok(reply) if reply == LeaderReply1::default() => {}
                Ok(reply) => self.reply.put(Box::new(reply)),
                Err(why) => tracing::debug!(%node, why, "cannot deliver a report to the leader"),
            }
        }
    }

    /// Obtains quotas for the agent's global rate limit reports, one at a time.
    async fn serve_quotas(&self) -> Result<(), String> {
        loop {
            let demands = self.demands.take().await;
            match quota::request_quotas(&self.distributor.quota, &self.caller.node, demands).await {
                Ok(shares) => self.shares.put(shares),
                // The agent keeps its current quotas and reports again.
                Err(error) => {
                    tracing::debug!(node = %self.caller.node, why = error, "cannot get rate limit quotas")
                }
            }
        }
    }

    /// Stores the agent's flow reports on all servers.
    async fn store_flows(&self) -> Result<(), String> {
        let (flows, node) = (&self.distributor.flows, &self.caller.node);
        loop {
            let reports = self.flows.take().await;
            if self.distributor.liveness.load.sheds_report() {
                let ack = |it: &FlowReport1| FlowsTaken1 { process: it.process, number: it.number };
                self.flow_acks.put(reports.iter().map(ack));
                continue;
            }
            let state = self.distributor.node.state();
            self.flow_acks.put(flows.ingest_from_agent(&state, node, reports).await?);
        }
    }

    async fn send(
        &self, writer: &mut MessageWriter, state: &ClusterState, batch: &BatchPlan,
        updates: &[Piece],
    ) -> Result<(), String> {
        mark_sent(&mut self.held_revisions.lock().unpoisoned(), batch.full, updates);
        self.start_propagation_timer(batch, updates);
        // Build one frame at a time, so that a slow agent does not pin the others in memory.
        let frames = |update: &Piece| {
            self.frames(state, update)
                .ok_or_else(|| format!("cannot encode {}", words(&update.key)))
        };
        let (mut with_edge, mut with_options, mut large) = (Vec::new(), Vec::new(), Vec::new());
        self.sent_edges.lock().unpoisoned().retain(&self.held_revisions.lock().unpoisoned());
        for update in updates {
            let Frames { edge, options, items, .. } = frames(update)?;
            large.extend(self.sent_edges.lock().unpoisoned().update(update, items));
            with_edge.extend((!edge.is_empty()).then_some(update));
            with_options.extend((!options.is_empty()).then_some(update));
        }
        let count = updates.len()
            + with_edge.len()
            + with_options.len()
            + large.iter().map(EdgeUpdate::count).sum::<usize>();
        let resources = u32::try_from(count).unwrap_or(u32::MAX);
        let head = Batch1 { revision: batch.revision, full: batch.full, resources };
        writer.message(&ToAgent::Batch(head)).await?;
        for update in updates {
            writer.bytes(frames(update)?.resource).await?;
        }
        for update in with_edge {
            writer.bytes(frames(update)?.edge).await?;
        }
        for update in with_options {
            writer.bytes(frames(update)?.options).await?;
        }
        for update in large {
            self.send_edge_parts(writer, update).await?;
        }
        self.distributor.metrics.batches.inc();
        Ok(())
    }

    async fn send_edge_parts(
        &self, writer: &mut MessageWriter, update: EdgeUpdate,
    ) -> Result<(), String> {
        let kek = &self.distributor.credentials.kek;
        let parts = update.into_resources(move |service, id, stored| {
            open_secret(kek, service, id, &stored.sealed).map(|value| stored.opened(value))
        });
        for part in parts {
            writer.message(&ToAgent::Resource(part)).await?;
        }
        Ok(())
    }

    /// Returns the resources to send, each with the agent's base revision. A resource too large for
    /// a message is skipped and stays pending, because its next version may be smaller.
    fn sendable_updates(&self, state: &ClusterState, batch: &BatchPlan) -> Vec<Piece> {
        let mut updates = resource_updates(&self.held_revisions.lock().unpoisoned(), batch);
        updates.retain(|update| self.frames(state, update).is_some());
        updates
    }

    fn frames(&self, state: &ClusterState, update: &Piece) -> Option<Frames> {
        let Distributor { cache, history, credentials, .. } = &**self.distributor;
        cache.frames(state, history, &credentials.kek, update, self.caller.level)
    }

    /// Starts measuring propagation latency from the commit of the change. Resources that are
    /// merely new to this agent do not count.
    fn start_propagation_timer(&self, batch: &BatchPlan, updates: &[Piece]) {
        let changes = updates.iter().filter(|update| update.base != Revision::ZERO);
        let first = changes.map(|update| update.modified).min();
        let committed = first.and_then(|first| self.distributor.node.committed_at(first.index));
        let Some(since) = committed else { return };
        let mut sent = self.unacked.lock().unpoisoned();
        if sent.len() >= UNACKED_MAX {
            sent.pop_front();
        }
        sent.push_back((batch.revision, since));
    }

    /// Records the propagation latency of the batches up to `revision`, which the agent has
    /// applied.
    fn observe_propagation(&self, revision: Revision) {
        let mut sent = self.unacked.lock().unpoisoned();
        while let Some((_, since)) = sent.front().copied().filter(|(sent, _)| *sent <= revision) {
            self.distributor.metrics.propagation.observe(since.elapsed().as_secs_f64());
            sent.pop_front();
        }
    }

    /// Returns when the agent is no longer authorized or should be redirected, even if it is not
    /// reading. Until then, tells the agent about changes to its node.
    ///
    /// Changes are withheld while the node has two live agents, because each would undo the other's
    /// registration. The survivor is told once the other one is gone.
    async fn supervise(&self) -> Result<(), CloseReason> {
        let (distributor, node, started_at) =
            (self.distributor, &self.distributor.node, Instant::now());
        let mut announced = None;
        loop {
            self.check_caller(&node.state())?;
            self.check_usage_gap(&node.cluster_state());
            let current = self.current_record(&node.state());
            if let Some(record) = current.filter(|_| current != announced)
                && (announced.is_none()
                    || !Box::pin(is_contested(&distributor.liveness, &self.caller.node)).await)
            {
                self.node_record.put(record);
                announced = current;
            }
            let redirect = distributor
                .liveness
                .rebalancer
                .leader_unreachable_redirect(distributor.liveness.rules, started_at.elapsed());
            // Do not redirect an agent that is shutting down.
            if let Some(redirect) = redirect.filter(|_| !self.leaving.is_cancelled()) {
                return Err(CloseReason::Redirect(redirect));
            }
            tokio::time::sleep(GUARD_EVERY).await;
        }
    }

    fn check_usage_gap(&self, state: &ClusterState) {
        let node = &self.caller.node;
        let should_meter = |key: &_| super::usage_gaps::should_meter(state, node, key);
        let is_open = !self.caller.supports(Feature::Metering)
            && self.held_revisions.lock().unpoisoned().keys().any(should_meter);
        if is_open != state.ledger().old_agents.contains_key(node) {
            self.usage_gap.put(is_open);
        }
    }

    async fn declare_usage_gaps(&self) -> Infallible {
        loop {
            let is_open = self.usage_gap.take().await;
            Box::pin(super::usage_gaps::declare(
                &self.distributor.node,
                &self.caller.node,
                is_open,
            ))
            .await;
        }
    }

    /// Returns the node's record, unless the agent is too old to read it or is shutting down.
    fn current_record(&self, state: &MeshState) -> Option<NodeRecord1> {
        if !self.caller.supports(Feature::NodeRecords) || self.leaving.is_cancelled() {
            return None;
        }
        let node = state.nodes.get(&self.caller.node)?;
        let address = SocketAddr::new(node.address, node.port);
        Some(NodeRecord1 { modified: node.modified, address })
    }

    fn hello(&self, state: &MeshState) -> ServerHello1 {
        ServerHello1 {
            server: self.distributor.node.name().clone(),
            revision: state.revision,
            heartbeat_ms: self.distributor.liveness.rules.heartbeat,
            lease_ms: self.distributor.liveness.rules.ttl,
            servers: addresses(state),
        }
    }

    /// Fails if the node was removed or revoked, or its certificate has expired.
    fn check_caller(&self, state: &MeshState) -> Result<(), String> {
        let Caller { node, peer, .. } = self.caller;
        match state.nodes.get(node) {
            Some(record) if record.key == peer.key => {}
            Some(_) | None => return Err(format!("node {node} is not enrolled with this key")),
        }
        if self.distributor.node.trust().is_named(&peer.id, &peer.key, &peer.serial) {
            return Err(format!("the certificate of node {node} is on the deny list"));
        }
        if clock::now() > peer.not_after {
            return Err(
                "the certificate of this stream has expired: renew it and connect again".into()
            );
        }
        Ok(())
    }
}

/// Returns the feature that an agent needs in order to decode `query`, unless all agents can.
fn feature_of(query: &AgentQuery) -> Option<Feature> {
    match query {
        AgentQuery::Maintenance { .. } => Some(Feature::RemoteMaintenance),
        AgentQuery::UsageChain(_) => Some(Feature::Metering),
        AgentQuery::SyncRecording(watches) => {
            let features = watches.iter().filter_map(|watch| watch.matchers.feature());
            features.chain([Feature::Recording]).next()
        }
        _ => None,
    }
}

/// Makes a new stream resend what depends on the agent's level. The agent may have been upgraded or
/// downgraded since it received that, which the revision does not show.
fn resend_level_dependent(state: &ClusterState, held: &mut HeldRevisions) {
    for (_, revision) in held.iter_mut().filter(|(key, _)| state.needs_lowering(key, 0)) {
        *revision = Revision::ZERO;
    }
}

fn check_count(held: &HeldRevisions) -> Result<(), String> {
    let found = held.len();
    // The trust bundle does not count against the limit.
    if found <= SUBSCRIPTIONS_MAX + 1 {
        return Ok(());
    }
    Err(format!("{found} subscriptions, expected at most {SUBSCRIPTIONS_MAX}"))
}

fn addresses(state: &MeshState) -> Vec<String> {
    state.servers.values().map(|record| record.api_address.clone()).collect()
}
