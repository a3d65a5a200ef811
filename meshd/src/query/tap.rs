//! Merges the completed requests of a service, from all hosts that run it, into one stream of JSON
//! lines.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::channel::{Channel, Sender};
use mesh_core::api::{TapLine, TapTold};
use mesh_core::name::NodeName;
use mesh_core::query::{Part, Question, TapFilter, TappedCalls};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::{QueryRouter, Turn, ask};

/// The number of tap lines buffered for the client.
const LINES_AHEAD: usize = 64;
/// The interval between keep-alives to a tap client.
const SIGN_EVERY: Duration = Duration::from_secs(1);
/// How long a tap client may go without reading.
const UNREAD_MAX: Duration = Duration::from_secs(10);
/// The delay before a tap queries a disconnected agent again.
const TAP_AGAIN: Duration = Duration::from_secs(1);

/// The parameters of one tap.
pub(crate) struct Tap {
    pub(crate) filter: TapFilter,
    pub(crate) nodes: Vec<NodeName>,
    /// How long the tap runs.
    pub(crate) time: Duration,
    /// The caller's query permit, held while the tap runs.
    pub(crate) turn: Turn,
}

/// Starts a tap. It ends when its time is up or the client stops reading.
pub(crate) fn look(router: &Arc<QueryRouter>, tap: Tap) -> Channel<Bytes, Infallible> {
    let (sender, body) = Channel::new(LINES_AHEAD);
    let of_task = Arc::clone(router);
    router.tasks.spawn(async move {
        let stop = of_task.stop.clone();
        let _ = stop.run_until_cancelled(gather(of_task, tap, sender)).await;
    });
    body
}

async fn gather(router: Arc<QueryRouter>, tap: Tap, mut sender: Sender<Bytes, Infallible>) {
    let Tap { filter, nodes, time, turn: _turn } = tap;
    let (to, mut lines) = mpsc::channel(LINES_AHEAD);
    let end = Instant::now() + time;
    // Dropping the set aborts the tasks, which cancels their queries at the agents.
    let mut hosts = JoinSet::new();
    for node in nodes {
        let host = Host { router: Arc::clone(&router), node, to: to.clone() };
        hosts.spawn(host.follow(filter.clone(), end));
    }
    drop(to);
    loop {
        let bytes = match timeout(SIGN_EVERY, lines.recv()).await {
            Ok(Some(line)) => written(&line),
            Ok(None) => return,
            // An empty line is a keep-alive, and also detects a client that has gone away.
            Err(_) => Bytes::from_static(b"\n"),
        };
        if !matches!(timeout(UNREAD_MAX, sender.send_data(bytes)).await, Ok(Ok(()))) {
            return;
        }
    }
}

fn written(line: &TapLine) -> Bytes {
    let mut bytes = serde_json::to_vec(line).unwrap_or_default();
    bytes.push(b'\n');
    bytes.into()
}

/// The tap on one host.
struct Host {
    router: Arc<QueryRouter>,
    node: NodeName,
    to: mpsc::Sender<TapLine>,
}

impl Host {
    /// Relays the host's requests until `end`. If the agent disconnects, the query is repeated
    /// until it is back.
    async fn follow(self, filter: TapFilter, end: Instant) {
        let mut said = None;
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            let question = Question::Tap(filter.clone());
            let why = match ask(&self.router, &self.node, question, left).await {
                Err(why) => why.to_string(),
                Ok(mut answer) => {
                    let mut begun = false;
                    loop {
                        match answer.next().await {
                            Part::Calls(calls) => {
                                if !begun {
                                    (begun, said) = (true, None);
                                    self.tell(TapTold::Begun).await;
                                }
                                self.calls(calls).await;
                            }
                            Part::End => return,
                            Part::Failed(why) => break why,
                            Part::Piece(_) => break "it said what it was not asked".to_owned(),
                        }
                    }
                }
            };
            if said.as_ref() != Some(&why) {
                self.tell(TapTold::Missing(why.clone())).await;
                said = Some(why);
            }
            sleep(TAP_AGAIN).await;
        }
    }

    async fn calls(&self, calls: TappedCalls) {
        let TappedCalls { calls, left_out } = calls;
        for call in calls {
            self.tell(TapTold::Call(Box::new(call))).await;
        }
        if left_out > 0 {
            self.tell(TapTold::LeftOut(left_out)).await;
        }
    }

    async fn tell(&self, told: TapTold) {
        // A failure means that the tap has ended, so this task is about to end too.
        let _ = self.to.send(TapLine { node: self.node.clone(), told }).await;
    }
}
