//! Applies the comparison of `evidence` to one slice of a rollout's traffic.

use super::bodies::BodyCounts;
use super::judge::{BAD_MIN, STEP_EVIDENCE};
use super::{ConnectionEnds, ROLLBACK_EVIDENCE};
use crate::evidence::{
    AttemptOutcome, Bound, Measure, OutcomeCount, Sample, Tolerance, bounds, evidence,
    excess_evidence, format_time, threshold,
};

/// Times are counted in buckets, which raise the slowdown by up to half. A tripled time is beyond that.
const TOLERANCE: Tolerance = Tolerance {
    margin: 0.02,
    slow_margin: 0.1,
    slowdown: 1.8,
    slack_us: 10_000,
    failures_max: 1.0,
};
/// An exchange that takes this much longer is as bad as a failure.
const TAIL_TOLERANCE: Tolerance =
    Tolerance { slow_margin: TOLERANCE.margin, slowdown: 10.0, slack_us: 1_000_000, ..TOLERANCE };
const EMPTY: Measure = Measure::Outcome(AttemptOutcome::NoContent, 0);
/// The fewest slow exchanges that fail a slice. The first few on each route may fill a cache.
const SLOW_MIN: u64 = 12;
/// From this many exchanges, a slice that looks worse must not get all traffic.
pub(super) const TELLING_COUNT: u64 = 15;
/// If stable takes this many microseconds, connections may be shorter because the canary is faster.
const SLOW_TURN_US: u64 = 100_000;

/// The exchanges of both subsets in the same period.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sides {
    pub(crate) stable: Sample,
    pub(crate) canary: Sample,
    /// The response bodies of stable and of the canary.
    pub(super) bodies: [BodyCounts; 2],
    /// The ends of their TCP connections.
    pub(super) ends: [ConnectionEnds; 2],
}

/// How many slices are compared. Each is another chance of a false alarm.
#[derive(Clone, Copy, Debug)]
pub(super) struct SliceCount {
    pub(super) all: usize,
    /// Those in which the canary has [`TELLING_COUNT`] exchanges.
    pub(super) telling: usize,
}

/// How surely the canary is worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Certainty {
    /// It looks worse, as some slices do by chance. The step to 100% waits a while for more.
    Hint,
    /// It looks worse than chance explains in any slice. The step to 100% waits.
    Apparent,
    /// Every step waits.
    Probable,
    /// It is rolled back.
    Clear,
}

/// A measure by which the canary is worse.
#[derive(Debug)]
pub(super) struct Difference {
    pub(super) certainty: Certainty,
    pub(super) evidence: f64,
    /// Has the figures of both subsets.
    pub(super) text: String,
}

impl Sides {
    /// Returns the differences in this slice.
    pub(super) fn differences(&self, slices: SliceCount, is_tcp: bool) -> Vec<Difference> {
        if !is_tcp {
            let merged = Self {
                stable: merge_redirects(&self.stable),
                canary: merge_redirects(&self.canary),
                ..Self::default()
            };
            let mut found = merged.compare(slices, "requests");
            found.extend(self.moved_redirects(slices.all));
            let [stable, canary] = &self.bodies;
            found.extend(canary.collapse(stable, slices.all));
            return found;
        }
        // Pools stay on stable, so its turns would hide how short its new connections are too.
        let (mut turns, mut opened) = (self.clone(), Self::default());
        opened.stable = take_short_connections(&mut turns.stable);
        opened.canary = take_short_connections(&mut turns.canary);
        let mut found = turns.compare(slices, "TCP exchanges");
        let [stable, canary] = &self.ends;
        let cut = canary.cut_short(stable, "on stable", slices.all).filter(|_| !stable.is_empty());
        found.extend(cut.map(|(certainty, text)| Difference { certainty, evidence: 0.0, text }));
        if self.stable.time.percentile(90) < Some(SLOW_TURN_US) {
            found.extend(opened.compare(slices, "connections"));
        }
        found
    }

