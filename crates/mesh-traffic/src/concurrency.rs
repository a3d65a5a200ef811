//! Adaptive concurrency limit: estimates from latency how many concurrent requests a service can
//! sustain.
//!
//! This is the gradient algorithm of Netflix's concurrency-limits ("Performance Under Load", 2018).
//! While latency stays at the baseline, the limit grows in proportion to its square root. Higher
//! latency means that requests are queueing, and the limit shrinks in proportion. The baseline is
//! periodically remeasured at half the limit, as in Envoy's gradient controller, because under
//! sustained load the queueing delay would become part of the baseline.

/// The lower bound, and below the upper bound, of an adaptive concurrency limit.
const ADAPTIVE_CONCURRENCY_MIN: u32 = 4;
const ADAPTIVE_CONCURRENCY_MAX: u32 = 10_000;

/// The current limit and the measurements it is based on. Not persisted.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct AdaptiveLimit {
    limit: f64,
    /// The baseline latency in microseconds, or 0 until it is known.
    baseline_us: f64,
    /// Steps since the baseline was last remeasured.
    steps: u32,
    /// Samples accumulated since the last baseline update, over `accumulated_steps` steps.
    accumulated: Sample,
    accumulated_steps: u32,
}

impl Default for AdaptiveLimit {
    fn default() -> Self {
        Self {
            limit: INITIAL_LIMIT,
            baseline_us: 0.0,
            steps: 0,
            accumulated: Sample::default(),
            accumulated_steps: 0,
        }
    }
}

/// Request statistics since the last step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    /// The number of requests that got a response.
    pub answers: u32,
    /// The total latency of those requests, in microseconds.
    pub took_us: u64,
    /// The number of requests that timed out.
    pub late: u32,
    /// The number of requests currently in flight.
    pub in_flight: u32,
}

impl Sample {
    /// Merges this sample with a later one.
    #[must_use]
    pub fn and(self, later: Self) -> Self {
        Self {
            answers: self.answers.saturating_add(later.answers),
            took_us: self.took_us.saturating_add(later.took_us),
            late: self.late.saturating_add(later.late),
            in_flight: later.in_flight,
        }
    }

    /// Returns the mean latency. The sample must contain at least one response.
    fn mean_us(&self) -> f64 {
        (self.took_us as f64 / f64::from(self.answers)).max(1.0)
    }
}

impl AdaptiveLimit {
    /// Returns the maximum number of concurrent requests.
    pub fn get(&self) -> u32 {
        let effective =
            if self.steps >= REMEASURE_AFTER_STEPS { self.limit / 2.0 } else { self.limit };
        // The value is clamped, so the cast cannot overflow.
        clamp_limit(effective) as u32
    }

    /// Returns the limit updated with the sample since the last step.
    #[must_use]
    pub fn step(self, sample: Sample) -> Self {
        // Occasional timeouts can have any cause, so back off only when they are frequent.
        if u64::from(sample.late) * RESPONSES_PER_TIMEOUT > u64::from(sample.answers) {
            return Self { limit: clamp_limit(self.limit * BACKOFF_RATIO), ..self };
        }
        if sample.answers == 0 {
            return self;
        }
        let next = self.update_baseline(sample);
        if next.steps == 0 || next.steps > REMEASURE_AFTER_STEPS {
            return next;
        }
        let mean_us = sample.mean_us();
        let baseline_us =
            if next.baseline_us == 0.0 { next.accumulated.mean_us() } else { next.baseline_us };
        let gradient = (baseline_us * TOLERANCE / mean_us).clamp(0.5, 1.0);
        // An underused limit is no evidence that the service can sustain more.
        let unused = f64::from(sample.in_flight) * 2.0 < self.limit && gradient == 1.0;
        let change = self.limit * (gradient - 1.0) + self.limit.sqrt();
        let change = if unused { 0.0 } else { change * SMOOTHING };
        Self { limit: clamp_limit(self.limit + change), ..next }
    }

    /// Updates the baseline latency. Waits for many responses, because a few might all happen to be
    /// fast.
    fn update_baseline(self, sample: Sample) -> Self {
        let steps = self.steps + 1;
        let next = Self { steps, accumulated: Sample::default(), accumulated_steps: 0, ..self };
        if steps > REMEASURE_AFTER_STEPS && steps < REMEASURE_AFTER_STEPS + REMEASURE_STEPS_MIN {
            // Let the existing queue drain first.
            return next;
        }
        let (accumulated, accumulated_steps) =
            (self.accumulated.and(sample), self.accumulated_steps + 1);
        if accumulated.answers < BASELINE_RESPONSES && accumulated_steps < BASELINE_STEPS {
            return Self { accumulated, accumulated_steps, ..next };
        }
        let mean_us = accumulated.mean_us();
        if steps > REMEASURE_AFTER_STEPS {
            return Self { baseline_us: mean_us, steps: 0, ..next };
        }
        // A lower latency becomes the baseline immediately.
        let baseline_us =
            if self.baseline_us == 0.0 { mean_us } else { mean_us.min(self.baseline_us) };
        Self { baseline_us, ..next }
    }
}

