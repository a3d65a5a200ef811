//! Peak EWMA: the expected latency of a request to an endpoint.
//!
//! This is the peak-sensitive moving average that Finagle and Linkerd use. A failure counts as a
//! slow response, so that an endpoint that fails fast does not attract traffic.

use super::choice::Cost;

/// Time for an old observation to lose all but 1/e of its weight, in nanoseconds.
pub const DECAY_NS: u64 = 10_000_000_000;
/// How long an average goes without observations before it starts to fade, in nanoseconds.
pub const FADES_AFTER_NS: u64 = 1_000_000_000;
/// The time in which a fading average drops to 1/e, in nanoseconds. An endpoint that failed once is
/// thus tried again within about 15 seconds.
pub const FADE_NS: u64 = 2_000_000_000;
/// The latency assumed for an unused endpoint, in nanoseconds. It is low so that the endpoint gets
/// tried.
pub const INITIAL_NS: u64 = 1_000_000;
/// The latency that a failure counts as, in nanoseconds.
pub const FAILURE_NS: u64 = 2_000_000_000;

/// The latency estimate of one endpoint.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Ewma {
    /// The moving average, in nanoseconds.
    pub average_ns: f64,
    /// When it was last updated, in nanoseconds of a monotonic clock.
    pub at_ns: u64,
}

impl Ewma {
    /// Creates the estimate for an unused endpoint.
    pub fn new(now_ns: u64) -> Self {
        Self { average_ns: INITIAL_NS as f64, at_ns: now_ns }
    }

    /// Adds an observation. A peak takes effect immediately, while a lower value moves the average
    /// slowly.
    #[must_use]
    pub fn observe(self, latency_ns: u64, now_ns: u64) -> Self {
        let (latency, current) = (latency_ns as f64, self.decayed(now_ns));
        let average_ns = if latency > current {
            latency
        } else {
            let weight = decay(now_ns.saturating_sub(self.at_ns), DECAY_NS);
            current * weight + latency * (1.0 - weight)
        };
        Self { average_ns, at_ns: now_ns.max(self.at_ns) }
    }

    /// Adds a request that ended without a response, for which `latency_ns` is only a lower bound.
    #[must_use]
    pub fn observe_least(self, latency_ns: u64, now_ns: u64) -> Self {
        match latency_ns as f64 > self.decayed(now_ns) {
            true => self.observe(latency_ns, now_ns),
            false => self,
        }
    }

    /// Returns the average as of `now_ns`. Without new observations, it fades toward the initial
    /// value.
    pub fn decayed(self, now_ns: u64) -> f64 {
        let idle_ns = now_ns.saturating_sub(self.at_ns).saturating_sub(FADES_AFTER_NS);
        let weight = decay(idle_ns, FADE_NS);
        // Never fade upward, because being idle does not make an endpoint slower.
        self.average_ns * weight + self.average_ns.min(INITIAL_NS as f64) * (1.0 - weight)
    }

    /// Returns the cost of one more request on top of `load` others. For an endpoint with less than
    /// a full share, the caller scales up `load`.
    pub fn cost(self, load: f64, now_ns: u64) -> Cost {
        // No endpoint counts as faster than an unused one, which would otherwise never be used.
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
    fn one_failure_deters_requests_for_seconds_not_minutes() {
        let failed = Ewma::new(0).observe(FAILURE_NS, 0);
        assert!(failed.decayed(5 * SECOND) > 100_000_000.0);
        assert!(failed.decayed(17 * SECOND) < 2_000_000.0);
        let back = failed.observe(1_000_000, 17 * SECOND);
        assert!(
            back.decayed(17 * SECOND) < 2_000_000.0,
            "a success does not bring the old peak back"
        );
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