    fn compare(&self, slices: SliceCount, noun: &str) -> Vec<Difference> {
        let mut all = bounds(&self.canary, &self.stable, TOLERANCE);
        all.retain(|bound| bound.measure != EMPTY);
        if self.canary.time.at_least(TAIL_TOLERANCE.slack_us) > 0 {
            all.extend(
                bounds(&self.canary, &self.stable, TAIL_TOLERANCE)
                    .into_iter()
                    .filter(|bound| matches!(bound.measure, Measure::Slower(_))),
            );
        }
        let difference = |mut bound: Bound| {
            // What stable fails at once, a fix may take long for or answer with a redirect.
            let [stable, canary] = [&self.stable, &self.canary].map(|side| {
                side.count_where(|outcome, code| is_worse(outcome, code, bound.measure)) as f64
                    / side.count.max(1) as f64
            });
            let repaired = (stable - canary).max(0.0);
            bound.share += 2.0 * repaired;
            let certainty =
                self.certainty(bound, repaired, slices).filter(|_| bound.share < 1.0)?;
            let text = self.describe(bound.measure, noun);
            Some(Difference { certainty, evidence: bound.evidence(&self.canary), text })
        };
        let losses = [self.lost_refusals(slices.all, noun), self.lost_content(slices.all, noun)];
        all.into_iter().filter_map(difference).chain(losses.into_iter().flatten()).collect()
    }

    /// Finds a canary that redirects to where stable never does. That may be intended.
    fn moved_redirects(&self, slices: usize) -> Option<Difference> {
        let is_redirect = |outcome, _| outcome == AttemptOutcome::Redirect;
        let targets = self.stable.outcomes.iter().filter(|one| is_redirect(one.outcome, 0));
        let targets = Vec::from_iter(targets.map(|target| target.code));
        let is_new = |outcome, code| is_redirect(outcome, code) && !targets.contains(&code);
        let [usual, all] = [&self.stable, &self.canary].map(|side| side.count_where(is_redirect));
        let moved = self.canary.count_where(is_new);
        // A link shortener has new targets all the time.
        let is_settled = usual >= BAD_MIN * targets.len().max(1) as u64;
        let against = evidence(moved, all, 0.25);
        (is_settled && against >= threshold(STEP_EVIDENCE, slices)).then(|| Difference {
            certainty: Certainty::Probable,
            evidence: against,
            text: format!(
                "{moved} of {all} redirects had a target that none of stable's {usual} had"
            ),
        })
    }

    /// Finds a canary that sends no body where stable always does. That too may be intended.
    fn lost_content(&self, slices: usize, noun: &str) -> Option<Difference> {
        let against = Bound { measure: EMPTY, share: 0.5 }.evidence(&self.canary);
        let served = self.stable.count.saturating_sub(self.stable.count_where(|_, _| true));
        let has_content =
            served >= BAD_MIN.max(self.stable.count / 2) && EMPTY.count(&self.stable).0 == 0;
        (has_content && against >= threshold(STEP_EVIDENCE, slices)).then(|| Difference {
            certainty: Certainty::Probable,
            evidence: against,
            text: self.describe(EMPTY, noun),
        })
    }

    /// Finds a canary that serves what stable refuses. Only a person can tell that from a fix.
    fn lost_refusals(&self, slices: usize, noun: &str) -> Option<Difference> {
        let [(refused, count), (usual, usual_count)] = [&self.canary, &self.stable]
            .map(|side| (side.count_where(AttemptOutcome::is_refusal), side.count));
        let share = usual as f64 / usual_count.max(1) as f64;
        let against = -evidence(refused, count, share / 2.0);
        (usual >= BAD_MIN && share > 0.5 && against >= threshold(STEP_EVIDENCE, slices)).then(|| Difference {
            certainty: Certainty::Probable,
            evidence: against,
            text: format!("{refused} of {count} {noun} were refused or redirected, and on stable {usual} of {usual_count}"),
        })
    }

