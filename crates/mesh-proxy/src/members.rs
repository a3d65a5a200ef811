//! The background work for clustered and transparent services: making `connect` succeed or fail as
//! a direct one would, and finding out in advance whether this host can show its own members their
//! callers' addresses.
//!
//! The firewall helper holds the caller's handshake while the member's agent is asked whether the
//! port is open, and then while the connection is made. No answer is kept for the next connection,
//! and health plays no part.

mod addresses;
mod containers;
mod probe;
mod self_check;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use addresses::held_addresses;
pub(crate) use addresses::{name_addresses, removed_addresses};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use mesh_core::api::Condition;
use mesh_core::intercept::{HOLD_SECONDS, HelperEvent, HelperRequest};
use mesh_core::remedy;
pub(crate) use self_check::run as check_own_members;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::listener::transparent::addresses::AddressIndex;
use crate::state::config_store::ConfigStore;
use crate::state::firewall::{HelperConnector, HelperSession};
use crate::worker::Worker;

/// How often the addresses are sent again. They expire otherwise, so a helper that hangs is
/// bypassed.
const RENEW_INTERVAL: Duration = Duration::from_secs(HOLD_SECONDS / 3);

/// How long the helper may take. After reloads in quick succession, it waits for an earlier one.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(25);

/// How long a new redirect waits for its handshakes to be held.
const HOLD_WAIT: Duration = Duration::from_secs(10);

const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// Maximum number of handshakes with one address that are decided at once. The others wait, so that
/// a burst to one destination does not delay those with any other.
const DECISIONS_PER_ADDRESS_MAX: usize = 128;

/// The queue of each address that has handshakes.
#[derive(Default)]
struct DecisionQueues(BTreeMap<SocketAddr, Arc<Semaphore>>);

impl DecisionQueues {
    fn in_turn<F: Future>(
        &mut self, address: SocketAddr, decision: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        if !self.0.contains_key(&address) {
            self.0.retain(|_, queue| Arc::strong_count(queue) > 1);
        }
        let new = || Arc::new(Semaphore::new(DECISIONS_PER_ADDRESS_MAX));
        let queue = Arc::clone(self.0.entry(address).or_insert_with(new));
        async move {
            let _turn = queue.acquire().await;
            decision.await
        }
    }
}

pub(crate) fn holds_handshakes(config: &ConfigStore) -> bool {
    !held_addresses(&config.current()).is_empty()
}

/// Waits until the handshakes with those of `addresses` that need it are held, or cannot be.
pub(crate) async fn await_holds(worker: &Worker, addresses: &BTreeSet<(IpAddr, u16, u16)>) {
    let mut held = worker.shared.members.held.subscribe();
    let is_done = held.wait_for(|held| {
        let wanted = held_addresses(&worker.shared.config.current());
        held.as_ref().is_none_or(|held| wanted.intersection(addresses).all(|it| held.contains(it)))
    });
    let _late = timeout(HOLD_WAIT, is_done).await;
}

/// Decides on the handshakes with members. It needs no helper while there are none.
pub(crate) async fn hold_handshakes(workers: Arc<[Arc<Worker>]>, helper: HelperConnector) {
    let worker = &workers[0];
    let mut changed = worker.shared.config.changed();
    let (prepared, held) = (&worker.shared.caller_listeners.prepared, &worker.shared.members.held);
    loop {
        if !holds_handshakes(&worker.shared.config) {
            prepared.holds.cancel();
            held.send_replace(Some(BTreeSet::new()));
            if changed.changed().await.is_err() {
                return;
            }
        } else if let Err(error) = run_session(&workers, &helper).await {
            let message = format!(
                "`connect` to a clustered or transparent service succeeds there even if its port \
                 is closed, because the firewall helper cannot hold handshakes: {error}"
            );
            let fix = remedy::start_helper();
            let fault = Condition::warning("handshakes_not_held", None, message, fix.into());
            worker.shared.members.report("handshakes", 3 * RETRY_PAUSE, fault);
            prepared.holds.cancel();
            held.send_replace(None);
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Serves one connection to the helper, until no member is left.
async fn run_session(workers: &[Arc<Worker>], helper: &HelperConnector) -> io::Result<()> {
    let (config, index) = (&workers[0].shared.config, AddressIndex::default());
    let (mut session, mut changed) = (HelperSession::open(helper, &[])?, config.changed());
    let (mut wanted, mut sent) = (held_addresses(&config.current()), BTreeSet::new());
    let (mut sent_at, mut is_waiting, mut decisions) =
        (Instant::now(), false, FuturesUnordered::new());
    let (mut is_changed, mut turn, mut queues) = (true, 0, DecisionQueues::default());
    while !wanted.is_empty() {
        if !is_waiting && std::mem::take(&mut is_changed) {
            session.send(&HelperRequest::Hold(wanted.clone())).await?;
            (sent, sent_at, is_waiting) = (wanted.clone(), Instant::now(), true);
        }
        let deadline = sent_at + if is_waiting { RESPONSE_TIMEOUT } else { RENEW_INTERVAL };
        // Cancel safe: no branch consumes anything that it does not return.
        tokio::select! {
            event = session.next_event() => match event? {
                HelperEvent::Held(handshake) => {
                    turn = (turn + 1) % workers.len();
                    let decision = probe::decide(&workers[0], &workers[turn], &index, handshake);
                    decisions.push(queues.in_turn(handshake.server, decision));
                }
                HelperEvent::Done(result) => {
                    is_waiting = result.map(|()| false).map_err(io::Error::other)?;
                    workers[0].shared.caller_listeners.prepared.holds.cancel();
                    workers[0].shared.members.held.send_replace(Some(sent.clone()));
                }
                _ => {}
            },
            Some(verdict) = decisions.next() => session.send(&verdict).await?,
            Ok(()) = changed.changed() => {
                wanted = held_addresses(&config.current());
                is_changed |= wanted != sent;
            }
            () = sleep_until(deadline) => match is_waiting {
                true => return Err(io::Error::other("it does not respond")),
                false => is_changed = true,
            },
        }
    }
    session.send(&HelperRequest::Hold(wanted)).await
}
