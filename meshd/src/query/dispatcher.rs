//! Routes queries to the agent streams of this server, and their responses back to the waiting
//! callers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mesh_core::limits::{ANSWER_BYTES_MAX, ANSWER_PIECE_BYTES_MAX, QUESTIONS_PER_NODE_MAX};
use mesh_core::name::NodeName;
use mesh_core::query::{AgentQuery, CancelQueryV1, QueryResponseV1, QueryV1, ResponsePart};
use mesh_core::stream::ToAgent;
use mesh_core::trust::Principal;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::mpsc;

use super::QueryError;

/// The maximum number of queries queued for one agent.
const QUERY_QUEUE_MAX: usize = 32;
/// The number of response parts buffered for the caller, which is enough for the largest response.
const PARTS_MAX: usize = ANSWER_BYTES_MAX / ANSWER_PIECE_BYTES_MAX + 2;
/// The maximum number of pending queries per principal, and in total.
const QUERIES_EACH_MAX: usize = 8;
const QUERIES_MAX: usize = 32;

/// The agent streams and pending queries of this server. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(crate) struct QueryDispatcher(Mutex<DispatcherState>);

#[derive(Debug, Default)]
struct DispatcherState {
    /// The last ID assigned to a stream or a query.
    last_id: u64,
    streams: BTreeMap<StreamKey, mpsc::Sender<ToAgent>>,
    pending: BTreeMap<u64, PendingQuery>,
    /// The number of pending queries per principal.
    permits: BTreeMap<String, usize>,
}

/// Identifies a stream by its node, the generation of the agent process, and its ID.
type StreamKey = (NodeName, u64, u64);

#[derive(Debug)]
struct PendingQuery {
    stream: StreamKey,
    sender: mpsc::Sender<ResponsePart>,
    /// The number of tapped calls dropped because the caller was not reading.
    dropped: u64,
}

/// The query channel of one agent stream. When it is dropped, its pending queries fail.
#[derive(Debug)]
pub(crate) struct QueryChannel {
    dispatcher: Arc<QueryDispatcher>,
    key: StreamKey,
    queries: mpsc::Receiver<ToAgent>,
}

/// The response parts from an agent. Dropping it cancels the query at the agent.
#[derive(Debug)]
pub(crate) struct AgentResponse {
    parts: mpsc::Receiver<ResponsePart>,
    /// Set if the query was sent from this server.
    _cancel: Option<CancelOnDrop>,
}

#[derive(Debug)]
struct CancelOnDrop {
    dispatcher: Arc<QueryDispatcher>,
    id: u64,
}

/// A permit for one pending query, released on drop.
#[derive(Debug)]
pub(crate) struct QueryPermit {
    dispatcher: Arc<QueryDispatcher>,
    principal: String,
}

impl QueryDispatcher {
    /// Registers a stream that an agent has opened.
    pub(crate) fn open(self: &Arc<Self>, node: &NodeName, generation: u64) -> QueryChannel {
        let (sender, queries) = mpsc::channel(QUERY_QUEUE_MAX);
        let mut table = self.lock();
        let key = (node.clone(), generation, table.next_id());
        table.streams.insert(key.clone(), sender);
        QueryChannel { dispatcher: Arc::clone(self), key, queries }
    }

    /// Sends a query to the newest process of a node's agent. Returns `None` if the agent has no
    /// stream to this server.
    ///
    /// # Errors
    /// `QueryError::Crowded` if the agent has too many pending queries or reads too slowly.
    pub(super) fn send_query(
        self: &Arc<Self>, node: &NodeName, query: &AgentQuery, time_limit: Duration,
    ) -> Result<Option<AgentResponse>, QueryError> {
        let mut table = self.lock();
        let all = (node.clone(), 0, 0)..=(node.clone(), u64::MAX, u64::MAX);
        let newest = table.streams.range(all).next_back();
        let Some((stream, agent)) = newest.map(|(key, sender)| (key.clone(), sender.clone()))
        else {
            return Ok(None);
        };
        let pending = table.pending.values().filter(|pending| pending.stream.0 == *node).count();
        if pending >= QUESTIONS_PER_NODE_MAX {
            let text =
                format!("{pending} queries to the agent of {node} are pending: try again later");
            return Err(QueryError::TooManyPending(text));
        }
        let id = table.next_id();
        let time_ms = u64::try_from(time_limit.as_millis()).unwrap_or(u64::MAX);
        let message = ToAgent::Ask(QueryV1 { id, question: query.clone(), time_ms });
        agent.try_send(message).map_err(|_| {
            QueryError::TooManyPending(format!(
                "the agent of {node} reads too slowly: try again later"
            ))
        })?;
        let (sender, parts) = mpsc::channel(PARTS_MAX);
        table.pending.insert(id, PendingQuery { stream, sender, dropped: 0 });
        Ok(Some(AgentResponse {
            parts,
            _cancel: Some(CancelOnDrop { dispatcher: Arc::clone(self), id }),
        }))
    }