fn clamp_limit(limit: f64) -> f64 {
    limit.clamp(f64::from(ADAPTIVE_CONCURRENCY_MIN), f64::from(ADAPTIVE_CONCURRENCY_MAX))
}

/// The limit before any measurement.
const INITIAL_LIMIT: f64 = 20.0;
/// The factor by which latency may exceed the baseline before the limit shrinks.
const TOLERANCE: f64 = 1.5;
/// The fraction of the computed change that one step applies.
const SMOOTHING: f64 = 0.2;
/// The baseline is updated after this many responses, or after `BASELINE_STEPS` steps if that comes
/// first.
const BASELINE_RESPONSES: u32 = 50;
const BASELINE_STEPS: u32 = 50;
/// The number of steps between baseline remeasurements. Each takes at least `REMEASURE_STEPS_MIN`
/// steps.
const REMEASURE_AFTER_STEPS: u32 = 300;
const REMEASURE_STEPS_MIN: u32 = 10;
/// More than one timeout per this many responses indicates overload.
const RESPONSES_PER_TIMEOUT: u64 = 20;
/// The factor applied to the limit after a step with too many timeouts.
const BACKOFF_RATIO: f64 = 0.9;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::balance::split_mix;

    /// Simulates a saturated service that handles `capacity` requests at once, 10 ms each, and
    /// queues the rest. Returns the limit after each of 2,000 steps.
    fn simulate(capacity: u32) -> Vec<u32> {
        let mut limit = AdaptiveLimit::default();
        let each = |_| {
            let in_flight = limit.get();
            let waits = f64::from(in_flight) / f64::from(capacity);
            let latency_us = (10_000.0 * waits.max(1.0)) as u64;
            let sample = Sample { answers: 10, took_us: latency_us * 10, late: 0, in_flight };
            limit = limit.step(sample);
            limit.get()
        };
        (0..2_000).map(each).collect()
    }

    #[test]
    fn limit_converges_on_service_capacity() {
        for capacity in [10, 50, 200] {
            let limits = simulate(capacity);
            let settled = &limits[700..];
            let used = settled.iter().map(|limit| u64::from(*limit.min(&capacity))).sum::<u64>();
            let most = settled.iter().max().unwrap();
            let whole = u64::from(capacity) * settled.len() as u64;
            assert!(used >= whole * 9 / 10, "{used} of {whole} are used at {capacity}");
            assert!(*most <= capacity * 4, "{most} at once for {capacity}");
        }
    }

    #[test]
    fn underused_limit_does_not_grow() {
        let sample = Sample { answers: 1, took_us: 1_000, late: 0, in_flight: 1 };
        let calm = (0..1_000).fold(AdaptiveLimit::default(), |limit, _| limit.step(sample));
        assert_eq!(calm.get(), AdaptiveLimit::default().get());
        let timeouts = calm.step(Sample { late: 1, ..sample });
        assert!(timeouts.get() < calm.get());
        let seldom = calm.step(Sample { answers: 100, took_us: 100_000, late: 1, in_flight: 1 });
        assert_eq!(seldom.get(), calm.get(), "a 1% timeout rate does not indicate overload");
    }

    #[test]
    fn mixed_latencies_do_not_throttle_a_healthy_service() {
        for seed in 0..32 {
            let (mut limit, mut draw) = (AdaptiveLimit::default(), split_mix(seed));
            // 50 requests per second, a fifth of them served from a cache.
            for step in 0..3_000 {
                let mut sample = Sample { answers: 5, in_flight: 5, ..Sample::default() };
                for _ in 0..sample.answers {
                    draw = split_mix(draw);
                    sample.took_us += if draw.is_multiple_of(5) { 1_000 } else { 125_000 };
                }
                limit = limit.step(sample);
                assert!(limit.get() >= 8, "seed {seed}, step {step}: {limit:?}");
            }
        }
    }

    proptest! {
        #[test]
        fn limit_stays_within_bounds(
            samples in prop::collection::vec((0..9_u32, 0..u64::MAX / 2, 0..3_u32, 0..99_999_u32), 0..300)
        ) {
            let mut limit = AdaptiveLimit::default();
            for (responses, latency_us, timeouts, in_flight) in samples {
                limit = limit.step(Sample { answers: responses, took_us: latency_us, late: timeouts, in_flight });
                prop_assert!((ADAPTIVE_CONCURRENCY_MIN..=ADAPTIVE_CONCURRENCY_MAX).contains(&limit.get()));
            }
        }
    }
}
