//! Handles remote queries from operators. Servers forward the queries and relay the responses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::HostSockets;
use mesh_core::limits::{
    ANSWER_BYTES_MAX, ANSWER_PIECE_BYTES_MAX, QUESTIONS_PER_NODE_MAX, TAP_SECONDS_MAX,
};
use mesh_core::name::InstanceId;
use mesh_core::query::{AgentQuery, QueryResponseV1, QueryV1, ResponsePart, TapFilter};
use mesh_net::report::Files;
use mesh_net::telemetry::Chain;
use mesh_proxy::Viewer;
use mesh_proxy::attest::SocketLister;
use serde::Serialize;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout};

use super::recording::RecordingUploader;
use crate::admin::Admin;
use crate::registry::{HostCommand, OutOfServiceChange};

/// Maximum number of queued response parts, so that other stream messages can interleave.
const PARTS_WAIT: usize = 4;

/// How often a tap sends the requests that completed.
const TAP_EVERY: Duration = Duration::from_millis(100);

/// How much longer than the requester's deadline a query may run.
const GRACE: Duration = Duration::from_secs(1);

/// The state from which queries are served.
pub(crate) struct QueryContext {
    pub(crate) adoption: Arc<crate::adoption::Adoption>,
    pub(crate) old_processes: Arc<crate::hot_restart::OldProcesses>,
    pub(crate) usage: Arc<crate::usage::HostUsage>,
    pub(crate) admin: Arc<Admin>,
    pub(crate) viewer: Viewer,
    pub(crate) recording: Arc<RecordingUploader>,
    /// The agent's settings, formatted for display.
    pub(crate) settings: String,
    /// Changes the host's instances.
    pub(crate) commands: mpsc::Sender<HostCommand>,
}

/// The in-flight queries of one stream. They are cancelled when the stream ends. State kind:
/// *ephemeral*.
pub(super) struct ActiveQueries {
    context: Arc<QueryContext>,
    tasks: JoinSet<()>,
    in_flight: BTreeMap<u64, AbortHandle>,
    parts: mpsc::Receiver<QueryResponseV1>,
    parts_tx: mpsc::Sender<QueryResponseV1>,
}

/// The response to `AgentQuery::Sockets`. Servers keep `adoption` from their clients.
#[derive(Serialize)]
struct SocketsResponse {
    #[serde(flatten)]
    sockets: HostSockets,
    #[serde(skip_serializing_if = "Option::is_none")]
    adoption: Option<mesh_core::adoption::AdoptionReport>,
}

/// Sends the response to one query.
struct QueryResponder {
    id: u64,
    parts_tx: mpsc::Sender<QueryResponseV1>,
}

impl ActiveQueries {
    pub(super) fn new(context: Arc<QueryContext>) -> Self {
        let (parts_tx, parts) = mpsc::channel(PARTS_WAIT);
        Self { context, tasks: JoinSet::new(), in_flight: BTreeMap::new(), parts, parts_tx }
    }

    /// Starts handling a query in a background task.
    pub(super) fn start_query(&mut self, query: QueryV1) {
        let QueryV1 { id, question, time_ms } = query;
        if self.in_flight.len() >= QUESTIONS_PER_NODE_MAX {
            let reason = format!(
                "the agent is already handling {QUESTIONS_PER_NODE_MAX} queries; try again later"
            );
            // If the channel is full too, the requester gets no response.
            let _ =
                self.parts_tx.try_send(QueryResponseV1 { id, part: ResponsePart::Failed(reason) });
            return;
        }
        let responder = QueryResponder { id, parts_tx: self.parts_tx.clone() };
        let limit = Duration::from_millis(time_ms).min(Duration::from_secs(TAP_SECONDS_MAX));
        let context = Arc::clone(&self.context);
        let handle = self.tasks.spawn(async move {
            // The requester has given up by the time this expires.
            let _ = timeout(limit + GRACE, context.handle_query(question, limit, &responder)).await;
        });
        self.in_flight.insert(id, handle);
    }

    /// Cancels a query whose requester is no longer waiting.
    pub(super) fn cancel_query(&mut self, id: u64) {
        if let Some(handle) = self.in_flight.remove(&id) {
            handle.abort();
        }
    }

    /// Returns the next part of any response. Cancel safe.
    pub(super) async fn next(&mut self) -> QueryResponseV1 {
        loop {
            // Both branches are cancel safe.
            tokio::select! {
                Some(response) = self.parts.recv() => return response,
                Some(_) = self.tasks.join_next() => {
                    self.in_flight.retain(|_, handle| !handle.is_finished());
                }
            }
        }
    }
}

