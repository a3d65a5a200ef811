//! Connects to a member of a cluster while the caller's handshake is held, so that `connect` succeeds
//! only if the member has accepted this very connection.
//!
//! The accepted socket is identified again, and gets the upstream connection only if it is the same
//! service's, for the same destination.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::intercept::Handshake;
use mesh_http::Transport;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::{CallerIdentity, Destination, stream};
use crate::attest::Caller;
use crate::connection::close_signal::CloseSignal;
use crate::connection::handoff::{Accepted, Call};
use crate::connection::tracker::AuthzCheck;
use crate::error::RequestError;
use crate::tcp::patience::UNANSWERED_AFTER;
use crate::worker::Worker;

/// How often an attempt checks that its caller is still there.
const CALLER_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Returns whether `handshake` is to complete, or `None` if that is still open. The connection is
/// served by `worker`. It completes without an attempt if requests, not connections, are routed.
pub(crate) async fn dial_held(
    worker: &Arc<Worker>, handshake: Handshake, destination: Destination,
) -> Option<bool> {
    let Some(source) = identify(worker, handshake) else { return Some(true) };
    let (verdict, decided) = oneshot::channel();
    worker.spawn(dial_and_serve(Arc::clone(worker), handshake, source, destination, verdict));
    decided.await.ok()
}

/// Returns the identity that the caller will have once it is accepted.
fn identify(
    worker: &Worker, Handshake { client, server, .. }: Handshake,
) -> Option<CallerIdentity> {
    let snapshot = worker.load();
    let mut hosted = snapshot.hosted.values();
    let owner = hosted.find(|instance| instance.upstreams.iter().any(|port| port.listen == server));
    if let Some(owner) = owner.filter(|owner| !owner.exclusive) {
        return worker.identity_of_service(&owner.service).ok();
    }
    match worker.shared.callers.connecting_caller(client, server)? {
        Caller::Other { uid } if uid == rustix::process::geteuid().as_raw() => None,
        caller => worker.identity_of_caller(caller, owner.map(|owner| &owner.service)).ok(),
    }
}

async fn dial_and_serve(
    worker: Arc<Worker>, Handshake { client, server, .. }: Handshake, source: CallerIdentity,
    mut destination: Destination, verdict: oneshot::Sender<bool>,
) {
    let routes = worker.wait_for_routes(&destination.service).await;
    if routes.as_ref().ok().is_none_or(|(_, routes)| destination.is_http(&worker, routes)) {
        let _abandoned = verdict.send(true);
        return;
    }
    let Some(attempt) = worker.shared.handoffs.begin_attempt() else { return };
    destination.keep_privilege(&worker, || Some(client));
    let (call, started_at) = (call_of(&source, &destination), Instant::now());
    let is_waiting = || worker.shared.callers.is_connecting(client, server);
    let gives_up = async {
        while is_waiting() && !verdict.is_closed() {
            sleep(CALLER_CHECK_INTERVAL).await;
        }
    };
    let opening = worker.connections.register(AuthzCheck::Opening);
    let patience = (|| false, &opening.close);
    let dialed = tokio::select! {
        dialed = Box::pin(stream::dial(&worker, Ok(source), (destination, false), routes, patience)) => dialed,
        () = gives_up => return,
    };
    drop(opening);
    if let Err(RequestError::Connect(_) | RequestError::NoEndpoint(_)) = dialed.connected {
        dialed.record_refusal(&worker);
        if started_at.elapsed() < UNANSWERED_AFTER {
            let _abandoned = verdict.send(false);
        }
        return;
    }
    if !is_waiting() {
        return;
    }
    // A socket that is reset before it is accepted cannot be identified, and claims nothing.
    let is_reset = async {
        sleep(CALLER_CHECK_INTERVAL).await;
        while worker.shared.callers.has_socket(client, server) {
            sleep(CALLER_CHECK_INTERVAL).await;
        }
    };
    let release = || _ = verdict.send(true);
    let accepted = worker.shared.handoffs.receive(client, call, release, is_reset).await;
    drop(attempt);
    let Some(Accepted { stream, close, open: _open }) = accepted else { return };
    match TcpStream::from_std(stream) {
        Ok(caller) => Box::pin(stream::serve_dialed(&worker, caller, dialed, &close)).await,
        Err(error) => {
            tracing::warn!(%error, "cannot register a connection moved from another worker")
        }
    }
}

/// Lets the task that has connected for `stream` serve it, and returns when that is done. Returns
/// the stream if there is no such task.
pub(super) async fn hand_over(
    worker: &Worker, stream: TcpStream, (source, destination): (&CallerIdentity, &Destination),
    close: &CloseSignal,
) -> Option<TcpStream> {
    let claim = |client: SocketAddr| {
        let client = mesh_net::listeners::canonical(client);
        worker.shared.handoffs.claim(client, &call_of(source, destination))
    };
    let Some(task) = stream.peer_addr().ok().and_then(claim) else { return Some(stream) };
    // Unless the relay finishes, the caller gets a reset.
    stream.abort();
    let (open, ended) = oneshot::channel();
    match task.send(Accepted { stream: stream.into_std().ok()?, close: close.clone(), open }) {
        Ok(()) => ended.await.ok().and(None),
        Err(unwanted) => TcpStream::from_std(unwanted.stream).ok(),
    }
}

fn call_of(source: &CallerIdentity, destination: &Destination) -> Call {
    let Destination { service, instance, port, .. } = destination.clone();
    Call { source: source.id.clone(), service, instance, port }
}
