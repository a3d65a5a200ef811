//! Forwards queries over the Raft port to the server that holds the agent's stream.
//!
//! An RPC on that port has a single response, so response parts are polled. The server that holds
//! the stream keeps the response open for as long as the other server keeps polling.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use mesh_core::name::{NodeName, ServerName};
use mesh_core::query::{AgentQuery, ResponsePart};
use mesh_sys::sync::Unpoisoned;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::{AgentResponse, QueryError, QueryRouter};
use crate::rpc_codec::{decode_rpc, write};

/// The timeout of one RPC to the server that holds a stream. It is longer than that server's wait
/// for a part.
const CALL_MAX: Duration = Duration::from_secs(3);
const MORE_WAIT: Duration = Duration::from_secs(1);
/// The maximum number of parts per RPC: half a megabyte.
const MORE_PARTS: usize = 8;
/// The number of fetched parts buffered for the caller.
const PARTS_AHEAD: usize = 8;
/// A response that another server has stopped fetching is dropped after this long.
const FETCH_IDLE_MAX: Duration = Duration::from_secs(10);

/// The RPC that queries a node's agent, if its stream is on the called server.
const ASK: &str = "ask";
/// The RPC that fetches the next parts of the response.
const MORE: &str = "ask_more";
/// The RPC that cancels the query.
const DONE: &str = "ask_done";

/// The body of the `ASK` RPC. The reply is the ID under which to fetch the response, nothing if the
/// stream is elsewhere, or the reason why the agent was not queried.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ForwardedQuery {
    node: NodeName,
    question: AgentQuery,
    time_ms: u64,
}

/// The responses that are kept for other servers to fetch. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(crate) struct ForwardedResponses(Mutex<ForwardedTable>);

#[derive(Debug, Default)]
struct ForwardedTable {
    last_id: u64,
    responses: BTreeMap<u64, mpsc::Sender<oneshot::Sender<Vec<ResponsePart>>>>,
}

/// Handles the RPC `name` from another server. Returns `None` if it is not a query RPC.
///
/// # Errors
/// Only if `body` is malformed, because an error closes the connection between the servers.
pub(crate) async fn handle_query_rpc(
    router: &Arc<QueryRouter>, name: &str, body: &[u8],
) -> Option<Result<Bytes, String>> {
    match name {
        ASK => Some(decode_rpc(body).and_then(|request| write(&start_forwarded(router, request)))),
        MORE => match decode_rpc(body) {
            Ok(id) => Some(write(&fetch_more(router, id).await)),
            Err(error) => Some(Err(error)),
        },
        DONE => Some(decode_rpc(body).and_then(|id: u64| {
            router.forwarded.lock().responses.remove(&id);
            write(&())
        })),
        _ => None,
    }
}

fn start_forwarded(
    router: &Arc<QueryRouter>, request: ForwardedQuery,
) -> Result<Option<u64>, String> {
    let ForwardedQuery { node, question, time_ms } = request;
    let response = router.dispatcher.send_query(&node, &question, Duration::from_millis(time_ms));
    let response = response.map_err(|error| error.to_string())?;
    Ok(response.map(|response| hold_response(router, response)))
}

/// Keeps `response` until it has been fetched completely or is not polled for a while.
fn hold_response(router: &Arc<QueryRouter>, mut response: AgentResponse) -> u64 {
    let (to, mut fetches) = mpsc::channel::<oneshot::Sender<Vec<ResponsePart>>>(1);
    let id = {
        let mut table = router.forwarded.lock();
        table.last_id += 1;
        let id = table.last_id;
        table.responses.insert(id, to);
        id
    };
    let task_router = Arc::clone(router);
    router.tasks.spawn(async move {
        let serve_fetches = async {
            while let Ok(Some(to)) = timeout(FETCH_IDLE_MAX, fetches.recv()).await {
                let parts = next_parts(&mut response).await;
                let is_complete = parts.last().is_some_and(ResponsePart::is_last);
                if to.send(parts).is_err() || is_complete {
                    return;
                }
            }
        };
        // On shutdown, a pending fetch learns that no more parts will come.
        let _ = task_router.stop.run_until_cancelled(serve_fetches).await;
        task_router.forwarded.lock().responses.remove(&id);
    });
    id
}

