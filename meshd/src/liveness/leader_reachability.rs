//! [`Reach`]: whether a leader hears of this server's agents. While none does, but one would elsewhere,
//! they are to go there: else their hosts would be taken for gone, however well they are.
//!
//! What it goes by is what others say where agents ask the same: that they know a leader. So agents stay
//! where they are in a mesh without a leader, which answers and asks them what it can; and at a server that
//! reaches no other at all, whose agents may be cut off with it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mesh_core::name::ServerName;
use mesh_net::client::{ClientBuilder, Trust};

use super::{LivenessTracker, Rules, Tick};

/// For how much of a lease, in percent, no leader may hear a server before its agents go to another.
const UNHEARD_PERCENT: u64 = 20;
/// For the other servers to say whether they know one.
const READY_MAX: Duration = Duration::from_secs(2);

/// See the module. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(super) struct Reach(Mutex<Looks>);

#[derive(Debug, Default)]
struct Looks {
    /// When a leader heard this server last, or it led.
    heard: Tick,
    /// Where one would hear its agents, by the last look.
    place: Option<String>,
    /// Whether the look before found such a place, too.
    again: bool,
}

impl Reach {
    /// A leader heard this server, or it leads.
    pub(super) fn heard(&self, now: Tick) {
        *self.lock() = Looks { heard: now, ..Looks::default() };
    }

    /// The API address of the server that agents are to go to, if they are.
    pub(super) fn refuge(&self) -> Option<String> {
        self.lock().refuge().cloned()
    }

    fn lock(&self) -> MutexGuard<'_, Looks> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Looks {
    fn found(&mut self, place: Option<String>) {
        self.again = self.place.is_some() && place.is_some();
        self.place = place;
    }

    /// Found twice: after an election, others may just know the leader a moment earlier.
    fn refuge(&self) -> Option<&String> {
        self.place.as_ref().filter(|_| self.again)
    }
}

/// For how long a server is not heard, in milliseconds, before its agents are to go: so soon that they
/// are heard of elsewhere within their lease.
pub(super) fn patience(rules: Rules) -> u64 {
    rules.ttl * UNHEARD_PERCENT / 100
}

/// Looks where agents are to go, if no leader has heard this server for long. A `leader` that is known may
/// be dead, or out of reach at its Raft port alone.
pub(super) async fn look(tracker: &LivenessTracker, leader: Option<&ServerName>) {
    let reach = &tracker.balance.reach;
    let heard = reach.lock().heard;
    if tracker.agents.now().since(heard) < patience(tracker.rules) {
        return;
    }
    let state = tracker.node.state();
    let asked = state.servers.values().filter(|record| match leader {
        Some(leader) => record.name == *leader,
        None => record.name != *tracker.node.name(),
    });
    let asked: Vec<String> = asked.map(|record| record.api_address.clone()).collect();
    let place = who_knows_a_leader(tracker, asked).await;
    reach.lock().found(place);
}

/// The first of `asked`, by API address, that does.
async fn who_knows_a_leader(tracker: &LivenessTracker, asked: Vec<String>) -> Option<String> {
    let client = ClientBuilder::new(asked).trust(Trust::Store(Arc::clone(tracker.node.trust())));
    let client = client.connect_timeout(READY_MAX / 2).call_timeout(READY_MAX).build().ok()?;
    client.ready().await.ok()?;
    Some(client.preferred())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::liveness::Balance;

    #[test]
    fn agents_are_sent_away_only_where_two_looks_found_a_leader() {
        let reach = Reach::default();
        let place = || Some("ctl-2:7300".to_owned());
        for (found, want) in [
            (place(), None),
            (None, None),
            (place(), None),
            (place(), place()),
            (place(), place()),
            (None, None),
        ] {
            reach.lock().found(found);
            assert_eq!(reach.refuge(), want);
        }
        (0..2).for_each(|_| reach.lock().found(place()));
        reach.heard(Tick(5));
        assert_eq!((reach.refuge(), reach.lock().heard), (None, Tick(5)), "it is heard again");
    }

    #[test]
    fn an_agent_that_just_came_stays_for_a_moment() {
        let (balance, place) = (Balance::default(), Some("ctl-2:7300".to_owned()));
        (0..2).for_each(|_| balance.reach.lock().found(place.clone()));
        let rules = Rules { heartbeat: 3_000, ttl: 10_000 };
        let sent = |ms| balance.sent_away(rules, Duration::from_millis(ms));
        assert_eq!(sent(1_999), None);
        assert_eq!(sent(2_000).and_then(|redirect| redirect.server), place);
    }
}