    /// Delivers a response part from the agent of `node`. This never waits for the caller, because
    /// the agent's stream also carries other messages.
    pub(crate) fn deliver_part(&self, node: &NodeName, response: QueryResponseV1) {
        let mut table = self.lock();
        // Ignore queries that were cancelled or that were sent to another agent.
        let pending =
            table.pending.get_mut(&response.id).filter(|pending| pending.stream.0 == *node);
        let Some(pending) = pending else { return };
        let mut part = match response.part {
            part if !part.is_sound() => {
                ResponsePart::Failed("it sent an oversized response part".to_owned())
            }
            // Strip control characters, because the text is printed on an operator's terminal.
            ResponsePart::Failed(reason) => {
                ResponsePart::Failed(reason.replace(char::is_control, " "))
            }
            part => part,
        };
        if let ResponsePart::Calls(calls) = &mut part {
            calls.left_out += pending.dropped;
        }
        let is_last = part.is_last();
        match pending.sender.try_send(part) {
            Ok(()) => pending.dropped = 0,
            Err(mpsc::error::TrySendError::Full(ResponsePart::Calls(calls))) => {
                pending.dropped = calls.left_out + calls.calls.len() as u64;
                return;
            }
            // The caller sees the channel close without a final part.
            Err(_) => drop(table.pending.remove(&response.id)),
        }
        if is_last {
            table.pending.remove(&response.id);
        }
    }

    /// Acquires a permit for one more query by `principal`.
    ///
    /// # Errors
    /// `QueryError::Crowded` if that principal, or all principals together, have too many pending
    /// queries.
    pub(crate) fn acquire_permit(
        self: &Arc<Self>, principal: &Principal,
    ) -> Result<QueryPermit, QueryError> {
        let principal = principal.to_string();
        let mut table = self.lock();
        let all: usize = table.permits.values().sum();
        let own = table.permits.get(&principal).copied().unwrap_or(0);
        if own >= QUERIES_EACH_MAX || all >= QUERIES_MAX {
            let text = format!(
                "{own} queries of {principal} are pending, and {all} in total: try again later"
            );
            return Err(QueryError::TooManyPending(text));
        }
        table.permits.insert(principal.clone(), own + 1);
        Ok(QueryPermit { dispatcher: Arc::clone(self), principal })
    }

    fn lock(&self) -> MutexGuard<'_, DispatcherState> {
        self.0.lock().unpoisoned()
    }
}

impl DispatcherState {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

impl QueryChannel {
    /// Returns the next query to send to the agent. Cancel safe.
    pub(crate) async fn next(&mut self) -> ToAgent {
        match self.queries.recv().await {
            Some(query) => query,
            // Unreachable in practice: the dispatcher holds the sender until this channel is
            // dropped.
            None => std::future::pending().await,
        }
    }
}

impl Drop for QueryChannel {
    fn drop(&mut self) {
        let mut table = self.dispatcher.lock();
        table.streams.remove(&self.key);
        table.pending.retain(|_, pending| pending.stream != self.key);
    }
}

impl AgentResponse {
    /// Creates a response whose parts come from another server.
    pub(super) fn from_parts(parts: mpsc::Receiver<ResponsePart>) -> Self {
        Self { parts, _cancel: None }
    }

    /// Returns the next part. Cancel safe.
    pub(crate) async fn next(&mut self) -> ResponsePart {
        let broken = || ResponsePart::Failed("its stream ended".to_owned());
        self.parts.recv().await.unwrap_or_else(broken)
    }

    /// Returns the next part if it has already arrived.
    pub(super) fn try_next(&mut self) -> Option<ResponsePart> {
        self.parts.try_recv().ok()
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        let mut table = self.dispatcher.lock();
        let Some(pending) = table.pending.remove(&self.id) else { return };
        if let Some(agent) = table.streams.get(&pending.stream) {
            // If the queue is full, the query ends by its own timeout.
            let _ = agent.try_send(ToAgent::Unask(CancelQueryV1 { id: self.id }));
        }
    }
}

impl Drop for QueryPermit {
    fn drop(&mut self) {
        let mut table = self.dispatcher.lock();
        match table.permits.get_mut(&self.principal) {
            Some(own) if *own > 1 => *own -= 1,
            _ => drop(table.permits.remove(&self.principal)),
        }
    }
}

#[cfg(test)]
mod tests;
