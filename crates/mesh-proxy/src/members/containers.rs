//! Decides on the handshakes of containers that dial a neighbor's address, so that `connect` fails
//! while the neighbor's port is closed.
//!
//! The container helper holds each handshake for as long as one session lasts. Without a session,
//! handshakes complete at once. Only a port that is known to be closed refuses a caller.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use mesh_core::api::Condition;
use mesh_core::intercept::{Handshake, HelperEvent, HelperRequest};
use mesh_core::remedy;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::addresses::candidates;
use super::probe::{HOLD_MAX, is_any_open};
use super::{DecisionQueues, RETRY_PAUSE};
use crate::container_sockets;
use crate::listener::container::{ContainerCaller, ContainerListeners, LocalAddress};
use crate::listener::neighbor::{self, NeighborChoice};
use crate::outbound::Destination;
use crate::outbound::held::{AGENT_WAIT, SILENT_AFTER};
use crate::state::firewall::HelperSession;
use crate::worker::Worker;

/// The pause before a silent host is asked again.
const ASK_PAUSE: Duration = Duration::from_millis(200);
/// The pause after the helper has failed to set up its queue, which runs programs.
const FAULT_PAUSE: Duration = Duration::from_secs(10);

impl ContainerListeners {
    /// Decides on the handshakes of `caller`, until the proxy closes or the returned token is
    /// cancelled.
    pub fn hold_handshakes(&self, caller: Arc<dyn ContainerCaller>) -> CancellationToken {
        let worker = self.next_worker();
        let stop = worker.shared.closing.child_token();
        let (own, is_stopped) = (Arc::clone(worker), stop.clone());
        worker.spawn(async move {
            let sessions = async {
                loop {
                    // The follower of the helper's list reports a helper that is away.
                    let _ended = run_session(&own, &*caller).await;
                    sleep(RETRY_PAUSE).await;
                }
            };
            is_stopped.run_until_cancelled(sessions).await;
        });
        stop
    }
}

async fn run_session(worker: &Worker, caller: &dyn ContainerCaller) -> io::Result<()> {
    let request = json!({ "op": "handshakes", "key": caller.key() });
    let mut session = HelperSession::new(container_sockets::send(&request).await?);
    let (mut decisions, mut queues) = (FuturesUnordered::new(), DecisionQueues::default());
    loop {
        // Cancel safe: no branch consumes anything that it does not return.
        tokio::select! {
            event = session.next_event() => match event? {
                HelperEvent::Held(held) => {
                    decisions.push(queues.in_turn(held.server, decide(worker, caller, held)));
                }
                HelperEvent::Done(Err(error)) => {
                    report(worker, &error);
                    sleep(FAULT_PAUSE).await;
                }
                _ => {}
            },
            Some(verdict) = decisions.next() => session.send(&verdict).await?,
        }
    }
}

fn report(worker: &Worker, error: &str) {
    let message = format!(
        "`connect` between containers succeeds there for a moment after a port has closed, because \
         the container helper cannot hold handshakes: {error}"
    );
    let fix = remedy::queue_handshakes().into();
    let fault = Condition::warning("handshakes_not_held", None, message, fix).about("containers");
    worker.shared.members.report("container handshakes", 2 * FAULT_PAUSE, fault);
}

async fn decide(worker: &Worker, caller: &dyn ContainerCaller, held: Handshake) -> HelperRequest {
    let started_at = Instant::now();
    loop {
        let choice = match caller.resolve_for(held.server, held.client.port()) {
            Some(LocalAddress::Neighbors(all)) => {
                neighbor::choose(worker, &all, held.client.ip()).await
            }
            Some(_) => return HelperRequest::Accept(held),
            None => None,
        };
        let is_open = match choice.unwrap_or(NeighborChoice::Outside(held.server)) {
            NeighborChoice::Mesh(to) => is_open(worker, &to, started_at).await,
            NeighborChoice::Outside(address) => {
                let probe = container_sockets::probe_outside(caller.key(), address);
                timeout(SILENT_AFTER, probe).await.ok().map(|result| result.is_ok())
            }
        };
        match is_open {
            Some(true) => return HelperRequest::Accept(held),
            // A silent host makes the caller wait, as it would without the mesh.
            None if started_at.elapsed() < HOLD_MAX => sleep(ASK_PAUSE).await,
            Some(false) | None => return HelperRequest::Refuse(held),
        }
    }
}

/// Returns whether a connection to `to` would be served, or `None` if its host is silent.
async fn is_open(worker: &Worker, to: &Destination, started_at: Instant) -> Option<bool> {
    let config = worker.shared.config.current();
    let dialed = candidates(&config, to);
    let mut others = config.endpoints_of(&to.service).filter(|one| !dialed.contains(one));
    // Other instances take the HTTP requests of one that has ended.
    if to.instance.is_none()
        || to.port == 0 && config.is_http(&to.service) && others.any(|one| one.state.usable())
    {
        return Some(true);
    }
    is_any_open(worker, to, &dialed, started_at.elapsed() < AGENT_WAIT).await
}
