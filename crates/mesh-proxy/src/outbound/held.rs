//! Connects to a clustered or transparent service while the caller's handshake is held, so that
//! `connect` succeeds only if an instance has accepted this very connection.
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

use super::stream::{self, Dialed};
use super::{CallerIdentity, Destination};
use crate::attest::Caller;
use crate::connection::close_signal::CloseSignal;
use crate::connection::handoff::{Accepted, Call};
use crate::connection::tracker::AuthzCheck;
use crate::error::RequestError;
use crate::tcp::patience::UNANSWERED_AFTER;
use crate::worker::Worker;

/// How often an attempt checks that its caller is still there.
const CALLER_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A `connect` that is given up after this time counts as failed.
pub(crate) const PATIENCE_MIN: Duration = Duration::from_secs(1);

/// How long the caller of a transparent service waits for an agent that does not listen. The
/// application behind that agent may well be up, while the agent restarts.
pub(crate) const AGENT_WAIT: Duration = Duration::from_secs(5);
const AGENT_RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A host that has not answered within this time is silent. The kernel finds out in 3 s that a
/// neighbor is unreachable.
pub(crate) const SILENT_AFTER: Duration = Duration::from_secs(4);

/// Returns whether `handshake` is to complete, or `None` if that is still open. The connection is
/// served by `worker`. It completes without an attempt if requests, not connections, are routed.
pub(crate) async fn dial_held(
    worker: &Arc<Worker>, handshake: Handshake, destination: Destination,
) -> Option<bool> {
    let config = &worker.shared.config;
    let is_transparent =
        config.read_service(&destination.service, |settings| settings.is_transparent());
    let Some((source, user)) = identify(worker, handshake, &destination) else { return Some(true) };
    match &source {
        Ok(_) => {}
        // Its certificate is on the way.
        Err(RequestError::NoIdentity(_)) if is_transparent => return None,
        // The accepted socket may still be identified.
        Err(RequestError::CallerUnknown(_)) => return Some(true),
        Err(_) if is_transparent => {}
        Err(_) => return Some(true),
    }
    let (verdict, decided) = oneshot::channel();
    let call = HeldCall { handshake, source, user, destination, is_transparent };
    worker.spawn(dial_and_serve(Arc::clone(worker), call, verdict));
    decided.await.ok()
}

/// A connection whose handshake is held.
struct HeldCall {
    handshake: Handshake,
    source: Result<CallerIdentity, RequestError>,
    /// The user of a caller that is no service.
    user: Option<u32>,
    destination: Destination,
    is_transparent: bool,
}

/// Returns the identity that the caller will have once it is accepted, and its user if it is no
/// service.
fn identify(
    worker: &Worker, Handshake { client, server, .. }: Handshake, destination: &Destination,
) -> Option<(Result<CallerIdentity, RequestError>, Option<u32>)> {
    let snapshot = worker.load();
    let mut hosted = snapshot.hosted.values();
    let owner = hosted.find(|instance| instance.upstreams.iter().any(|port| port.listen == server));
    if let Some(owner) = owner.filter(|owner| !owner.exclusive) {
        return Some((worker.identity_of_service(&owner.service), None));
    }
    let caller = worker.shared.callers.connecting_caller(client, server)?;
    let user = if let Caller::Other { uid } = caller { Some(uid) } else { None };
    let source = match owner {
        Some(owner) => worker.identity_of_caller(caller, Some(&owner.service)),
        None => worker.identity_towards(caller, destination),
    };
    (user != Some(rustix::process::geteuid().as_raw())).then_some((source, user))
}

