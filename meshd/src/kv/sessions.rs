//! The leader's clocks for the TTLs of sessions. Pure.
//!
//! Renewals are not in the log. A new leader therefore starts every clock again, so a session may
//! outlast its TTL but never ends before it.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_core::kv::Session;
use mesh_core::revision::Revision;
use mesh_core::state::ClusterState;
use tokio::time::Instant;

/// Clients such as Patroni halve their TTL, because Consul waits for twice as long.
const TTL_FACTOR: u32 = 2;
/// After a longer pause of this process, clients had no chance to renew.
const PAUSE_MAX: Duration = Duration::from_secs(6);
/// The least time from the loss of a node until another session gets its locks. The loss is known 7
/// seconds after the node's last packet at the earliest, and a holder needs up to 25 to notice it.
const HANDOVER_MIN: Duration = Duration::from_secs(20);
/// The maximum number of sessions that one entry ends.
const BATCH_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct SessionClocks {
    /// The term in which this server leads, and when it last checked.
    checked: Option<(u64, Instant)>,
    /// When each session was last renewed, or `None` once it is being ended.
    renewed: BTreeMap<String, Option<Instant>>,
    /// The sessions that had lost their access at a revision. Only policy changes that.
    denied: (Option<Revision>, BTreeSet<String>),
    /// Since when the node of each session has been lost.
    lost_since: BTreeMap<String, Instant>,
}

impl SessionClocks {
    /// Returns false if the session is being ended.
    pub(super) fn renew(&mut self, id: &str, now: Instant) -> bool {
        let clock = self.renewed.entry(id.to_owned()).or_insert(Some(now));
        *clock = clock.and(Some(now));
        clock.is_some()
    }

