//! The sequential test for gates. It weighs the evidence against each gate's bound, in floating point,
//! so `apply` must never call it.

use super::{Breach, Comparison, Counts};
use crate::evidence::evidence;
use crate::policy::Gate;

/// The evidence at which the leader rolls back.
pub const ROLLBACK_EVIDENCE: f64 = 9.0;
/// The evidence at which an agent stops using the canary. It is higher, because each of many agents
/// could raise a false alarm.
pub const BRAKE_EVIDENCE: f64 = 12.0;
/// The evidence that delays a step, or shows that a gate is met.
pub(super) const STEP_EVIDENCE: f64 = 3.0;
/// The fewest bad requests that fail a gate.
pub(super) const BAD_MIN: u64 = 5;
/// Recent counts are also judged alone, so that a long good record cannot hide a sudden failure.
pub(crate) const WINDOW_MS: u64 = 60_000;
/// Up to this share, stable's bad requests are a flaw that the canary may have too. More are an outage.
const FLAW_SHARE_MAX: f64 = 0.1;
/// The evidence that stable has recovered.
const RECOVERY_EVIDENCE: f64 = 6.0;

/// What the counts say about a set of gates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GateVerdict {
    /// Nothing speaks against the canary.
    Clear,
    /// The canary is probably over a bound.
    Doubtful(Breach),
    /// Both subsets are over a bound, and the canary is not clearly twice as bad.
    BothFail(Breach),
    /// The canary is over a bound.
    Failed(Breach),
}

/// The counts of one run. Ephemeral. Times are monotonic milliseconds.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    total: Comparison,
    recent: Comparison,
    recent_since: u64,
    /// The stable subset's counts in the previous window, if both subsets failed in it. Without
    /// them, the canary would be blamed whenever a window's first requests all go to it.
    outage: Counts,
    /// The stable subset's counts since it last recovered. They outlast its traffic.
    usual: Counts,
    /// Good exchanges on the canary's TCP connections, which help to show that a gate holds.
    pub(super) turns: u64,
}

impl Tally {
    /// Continues from `total` at `now`.
    pub fn new(total: Comparison, now: u64) -> Self {
        Self { total, usual: total.stable, recent_since: now, ..Self::default() }
    }

    /// Returns the counts so far.
    pub fn total(&self) -> &Comparison {
        &self.total
    }

    /// Adds `counts` at `now`.
    pub fn add(&mut self, gates: &[Gate], counts: &Comparison, now: u64) {
        if now.saturating_sub(self.recent_since) >= WINDOW_MS {
            self.start_window(gates, now);
        }
        self.total.add(counts);
        self.recent.add(counts);
        self.usual.add(&counts.stable);
        let stable = self.recent.stable;
        let has_recovered = |(index, gate): (usize, &Gate)| {
            let flaw = self.stable_flaw(index, *gate);
            flaw.is_some_and(|share| {
                evidence(stable.bad_for(index), stable.requests, share) <= -RECOVERY_EVIDENCE
            })
        };
        if gates.iter().enumerate().any(has_recovered) {
            (self.usual, self.total) = (stable, self.recent);
        }
    }

    /// Starts a new window. After an outage of both subsets the totals start over too, because they
    /// would count against the canary once it has more of the traffic. They are kept while another
    /// gate is collecting evidence against the canary alone.
    pub fn start_window(&mut self, gates: &[Gate], now: u64) {
        let (mut is_outage, mut is_suspect) = (false, false);
        for verdict in self.verdicts(gates, ROLLBACK_EVIDENCE) {
            is_outage |= matches!(verdict, GateVerdict::BothFail(_));
            is_suspect |= matches!(verdict, GateVerdict::Doubtful(_) | GateVerdict::Failed(_));
        }
        let total = if is_outage && !is_suspect { Comparison::default() } else { self.total };
        let outage = if is_outage { self.recent.stable } else { Counts::default() };
        *self = Self { outage, usual: self.usual, turns: self.turns, ..Self::new(total, now) };
    }

    /// Returns the worst verdict of any gate. A gate fails at the evidence `threshold`.
    pub fn judge(&self, gates: &[Gate], threshold: f64) -> GateVerdict {
        let severity = |verdict: &GateVerdict| match verdict {
            GateVerdict::Clear => 0,
            GateVerdict::Doubtful(_) => 1,
            GateVerdict::BothFail(_) => 2,
            GateVerdict::Failed(_) => 3,
        };
        self.verdicts(gates, threshold).max_by_key(severity).unwrap_or(GateVerdict::Clear)
    }