async fn dial_and_serve(worker: Arc<Worker>, mut held: HeldCall, verdict: oneshot::Sender<bool>) {
    let Handshake { client, server, .. } = held.handshake;
    let routes = worker.wait_for_routes(&held.destination.service).await;
    if routes.ok().is_none_or(|(_, routes)| held.destination.is_http(&worker, &routes)) {
        let _abandoned = verdict.send(true);
        return;
    }
    let Some(attempt) = worker.shared.handoffs.begin_attempt() else { return };
    held.destination.keep_source_port(&worker, || Some(client));
    let is_waiting = || worker.shared.callers.is_connecting(client, server);
    let gives_up = async {
        loop {
            sleep(CALLER_CHECK_INTERVAL).await;
            if !is_waiting() || verdict.is_closed() {
                return;
            }
        }
    };
    let started_at = Instant::now();
    let (dialed, waited) = tokio::select! {
        dialed = Box::pin(dial(&worker, &held)) => dialed,
        () = gives_up => {
            // A caller that leaves sooner may only have been probing.
            if started_at.elapsed() >= PATIENCE_MIN && !is_waiting() {
                let service = &held.destination.service;
                stream::record_abandoned(&worker, &held.source, service, started_at);
            }
            return;
        }
    };
    if let Some(is_refused) = held.refusal(&worker, &dialed, waited) {
        let _abandoned = is_refused.then(|| verdict.send(false));
        return;
    }
    let (Ok(source), true) = (&held.source, is_waiting()) else { return };
    // A socket that is reset before it is accepted cannot be identified, and claims nothing.
    let is_reset = async {
        sleep(CALLER_CHECK_INTERVAL).await;
        while worker.shared.callers.has_socket(client, server) {
            sleep(CALLER_CHECK_INTERVAL).await;
        }
    };
    let (call, release) = (call_of(source, &held.destination), || _ = verdict.send(true));
    let accepted = worker.shared.handoffs.receive(client, call, release, is_reset).await;
    drop((attempt, held));
    let Some(Accepted { stream, close, open: _open }) = accepted else { return };
    match TcpStream::from_std(stream) {
        Ok(caller) => Box::pin(stream::serve_dialed(&worker, caller, dialed, &close)).await,
        Err(error) => {
            tracing::warn!(%error, "cannot register a connection moved from another worker")
        }
    }
}

/// Connects for `held`, and returns the result with the time that its last attempt took.
async fn dial(worker: &Arc<Worker>, held: &HeldCall) -> (Box<Dialed>, Duration) {
    let (opening, started_at) = (worker.connections.register(AuthzCheck::Opening), Instant::now());
    loop {
        let routes = worker.wait_for_routes(&held.destination.service).await;
        let (destination, patience) =
            ((held.destination.clone(), false), (|| false, &opening.close));
        let attempted_at = Instant::now();
        let dialed = stream::dial(worker, held.source.clone(), destination, routes, patience).await;
        if !(held.is_transparent && dialed.is_unanswered()) || started_at.elapsed() >= AGENT_WAIT {
            return (dialed, attempted_at.elapsed());
        }
        sleep(AGENT_RETRY_PAUSE).await;
    }
}

impl HeldCall {
    /// Returns `None` if the handshake is to complete. Otherwise records the failure, and returns
    /// whether the caller is refused, instead of waiting for a silent host.
    fn refusal(&self, worker: &Worker, dialed: &Dialed, waited: Duration) -> Option<bool> {
        let error = dialed.connected.as_ref().err()?;
        let is_unreachable =
            matches!(error, RequestError::Connect(_) | RequestError::NoEndpoint(_));
        if !self.is_transparent && !is_unreachable {
            return None;
        }
        dialed.record_refusal(worker);
        if self.is_transparent && dialed.is_unanswered() && waited < SILENT_AFTER {
            worker.report_foreign_holder(&self.destination);
        }
        if let (RequestError::Denied { .. }, Some(_)) = (error, self.user) {
            worker.shared.callers.record_refusal(self.user, error.to_string());
        }
        Some(match self.is_transparent {
            true => !dialed.is_unanswered() || waited < SILENT_AFTER,
            false => waited < UNANSWERED_AFTER,
        })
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
    let Destination { service, instance, path, port, .. } = destination.clone();
    Call { source: source.id.clone(), service, instance, path, port }
}
