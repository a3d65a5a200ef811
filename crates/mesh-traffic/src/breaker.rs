//! The circuit breaker, which stops requests to a failing service and later probes whether it has
//! recovered.
//!
//! It follows Nygard, "Release It!" (2007), with the states closed, open and half open. In the
//! last, a few probe requests are let through.

use mesh_core::resource::Circuit;

/// The window over which the circuit breaker counts a service's failures.
const BREAKER_WINDOW_MS: u64 = 10_000;

/// The circuit breaker of one service. The state is ephemeral.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Breaker {
    state: State,
    /// The counts of the current window.
    calls: Calls,
    /// The start of the current window, in milliseconds of a monotonic clock.
    since_ms: u64,
}

/// The state of a circuit breaker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    /// Requests pass.
    #[default]
    Closed,
    /// No request passes.
    Open {
        /// When the breaker becomes half open, in milliseconds.
        until_ms: u64,
    },
    /// A few probes pass, and their outcomes decide the next state.
    HalfOpen {
        /// When another round of probes is allowed, because callers may leave without waiting for a
        /// response.
        until_ms: u64,
    },
}

/// Counts of request outcomes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Calls {
    /// Requests that succeeded.
    pub good: u32,
    /// Requests that failed.
    pub failed: u32,
    /// Requests that were counted as successes and have since been aborted.
    pub spoiled: u32,
    /// Probes that are still in flight and successful so far. In the breaker's own half-open state,
    /// this holds those left over from earlier.
    pub lasting: u32,
}

impl Calls {
    fn all(self) -> u32 {
        self.good.saturating_add(self.failed)
    }
}

impl Breaker {
    /// Returns the current state.
    pub fn state(&self) -> State {
        self.state
    }

    /// Advances the breaker by the `calls` that finished since the last step, and the `probes` that
    /// were let through while half open.
    #[must_use]
    pub fn step(self, policy: &Circuit, now_ms: u64, calls: Calls, probes: Calls) -> Self {
        let begin = |state| Self { state, calls: Calls::default(), since_ms: now_ms };
        let until_ms = now_ms.saturating_add(policy.open_ms);
        if policy.open_percent == 0 {
            return begin(State::Closed);
        }
        match self.state {
            State::Closed => {
                let next = self.with_counts(now_ms, calls);
                let Calls { failed, .. } = next.calls;
                let total = next.calls.all();
                let over_threshold =
                    u64::from(failed) * 100 >= u64::from(policy.open_percent) * u64::from(total);
                if total >= policy.open_calls && over_threshold {
                    begin(State::Open { until_ms })
                } else {
                    next
                }
            }
            State::Open { until_ms: deadline_ms } if now_ms >= deadline_ms => {
                let calls = Calls { lasting: probes.lasting, ..Calls::default() };
                Self { calls, ..begin(State::HalfOpen { until_ms }) }
            }
            State::Open { .. } => self,
            State::HalfOpen { until_ms: deadline_ms } => {
                let totals = Calls {
                    good: self.calls.good.saturating_add(probes.good),
                    failed: self.calls.failed.saturating_add(probes.failed),
                    ..self.calls
                };
                let in_progress = probes.lasting.saturating_sub(totals.lasting);
                // A long-running probe counts as a success, but only once it finishes or the round
                // is over.
                let successes =
                    totals.good.saturating_add(if now_ms >= deadline_ms { in_progress } else { 0 });
                if totals.failed > 0 {
                    begin(State::Open { until_ms })
                } else if successes >= policy.probes {
                    begin(State::Closed)
                } else if now_ms >= deadline_ms {
                    // A rarely called service may get fewer probes per round, so successes
                    // accumulate across rounds.
                    Self { calls: totals, ..begin(State::HalfOpen { until_ms }) }
                } else {
                    Self { calls: totals, ..self }
                }
            }
        }
    }