impl QueryContext {
    async fn handle_query(
        &self, question: AgentQuery, limit: Duration, responder: &QueryResponder,
    ) {
        match question {
            AgentQuery::Proxy => responder.send_json(&self.viewer.view()).await,
            AgentQuery::Sockets => match tokio::task::spawn_blocking(sockets).await {
                Ok(Ok(sockets)) => {
                    let adoption = self.adoption.report(&self.viewer, &self.old_processes).await;
                    responder.send_json(&SocketsResponse { sockets, adoption }).await;
                }
                Ok(Err(reason)) => responder.send_part(ResponsePart::Failed(reason)).await,
                // The task panicked, which is already logged.
                Err(_) => {}
            },
            AgentQuery::Report => responder.send_json(&self.report().report()).await,
            AgentQuery::Slow(filter) => responder.send_json(&self.viewer.slow(&filter)).await,
            AgentQuery::SyncRecording(watches) => {
                let failure =
                    self.recording.sync(watches).await.err().map(|error| error.to_string());
                responder.send_part(failure.map_or(ResponsePart::End, ResponsePart::Failed)).await;
            }
            AgentQuery::UsageChain(chain) => match self.usage.read_chain(chain).await {
                Ok(stored) => responder.send_json(&stored).await,
                Err(error) => responder.send_part(ResponsePart::Failed(error.to_string())).await,
            },
            AgentQuery::Tap(filter) => self.tap(filter, limit, responder).await,
            AgentQuery::Maintenance { instance, reason } => {
                match self.set_maintenance(instance, reason).await {
                    Ok(instances) => responder.send_json(&instances).await,
                    Err(error) => responder.send_part(ResponsePart::Failed(error)).await,
                }
            }
        }
    }

    /// Does what `mesh service maintenance` does on this host. Returns the affected instances.
    async fn set_maintenance(
        &self, name: InstanceId, reason: Option<String>,
    ) -> Result<Vec<InstanceId>, String> {
        tracing::info!(instance = %name, reason = reason.as_deref(), "an admin changes maintenance through the API");
        let (change, (reply, replied)) =
            (OutOfServiceChange::Maintenance(reason), oneshot::channel());
        let stopping = || "the agent is stopping".to_owned();
        let command = HostCommand::Change { name, change, reply };
        self.commands.send(command).await.map_err(|_| stopping())?;
        replied.await.map_err(|_| stopping())?
    }

    /// Collects the files for a debug bundle.
    fn report(&self) -> Files {
        let mut files = Files::new(env!("CARGO_PKG_VERSION"));
        files.text("settings.txt", &self.settings);
        files.json("status.json", &self.admin.status_registry.status());
        files.json("config.json", &*self.admin.config_store.load());
        files.json("proxy.json", &self.viewer.view());
        let metrics = self
            .admin
            .render_metrics("application/openmetrics-text")
            .map(|page| page.body)
            .unwrap_or_default();
        files.text("metrics.txt", &String::from_utf8_lossy(&metrics));
        files
    }

    /// Streams tapped requests until `limit` has elapsed.
    async fn tap(&self, filter: TapFilter, limit: Duration, responder: &QueryResponder) {
        let (tap, end) = (self.viewer.taps().open(filter), Instant::now() + limit);
        // The first, empty message confirms that the tap is active.
        responder.send_part(ResponsePart::Calls(tap.take())).await;
        while Instant::now() < end {
            tokio::time::sleep(TAP_EVERY).await;
            let captured = tap.take();
            if !captured.calls.is_empty() {
                responder.send_part(ResponsePart::Calls(captured)).await;
            }
        }
        responder.send_part(ResponsePart::End).await;
    }
}

/// Lists the host's sockets. Blocks the thread.
fn sockets() -> Result<HostSockets, String> {
    let listed = SocketLister::open().and_then(|mut sockets| sockets.all());
    listed.map_err(|error| Chain(&error).to_string())
}

impl QueryResponder {
    async fn send_part(&self, part: ResponsePart) {
        // A failure means that the stream has ended, which also aborts this task.
        let _ = self.parts_tx.send(QueryResponseV1 { id: self.id, part }).await;
    }

    /// Sends `value` as JSON, in chunks.
    async fn send_json(&self, value: &impl Serialize) {
        let bytes = match serde_json::to_vec(value) {
            Ok(bytes) if bytes.len() <= ANSWER_BYTES_MAX => bytes,
            Ok(bytes) => {
                let found = bytes.len();
                let error =
                    format!("the response has {found} bytes, expected at most {ANSWER_BYTES_MAX}");
                return self.send_part(ResponsePart::Failed(error)).await;
            }
            Err(error) => return self.send_part(ResponsePart::Failed(error.to_string())).await,
        };
        for chunk in bytes.chunks(ANSWER_PIECE_BYTES_MAX) {
            self.send_part(ResponsePart::Piece(chunk.to_vec())).await;
        }
        self.send_part(ResponsePart::End).await;
    }
}
