//! Replays the history of each changed decision and summarizes the flips.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::caller_name;
use super::comparison::{ChangedDecision, PolicyComparison};
use super::decider::Branch;
use super::flip::{self, Destinations, Flip};
use crate::api::{FlipImpact, Replay, RequestFlip, TargetReplay};
use crate::identity::SpiffeId;
use crate::recording::{DailyCounts, History, RecordTarget, RequestKind};
use crate::time::UnixMillis;

/// The maximum number of flips that are listed. All of them are counted.
const FLIPS_MAX: usize = 10_000;

/// Selects the requests to replay.
pub struct ReplayOptions<'a> {
    /// Earlier requests are ignored.
    pub since: UnixMillis,
    /// When a watch of the candidate began. A kind that was seen since then stands in for its
    /// earlier, undecided requests.
    pub watched_since: Option<UnixMillis>,
    /// Whether the flips of a caller may be listed. They are counted in any case.
    pub is_visible: &'a dyn Fn(&RecordTarget, &SpiffeId) -> bool,
    /// Whether the replay has taken too long.
    pub is_overdue: &'a dyn Fn() -> bool,
}

struct ReplayedKind<'a> {
    kind: &'a RequestKind,
    requests: u64,
    last_seen: UnixMillis,
    flip: Option<Flip>,
}

/// Replays `history` against both policies of `comparison`. Returns `None` if that took too long.
pub fn replay(
    comparison: &PolicyComparison, history: &History, options: &ReplayOptions<'_>,
) -> Option<Replay> {
    let PolicyComparison { before, after, decisions, .. } = comparison;
    let mut destinations = (Destinations::new(before), Destinations::new(after));
    let mut replay = Replay::default();
    for decision in decisions {
        let target = &decision.target;
        let is_deployed = super::is_deployed(before, &target.service);
        let narrows = decision.before.may_be_narrowed_by(&decision.after)
            || (decision.setting.is_some() || !decision.removed_hosts.is_empty())
                && decision.before.may_pass();
        let mut summary = TargetReplay::new(target.clone(), is_deployed && narrows);
        for (caller, kinds) in history.get(target).into_iter().flat_map(|one| &one.callers) {
            let replayed = replay_caller(decision, caller, kinds, options, &mut destinations)?;
            let is_visible = (options.is_visible)(target, caller);
            let is_same_line = |a: &ReplayedKind<'_>, b: &ReplayedKind<'_>| {
                (&a.kind.path, &a.kind.method) == (&b.kind.path, &b.kind.method)
            };
            for line in replayed.chunk_by(is_same_line) {
                if (options.is_overdue)() {
                    return None;
                }
                for (flip, (kind, requests, last_seen)) in count(line, options, &mut summary) {
                    replay.unlisted_flips += u64::from(!is_visible);
                    replay.flips.extend(is_visible.then(|| RequestFlip {
                        target: target.clone(),
                        caller: caller_name(before, caller),
                        method: kind.method.to_string(),
                        path: kind.path.to_string(),
                        impact: flip.impact,
                        depends_on: flip.depends_on.iter().cloned().collect(),
                        before: flip.before.clone(),
                        after: flip.after.clone(),
                        requests,
                        last_seen,
                    }));
                }
            }
            if replay.flips.len() > 2 * FLIPS_MAX {
                keep_worst(&mut replay);
            }
        }
        replay.targets.push(summary);
    }
    keep_worst(&mut replay);
    Some(replay)
}

