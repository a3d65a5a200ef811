//! Questions to agents whose streams other servers hold, over the Raft port.
//!
//! There a call has one answer, so that parts are fetched: the server that holds the stream keeps an
//! answer for another one for as long as that goes on asking for more.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use mesh_core::name::{NodeName, ServerName};
use mesh_core::query::{Part, Question};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::{Answer, NoAnswer, QueryRouter};
use crate::rpc_codec::{read, write};

/// For one call to the server that holds a stream, longer than that waits for a part ...
const CALL_MAX: Duration = Duration::from_secs(3);
const MORE_WAIT: Duration = Duration::from_secs(1);
/// ... and the parts that it gives: half a megabyte.
const MORE_PARTS: usize = 8;
/// Parts that were fetched and wait for who asked.
const PARTS_AHEAD: usize = 8;
/// An answer that another server fetches no more goes after this.
const REST_MAX: Duration = Duration::from_secs(10);

/// Asks the agent of a node, if its stream is there.
const ASK: &str = "ask";
/// Fetches the next parts of the answer.
const MORE: &str = "ask_more";
/// Nobody fetches it any more.
const DONE: &str = "ask_done";

/// See [`ASK`]. Answered by the number to fetch the answer by, nothing if the stream is elsewhere, or
/// why the agent is not asked.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Asked {
    node: NodeName,
    question: Question,
    time_ms: u64,
}

/// Answers that are kept for other servers. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(crate) struct Held(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    last: u64,
    answers: BTreeMap<u64, mpsc::Sender<oneshot::Sender<Vec<Part>>>>,
}

/// Answers another server's call `name`, if it is one of these.
///
/// # Errors
/// What is wrong with `body`: nothing else, for an error costs the connection between the servers.
pub(crate) async fn answer(
    router: &Arc<QueryRouter>, name: &str, body: &[u8],
) -> Option<Result<Bytes, String>> {
    match name {
        ASK => Some(read(body).and_then(|asked| write(&begin(router, asked)))),
        MORE => match read(body) {
            Ok(id) => Some(write(&more(router, id).await)),
            Err(why) => Some(Err(why)),
        },
        DONE => Some(read(body).and_then(|id: u64| {
            router.forwarded.lock().answers.remove(&id);
            write(&())
        })),
        _ => None,
    }
}

fn begin(router: &Arc<QueryRouter>, asked: Asked) -> Result<Option<u64>, String> {
    let Asked { node, question, time_ms } = asked;
    let answer = router.dispatcher.ask(&node, &question, Duration::from_millis(time_ms));
    let answer = answer.map_err(|why| why.to_string())?;
    Ok(answer.map(|answer| keep(router, answer)))
}

/// Keeps `answer` until it is fetched, or nobody fetches it for a while.
fn keep(router: &Arc<QueryRouter>, mut answer: Answer) -> u64 {
    let (to, mut asks) = mpsc::channel::<oneshot::Sender<Vec<Part>>>(1);
    let id = {
        let mut held = router.forwarded.lock();
        held.last += 1;
        let id = held.last;
        held.answers.insert(id, to);
        id
    };
    let of_task = Arc::clone(router);
    router.tasks.spawn(async move {
        let hand_out = async {
            while let Ok(Some(to)) = timeout(REST_MAX, asks.recv()).await {
                let parts = some(&mut answer).await;
                let is_over = parts.last().is_some_and(Part::is_last);
                if to.send(parts).is_err() || is_over {
                    return;
                }
            }
        };
        // Who waits for more hears that there is none.
        let _ = of_task.stop.run_until_cancelled(hand_out).await;
        of_task.forwarded.lock().answers.remove(&id);
    });
    id
}

/// The parts that are there, or the next one; none if there is none for a while.
async fn some(answer: &mut Answer) -> Vec<Part> {
    let Ok(first) = timeout(MORE_WAIT, answer.next()).await else { return Vec::new() };
    let mut parts = vec![first];
    while parts.len() < MORE_PARTS
        && !parts.last().is_some_and(Part::is_last)
        && let Some(part) = answer.at_hand()
    {
        parts.push(part);
    }
    parts
}

async fn more(router: &QueryRouter, id: u64) -> Vec<Part> {
    let gone = || vec![Part::Failed("its stream ended".to_owned())];
    let Some(answer) = router.forwarded.lock().answers.get(&id).cloned() else { return gone() };
    let (to, parts) = oneshot::channel();
    match answer.send(to).await {
        Ok(()) => parts.await.unwrap_or_else(|_| gone()),
        Err(_) => gone(),
    }
}

/// Asks all other servers at once whether they have the agent's stream.
///
/// # Errors
/// [`NoAnswer::Away`] if none has, [`NoAnswer::Crowded`].
pub(super) async fn ask(
    router: &Arc<QueryRouter>, node: &NodeName, question: Question, time: Duration,
) -> Result<Answer, NoAnswer> {
    let time_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let asked = Asked { node: node.clone(), question, time_ms };
    let body = write(&asked).map_err(NoAnswer::Failed)?;
    let state = router.node.state();
    let others = state.servers.keys().filter(|name| **name != *router.node.name());
    let calls = others.map(async |name| (name, call(router, name, ASK, body.clone()).await));
    let mut calls: FuturesUnordered<_> = calls.collect();
    let mut unheard = Vec::new();
    while let Some((name, found)) = calls.next().await {
        match found {
            Ok(Ok(Some(id))) => return Ok(fetch(router, name.clone(), id)),
            Ok(Ok(None)) => {}
            Ok(Err(why)) => return Err(NoAnswer::Crowded(why)),
            Err(why) => {
                tracing::debug!(server = %name, why, "it does not say whose streams it has");
                unheard.push(name.clone());
            }
        }
    }
    Err(NoAnswer::Away(unheard))
}

/// Has the parts of an answer come from the server that keeps it, for as long as somebody waits.
fn fetch(router: &Arc<QueryRouter>, holder: ServerName, id: u64) -> Answer {
    let (to, parts) = mpsc::channel(PARTS_AHEAD);
    let of_task = Arc::clone(router);
    router.tasks.spawn(async move {
        let router = of_task;
        let Ok(body) = write(&id) else { return };
        // Cancel safe enough: what is lost nobody waits for.
        let is_over = tokio::select! {
            is_over = pump(&router, &holder, &body, &to) => is_over,
            () = to.closed() => false,
            () = router.stop.cancelled() => true,
        };
        if !is_over {
            // if this is lost it ends by itself
            let _: Result<(), String> = call(&router, &holder, DONE, body).await;
        }
    });
    Answer::of(parts)
}

/// Whether there is no more to fetch; if not, nobody wants it.
async fn pump(
    router: &QueryRouter, holder: &ServerName, body: &Bytes, to: &mpsc::Sender<Part>,
) -> bool {
    loop {
        let parts = call(router, holder, MORE, body.clone()).await;
        let failed = |why| vec![Part::Failed(format!("server {holder} is lost: {why}"))];
        for part in parts.unwrap_or_else(failed) {
            let is_last = part.is_last();
            if to.send(part).await.is_err() || is_last {
                return is_last;
            }
        }
    }
}

async fn call<T: DeserializeOwned>(
    router: &QueryRouter, to: &ServerName, name: &str, body: Bytes,
) -> Result<T, String> {
    let answer = router.node.call(to, name, body, CALL_MAX).await;
    read(&answer.map_err(|error| error.to_string())?)
}

impl Held {
    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