    /// Adds `more` to the current window, or starts a new window with them.
    fn with_counts(self, now_ms: u64, more: Calls) -> Self {
        let window_expired = now_ms.saturating_sub(self.since_ms) >= BREAKER_WINDOW_MS;
        let (before, since_ms) =
            if window_expired { (Calls::default(), now_ms) } else { (self.calls, self.since_ms) };
        let calls = Calls {
            good: before.good.saturating_add(more.good).saturating_sub(more.spoiled),
            failed: before.failed.saturating_add(more.failed).saturating_add(more.spoiled),
            ..Calls::default()
        };
        Self { calls, since_ms, ..self }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn policy() -> Circuit {
        let (open_percent, open_calls, open_ms, probes) = (50, 10, 1_000, 2);
        Circuit { open_percent, open_calls, open_ms, probes, ..Circuit::default() }
    }

    fn calls(good: u32, failed: u32) -> Calls {
        Calls { good, failed, ..NONE }
    }

    const NONE: Calls = Calls { good: 0, failed: 0, spoiled: 0, lasting: 0 };

    #[test]
    fn aborted_responses_open_the_circuit() {
        let strict = Circuit { open_percent: 80, ..policy() };
        let begun = Breaker::default().step(&strict, 1, calls(10, 0), NONE);
        assert_eq!(begun.state(), State::Closed);
        let broken = begun.step(&strict, 2, Calls { spoiled: 10, ..NONE }, NONE);
        assert_eq!(broken.state(), State::Open { until_ms: 1_002 });
        // The same applies if they started in an earlier window.
        let later = begun.step(&strict, 1 + BREAKER_WINDOW_MS, Calls { spoiled: 10, ..NONE }, NONE);
        assert_eq!(later.state(), State::Open { until_ms: 1_001 + BREAKER_WINDOW_MS });
    }

    #[test]
    fn long_running_probes_eventually_close_the_circuit() {
        let open = Breaker::default().step(&policy(), 0, calls(0, 10), NONE);
        let half = open.step(&policy(), 1_000, NONE, NONE);
        let in_progress = Calls { lasting: 2, ..NONE };
        let waits = half.step(&policy(), 1_999, NONE, in_progress);
        assert_eq!(waits.state(), half.state(), "they may still be aborted");
        assert_eq!(waits.step(&policy(), 2_000, NONE, in_progress).state(), State::Closed);
        // Probes left over from an earlier outage say nothing about this one.
        let half = open.step(&policy(), 1_000, NONE, in_progress);
        let again = half.step(&policy(), 2_000, NONE, in_progress).step(
            &policy(),
            3_000,
            NONE,
            in_progress,
        );
        assert_eq!(again.state(), State::HalfOpen { until_ms: 4_000 });
        let more = Calls { lasting: 4, ..NONE };
        assert_eq!(again.step(&policy(), 4_000, NONE, more).state(), State::Closed);
    }

    #[test]
    fn circuit_opens_at_the_failure_threshold() {
        let cases = [
            ("too few", calls(0, 9), false),
            ("just enough", calls(5, 5), true),
            ("one fewer", calls(6, 5), false),
            ("all", calls(0, 10), true),
            ("none", calls(100, 0), false),
        ];
        for (name, totals, opens) in cases {
            let breaker = Breaker::default().step(&policy(), 5, totals, NONE);
            let want = if opens { State::Open { until_ms: 1_005 } } else { State::Closed };
            assert_eq!(breaker.state(), want, "{name}");
        }
        let never = Circuit { open_percent: 0, ..policy() };
        assert_eq!(Breaker::default().step(&never, 5, calls(0, 99), NONE).state(), State::Closed);
    }

    #[test]
    fn failures_in_past_windows_do_not_count() {
        let first = Breaker::default().step(&policy(), 1, calls(0, 9), NONE);
        assert_eq!(
            first.step(&policy(), 2, calls(0, 1), NONE).state(),
            State::Open { until_ms: 1_002 }
        );
        let later = first.step(&policy(), 1 + BREAKER_WINDOW_MS, calls(0, 1), NONE);
        assert_eq!(later.state(), State::Closed);
    }

    #[test]
    fn probes_decide_whether_it_closes() {
        let open = Breaker::default().step(&policy(), 0, calls(0, 10), NONE);
        assert_eq!(
            open.step(&policy(), 999, calls(9, 0), NONE),
            open,
            "late answers change nothing"
        );
        let half = open.step(&policy(), 1_000, NONE, NONE);
        assert_eq!(half.state(), State::HalfOpen { until_ms: 2_000 });
        let one = half.step(&policy(), 1_100, calls(0, 9), calls(1, 0));
        assert_eq!(one.state(), half.state(), "calls from before are no probes");
        assert_eq!(one.step(&policy(), 1_200, NONE, calls(1, 0)).state(), State::Closed);
        let failed = one.step(&policy(), 1_200, NONE, calls(5, 1));
        assert_eq!(failed.state(), State::Open { until_ms: 2_200 });
        let unheard = half.step(&policy(), 2_000, NONE, NONE);
        assert_eq!(unheard.state(), State::HalfOpen { until_ms: 3_000 }, "it probes again");
    }

    #[test]
    fn rarely_called_service_eventually_closes_the_circuit() {
        let in_progress = Calls { lasting: 1, ..NONE };
        // Each case is the probe results per round, and whether the circuit is closed after the
        // last.
        let cases: [(&str, &[Calls], bool); 5] = [
            ("one good one", &[calls(1, 0)], false),
            ("one a round", &[calls(1, 0), calls(1, 0)], true),
            ("with idle rounds", &[calls(1, 0), NONE, NONE, calls(1, 0)], true),
            ("a failure", &[calls(1, 0), calls(0, 1)], false),
            ("one that lasts, however long", &[in_progress, in_progress, in_progress], false),
        ];
        for (name, rounds, closes) in cases {
            let open = Breaker::default().step(&policy(), 0, calls(0, 10), NONE);
            let mut breaker = open.step(&policy(), 1_000, NONE, NONE);
            for (probes, round) in rounds.iter().zip(2..) {
                breaker = breaker.step(&policy(), round * 1_000, NONE, *probes);
            }
            assert_eq!(breaker.state() == State::Closed, closes, "{name}");
        }
    }

    proptest! {
        /// Whatever its history, a service that has recovered receives requests again.
        #[test]
        fn recovered_service_is_called_again(
            past in prop::collection::vec((0..2_000_u64, 0..20_u32, 0..20_u32, 0..3_u32), 0..50)
        ) {
            let mut now = 0;
            let mut breaker = Breaker::default();
            for (passed, good, failed, probes) in past {
                now += passed;
                let before = breaker.state();
                breaker = breaker.step(&policy(), now, calls(good, failed), calls(probes, failed));
                if let State::Open { until_ms } = before && now < until_ms {
                    prop_assert_eq!(breaker.state(), before, "nothing opens it before its time");
                }
            }
            for _ in 0..60 {
                now += 100;
                let probes = match breaker.state() {
                    State::HalfOpen { .. } => calls(1, 0),
                    State::Closed | State::Open { .. } => NONE,
                };
                breaker = breaker.step(&policy(), now, probes, probes);
            }
            prop_assert_eq!(breaker.state(), State::Closed);
        }
    }
}
