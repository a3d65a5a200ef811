//! Merges the completed requests of a service, from all hosts that run it, into one stream of JSON
//! lines.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::channel::{Channel, Sender};
use mesh_core::api::{TapEvent, TapLine};
use mesh_core::name::NodeName;
use mesh_core::query::{AgentQuery, ResponsePart, TapFilter, TappedCalls};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::{QueryPermit, QueryRouter, query_agent};

/// The number of tap lines buffered for the client.
const LINES_AHEAD: usize = 64;
/// The interval between keep-alives to a tap client.
const TAP_KEEP_ALIVE_EVERY: Duration = Duration::from_secs(1);
/// How long a tap client may go without reading.
const UNREAD_MAX: Duration = Duration::from_secs(10);
/// The delay before a tap queries a disconnected agent again.
const TAP_RETRY_AFTER: Duration = Duration::from_secs(1);

/// The parameters of one tap.
pub(crate) struct Tap {
    pub(crate) filter: TapFilter,
    pub(crate) nodes: Vec<NodeName>,
    /// How long the tap runs.
    pub(crate) duration: Duration,
    /// The caller's query permit, held while the tap runs.
    pub(crate) permit: QueryPermit,
}

/// Starts a tap. It ends when its time is up or the client stops reading.
pub(crate) fn start_tap(router: &Arc<QueryRouter>, tap: Tap) -> Channel<Bytes, Infallible> {
    let (sender, body) = Channel::new(LINES_AHEAD);
    let task_router = Arc::clone(router);
    router.tasks.spawn(async move {
        let stop = task_router.stop.clone();
        let _ = stop.run_until_cancelled(merge_hosts(task_router, tap, sender)).await;
    });
    body
}

async fn merge_hosts(router: Arc<QueryRouter>, tap: Tap, mut sender: Sender<Bytes, Infallible>) {
    let Tap { filter, nodes, duration, permit: _permit } = tap;
    let (lines_tx, mut lines) = mpsc::channel(LINES_AHEAD);
    let deadline = Instant::now() + duration;
    // Dropping the set aborts the tasks, which cancels their queries at the agents.
    let mut hosts = JoinSet::new();
    for node in nodes {
        let host = HostTap { router: Arc::clone(&router), node, lines_tx: lines_tx.clone() };
        hosts.spawn(host.follow(filter.clone(), deadline));
    }
    drop(lines_tx);
    loop {
        let bytes = match timeout(TAP_KEEP_ALIVE_EVERY, lines.recv()).await {
            Ok(Some(line)) => encode_line(&line),
            Ok(None) => return,
            // An empty line is a keep-alive, and also detects a client that has gone away.
            Err(_) => Bytes::from_static(b"\n"),
        };
        if !matches!(timeout(UNREAD_MAX, sender.send_data(bytes)).await, Ok(Ok(()))) {
            return;
        }
    }
}

fn encode_line(line: &TapLine) -> Bytes {
    let mut bytes = serde_json::to_vec(line).unwrap_or_default();
    bytes.push(b'\n');
    bytes.into()
}

/// The tap on one host.
struct HostTap {
    router: Arc<QueryRouter>,
    node: NodeName,
    lines_tx: mpsc::Sender<TapLine>,
}

impl HostTap {
    /// Relays the host's requests until `deadline`. If the agent disconnects, the query is repeated
    /// until it is back.
    async fn follow(self, filter: TapFilter, deadline: Instant) {
        let mut last_error = None;
        while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
            let query = AgentQuery::Tap(filter.clone());
            let error = match query_agent(&self.router, &self.node, query, remaining).await {
                Err(error) => error.to_string(),
                Ok(mut response) => {
                    let mut begun = false;
                    loop {
                        match response.next().await {
                            ResponsePart::Calls(calls) => {
                                if !begun {
                                    (begun, last_error) = (true, None);
                                    self.emit(TapEvent::Begun).await;
                                }
                                self.emit_calls(calls).await;
                            }
                            ResponsePart::End => return,
                            ResponsePart::Failed(error) => break error,
                            ResponsePart::Piece(_) => {
                                break "it sent an unexpected response".to_owned();
                            }
                        }
                    }
                }
            };
            if last_error.as_ref() != Some(&error) {
                self.emit(TapEvent::Missing(error.clone())).await;
                last_error = Some(error);
            }
            sleep(TAP_RETRY_AFTER).await;
        }
    }

    async fn emit_calls(&self, calls: TappedCalls) {
        let TappedCalls { calls, left_out } = calls;
        for call in calls {
            self.emit(TapEvent::Call(Box::new(call))).await;
        }
        if left_out > 0 {
            self.emit(TapEvent::LeftOut(left_out)).await;
        }
    }

    async fn emit(&self, event: TapEvent) {
        // A failure means that the tap has ended, so this task is about to end too.
        let _ = self.lines_tx.send(TapLine { node: self.node.clone(), told: event }).await;
    }
}
