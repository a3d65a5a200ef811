//! Rebalances agents across servers, so that a server that was down does not stay empty.
//!
//! The leader knows how many agents each server has and shares the counts every second. A server
//! with too many redirects a few of them to the server with the fewest. State kind: *ephemeral*.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use mesh_core::name::ServerName;
use mesh_core::stream::Redirect1;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::Notify;

use super::leader_reachability::{LeaderReachability, redirect_after_ms};
use super::task::PAUSE_MAX_MS;
use super::{LivenessTracker, Rules, Tick};

/// One in this many of a server's streams may be redirected per round.
const REDIRECT_SHARE: usize = 100;
/// How far above the mean a server may stay: a percentage, with a minimum number of streams.
const SLACK_PERCENT: usize = 10;
const SLACK_LEAST: usize = 2;
/// How many leases a server must have been up, and a stream open, before agents are moved.
const SETTLED_LEASES: u64 = 6;
/// If no redirected agent appears on a server within the first time, it is assumed to be
/// unreachable for them and is avoided for the second.
const ARRIVAL_WAIT_MS: u64 = 10_000;
const AVOIDED_MS: u64 = 600_000;

/// The number of agents on each server that has been up for a while.
pub(super) type AgentCounts = BTreeMap<ServerName, usize>;

#[derive(Debug, Default)]
pub(crate) struct Rebalancer {
    /// On the leader: when each server started reporting its agents, and when it last reported.
    reporting: Mutex<BTreeMap<ServerName, (Tick, Tick)>>,
    moves: Mutex<Moves>,
    redirect_requested: Notify,
    /// Whether the leader is reachable from this server, and so whether agents can stay here.
    pub(super) reachability: LeaderReachability,
}

/// The state of agent redirects in progress.
#[derive(Debug, Default)]
struct Moves {
    /// The target addresses of pending redirects, one per agent.
    targets: Vec<String>,
    /// The target server, its agent count at the time, and the number of agents to move.
    last_plan: Option<(ServerName, usize, usize)>,
    /// Servers to which agents were redirected but where none has appeared: since when, and the
    /// agent count at the time.
    unconfirmed: BTreeMap<ServerName, (Tick, usize)>,
}

impl Rebalancer {
    /// Records that a server has reported its agents.
    pub(super) fn record_report(&self, server: ServerName, now: Tick) {
        let mut reporting = self.reporting.lock().unpoisoned();
        let (since, last) = reporting.entry(server).or_insert((now, now));
        if now.since(*last) > PAUSE_MAX_MS {
            *since = now;
        }
        *last = now;
    }

    /// Returns whether a server has just stopped reporting, so that its agents are yet to notice.
    pub(super) fn has_lost_a_server(&self, now: Tick) -> bool {
        let reporting = self.reporting.lock().unpoisoned();
        reporting.values().any(|(_, last)| now.since(*last) > PAUSE_MAX_MS / 2)
    }

    /// Returns the agent counts per server. Called on the leader.
    pub(super) fn agent_counts(&self, tracker: &LivenessTracker, now: Tick) -> AgentCounts {
        let settled = tracker.rules.ttl * SETTLED_LEASES;
        let mut reporting = self.reporting.lock().unpoisoned();
        reporting.retain(|_, (_, last)| now.since(*last) <= PAUSE_MAX_MS);
        let stable = reporting.iter().filter(|(_, (since, _))| now.since(*since) >= settled);
        let counts = tracker.agents.by_server();
        let count = |name: &ServerName| (name.clone(), counts.get(name).copied().unwrap_or(0));
        stable.map(|(name, _)| count(name)).chain([count(tracker.node.name())]).collect()
    }

    /// Redirects a few of this server's agents to a server that has fewer.
    pub(super) fn rebalance(&self, tracker: &LivenessTracker, counts: &AgentCounts) {
        let state = tracker.node.state();
        let mut moves = self.moves.lock().unpoisoned();
        let counts = moves.reachable_counts(counts, tracker.agents.now());
        let plan = plan_moves(&counts, tracker.node.name());
        let Some((to, count)) = plan else { return };
        let Some(record) = state.servers.get(&to) else { return };
        moves.targets.resize(count, record.api_address.clone());
        moves.last_plan = Some((to.clone(), counts.get(&to).copied().unwrap_or(0), count));
        (0..count).for_each(|_| self.redirect_requested.notify_one());
    }

