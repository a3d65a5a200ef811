//! Peak EWMA: what a call to an endpoint is expected to wait.
//!
//! The peak-sensitive moving average as used by Finagle and Linkerd. A failure counts as a slow
//! answer, so that an endpoint that fails fast does not attract traffic.

use super::choice::Cost;

/// Time for an old observation to lose all but 1/e of its weight, in nanoseconds.
pub const DECAY_NS: u64 = 10_000_000_000;
/// What was not observed again for this long fades, in nanoseconds ...
pub const FADES_AFTER_NS: u64 = 1_000_000_000;
/// ... to 1/e in this time: one that failed once is tried again within a quarter of a minute.
pub const FADE_NS: u64 = 2_000_000_000;
/// The latency assumed of an endpoint never used, in nanoseconds: low, so that it is tried.
pub const INITIAL_NS: u64 = 1_000_000;
/// The latency a failure counts as, in nanoseconds.
pub const FAILURE_NS: u64 = 2_000_000_000;

/// What is known of one endpoint's latency.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Ewma {
    /// The moving average, in nanoseconds.
    pub average_ns: f64,
    /// When it was last updated, in nanoseconds of a monotonic clock.
    pub at_ns: u64,
}

impl Ewma {
    /// Of an endpoint never used.
    pub fn new(now_ns: u64) -> Self {
        Self { average_ns: INITIAL_NS as f64, at_ns: now_ns }
    }

    /// After one more observation: a peak counts at once, what is lower moves the average slowly.
    #[must_use]
    pub fn observe(self, latency_ns: u64, now_ns: u64) -> Self {
        let (latency, known) = (latency_ns as f64, self.decayed(now_ns));
        let average_ns = if latency > known {
            latency
        } else {
            let weight = decay(now_ns.saturating_sub(self.at_ns), DECAY_NS);
            known * weight + latency * (1.0 - weight)
        };
        Self { average_ns, at_ns: now_ns.max(self.at_ns) }
    }

    /// After a call that ended without an answer, and would have taken longer than `latency_ns`.
    #[must_use]
    pub fn observe_least(self, latency_ns: u64, now_ns: u64) -> Self {
        match latency_ns as f64 > self.decayed(now_ns) {
            true => self.observe(latency_ns, now_ns),
            false => self,
        }
    }

    /// The average as of `now_ns`: what is not observed again fades towards the initial value.
    pub fn decayed(self, now_ns: u64) -> f64 {
        let silent = now_ns.saturating_sub(self.at_ns).saturating_sub(FADES_AFTER_NS);
        let weight = decay(silent, FADE_NS);
        // never upwards: one that rests is no slower for that
        self.average_ns * weight + self.average_ns.min(INITIAL_NS as f64) * (1.0 - weight)
    }

    /// What one more call beside `load` others costs. Of an endpoint that is due less than a whole
    /// share, the caller counts each of its calls as more.
    pub fn cost(self, load: f64, now_ns: u64) -> Cost {
        // nobody counts as faster than one that was never used, which would stay so for ever
        Cost { each: self.decayed(now_ns).max(INITIAL_NS as f64), load }
    }
}

fn decay(elapsed_ns: u64, time_ns: u64) -> f64 {
    (-(elapsed_ns as f64) / time_ns as f64).exp()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn peaks_count_at_once_and_fade() {
        let calm = Ewma::new(0).observe(2_000_000, SECOND);
        let peak = calm.observe(50_000_000, 2 * SECOND);
        assert_eq!(peak.average_ns, 50_000_000.0);
        let later = peak.observe(2_000_000, 3 * SECOND);
        assert!(later.average_ns < peak.average_ns && later.average_ns > 40_000_000.0);
        assert!(peak.decayed(200 * SECOND) < 1_000_001.0);
    }

    #[test]
    fn one_failure_keeps_calls_away_for_seconds_not_minutes() {
        let failed = Ewma::new(0).observe(FAILURE_NS, 0);
        assert!(failed.decayed(5 * SECOND) > 100_000_000.0);
        assert!(failed.decayed(17 * SECOND) < 2_000_000.0);
        let back = failed.observe(1_000_000, 17 * SECOND);
        assert!(back.decayed(17 * SECOND) < 2_000_000.0, "it is not blamed again for being well");
    }

    #[test]
    fn a_failing_endpoint_costs_more_than_a_busy_one() {
        let failing = Ewma::new(0).observe(FAILURE_NS, SECOND);
        let busy = Ewma::new(0).observe(5_000_000, SECOND);
        let cost = |ewma: Ewma, load| ewma.cost(load, 2 * SECOND).total();
        assert!(cost(failing, 0.0) > cost(busy, 64.0));
    }

    proptest! {
        #[test]
        fn averages_stay_finite_and_positive(
            observations in prop::collection::vec(
                (0u64..10_000_000_000, 0u64..100_000_000_000), 0..50)
        ) {
            let mut ewma = Ewma::new(0);
            for (latency, now) in observations {
                ewma = ewma.observe(latency, now);
                prop_assert!(ewma.average_ns.is_finite() && ewma.average_ns >= 0.0);
            }
        }
    }
}
