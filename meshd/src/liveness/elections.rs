//! Reports frequent elections, with their cause. State kind: *ephemeral*.
//!
//! A leader that crashes forgets what it saw, so the servers merge their histories whenever the leader
//! changes. Only the leader reports the condition.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::api::Condition;
use mesh_core::diagnosis::FREQUENT_ELECTIONS;
use mesh_core::name::ServerName;
use mesh_sys::sync::Unpoisoned;
use serde::{Deserialize, Serialize};

use super::{LivenessTracker, Tick};
use crate::rpc_codec::decode_rpc;

/// The RPC that fetches a server's `ElectionReport`.
pub(crate) const ELECTIONS: &str = "elections";
const CALL_MAX: Duration = Duration::from_secs(1);

/// This many elections within `WINDOW_MS` are frequent. A rolling restart has fewer.
const FREQUENT: usize = 5;
const WINDOW_MS: u64 = 180_000;
/// The warning ends when a leader has lasted twice as long as any of the last ones, within these bounds.
const CALM_MS_MIN: u64 = 10_000;
const CALM_MS_MAX: u64 = 40_000;

/// What one server knows about the recent elections. Times are in milliseconds before the report.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ElectionReport {
    /// The leader of each term, and when it was first seen.
    terms: BTreeMap<u64, (ServerName, u64)>,
    started_ms: u64,
    /// When a sync of its Raft log last took too long for an election.
    slow_sync_ms: Option<u64>,
}

/// The last elections, and what the servers said after the last one.
#[derive(Debug)]
pub(crate) struct ElectionHistory {
    started_at: Tick,
    known: Mutex<KnownElections>,
}

#[derive(Debug, Default)]
struct KnownElections {
    terms: BTreeMap<u64, (ServerName, Tick)>,
    servers: BTreeMap<ServerName, ServerFacts>,
}

#[derive(Clone, Copy, Debug)]
struct ServerFacts {
    started_at: Tick,
    slow_sync_at: Option<Tick>,
}