    /// Returns the sessions to end, with the reasons. `term` is set while this server leads.
    pub(super) fn due(
        &mut self, state: &ClusterState, term: Option<u64>, now: Instant,
    ) -> Vec<(String, String)> {
        let before = std::mem::replace(&mut self.checked, term.map(|term| (term, now)));
        let is_same_term = before.is_some_and(|(known, _)| Some(known) == term);
        let has_paused = before.is_none_or(|(_, at)| now.duration_since(at) > PAUSE_MAX);
        // An entry that ends a session may still be committed, so its mark lasts for the term.
        self.renewed.retain(|id, clock| {
            is_same_term && (!has_paused || clock.is_none()) && state.kv().session(id).is_some()
        });
        if term.is_some() && self.denied.0 != Some(state.revision) {
            self.denied = (Some(state.revision), state.sessions_without_access());
        }
        let (mut due, lost_before) = (Vec::new(), std::mem::take(&mut self.lost_since));
        let holders = LazyCell::new(|| BTreeSet::from_iter(state.kv().locks().map(|(id, _)| id)));
        for session in state.kv().sessions().filter(|_| term.is_some()) {
            if !self.renewed.contains_key(&session.id) {
                self.renewed.insert(session.id.clone(), Some(now));
            }
            let Some(clock) = self.renewed.get_mut(&session.id) else { continue };
            let limit = Duration::from_millis(session.ttl_ms) * TTL_FACTOR;
            let is_late = |at: Instant| session.ttl_ms > 0 && now.duration_since(at) >= limit;
            let (service, node) = (&session.service, &session.node);
            let fault = state.session_fault(session);
            if fault == Some(Session::NODE_CHECK) {
                let since = lost_before.get(&session.id).copied().unwrap_or(now);
                self.lost_since.insert(session.id.clone(), since);
                let delay =
                    now.duration_since(since) + Duration::from_millis(session.lock_delay_ms);
                // A short TTL must not cut this time short.
                if delay < HANDOVER_MIN && clock.is_some() && holders.contains(&*session.id) {
                    continue;
                }
            }
            let reason = match fault {
                _ if due.len() >= BATCH_MAX => continue,
                Some(check) => format!("{service} on {node} fails the check {check}"),
                None if self.denied.1.contains(&session.id) => {
                    format!("{service} may no longer write a key that it has locked")
                }
                None if clock.is_none_or(is_late) => {
                    format!("{service} on {node} did not renew it")
                }
                None => continue,
            };
            *clock = None;
            due.push((session.id.clone(), reason));
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use mesh_core::catalog::Liveness;
    use mesh_core::command::{Command, FEATURE_LEVEL, TableChange};
    use mesh_core::kv::{KvChange, KvCommand, KvOp, KvVerb};
    use mesh_core::testing::{
        START, World, admin, agent, file, files, name, server, set_liveness, spec, sync,
    };

    use super::*;

    /// Returns a mesh with the session `s`, whose TTL is 10 seconds.
    fn mesh() -> ClusterState {
        let mut world = World::new();
        world.level(FEATURE_LEVEL);
        world.node("n", &["*"], 1);
        let mut state = ClusterState::from(world.state);
        let policy = file("kv.toml", "[[consul.kv]]\nprefix = ''\nwrite = ['pg']");
        let commands = [
            (agent("n"), sync("n", vec![spec("pg", "pg", &[])], &[])),
            (admin(), files(vec![policy], &[])),
        ];
        for ((by, kind), index) in commands.into_iter().zip(100..) {
            state.apply(index, &Command { at: START, by, kind });
        }
        let mut session = Session::new("s".to_owned(), name("pg"), name("n"));
        (session.ttl_ms, session.lock_delay_ms) = (10_000, 1);
        let command = KvCommand::new(Some(name("pg")), KvChange::CreateSession(Box::new(session)));
        state.apply_entry(200, &TableChange::Kv(command).proposed_by(agent("n"), None));
        state
    }

    /// Returns the second at which the session is due, with a check at each one that has a term.
    fn ends_at(term_at: impl Fn(u64) -> Option<Option<u64>>, renewed_at: u64) -> Option<u64> {
        let (state, mut clocks, start) = (mesh(), SessionClocks::default(), Instant::now());
        (0..100).find(|second| {
            let now = start + Duration::from_secs(*second);
            assert!(*second != renewed_at || clocks.renew("s", now));
            let is_due =
                term_at(*second).is_some_and(|term| !clocks.due(&state, term, now).is_empty());
            assert!(!is_due || !clocks.renew("s", now), "no renewal succeeds after the decision");
            is_due
        })
    }

    #[test]
    fn ttl_does_not_hasten_the_handover_from_a_lost_node() {
        let (mut state, mut clocks, start) = (mesh(), SessionClocks::default(), Instant::now());
        let mut lock = KvOp::new(KvVerb::Lock, "leader");
        lock.session = Some("s".to_owned());
        let command = KvCommand::new(Some(name("pg")), KvChange::Txn(vec![lock]));
        state.apply_entry(201, &TableChange::Kv(command).proposed_by(agent("n"), None));
        let ends_at = (0..100).find(|second| {
            if *second == 15 {
                let kind = set_liveness("n", Liveness::Gone);
                state.apply(202, &Command { at: START, by: server(), kind });
            }
            !clocks.due(&state, Some(1), start + Duration::from_secs(*second)).is_empty()
        });
        assert_eq!(ends_at, Some(35));
    }

    #[test]
    fn session_ends_after_twice_its_ttl_under_one_running_leader() {
        assert_eq!(ends_at(|_| Some(Some(1)), 0), Some(20));
        assert_eq!(ends_at(|_| Some(Some(1)), 19), Some(39));
        assert_eq!(ends_at(|second| Some(Some(1 + u64::from(second >= 15))), 0), Some(35));
        assert_eq!(ends_at(|second| (!(5..50).contains(&second)).then_some(Some(1)), 0), Some(70));
        assert_eq!(ends_at(|_| Some(None), 0), None);
    }
}