    /// Waits until the calling stream is chosen for rebalancing. Only long-lived streams are
    /// eligible, and the one that has waited longest goes first.
    pub(crate) async fn wait_for_redirect(&self, rules: Rules) -> Redirect1 {
        tokio::time::sleep(Duration::from_millis(rules.ttl * SETTLED_LEASES)).await;
        loop {
            self.redirect_requested.notified().await;
            let Some(target) = self.moves.lock().unpoisoned().targets.pop() else { continue };
            let reason = "another server has fewer agents".to_owned();
            return Redirect1 { reason, server: Some(target), pause_ms: 0 };
        }
    }

    /// Returns a redirect for an agent whose stream has been open for `stream_age`, if this server cannot
    /// reach the leader.
    ///
    /// An agent that has just connected is left alone for a moment, because it may not reach any
    /// other server and would keep coming back.
    pub(crate) fn leader_unreachable_redirect(
        &self, rules: Rules, stream_age: Duration,
    ) -> Option<Redirect1> {
        if stream_age < Duration::from_millis(redirect_after_ms(rules)) {
            return None;
        }
        let reason = "this server cannot reach the leader".to_owned();
        Some(Redirect1 { reason, server: Some(self.reachability.redirect_target()?), pause_ms: 0 })
    }
}

impl Moves {
    /// Finishes the previous round, and returns `counts` without the servers that redirected agents
    /// failed to reach.
    fn reachable_counts(&mut self, counts: &AgentCounts, now: Tick) -> AgentCounts {
        // Redirects that no agent picked up are stale.
        let unclaimed = std::mem::take(&mut self.targets).len();
        if let Some((to, previous_count, count)) = self.last_plan.take()
            && unclaimed < count
        {
            self.unconfirmed.entry(to).or_insert((now, previous_count));
        }
        self.unconfirmed.retain(|name, (since, previous_count)| {
            let arrived = counts.get(name).is_none_or(|count| *count > *previous_count);
            !arrived && now.since(*since) < AVOIDED_MS
        });
        let avoided = |name: &ServerName| {
            self.unconfirmed
                .get(name)
                .is_some_and(|(since, _)| now.since(*since) >= ARRIVAL_WAIT_MS)
        };
        let reachable = counts.iter().filter(|(name, _)| !avoided(name));
        reachable.map(|(name, count)| (name.clone(), *count)).collect()
    }
}

