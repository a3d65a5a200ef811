//! Decides the next membership change. The logic is pure and takes the time as an argument.
//!
//! Autopilot never endangers the quorum: it makes a change only while a majority responds, and only
//! if a majority of the remaining voters would respond too.

use std::collections::BTreeMap;

use mesh_core::name::ServerName;
use mesh_raft::majority::{QuorumCount, VoterStatus};

/// A server that has not responded for this long is unhealthy. This spans many heartbeats, even
/// with `wan`.
pub(crate) const SILENT_MS_MAX: u64 = 5_000;
/// A server only counts towards the quorum for a change if it responded within this time. This
/// spans a few heartbeats, even with `wan`.
const FRESH_MS_MAX: u64 = 900;
/// The number of log entries that a healthy server may lack.
pub(super) const BEHIND_MAX: u64 = 250;

/// The autopilot settings. The leader uses its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rules {
    /// A server that has been unreachable for this long is removed. `None` disables removal.
    pub(crate) dead_after_ms: Option<u64>,
    /// A new server becomes a voter after it has been healthy for this long.
    pub(crate) stable_after_ms: u64,
    /// A dead server is not removed if that would leave fewer voters than this.
    pub(crate) voters_min: usize,
}

/// A server's role in the Raft membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberRole {
    /// A voting member.
    Voter,
    /// A non-voting member that replicates the log.
    Learner,
    /// Enrolled, but not a member.
    Outside,
}

/// The leader's current observation of one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ObservedServer {
    /// The server's Raft ID.
    pub(crate) id: u64,
    /// The server's name.
    pub(crate) name: ServerName,
    /// The server's role in the membership.
    pub(crate) part: MemberRole,
    /// Whether the state records this name with this ID. A server that was replaced or removed is a
    /// member without a record.
    pub(crate) on_record: bool,
    /// Milliseconds since the server last responded, or `None` if it has not responded since this
    /// server became leader.
    pub(crate) heard_ms: Option<u64>,
    /// The number of log entries that the server lacks.
    pub(crate) behind: u64,
    /// Whether the server supports the active feature level.
    pub(crate) speaks: bool,
}

/// A server's health and when it last changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HealthRecord {
    /// Whether the server responds and keeps up with the log.
    pub(crate) well: bool,
    /// When `well` last changed.
    pub(crate) since_ms: u64,
    /// When the server last responded, or when it was first observed.
    pub(crate) heard_at_ms: u64,
}

/// The leader's health records of the servers, by Raft ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HealthHistory(BTreeMap<u64, HealthRecord>);

/// A membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AutopilotChange {
    /// Remove a member that has no record in the state.
    Expel(u64),
    /// Remove a dead server.
    Remove(ServerName),
    /// Add an enrolled server as a learner.
    Admit(ServerName),
    /// Promote a stable learner to voter.
    Promote(u64),
}

impl HealthHistory {
    /// Returns the health of the server with this ID.
    pub(crate) fn of(&self, id: u64) -> Option<HealthRecord> {
        self.0.get(&id).copied()
    }

    fn update(&mut self, now: u64, seen: &[ObservedServer]) {
        let before = std::mem::take(&mut self.0);
        for one in seen {
            let known = before.get(&one.id);
            let heard_at = one.heard_ms.map(|ago| now.saturating_sub(ago));
            let heard_at_ms = heard_at.max(known.map(|known| known.heard_at_ms)).unwrap_or(now);
            let silent = now.saturating_sub(heard_at_ms) > SILENT_MS_MAX;
            // A server that has never responded is not healthy merely because it was only just
            // discovered.
            let ever = one.heard_ms.is_some();
            let well = ever && !silent && one.behind <= BEHIND_MAX && one.speaks;
            let same = known.filter(|known| known.well == well);
            let since_ms = same.map_or(now, |known| known.since_ms);
            self.0.insert(one.id, HealthRecord { well, since_ms, heard_at_ms });
        }
    }
}