impl ElectionHistory {
    pub(crate) fn new(now: Tick) -> Self {
        Self { started_at: now, known: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, KnownElections> {
        self.known.lock().unpoisoned()
    }
}

impl LivenessTracker {
    /// Returns this server's response to `ELECTIONS`.
    pub(crate) fn election_report(&self) -> ElectionReport {
        let (now, known) = (self.agents.now(), self.elections.lock());
        let terms = known
            .terms
            .iter()
            .map(|(term, (leader, at))| (*term, (leader.clone(), now.since(*at))));
        let millis = |age: Duration| u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        ElectionReport {
            terms: terms.collect(),
            started_ms: now.since(self.elections.started_at),
            slow_sync_ms: self.node.slow_sync_age().map(millis),
        }
    }

    /// Records the current leader. If it is new, asks the other servers what they have seen.
    pub(super) async fn follow_elections(&self) {
        let (node, term) = (&self.node, self.node.metrics().term);
        let Some(leader) = node.leader().filter(|_| node.metrics().term == term) else { return };
        if self.elections.lock().terms.contains_key(&term) {
            return;
        }
        let mut own = self.election_report();
        own.terms.insert(term, (leader, 0));
        self.elections.lock().merge(node.name(), own, self.agents.now());
        let state = node.state();
        let calls = state.servers.keys().filter(|name| *name != node.name()).map(async |name| {
            // A server of an earlier release lacks this RPC.
            let response = node.call(name, ELECTIONS, Default::default(), CALL_MAX).await;
            if let Some(report) = response.ok().and_then(|bytes| decode_rpc(&bytes).ok()) {
                self.elections.lock().merge(name, report, self.agents.now());
            }
        });
        join_all(calls).await;
    }

    /// Returns the warning about frequent elections, if there are any and this server leads.
    pub(super) fn election_condition(&self) -> Option<Condition> {
        self.elections.lock().condition(self.agents.now()).filter(|_| self.node.is_leader())
    }
}

impl KnownElections {
    /// Adds the `report` of `server`, which arrived `now`. The earliest sighting of a leader counts.
    fn merge(&mut self, server: &ServerName, report: ElectionReport, now: Tick) {
        let before = |age: u64| Tick(now.0.saturating_sub(age));
        for (term, (leader, age)) in report.terms {
            let (_, at) = self.terms.entry(term).or_insert((leader, now));
            *at = before(age).min(*at);
        }
        while self.terms.len() > FREQUENT {
            self.terms.pop_first();
        }
        let facts = ServerFacts {
            started_at: before(report.started_ms),
            slow_sync_at: report.slow_sync_ms.map(before),
        };
        self.servers.insert(server.clone(), facts);
    }

    fn condition(&self, now: Tick) -> Option<Condition> {
        let times: Vec<Tick> = self.terms.values().map(|(_, at)| *at).collect();
        let (first, last) = (*times.first()?, *times.last()?);
        let longest_term = times.iter().zip(&times[1..]).map(|(from, to)| to.since(*from)).max()?;
        let is_calm = now.since(last) >= (2 * longest_term).clamp(CALM_MS_MIN, CALM_MS_MAX);
        if times.len() < FREQUENT || last.since(first) > WINDOW_MS || is_calm {
            return None;
        }
        let (cause, fix) = self.cause(first);
        let seconds = last.since(first).div_ceil(1000);
        let message = format!(
            "the servers elected {FREQUENT} leaders within {seconds} s, and writes paused each time: {cause}"
        );
        Some(Condition::warning(FREQUENT_ELECTIONS, None, message, fix.to_owned()))
    }

    /// Returns the cause of the elections since `first`, and its fix.
    fn cause(&self, first: Tick) -> (String, &'static str) {
        let list = |is_named: &dyn Fn(&ServerName, &ServerFacts) -> bool| {
            let named = self.servers.iter().filter(|(name, facts)| is_named(name, facts));
            named.map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ")
        };
        let restarted = list(&|name, facts| {
            self.terms
                .values()
                .any(|(leader, elected)| leader == name && facts.started_at > *elected)
        });
        let slow = list(&|_, facts| facts.slow_sync_at.is_some_and(|at| at >= first));
        if !restarted.is_empty() {
            let fix = "`journalctl -u meshd` there shows why it stopped";
            (format!("meshd restarted on {restarted}"), fix)
        } else if !slow.is_empty() {
            let fix = "check whether that host or VM was paused; if not, give `data_dir` in meshd.toml there a faster or less busy disk";
            (format!("syncing the Raft log took too long on {slow}"), fix)
        } else {
            let fix = "check their CPU load and the packet loss between them; servers that are far apart need `profile = \"wan\"` in meshd.toml";
            ("the leaders kept running, but lost contact with the others".to_owned(), fix)
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    const START: u64 = 1_000_000;

    /// Returns what is known after `a` was elected at each of these seconds.
    fn elected_at(seconds: &[u64]) -> KnownElections {
        let mut known = KnownElections::default();
        for (second, term) in seconds.iter().zip(1..) {
            let terms = [(term, ("a".parse().unwrap(), 0))].into();
            let report = ElectionReport { terms, started_ms: START, slow_sync_ms: None };
            known.merge(&"a".parse().unwrap(), report, at(*second));
        }
        known
    }

    fn at(second: u64) -> Tick {
        Tick(START + second * 1000)
    }

    #[test]
    fn warning_ends_when_the_elections_do() {
        let cases: [(&[u64], u64, bool); 9] = [
            (&[0, 10, 20, 30], 30, false),
            (&[0, 10, 20, 30, 40], 40, true),
            (&[0, 10, 20, 30, 40], 59, true),
            (&[0, 10, 20, 30, 40], 60, false),
            (&[0, 1, 2, 3, 4], 13, true),
            (&[0, 45, 90, 135, 180], 219, true),
            (&[0, 45, 90, 135, 180], 220, false),
            (&[0, 45, 90, 135, 181], 181, false),
            (&[0, 500, 501, 502, 503, 504], 504, true),
        ];
        for (elections, now, expected) in cases {
            let found = elected_at(elections).condition(at(now));
            assert_eq!(found.is_some(), expected, "{elections:?} at {now}");
        }
    }

    #[test]
    fn warning_names_the_cause() {
        let cases = [
            ("a", 100_000, None, "the leaders kept running"),
            ("a", 5_000, None, "meshd restarted on a"),
            ("b", 5_000, None, "the leaders kept running"),
            ("b", 100_000, Some(5_000), "took too long on b"),
            ("b", 100_000, Some(50_000), "the leaders kept running"),
        ];
        for (server, started_ms, slow_sync_ms, expected) in cases {
            let mut known = elected_at(&[0, 10, 20, 30, 40]);
            let report = ElectionReport { terms: BTreeMap::new(), started_ms, slow_sync_ms };
            known.merge(&server.parse().unwrap(), report, at(40));
            let message = known.condition(at(40)).unwrap().message;
            assert!(
                message.contains("5 leaders within 40 s") && message.contains(expected),
                "{message}"
            );
        }
    }
}
