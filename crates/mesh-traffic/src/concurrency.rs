//! How many requests at once a service bears, learned from how long they take.
//!
//! The gradient of Netflix' concurrency-limits ("Performance Under Load", 2018): while requests
//! take as long as usual the limit grows by its square root, when they take longer they queue
//! somewhere, and it shrinks by as much. What is usual is measured now and then with half of the
//! limit, as Envoy's gradient controller does, for under full load a queue looks usual in the end.

/// Requests at once that an adaptive limit never goes below, and above.
const ADAPTIVE_LEAST: u32 = 4;
const ADAPTIVE_MOST: u32 = 10_000;

/// The limit, and what it was learned from. *Ephemeral.*
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Limit {
    limit: f64,
    /// How long requests usually take, in microseconds; 0 before that is known.
    usual_us: f64,
    /// Steps since what is usual was measured.
    steps: u32,
    /// What was seen since it was last compared with what is usual, in so many steps.
    seen: Sample,
    seen_in: u32,
}

impl Default for Limit {
    fn default() -> Self {
        Self { limit: BEGIN, usual_us: 0.0, steps: 0, seen: Sample::default(), seen_in: 0 }
    }
}

/// What was seen since the last step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    /// Requests that were answered.
    pub answers: u32,
    /// How long they took together, in microseconds.
    pub took_us: u64,
    /// Requests that got no answer in time.
    pub late: u32,
    /// Requests under way now.
    pub in_flight: u32,
}

impl Sample {
    /// With what was seen after it.
    #[must_use]
    pub fn and(self, later: Self) -> Self {
        Self {
            answers: self.answers.saturating_add(later.answers),
            took_us: self.took_us.saturating_add(later.took_us),
            late: self.late.saturating_add(later.late),
            in_flight: later.in_flight,
        }
    }

    /// How long an answer took on average; there is one at least.
    fn mean_us(&self) -> f64 {
        (self.took_us as f64 / f64::from(self.answers)).max(1.0)
    }
}

impl Limit {
    /// Requests that may be under way at once.
    pub fn get(&self) -> u32 {
        let now = if self.steps >= MEASURED_AFTER { self.limit / 2.0 } else { self.limit };
        // it lies within its bounds
        bounded(now) as u32
    }

    /// After what was seen since the last step.
    #[must_use]
    pub fn step(self, sample: Sample) -> Self {
        // one in a thousand may have been lost for any reason
        if u64::from(sample.late) * LATE_MANY > u64::from(sample.answers) {
            return Self { limit: bounded(self.limit * BACK), ..self };
        }
        if sample.answers == 0 {
            return self;
        }
        let next = self.learn(sample);
        if next.steps == 0 || next.steps > MEASURED_AFTER {
            return next;
        }
        let now_us = sample.mean_us();
        let usual_us = if next.usual_us == 0.0 { next.seen.mean_us() } else { next.usual_us };
        let gradient = (usual_us * TOLERANCE / now_us).clamp(0.5, 1.0);
        // what is not used says nothing of what would be borne
        let unused = f64::from(sample.in_flight) * 2.0 < self.limit && gradient == 1.0;
        let change = self.limit * (gradient - 1.0) + self.limit.sqrt();
        let change = if unused { 0.0 } else { change * QUICKLY };
        Self { limit: bounded(self.limit + change), ..next }
    }

    /// Learns what is usual, from many answers at a time: a few may all be quick ones.
    fn learn(self, sample: Sample) -> Self {
        let steps = self.steps + 1;
        let next = Self { steps, seen: Sample::default(), seen_in: 0, ..self };
        if steps > MEASURED_AFTER && steps < MEASURED_AFTER + MEASURED_FOR {
            // what queued before has to be over
            return next;
        }
        let (seen, seen_in) = (self.seen.and(sample), self.seen_in + 1);
        if seen.answers < SEEN_MANY && seen_in < SEEN_LONG {
            return Self { seen, seen_in, ..next };
        }
        let now_us = seen.mean_us();
        if steps > MEASURED_AFTER {
            return Self { usual_us: now_us, steps: 0, ..next };
        }
        // a service that became faster is believed at once
        let usual_us = if self.usual_us == 0.0 { now_us } else { now_us.min(self.usual_us) };
        Self { usual_us, ..next }
    }
}

fn bounded(limit: f64) -> f64 {
    limit.clamp(f64::from(ADAPTIVE_LEAST), f64::from(ADAPTIVE_MOST))
}

/// The limit before anything is known.
const BEGIN: f64 = 20.0;
/// Requests may take so much longer than usual before the limit shrinks.
const TOLERANCE: f64 = 1.5;
/// How much one step changes the limit.
const QUICKLY: f64 = 0.2;
/// So many answers say what is usual, or those of so many steps if there are fewer.
const SEEN_MANY: u32 = 50;
const SEEN_LONG: u32 = 50;
/// Steps after which it is measured what is usual, and how many that takes at least.
const MEASURED_AFTER: u32 = 300;
const MEASURED_FOR: u32 = 10;
/// One request in so many that takes too long is a sign of too many at once.
const LATE_MANY: u64 = 20;
/// What is left of the limit after such a step.
const BACK: f64 = 0.9;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::balance::split_mix;

    /// A service with `capacity` places and 10 ms of work for each request; the others queue.
    /// Callers always have more to ask. Gives the limits of 2,000 steps.
    fn simulate(capacity: u32) -> Vec<u32> {
        let mut limit = Limit::default();
        let each = |_| {
            let in_flight = limit.get();
            let waits = f64::from(in_flight) / f64::from(capacity);
            let took_us = (10_000.0 * waits.max(1.0)) as u64;
            let sample = Sample { answers: 10, took_us: took_us * 10, late: 0, in_flight };
            limit = limit.step(sample);
            limit.get()
        };
        (0..2_000).map(each).collect()
    }

    #[test]
    fn it_finds_what_a_service_bears() {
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
    fn what_is_not_used_does_not_grow() {
        let sample = Sample { answers: 1, took_us: 1_000, late: 0, in_flight: 1 };
        let calm = (0..1_000).fold(Limit::default(), |limit, _| limit.step(sample));
        assert_eq!(calm.get(), Limit::default().get());
        let late = calm.step(Sample { late: 1, ..sample });
        assert!(late.get() < calm.get());
        let seldom = calm.step(Sample { answers: 100, took_us: 100_000, late: 1, in_flight: 1 });
        assert_eq!(seldom.get(), calm.get(), "one in a hundred says nothing of the load");
    }

    #[test]
    fn quick_answers_among_slow_ones_do_not_throttle_a_healthy_service() {
        for seed in 0..32 {
            let (mut limit, mut draw) = (Limit::default(), split_mix(seed));
            // fifty calls a second, of which a fifth is answered from a cache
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
        fn it_stays_within_its_bounds(
            samples in prop::collection::vec((0..9_u32, 0..u64::MAX / 2, 0..3_u32, 0..99_999_u32), 0..300)
        ) {
            let mut limit = Limit::default();
            for (answers, took_us, late, in_flight) in samples {
                limit = limit.step(Sample { answers, took_us, late, in_flight });
                prop_assert!((ADAPTIVE_LEAST..=ADAPTIVE_MOST).contains(&limit.get()));
            }
        }
    }
}
