//! [`step`]: what is to change about who takes part. Pure: time comes in.
//!
//! It never makes a cluster smaller than what answers can carry: a change is made only while a
//! majority answers, and only if a majority of those who are left would.

use std::collections::BTreeMap;

use mesh_core::name::ServerName;
use mesh_raft::majority::{Count, Vote};

/// A server that answered nothing for so long is not well: many heartbeats, also of `wan`.
pub(crate) const SILENT_MS_MAX: u64 = 5_000;
/// Who counts for a change answered within this: some heartbeats, also of `wan`.
const FRESH_MS_MAX: u64 = 900;
/// How many entries a server that keeps up may lack.
pub(super) const BEHIND_MAX: u64 = 250;

/// What the leader goes by: its own settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rules {
    /// A server that was silent for so long is removed; without, none is.
    pub(crate) dead_after_ms: Option<u64>,
    /// A newcomer votes once it kept up for so long.
    pub(crate) stable_after_ms: u64,
    /// No dead server is removed that would leave fewer voters than these.
    pub(crate) voters_min: usize,
}

/// What part a server plays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// It votes.
    Voter,
    /// It follows.
    Learner,
    /// It is enrolled, and no member.
    Outside,
}

/// A server as the leader sees it now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Seen {
    /// Its Raft id.
    pub(crate) id: u64,
    /// Its name.
    pub(crate) name: ServerName,
    /// What part it plays.
    pub(crate) part: Part,
    /// Whether the state knows the name under this id: one that was replaced, or forgotten, is a
    /// member without a record.
    pub(crate) on_record: bool,
    /// How long ago it answered last; none if it never did since this server leads.
    pub(crate) heard_ms: Option<u64>,
    /// How many entries it lacks.
    pub(crate) behind: u64,
    /// Whether it speaks the feature level in force.
    pub(crate) speaks: bool,
}

/// How a server fares, and since when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Health {
    /// Whether it answers and keeps up.
    pub(crate) well: bool,
    /// Since when that is so.
    pub(crate) since_ms: u64,
    /// When it answered last, or was seen first.
    pub(crate) heard_at_ms: u64,
}

/// What the leader remembers of the servers, by Raft id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Memory(BTreeMap<u64, Health>);

/// What is to change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// A member without a record is no member any more.
    Expel(u64),
    /// A dead server is forgotten.
    Remove(ServerName),
    /// An enrolled server follows.
    Admit(ServerName),
    /// A follower that kept up votes.
    Promote(u64),
}

impl Memory {
    /// How the server with this id fares.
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
            // one that never answered is not well because it was seen first just now
            let ever = one.heard_ms.is_some();
            let well = ever && !silent && one.behind <= BEHIND_MAX && one.speaks;
            let same = known.filter(|known| known.well == well);
            let since_ms = same.map_or(now, |known| known.since_ms);
            self.0.insert(one.id, Health { well, since_ms, heard_at_ms });
        }
    }
}

/// Takes in what is seen at `now`, and gives the change to make, if there is one.
pub(crate) fn step(memory: &mut Memory, now: u64, seen: &[Seen], rules: &Rules) -> Option<Change> {
    memory.take_in(now, seen);
    let step = Step { memory, now, seen, rules };
    if !Count::of(&step.votes(), None).is_enough() {
        // nothing could be written down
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
    /// Whether it is well, and was so a moment ago: one that just fell silent must not be counted
    /// on.
    fn answers(&self, id: u64) -> bool {
        self.memory.of(id).is_some_and(|health| {
            health.well && self.now.saturating_sub(health.heard_at_ms) <= FRESH_MS_MAX
        })
    }

    fn votes(&self) -> Vec<Vote> {
        let voters = self.seen.iter().filter(|one| one.part == Part::Voter);
        voters.map(|one| Vote { id: one.id, answers: self.answers(one.id) }).collect()
    }

    /// A member that nobody has on record cannot come back by its id.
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

    /// At the second look: a server that is being removed leaves the membership first and the
    /// state a moment later, and must not come back in between.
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