    /// Returns the gate that is furthest from being shown to hold, and how many more good requests
    /// would show it.
    pub fn shortfall(&self, gates: &[Gate]) -> Option<(Gate, u64)> {
        let canary = &self.total.canary;
        let lacking = gates.iter().enumerate().map(|(index, gate)| {
            let (bad, flaw) = (canary.bad_for(index), self.stable_flaw(index, *gate));
            let is_shown = |requests| {
                evidence(bad, requests, self.bound_to_show(index, *gate)) <= -STEP_EVIDENCE
                    && flaw.is_none_or(|share| bad as f64 <= share * requests as f64)
            };
            let (mut low, mut high) = (0, 1_u64 << 40);
            while low < high {
                let more = low.midpoint(high);
                if is_shown(canary.requests.saturating_add(self.turns).saturating_add(more)) {
                    high = more;
                } else {
                    low = more + 1;
                }
            }
            (*gate, low)
        });
        lacking.filter(|(_, more)| *more > 0).max_by_key(|(_, more)| *more)
    }

    /// Returns the canary's counts, if more of the same would never show that `gate` holds.
    pub(super) fn lasting_breach(&self, index: usize, gate: Gate) -> Option<Breach> {
        let (canary, flaw) = (&self.total.canary, self.stable_flaw(index, gate));
        let breach = Breach { gate, bad: canary.bad_for(index), requests: canary.requests };
        let bound = self.bound_to_show(index, gate).min(flaw.unwrap_or(1.0));
        (breach.bad >= BAD_MIN && bad_share(canary, index) >= bound).then_some(breach)
    }

    /// Returns stable's share of bad requests, if it fails `gate` itself.
    fn stable_flaw(&self, index: usize, gate: Gate) -> Option<f64> {
        let (bad, requests) = (self.usual.bad_for(index), self.usual.requests);
        let fails = bad >= BAD_MIN && evidence(bad, requests, gate.bound()) >= STEP_EVIDENCE;
        fails.then(|| bad_share(&self.usual, index))
    }

    /// Returns the share that the canary must be shown to stay below. It need not meet a gate that
    /// stable fails, if it is no worse than a flawed stable or clearly better than a broken one.
    fn bound_to_show(&self, index: usize, gate: Gate) -> f64 {
        let relaxed = |share: f64| share * if share <= FLAW_SHARE_MAX { 1.5 } else { 0.6 };
        self.stable_flaw(index, gate).map_or(0.0, relaxed).max(gate.bound())
    }

    fn verdicts(&self, gates: &[Gate], threshold: f64) -> impl Iterator<Item = GateVerdict> {
        gates.iter().copied().enumerate().map(move |gate| {
            match self.judge_gate(&self.recent, gate, threshold) {
                recent @ (GateVerdict::Failed(_) | GateVerdict::BothFail(_)) => recent,
                GateVerdict::Clear | GateVerdict::Doubtful(_) => {
                    self.judge_gate(&self.total, gate, threshold)
                }
            }
        })
    }

    fn judge_gate(
        &self, counts: &Comparison, (index, gate): (usize, Gate), threshold: f64,
    ) -> GateVerdict {
        let (bad, requests) = (counts.canary.bad_for(index), counts.canary.requests);
        let breach = Breach { gate, bad, requests };
        let stable = bad_share(&counts.stable, index).max(bad_share(&self.outage, index));
        // At 100%, only the past says what stable would do.
        let flaw = self
            .stable_flaw(index, gate)
            .filter(|share| *share <= FLAW_SHARE_MAX || counts.stable.requests == 0);
        let stable = stable.max(flaw.unwrap_or(0.0));
        let stable_fails = stable > gate.bound();
        // Twice the stable subset's share, or half of its successes if that is reached first.
        let bound =
            if stable_fails { (2.0 * stable).min(stable.midpoint(1.0)) } else { gate.bound() };
        let doubt_max = if flaw.is_some() { STEP_EVIDENCE } else { 0.0 };
        let is_tolerable = evidence(bad, requests, self.bound_to_show(index, gate)) < doubt_max;
        let against_canary = evidence(bad, requests, bound);
        if bad >= BAD_MIN && against_canary >= threshold {
            GateVerdict::Failed(breach)
        } else if against_canary >= STEP_EVIDENCE {
            GateVerdict::Doubtful(breach)
        } else if stable_fails
            && evidence(bad, requests, gate.bound()) >= STEP_EVIDENCE
            && !is_tolerable
        {
            GateVerdict::BothFail(breach)
        } else {
            GateVerdict::Clear
        }
    }
}

fn bad_share(counts: &Counts, index: usize) -> f64 {
    counts.bad_for(index) as f64 / counts.requests.max(1) as f64
}
