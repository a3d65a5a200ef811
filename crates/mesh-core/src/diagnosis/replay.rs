//! Replays a service's recorded requests against the summary of its standby's rules.

use crate::access::{AccessSummary, Clause};
use crate::identity::SpiffeId;
use crate::recording::{Condition, RequestKind};

/// What a standby would do with requests that its service has admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Replayed {
    Admitted,
    /// That depends on something that is not on record, such as a claim.
    MayBeRefused,
    Refused,
}

impl AccessSummary {
    /// Returns whether some request of `caller` may be allowed.
    pub(crate) fn may_admit(&self, caller: &SpiffeId) -> bool {
        of(&self.allows, caller).next().is_some() && !of(&self.denies, caller).any(Clause::is_total)
    }

    /// Returns whether `standby` evidently admits everything of `caller` that this service does.
    pub(crate) fn is_within(&self, standby: &Self, caller: &SpiffeId) -> bool {
        of(&self.allows, caller).all(|ours| is_covered(ours, &standby.allows, caller))
            && of(&standby.denies, caller).all(|theirs| is_covered(theirs, &self.denies, caller))
    }

    /// Returns what `standby` would do with requests of `kind`, which this service has admitted.
    pub(crate) fn replay(&self, standby: &Self, caller: &SpiffeId, kind: &RequestKind) -> Replayed {
        let allows = Vec::from_iter(of(&standby.allows, caller).map(|it| matches(it, kind, false)));
        let further =
            of(&standby.denies, caller).filter(|it| !is_covered(it, &self.denies, caller));
        let denies = Vec::from_iter(further.map(|clause| matches(clause, kind, true)));
        let mut admitting =
            of(&self.allows, caller).filter(|it| matches(it, kind, false) != Some(false));
        if admitting.clone().next().is_none() {
            // The service itself would refuse them now.
            return Replayed::Admitted;
        }
        if denies.contains(&Some(true)) || allows.iter().all(|one| *one == Some(false)) {
            return Replayed::Refused;
        }
        let is_allowed = allows.contains(&Some(true))
            || admitting.all(|ours| is_covered(ours, &standby.allows, caller));
        if is_allowed && !denies.contains(&None) {
            Replayed::Admitted
        } else {
            Replayed::MayBeRefused
        }
    }
}

fn of<'a>(all: &'a [Clause], caller: &'a SpiffeId) -> impl Iterator<Item = &'a Clause> + Clone {
    all.iter().filter(|clause| clause.callers.iter().any(|callers| callers.contains(caller)))
}

fn is_covered(clause: &Clause, among: &[Clause], caller: &SpiffeId) -> bool {
    of(among, caller).any(|other| other.covers(clause))
}

/// Returns whether `clause` matches all requests of `kind` or none, if that is known.
fn matches(clause: &Clause, kind: &RequestKind, deny: bool) -> Option<bool> {
    if kind.is_connection() {
        return Some(deny || clause.is_total());
    }
    let conditions = clause.http.iter().flat_map(|http| Condition::of_match(http, deny));
    let results = Vec::from_iter(conditions.map(|condition| condition.decide(kind)));
    if results.contains(&Some(false)) {
        return Some(false);
    }
    (!results.contains(&None) && !clause.has_conditions()).then_some(true)
}