fn replay_caller<'a>(
    decision: &ChangedDecision, caller: &SpiffeId, kinds: &'a BTreeMap<RequestKind, DailyCounts>,
    options: &ReplayOptions<'_>, destinations: &mut (Destinations<'_>, Destinations<'_>),
) -> Option<Vec<ReplayedKind<'a>>> {
    let (old, new) = (decision.before.for_caller(caller), decision.after.for_caller(caller));
    let mut replayed = Vec::new();
    for (kind, counts) in kinds.iter().filter(|(_, counts)| counts.last_seen >= options.since) {
        if (options.is_overdue)() {
            return None;
        }
        // Under another setting, the same condition can have another result.
        let without_facts =
            decision.setting.map(|_| RequestKind { facts: Vec::new(), ..kind.clone() });
        let (before, after) =
            (old.branches(kind), new.branches(without_facts.as_ref().unwrap_or(kind)));
        let mut flip = flip::compare((&before, &after), caller, kind, destinations);
        let may_lose_host = decision.removed_hosts.iter().any(|it| it.decide(kind) != Some(false));
        if let Some(setting) = decision.setting.or(may_lose_host.then_some("hosts")) {
            flip = under_changed_setting(flip, &before, setting);
        }
        let (requests, last_seen) = (counts.since(options.since), counts.last_seen);
        replayed.push(ReplayedKind { kind, requests, last_seen, flip });
    }
    Some(replayed)
}

/// Amends `flip`, given that any request may fail because `setting` changes.
fn under_changed_setting(flip: Option<Flip>, before: &[Branch<'_>], setting: &str) -> Option<Flip> {
    let depends_on = [format!("{}{setting}", RequestFlip::CHANGED_SETTING)].into();
    match (flip, before.iter().find(|branch| !branch.effect.action.fails())) {
        (Some(flip), _) if flip.impact == FlipImpact::Breaks => Some(flip),
        (flip, None) => flip.map(|flip| Flip { depends_on, ..flip }),
        (_, Some(passing)) => {
            let (before, after) = (passing.effect.description.clone(), "rejected".to_owned());
            Some(Flip { impact: FlipImpact::Breaks, depends_on, before, after })
        }
    }
}

/// Adds kinds with the same method and path to `summary`, and returns the totals of their flips.
fn count<'a>(
    line: &'a [ReplayedKind<'a>], options: &ReplayOptions<'_>, summary: &mut TargetReplay,
) -> BTreeMap<&'a Flip, (&'a RequestKind, u64, UnixMillis)> {
    let mut totals = BTreeMap::new();
    for one in line {
        summary.requests += one.requests;
        let Some(flip) = &one.flip else { continue };
        let is_settled =
            |start| line.iter().any(|other| other.last_seen >= start && other.refines(one));
        if !one.is_definite() && options.watched_since.is_some_and(is_settled) {
            summary.settled += one.requests;
            continue;
        }
        *match flip.impact {
            FlipImpact::Breaks if one.is_definite() => &mut summary.breaks,
            FlipImpact::Breaks => &mut summary.may_break,
            FlipImpact::Allows | FlipImpact::Reroutes => &mut summary.other_flips,
        } += one.requests;
        let (_, requests, last_seen) = totals.entry(flip).or_insert((one.kind, 0, one.last_seen));
        *requests += one.requests;
        *last_seen = one.last_seen.max(*last_seen);
    }
    totals
}

impl ReplayedKind<'_> {
    fn is_definite(&self) -> bool {
        self.flip.as_ref().is_none_or(|flip| flip.depends_on.is_empty())
    }

    /// Returns whether this kind is decided, and agrees with all that is known about `other`.
    fn refines(&self, other: &Self) -> bool {
        self.is_definite()
            && self.kind.ambiguous == other.kind.ambiguous
            && !other
                .kind
                .facts
                .iter()
                .any(|fact| self.kind.facts.binary_search(&fact.negate()).is_ok())
    }
}

fn keep_worst(replay: &mut Replay) {
    replay
        .flips
        .sort_by_key(|flip| (flip.impact, !flip.depends_on.is_empty(), Reverse(flip.requests)));
    replay.unlisted_flips += replay.flips.len().saturating_sub(FLIPS_MAX) as u64;
    replay.flips.truncate(FLIPS_MAX);
}