    fn certainty(&self, bound: Bound, repaired: f64, slices: SliceCount) -> Option<Certainty> {
        let ((bad, count), against) =
            (bound.measure.count(&self.canary), bound.evidence(&self.canary));
        let (usual, usual_count) = bound.measure.count(&self.stable);
        let excess = bad as f64 / count as f64 - usual as f64 / usual_count as f64;
        let is_time = matches!(bound.measure, Measure::Slower(_));
        // Widely spread times can triple without doubling the share of slow ones.
        let may_have_tripled =
            is_time && excess > 0.15 + repaired && evidence(bad, count, 0.5) > -STEP_EVIDENCE;
        let is_enough = bad >= if is_time { SLOW_MIN } else { BAD_MIN };
        // Only a person can tell these from a subscription that has gone quiet.
        let is_ambiguous = bound.measure == Measure::Outcome(AttemptOutcome::Backlogged, 0);
        if is_enough && !is_ambiguous && against >= threshold(ROLLBACK_EVIDENCE, slices.all) {
            Some(Certainty::Clear)
        } else if bad >= BAD_MIN && against >= threshold(STEP_EVIDENCE, slices.all) {
            Some(Certainty::Probable)
        } else if bad >= 3 && count >= TELLING_COUNT && (against > 0.0 || may_have_tripled) {
            let differs = excess_evidence((bad, count), (usual, usual_count))
                >= threshold(STEP_EVIDENCE, slices.telling);
            Some(if differs { Certainty::Apparent } else { Certainty::Hint })
        } else {
            (against > 0.0).then_some(Certainty::Hint)
        }
    }

    fn describe(&self, measure: Measure, noun: &str) -> String {
        let sides = [&self.canary, &self.stable];
        let [(bad, count), (usual, usual_count)] = sides.map(|side| measure.count(side));
        let what = measure.describe();
        let text =
            format!("{bad} of {count} {noun} {what}, and on stable {usual} of {usual_count}");
        match (measure, sides.map(|side| side.time.percentile(50).map(format_time))) {
            (Measure::Slower(_), [Some(canary), Some(stable)]) => {
                format!("{text} (medians {canary} and {stable})")
            }
            _ => text,
        }
    }
}

/// Returns whether an exchange with `outcome` and `code` is worse than one that is bad by `measure`.
pub(super) fn is_worse(outcome: AttemptOutcome, code: u8, measure: Measure) -> bool {
    use AttemptOutcome::{ClientError, GrpcStatus, Redirect};
    match measure {
        Measure::Slower(_) | Measure::Outcome(Redirect, _) => {
            outcome.is_failure(code) || matches!(outcome, ClientError | GrpcStatus)
        }
        Measure::Outcome(own @ (ClientError | GrpcStatus), own_code) => {
            outcome.is_failure(code) && !own.is_failure(own_code)
        }
        Measure::Outcome(..) | Measure::Failures | Measure::Closes => false,
    }
}

/// Describes how many of stable's calls were bad, `when` it had any.
pub(super) fn describe_usual(when: &str, usual: (u64, u64)) -> String {
    match usual {
        (_, 0) => {
            "only traffic to both subsets would show whether that is usual on stable".to_owned()
        }
        (bad, of) => format!("{when} {bad} of {of}"),
    }
}

/// Returns `sample` with all redirects as one outcome, whatever their targets.
fn merge_redirects(sample: &Sample) -> Sample {
    let mut merged = Sample { outcomes: Vec::new(), ..sample.clone() };
    for &OutcomeCount { outcome, code, count } in &sample.outcomes {
        let code = if outcome == AttemptOutcome::Redirect { 0 } else { code };
        OutcomeCount::add_to(&mut merged.outcomes, (outcome, code), count);
    }
    merged
}

/// Removes the short connections from `turns`, and returns them among all connections.
fn take_short_connections(turns: &mut Sample) -> Sample {
    let short = turns.count_where(|outcome, _| outcome == AttemptOutcome::ShortLived);
    turns.outcomes.retain(|counted| counted.outcome != AttemptOutcome::ShortLived);
    turns.count -= short;
    let mut opened = Sample { count: turns.connections.saturating_sub(short), ..Sample::default() };
    opened.record((AttemptOutcome::ShortLived, 0), short);
    opened
}
