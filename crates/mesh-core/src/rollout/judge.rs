//! The sequential test for gates. It weighs the evidence against each gate's bound, in floating point,
//! so `apply` must never call it.

use super::{Breach, Comparison, Counts};
use crate::evidence::{evidence, excess_evidence};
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
    /// The canary's counts of the same period, which no outage starts over.
    compared: Counts,
    /// Good exchanges on the canary's TCP connections, which help to show that a gate holds.
    pub(super) turns: u64,
}

impl Tally {
    /// Continues from `total` at `now`.
    pub fn new(total: Comparison, now: u64) -> Self {
        let (usual, compared) = (total.stable, total.canary);
        Self { total, usual, compared, recent_since: now, ..Self::default() }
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
        self.compared.add(&counts.canary);
        let stable = self.recent.stable;
        let has_recovered = |(index, gate): (usize, &Gate)| {
            let flaw = self.stable_flaw(index, *gate);
            flaw.is_some_and(|share| {
                evidence(stable.bad_for(index), stable.requests, share) <= -RECOVERY_EVIDENCE
            })
        };
        if gates.iter().enumerate().any(has_recovered) {
            (self.usual, self.compared, self.total) = (stable, self.recent.canary, self.recent);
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
        let Self { usual, compared, turns, .. } = *self;
        *self = Self { outage, usual, compared, turns, ..Self::new(total, now) };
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
    /// would show it. A canary that fails like stable needs only as many as one that never fails.
    pub fn shortfall(&self, gates: &[Gate]) -> Option<(Gate, u64)> {
        let lacking = gates.iter().enumerate().map(|(index, gate)| {
            let strict = self.lacking_requests(index, *gate);
            let as_clean = clean_requests(*gate).saturating_sub(self.served());
            (*gate, if self.keeps_up(index, *gate) { strict.min(as_clean) } else { strict })
        });
        lacking.filter(|(_, more)| *more > 0).max_by_key(|(_, more)| *more)
    }

    /// Returns the canary's counts for a gate that it is not shown to meet, although it may pass.
    pub(super) fn unproven(&self, gates: &[Gate]) -> Option<Breach> {
        let mut all = gates.iter().copied().enumerate();
        let (index, gate) = all.find(|(index, gate)| self.lacking_requests(*index, *gate) > 0)?;
        Some(self.breach(index, gate))
    }

    /// Returns the counts of a canary that is worse than stable, and how many more requests would
    /// show `gate` at its present rate of bad ones. No number would, if that is `None`.
    pub(super) fn forecast(&self, index: usize, gate: Gate) -> Option<(Breach, Option<u64>)> {
        let (breach, bound) = (self.breach(index, gate), self.bound_to_show(index, gate));
        if breach.bad == 0 || self.keeps_up(index, gate) {
            return None;
        }
        let (served, flaw) = (self.served(), self.stable_flaw(index, gate));
        if breach.bad as f64 >= served as f64 * bound.min(flaw.unwrap_or(1.0)) {
            return (breach.bad >= BAD_MIN).then_some((breach, None));
        }
        // At a constant rate, the evidence grows in proportion to the requests.
        let needed = served as f64 * STEP_EVIDENCE / -evidence(breach.bad, served, bound);
        Some((breach, Some((needed.ceil() as u64).saturating_sub(served).max(1))))
    }

    fn breach(&self, index: usize, gate: Gate) -> Breach {
        let canary = &self.total.canary;
        Breach { gate, bad: canary.bad_for(index), requests: canary.requests }
    }

    fn served(&self) -> u64 {
        self.total.canary.requests.saturating_add(self.turns)
    }

    /// Returns how many more good requests would show that the canary meets `gate`.
    fn lacking_requests(&self, index: usize, gate: Gate) -> u64 {
        let (bad, flaw) = (self.total.canary.bad_for(index), self.stable_flaw(index, gate));
        let bound = self.bound_to_show(index, gate);
        least(|more| {
            let requests = self.served().saturating_add(more);
            evidence(bad, requests, bound) <= -STEP_EVIDENCE
                && flaw.is_none_or(|share| bad as f64 <= share * requests as f64)
        })
    }

    /// Returns whether stable has served enough for a comparison, and the canary is not worse. Near
    /// a gate's bound, no amount of traffic would prove that an unchanged build meets the gate.
    fn keeps_up(&self, index: usize, gate: Gate) -> bool {
        let (canary, usual) = (&self.compared, &self.usual);
        // Once stable has no traffic, nothing would correct a lucky count of its own.
        let limit = if self.recent.stable.requests > 0 { STEP_EVIDENCE } else { RECOVERY_EVIDENCE };
        usual.requests >= clean_requests(gate)
            && (usual.bad_for(index) > 0 || bad_share(canary, index) < gate.bound())
            && self.is_like_stable(canary, index, limit)
    }

    /// Returns whether stable has no outage, and the evidence that `counts` are worse than stable's
    /// is below `limit`.
    fn is_like_stable(&self, counts: &Counts, index: usize, limit: f64) -> bool {
        let [own, usual] = [counts, &self.usual].map(|side| (side.bad_for(index), side.requests));
        bad_share(&self.usual, index) <= FLAW_SHARE_MAX && excess_evidence(own, usual) < limit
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
        if self.usual.bad_for(index) > 0
            && self.is_like_stable(&counts.canary, index, STEP_EVIDENCE)
        {
            return GateVerdict::Clear;
        }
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

/// Returns how many requests show `gate`, if none is bad.
fn clean_requests(gate: Gate) -> u64 {
    (STEP_EVIDENCE / -(-gate.bound()).ln_1p()).ceil() as u64
}

/// Returns the least number that `is_enough`.
fn least(is_enough: impl Fn(u64) -> bool) -> u64 {
    let (mut low, mut high) = (0_u64, 1 << 40);
    while low < high {
        let middle = low.midpoint(high);
        if is_enough(middle) {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    low
}
