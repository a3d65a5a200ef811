//! Decides the next membership change. The logic is pure and takes the time as an argument.
//!
//! Autopilot never endangers the quorum: it makes a change only while a majority responds, and only
//! if a majority of the remaining voters would respond too.

use std::collections::BTreeMap;

use mesh_core::name::ServerName;
use mesh_raft::majority::{Count, Vote};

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
pub(crate) enum Part {
    /// A voting member.
    Voter,
    /// A non-voting member that replicates the log.
    Learner,
    /// Enrolled, but not a member.
    Outside,
}

/// The leader's current observation of one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Seen {
    /// The server's Raft ID.
    pub(crate) id: u64,
    /// The server's name.
    pub(crate) name: ServerName,
    /// The server's role in the membership.
    pub(crate) part: Part,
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
pub(crate) struct Health {
    /// Whether the server responds and keeps up with the log.
    pub(crate) well: bool,
    /// When `well` last changed.
    pub(crate) since_ms: u64,
    /// When the server last responded, or when it was first observed.
    pub(crate) heard_at_ms: u64,
}

/// The leader's health records of the servers, by Raft ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Memory(BTreeMap<u64, Health>);

/// A membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// Remove a member that has no record in the state.
    Expel(u64),
    /// Remove a dead server.
    Remove(ServerName),
    /// Add an enrolled server as a learner.
    Admit(ServerName),
    /// Promote a stable learner to voter.
    Promote(u64),
}

impl Memory {
    /// Returns the health of the server with this ID.
    pub(crate) fn of(&self, id: u64) -> Option<Health> {
        self.0.get(&id).copied()
    }

    fn take_in(&mut self, now: u64, seen: &[Seen]) {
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
            self.0.insert(one.id, Health { well, since_ms, heard_at_ms });
        }
    }
}

/// Records the observations made at `now` and returns the change to make, if any.
pub(crate) fn step(memory: &mut Memory, now: u64, seen: &[Seen], rules: &Rules) -> Option<Change> {
    memory.take_in(now, seen);
    let step = Step { memory, now, seen, rules };
    if !Count::of(&step.votes(), None).is_enough() {
        // Without a quorum, no change could be committed.
        return None;
    }
    step.expel().or_else(|| step.remove()).or_else(|| step.admit()).or_else(|| step.promote())
}

struct Step<'a> {
    memory: &'a Memory,
    now: u64,
    seen: &'a [Seen],
    rules: &'a Rules,
}

impl Step<'_> {
    /// Returns whether the server is healthy and responded very recently. A server that has just
    /// stopped responding must not be counted.
    fn answers(&self, id: u64) -> bool {
        self.memory.of(id).is_some_and(|health| {
            health.well && self.now.saturating_sub(health.heard_at_ms) <= FRESH_MS_MAX
        })
    }

    fn votes(&self) -> Vec<Vote> {
        let voters = self.seen.iter().filter(|one| one.part == Part::Voter);
        voters.map(|one| Vote { id: one.id, answers: self.answers(one.id) }).collect()
    }

    /// A member without a record can never return under its ID.
    fn expel(&self) -> Option<Change> {
        let strangers = self.seen.iter().filter(|one| !one.on_record && one.part != Part::Outside);
        strangers.map(|one| one.id).find(|id| self.can_do_without(*id)).map(Change::Expel)
    }

    fn remove(&self) -> Option<Change> {
        let dead_after = self.rules.dead_after_ms?;
        let silent = |one: &&Seen| {
            let health = self.memory.of(one.id);
            health.is_some_and(|health| self.now.saturating_sub(health.heard_at_ms) >= dead_after)
        };
        let dead = self.seen.iter().filter(|one| one.on_record).filter(silent);
        let enough = |one: &&Seen| match one.part {
            Part::Voter => {
                let left = Count::of(&self.votes(), Some(one.id)).voters;
                left >= self.rules.voters_min && self.can_do_without(one.id)
            }
            Part::Learner | Part::Outside => true,
        };
        dead.filter(enough).min_by_key(|one| one.id).map(|one| Change::Remove(one.name.clone()))
    }

    fn can_do_without(&self, id: u64) -> bool {
        Count::of(&self.votes(), Some(id)).is_enough()
    }

    /// Admits a server only on its second observation. A server that is being removed leaves the
    /// membership first and the state a moment later, and must not be re-admitted in between.
    fn admit(&self) -> Option<Change> {
        let waits = |one: &&Seen| {
            let health = self.memory.of(one.id);
            let again = health.is_some_and(|health| health.since_ms < self.now);
            let namesake = |other: &Seen| {
                other.name == one.name && other.id != one.id && other.part != Part::Outside
            };
            let free = !self.seen.iter().any(namesake);
            one.part == Part::Outside && self.answers(one.id) && again && free
        };
        let waiting = self.seen.iter().filter(waits);
        waiting.min_by_key(|one| one.id).map(|one| Change::Admit(one.name.clone()))
    }

    fn promote(&self) -> Option<Change> {
        let ready = |one: &&Seen| {
            let stable = self.memory.of(one.id).is_some_and(|health| {
                let since = self.now.saturating_sub(health.since_ms);
                since >= self.rules.stable_after_ms
            });
            one.part == Part::Learner && one.on_record && stable && self.answers(one.id)
        };
        self.seen.iter().filter(ready).map(|one| one.id).min().map(Change::Promote)
    }
}