/// Returns the parts that have arrived, or waits for the next one. Returns none if nothing arrives
/// in time.
async fn next_parts(response: &mut AgentResponse) -> Vec<ResponsePart> {
    let Ok(first) = timeout(MORE_WAIT, response.next()).await else { return Vec::new() };
    let mut parts = vec![first];
    while parts.len() < MORE_PARTS
        && !parts.last().is_some_and(ResponsePart::is_last)
        && let Some(part) = response.try_next()
    {
        parts.push(part);
    }
    parts
}

async fn fetch_more(router: &QueryRouter, id: u64) -> Vec<ResponsePart> {
    let gone = || vec![ResponsePart::Failed("its stream ended".to_owned())];
    let Some(response) = router.forwarded.lock().responses.get(&id).cloned() else { return gone() };
    let (to, parts) = oneshot::channel();
    match response.send(to).await {
        Ok(()) => parts.await.unwrap_or_else(|_| gone()),
        Err(_) => gone(),
    }
}

/// Sends the query to all other servers concurrently, to find the one that holds the agent's
/// stream.
///
/// # Errors
/// `QueryError::Unreachable` if none does, or `QueryError::Crowded`.
pub(super) async fn forward_query(
    router: &Arc<QueryRouter>, node: &NodeName, question: AgentQuery, time_limit: Duration,
) -> Result<AgentResponse, QueryError> {
    let time_ms = u64::try_from(time_limit.as_millis()).unwrap_or(u64::MAX);
    let request = ForwardedQuery { node: node.clone(), question, time_ms };
    let body = write(&request).map_err(QueryError::Failed)?;
    let state = router.node.state();
    let others = state.servers.keys().filter(|name| **name != *router.node.name());
    let calls = others.map(async |name| (name, call(router, name, ASK, body.clone()).await));
    let mut calls: FuturesUnordered<_> = calls.collect();
    let mut unreachable = Vec::new();
    while let Some((name, found)) = calls.next().await {
        match found {
            Ok(Ok(Some(id))) => return Ok(fetch(router, name.clone(), id)),
            Ok(Ok(None)) => {}
            Ok(Err(error)) => return Err(QueryError::TooManyPending(error)),
            Err(error) => {
                tracing::debug!(server = %name, why = error, "cannot forward a query to a server");
                unreachable.push(name.clone());
            }
        }
    }
    Err(QueryError::Unreachable(unreachable))
}

/// Polls the response parts from the server that holds them, for as long as the caller is waiting.
fn fetch(router: &Arc<QueryRouter>, holder: ServerName, id: u64) -> AgentResponse {
    let (sender, parts) = mpsc::channel(PARTS_AHEAD);
    let task_router = Arc::clone(router);
    router.tasks.spawn(async move {
        let router = task_router;
        let Ok(body) = write(&id) else { return };
        // Cancellation may lose parts, but only when no caller is waiting for them.
        let is_complete = tokio::select! {
            is_complete = relay_parts(&router, &holder, &body, &sender) => is_complete,
            () = sender.closed() => false,
            () = router.stop.cancelled() => true,
        };
        if !is_complete {
            // If this RPC is lost, the other server drops the response after its idle timeout.
            let _: Result<(), String> = call(&router, &holder, DONE, body).await;
        }
    });
    AgentResponse::from_parts(parts)
}

/// Relays parts to `sender`. Returns true if the response is complete, and false if the caller went
/// away.
async fn relay_parts(
    router: &QueryRouter, holder: &ServerName, body: &Bytes, sender: &mpsc::Sender<ResponsePart>,
) -> bool {
    loop {
        let parts = call(router, holder, MORE, body.clone()).await;
        let failed = |reason| {
            vec![ResponsePart::Failed(format!("server {holder} is unreachable: {reason}"))]
        };
        for part in parts.unwrap_or_else(failed) {
            let is_last = part.is_last();
            if sender.send(part).await.is_err() || is_last {
                return is_last;
            }
        }
    }
}

async fn call<T: DeserializeOwned>(
    router: &QueryRouter, server: &ServerName, name: &str, body: Bytes,
) -> Result<T, String> {
    let response = router.node.call(server, name, body, CALL_MAX).await;
    decode_rpc(&response.map_err(|error| error.to_string())?)
}

impl ForwardedResponses {
    fn lock(&self) -> MutexGuard<'_, ForwardedTable> {
        self.0.lock().unpoisoned()
    }
}