/// Records the observations made at `now` and returns the change to make, if any.
pub(crate) fn next_change(
    memory: &mut HealthHistory, now: u64, seen: &[ObservedServer], rules: &Rules,
) -> Option<AutopilotChange> {
    memory.update(now, seen);
    let step = ChangePlanner { memory, now, seen, rules };
    if !QuorumCount::of(&step.votes(), None).has_quorum() {
        // Without a quorum, no change could be committed.
        return None;
    }
    step.expel().or_else(|| step.remove()).or_else(|| step.admit()).or_else(|| step.promote())
}

struct ChangePlanner<'a> {
    memory: &'a HealthHistory,
    now: u64,
    seen: &'a [ObservedServer],
    rules: &'a Rules,
}

impl ChangePlanner<'_> {
    /// Returns whether the server is healthy and responded very recently. A server that has just
    /// stopped responding must not be counted.
    fn is_responsive(&self, id: u64) -> bool {
        self.memory.of(id).is_some_and(|health| {
            health.well && self.now.saturating_sub(health.heard_at_ms) <= FRESH_MS_MAX
        })
    }

    fn votes(&self) -> Vec<VoterStatus> {
        let voters = self.seen.iter().filter(|one| one.part == MemberRole::Voter);
        voters.map(|one| VoterStatus { id: one.id, answers: self.is_responsive(one.id) }).collect()
    }

    /// A member without a record can never return under its ID.
    fn expel(&self) -> Option<AutopilotChange> {
        let strangers =
            self.seen.iter().filter(|one| !one.on_record && one.part != MemberRole::Outside);
        strangers.map(|one| one.id).find(|id| self.can_do_without(*id)).map(AutopilotChange::Expel)
    }

    fn remove(&self) -> Option<AutopilotChange> {
        let dead_after = self.rules.dead_after_ms?;
        let silent = |one: &&ObservedServer| {
            let health = self.memory.of(one.id);
            health.is_some_and(|health| self.now.saturating_sub(health.heard_at_ms) >= dead_after)
        };
        let dead = self.seen.iter().filter(|one| one.on_record).filter(silent);
        let enough = |one: &&ObservedServer| match one.part {
            MemberRole::Voter => {
                let left = QuorumCount::of(&self.votes(), Some(one.id)).voters;
                left >= self.rules.voters_min && self.can_do_without(one.id)
            }
            MemberRole::Learner | MemberRole::Outside => true,
        };
        dead.filter(enough)
            .min_by_key(|one| one.id)
            .map(|one| AutopilotChange::Remove(one.name.clone()))
    }

    fn can_do_without(&self, id: u64) -> bool {
        QuorumCount::of(&self.votes(), Some(id)).has_quorum()
    }

    /// Admits a server only on its second observation. A server that is being removed leaves the
    /// membership first and the state a moment later, and must not be re-admitted in between.
    fn admit(&self) -> Option<AutopilotChange> {
        let waits = |one: &&ObservedServer| {
            let health = self.memory.of(one.id);
            let again = health.is_some_and(|health| health.since_ms < self.now);
            let namesake = |other: &ObservedServer| {
                other.name == one.name && other.id != one.id && other.part != MemberRole::Outside
            };
            let free = !self.seen.iter().any(namesake);
            one.part == MemberRole::Outside && self.is_responsive(one.id) && again && free
        };
        let waiting = self.seen.iter().filter(waits);
        waiting.min_by_key(|one| one.id).map(|one| AutopilotChange::Admit(one.name.clone()))
    }

    fn promote(&self) -> Option<AutopilotChange> {
        let ready = |one: &&ObservedServer| {
            let stable = self.memory.of(one.id).is_some_and(|health| {
                let since = self.now.saturating_sub(health.since_ms);
                since >= self.rules.stable_after_ms
            });
            one.part == MemberRole::Learner && one.on_record && stable && self.is_responsive(one.id)
        };
        self.seen.iter().filter(ready).map(|one| one.id).min().map(AutopilotChange::Promote)
    }
}
