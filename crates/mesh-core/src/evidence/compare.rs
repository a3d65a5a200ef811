//! Is a sample worse than a reference, on any outcome or in time?
//!
//! Every question becomes one about a share of bad exchanges. The reference sets a bound for that share.
//! For a share `q` among `n`, the evidence against a true share of `b` is the log-likelihood ratio
//! `n (q ln(q/b) + (1-q) ln((1-q)/(1-b)))`. Chance rarely makes it large, however often it is evaluated.
//! This uses floating point, so the replicated state machine must never call it.

use super::{AttemptOutcome, Sample};

/// The evidence at which a share is no longer plausible for the reference.
const PLAUSIBLE_EVIDENCE: f64 = 3.0;

/// Which exchanges count as bad.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Measure {
    /// Those that failed in any way.
    Failures,
    /// The connections that ended prematurely in any way.
    Closes,
    /// Those with one outcome and code.
    Outcome(AttemptOutcome, u8),
    /// Those that took at least this many microseconds.
    Slower(u64),
}

/// How much worse than its reference a sample may be. A share may always double.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tolerance {
    /// What the share of an outcome may exceed that by.
    pub(crate) margin: f64,
    /// The same for the share of slow exchanges.
    pub(crate) slow_margin: f64,
    /// An exchange is slow from this multiple of the reference's median or 90th percentile.
    pub(crate) slowdown: f64,
    /// It must also take this much longer than that, in microseconds.
    pub(crate) slack_us: u64,
    /// The share of failures that is too high whatever the reference has.
    pub(crate) failures_max: f64,
}

/// A measure by which a sample has bad exchanges, and the share of them that is tolerable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bound {
    pub(crate) measure: Measure,
    pub(crate) share: f64,
}

impl Measure {
    /// Returns whether exchanges with `outcome` and `code` are bad.
    pub(crate) fn includes(self, outcome: AttemptOutcome, code: u8) -> bool {
        match self {
            Self::Failures => outcome.is_failure(code),
            Self::Closes => outcome.is_close(),
            Self::Outcome(own, own_code) => (outcome, code) == (own, own_code),
            Self::Slower(_) => false,
        }
    }

    /// Completes a sentence about the bad exchanges.
    pub(crate) fn describe(self) -> String {
        match self {
            Self::Failures => "failed".to_owned(),
            Self::Closes => "were closed early".to_owned(),
            Self::Outcome(outcome, code) => outcome.describe(code),
            Self::Slower(us) => format!("took over {}", super::format_time(us)),
        }
    }

    /// Returns the bad exchanges of `sample`, and how many this measure applies to.
    pub(crate) fn count(self, sample: &Sample) -> (u64, u64) {
        match self {
            Self::Slower(us) => (sample.time.at_least(us), sample.time.calls()),
            _ => (sample.count_where(|outcome, code| self.includes(outcome, code)), sample.count),
        }
    }
}

impl Bound {
    /// Returns the evidence that `sample` is beyond the bound. It is negative for one within it.
    pub(crate) fn evidence(self, sample: &Sample) -> f64 {
        let (bad, of) = self.measure.count(sample);
        evidence(bad, of, self.share)
    }
}

/// Returns the bounds that `reference` sets, for each measure by which `sample` might be worse.
pub(crate) fn bounds(sample: &Sample, reference: &Sample, tolerance: Tolerance) -> Vec<Bound> {
    let Tolerance { margin, slow_margin, slowdown, slack_us, failures_max } = tolerance;
    let outcomes = sample.outcomes.iter().map(|one| Measure::Outcome(one.outcome, one.code));
    let usual_times = [50, 90].into_iter().filter_map(|at| reference.time.percentile(at));
    let times =
        usual_times.map(|us| Measure::Slower(((us as f64 * slowdown) as u64).max(us + slack_us)));
    let bound = |measure: Measure| {
        let (usual, of) = measure.count(reference);
        let share = highest_plausible_share(usual, of);
        let margin = if matches!(measure, Measure::Slower(_)) { slow_margin } else { margin };
        let highest = if measure == Measure::Failures { failures_max } else { 1.0 };
        // Twice the share, or half of the good exchanges if that is reached first.
        let share = (2.0 * share + margin).min(share.midpoint(1.0)).min(highest);
        (share < 1.0).then_some(Bound { measure, share })
    };
    let all = [Measure::Failures, Measure::Closes].into_iter().chain(outcomes).chain(times);
    all.filter(|measure| measure.count(sample).0 > 0).filter_map(bound).collect()
}

/// Returns the evidence that one of `slices` samples needs, where a single one needs `single`.
pub(crate) fn threshold(single: f64, slices: usize) -> f64 {
    single + (slices.max(1) as f64).ln()
}

/// Returns the evidence that the true share is above `bound`. It is negative for a share below.
pub(crate) fn evidence(bad: u64, of: u64, bound: f64) -> f64 {
    if of == 0 {
        return 0.0;
    }
    let share = bad as f64 / of as f64;
    let term = |q: f64, b: f64| if q > 0.0 { q * (q / b).ln() } else { 0.0 };
    let ratio = of as f64 * (term(share, bound) + term(1.0 - share, 1.0 - bound));
    ratio.copysign(share - bound)
}

/// Returns the evidence that `bad` of `of` have a higher true share than `usual` of `usual_of`.
/// It is negative for a lower share.
pub(crate) fn excess_evidence((bad, of): (u64, u64), (usual, usual_of): (u64, u64)) -> f64 {
    let common = (bad as f64 + usual as f64) / (of as f64 + usual_of as f64);
    if common > 0.0 && common < 1.0 {
        evidence(bad, of, common) - evidence(usual, usual_of, common)
    } else {
        0.0
    }
}

/// Returns the highest true share that `bad` of `of` do not speak against.
pub(crate) fn highest_plausible_share(bad: u64, of: u64) -> f64 {
    if bad >= of {
        return 1.0;
    }
    let (mut low, slack) = (bad as f64 / of as f64, 2.0 * PLAUSIBLE_EVIDENCE / of as f64);
    // The evidence against a higher share `b` is at least `n (b - q)^2 / 2b`.
    let mut high = (low + (low * slack).sqrt() + slack).min(1.0);
    for _ in 0..6 {
        let middle = low.midpoint(high);
        *if evidence(bad, of, middle) > -PLAUSIBLE_EVIDENCE { &mut low } else { &mut high } =
            middle;
    }
    high
}
