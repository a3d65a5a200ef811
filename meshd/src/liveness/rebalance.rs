//! [`Balance`]: agents spread over the servers, so that one that was away does not stay empty.
//!
//! The leader knows how many agents each server has, and tells the others every second. Who has too
//! many asks a few of them to go to the server with the fewest. State kind: *ephemeral*.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mesh_core::name::ServerName;
use mesh_core::stream::Redirect1;
use tokio::sync::Notify;

use super::leader_reachability::{Reach, patience};
use super::task::PAUSE_MAX_MS;
use super::{LivenessTracker, Rules, Tick};

/// Agents asked to go elsewhere in one turn, by the streams that a server has: one in a
/// hundred.
const GO_SHARE: usize = 100;
/// How far above the mean, in percent and at least in streams, a server may stay.
const SLACK_PERCENT: usize = 10;
const SLACK_LEAST: usize = 2;
/// Leases that a server has been there for, and a stream open, before agents are moved.
const SETTLED_LEASES: u64 = 6;
/// How long none of the agents sent to a server may show there, and how long none is sent there
/// after that: they cannot reach it.
const SHOWS_MS: u64 = 10_000;
const AVOIDED_MS: u64 = 600_000;

/// How many agents each server has that has been there for a while.
pub(super) type Spread = BTreeMap<ServerName, usize>;

#[derive(Debug, Default)]
pub(crate) struct Balance {
    /// Since when each server has told the leader, this one, of its agents, and when it did last.
    telling: Mutex<BTreeMap<ServerName, (Tick, Tick)>>,
    moves: Mutex<Moves>,
    asked: Notify,
    /// Whether agents can stay here at all.
    pub(super) reach: Reach,
}

/// Agents on their way.
#[derive(Debug, Default)]
struct Moves {
    /// Where agents are to go, one each.
    places: Vec<String>,
    /// Whose places these are, how many agents it had, and how many were to go.
    asked: Option<(ServerName, usize, usize)>,
    /// Where agents went and none has shown: since when, and how many it had.
    unseen: BTreeMap<ServerName, (Tick, usize)>,
}

impl Balance {
    /// A server told of its agents.
    pub(super) fn told(&self, server: ServerName, now: Tick) {
        let mut telling = lock(&self.telling);
        let (since, last) = telling.entry(server).or_insert((now, now));
        if now.since(*last) > PAUSE_MAX_MS {
            *since = now;
        }
        *last = now;
    }

    /// How agents are spread, as this server knows, which leads.
    pub(super) fn spread(&self, tracker: &LivenessTracker, now: Tick) -> Spread {
        let settled = tracker.rules.ttl * SETTLED_LEASES;
        let mut telling = lock(&self.telling);
        telling.retain(|_, (_, last)| now.since(*last) <= PAUSE_MAX_MS);
        let there = telling.iter().filter(|(_, (since, _))| now.since(*since) >= settled);
        let counts = tracker.agents.by_server();
        let count = |name: &ServerName| (name.clone(), counts.get(name).copied().unwrap_or(0));
        there.map(|(name, _)| count(name)).chain([count(tracker.node.name())]).collect()
    }

    /// Redirects a few of this server's agents to a server that has fewer.
    pub(super) fn spread_out(&self, tracker: &LivenessTracker, spread: &Spread) {
        let state = tracker.node.state();
        let mut moves = lock(&self.moves);
        let spread = moves.within_reach(spread, tracker.agents.now());
        let go = too_many(&spread, tracker.node.name());
        let Some((to, count)) = go else { return };
        let Some(record) = state.servers.get(&to) else { return };
        moves.places.resize(count, record.api_address.clone());
        moves.asked = Some((to.clone(), spread.get(&to).copied().unwrap_or(0), count));
        (0..count).for_each(|_| self.asked.notify_one());
    }

    /// Waits until an agent that has been here for a while is to go; who has waited longest is
    /// first.
    pub(crate) async fn asked_to_go(&self, rules: Rules) -> Redirect1 {
        tokio::time::sleep(Duration::from_millis(rules.ttl * SETTLED_LEASES)).await;
        loop {
            self.asked.notified().await;
            let Some(place) = lock(&self.moves).places.pop() else { continue };
            let reason = "another server has fewer agents".to_owned();
            return Redirect1 { reason, server: Some(place), pause_ms: 0 };
        }
    }

    /// Where an agent is to go whose stream has been open for `time`, because no leader hears of it here.
    ///
    /// One that just came is let be for a moment: it may reach no other server, and would come again and
    /// again.
    pub(crate) fn sent_away(&self, rules: Rules, time: Duration) -> Option<Redirect1> {
        if time < Duration::from_millis(patience(rules)) {
            return None;
        }
        let reason = "no leader hears this server".to_owned();
        Some(Redirect1 { reason, server: Some(self.reach.refuge()?), pause_ms: 0 })
    }
}

impl Moves {
    /// Ends the last turn, and gives `spread` without the servers that agents were sent to in vain.
    fn within_reach(&mut self, spread: &Spread, now: Tick) -> Spread {
        // Places that nobody took up are of another moment.
        let left = std::mem::take(&mut self.places).len();
        if let Some((to, had, count)) = self.asked.take()
            && left < count
        {
            self.unseen.entry(to).or_insert((now, had));
        }
        self.unseen.retain(|name, (since, had)| {
            let shown = spread.get(name).is_none_or(|count| *count > *had);
            !shown && now.since(*since) < AVOIDED_MS
        });
        let avoided = |name: &ServerName| {
            self.unseen.get(name).is_some_and(|(since, _)| now.since(*since) >= SHOWS_MS)
        };
        let near = spread.iter().filter(|(name, _)| !avoided(name));
        near.map(|(name, count)| (name.clone(), *count)).collect()
    }
}