/// Returns where and how many agents of `own_name` should move now, or `None` if it does not have too
/// many. Pure.
fn plan_moves(counts: &AgentCounts, own_name: &ServerName) -> Option<(ServerName, usize)> {
    let own = *counts.get(own_name)?;
    let mean = counts.values().sum::<usize>().div_ceil(counts.len());
    let slack = SLACK_LEAST.max(mean * SLACK_PERCENT / 100);
    let (target, fewest) = counts.iter().min_by_key(|(_, count)| **count)?;
    if own <= mean + slack || *fewest >= mean {
        return None;
    }
    let max_per_round = own.div_ceil(REDIRECT_SHARE);
    Some((target.clone(), max_per_round.min(own - mean).min(mean - fewest)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    fn spread(counts: &[usize]) -> AgentCounts {
        let name = |at: usize| format!("ctl-{at}").parse().unwrap();
        counts.iter().enumerate().map(|(at, count)| (name(at), *count)).collect()
    }

    /// Simulates all servers acting on the counts of the previous round, until no agent moves.
    fn settle(counts: &[usize]) -> (Vec<usize>, usize, usize) {
        let (mut now, mut told) = (spread(counts), spread(counts));
        let (mut moved, mut turns) = (0, 0);
        loop {
            let names: Vec<ServerName> = now.keys().cloned().collect();
            let mut next = now.clone();
            for name in &names {
                let Some((to, count)) = plan_moves(&told, name) else { continue };
                assert!(
                    count * REDIRECT_SHARE <= told[name] + REDIRECT_SHARE,
                    "only a small share moves per round"
                );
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
    fn empty_server_gets_its_share_with_few_moves() {
        for (counts, fair) in [
            (&[0, 1_000, 1_000][..], 666),
            (&[0, 0, 0, 0, 2_000], 400),
            (&[10, 990], 500),
            (&[8_000, 0, 0], 2_666),
            (&[0, 30, 30], 20),
        ] {
            let (after, moved, _) = settle(counts);
            let slack = SLACK_LEAST.max(fair * SLACK_PERCENT / 100) + fair / 50 + 1;
            // The server with the fewest may lack the combined slack of all the others.
            let target = fair.saturating_sub(slack * (counts.len() - 1));
            let even = after.iter().all(|count| (target..=fair + slack).contains(count));
            assert!(even, "{counts:?}: {after:?}");
            let lacking: usize = counts.iter().map(|count| fair.saturating_sub(*count)).sum();
            assert!(moved <= lacking + lacking / 10 + 2, "{counts:?}: {moved} moved");
        }
    }

    #[test]
    fn small_imbalance_moves_no_agents() {
        for counts in [&[0][..], &[3, 0, 0], &[100, 110, 90], &[5, 5, 2], &[]] {
            let spread = spread(counts);
            let moves = spread.keys().filter_map(|name| plan_moves(&spread, name)).count();
            assert_eq!(moves, 0, "{counts:?}");
        }
        assert_eq!(
            plan_moves(&spread(&[9, 0]), &"ctl-7".parse().unwrap()),
            None,
            "an unknown server"
        );
    }

    #[test]
    fn unreachable_target_is_avoided() {
        let (mut moves, all) = (Moves::default(), spread(&[100, 100, 0]));
        let far: ServerName = "ctl-2".parse().unwrap();
        let mut turn = |at: u64, counts: &AgentCounts, went: bool| {
            let reachable = moves.reachable_counts(counts, Tick(at)).contains_key(&far);
            if reachable {
                moves.targets = if went { vec![] } else { vec!["ctl-2:7300".to_owned()] };
                moves.last_plan = Some((far.clone(), counts[&far], 1));
            }
            reachable
        };
        assert!(
            turn(0, &all, false) && turn(ARRIVAL_WAIT_MS, &all, true),
            "no agent has moved yet"
        );
        let since = ARRIVAL_WAIT_MS + 1;
        assert!(turn(since, &all, true) && turn(since + ARRIVAL_WAIT_MS - 1, &all, true));
        assert!(!turn(since + ARRIVAL_WAIT_MS, &all, true), "no agent has appeared there");
        assert!(!turn(since + AVOIDED_MS - 1, &all, true));
        assert!(turn(since + AVOIDED_MS, &all, true), "it is tried again");
        let some = spread(&[100, 99, 1]);
        assert!(turn(since + AVOIDED_MS + 1, &some, false));
        assert!(
            turn(since + AVOIDED_MS + 1 + ARRIVAL_WAIT_MS, &some, false),
            "an agent has appeared there"
        );
    }

    #[tokio::test]
    async fn longest_waiting_stream_is_redirected_first() {
        let balance = Rebalancer::default();
        let rules = Rules { heartbeat: 1, ttl: 1 };
        let first = balance.wait_for_redirect(rules);
        tokio::pin!(first);
        let moment = Duration::from_millis(50);
        assert!(tokio::time::timeout(moment, &mut first).await.is_err(), "no redirect is pending");
        let second = balance.wait_for_redirect(rules);
        tokio::pin!(second);
        assert!(tokio::time::timeout(moment, &mut second).await.is_err());
        balance.moves.lock().unpoisoned().targets = vec!["ctl-2:7300".to_owned()];
        balance.redirect_requested.notify_one();
        assert!(
            tokio::time::timeout(moment, &mut second).await.is_err(),
            "only one agent is redirected"
        );
        assert_eq!(first.await.server.as_deref(), Some("ctl-2:7300"));
    }
}