/// Where agents of `me` are to go now, and how many; `None` if there are not too many. Pure.
fn too_many(spread: &Spread, me: &ServerName) -> Option<(ServerName, usize)> {
    let own = *spread.get(me)?;
    let mean = spread.values().sum::<usize>().div_ceil(spread.len());
    let slack = SLACK_LEAST.max(mean * SLACK_PERCENT / 100);
    let (least, fewest) = spread.iter().min_by_key(|(_, count)| **count)?;
    if own <= mean + slack || *fewest >= mean {
        return None;
    }
    let few = own.div_ceil(GO_SHARE);
    Some((least.clone(), few.min(own - mean).min(mean - fewest)))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    fn spread(counts: &[usize]) -> Spread {
        let name = |at: usize| format!("ctl-{at}").parse().unwrap();
        counts.iter().enumerate().map(|(at, count)| (name(at), *count)).collect()
    }

    /// What each server does on what it was told a turn ago, until nobody moves any more.
    fn settle(counts: &[usize]) -> (Vec<usize>, usize, usize) {
        let (mut now, mut told) = (spread(counts), spread(counts));
        let (mut moved, mut turns) = (0, 0);
        loop {
            let names: Vec<ServerName> = now.keys().cloned().collect();
            let mut next = now.clone();
            for name in &names {
                let Some((to, count)) = too_many(&told, name) else { continue };
                assert!(count * GO_SHARE <= told[name] + GO_SHARE, "gently");
                *next.get_mut(name).unwrap() -= count;
                *next.get_mut(&to).unwrap() += count;
                moved += count;
            }
            let still = next == now && told == now;
            (told, now) = (now, next);
            if still {
                return (now.into_values().collect(), moved, turns);
            }
            turns += 1;
            assert!(turns < 1_000, "{now:?}");
        }
    }

    #[test]
    fn a_server_that_was_away_gets_its_share_and_few_move() {
        for (counts, fair) in [
            (&[0, 1_000, 1_000][..], 666),
            (&[0, 0, 0, 0, 2_000], 400),
            (&[10, 990], 500),
            (&[8_000, 0, 0], 2_666),
            (&[0, 30, 30], 20),
        ] {
            let (after, moved, _) = settle(counts);
            let slack = SLACK_LEAST.max(fair * SLACK_PERCENT / 100) + fair / 50 + 1;
            // Who has least lacks what the others may have too many.
            let least = fair.saturating_sub(slack * (counts.len() - 1));
            let even = after.iter().all(|count| (least..=fair + slack).contains(count));
            assert!(even, "{counts:?}: {after:?}");
            let lacking: usize = counts.iter().map(|count| fair.saturating_sub(*count)).sum();
            assert!(moved <= lacking + lacking / 10 + 2, "{counts:?}: {moved} moved");
        }
    }

    #[test]
    fn nobody_moves_for_little() {
        for counts in [&[0][..], &[3, 0, 0], &[100, 110, 90], &[5, 5, 2], &[]] {
            let spread = spread(counts);
            let moves = spread.keys().filter_map(|name| too_many(&spread, name)).count();
            assert_eq!(moves, 0, "{counts:?}");
        }
        assert_eq!(too_many(&spread(&[9, 0]), &"ctl-7".parse().unwrap()), None, "who is not there");
    }

    #[test]
    fn nobody_is_sent_for_ever_to_a_server_that_none_reaches() {
        let (mut moves, all) = (Moves::default(), spread(&[100, 100, 0]));
        let far: ServerName = "ctl-2".parse().unwrap();
        let mut turn = |at: u64, spread: &Spread, went: bool| {
            let near = moves.within_reach(spread, Tick(at)).contains_key(&far);
            if near {
                moves.places = if went { vec![] } else { vec!["ctl-2:7300".to_owned()] };
                moves.asked = Some((far.clone(), spread[&far], 1));
            }
            near
        };
        assert!(turn(0, &all, false) && turn(SHOWS_MS, &all, true), "nobody went yet");
        let since = SHOWS_MS + 1;
        assert!(turn(since, &all, true) && turn(since + SHOWS_MS - 1, &all, true));
        assert!(!turn(since + SHOWS_MS, &all, true), "none has shown");
        assert!(!turn(since + AVOIDED_MS - 1, &all, true));
        assert!(turn(since + AVOIDED_MS, &all, true), "it is tried again");
        let some = spread(&[100, 99, 1]);
        assert!(turn(since + AVOIDED_MS + 1, &some, false));
        assert!(turn(since + AVOIDED_MS + 1 + SHOWS_MS, &some, false), "one has shown");
    }

    #[tokio::test]
    async fn who_waited_longest_goes_first_and_no_more_than_were_asked() {
        let balance = Balance::default();
        let rules = Rules { heartbeat: 1, ttl: 1 };
        let first = balance.asked_to_go(rules);
        tokio::pin!(first);
        let moment = Duration::from_millis(50);
        assert!(tokio::time::timeout(moment, &mut first).await.is_err(), "nobody was asked");
        let second = balance.asked_to_go(rules);
        tokio::pin!(second);
        assert!(tokio::time::timeout(moment, &mut second).await.is_err());
        lock(&balance.moves).places = vec!["ctl-2:7300".to_owned()];
        balance.asked.notify_one();
        assert!(tokio::time::timeout(moment, &mut second).await.is_err(), "only one is to go");
        assert_eq!(first.await.server.as_deref(), Some("ctl-2:7300"));
    }
}
