//! Probe timing, and the rise and fall logic of a check. Pure.

use std::time::Duration;

use mesh_core::catalog::{CheckStatus, Health};
use mesh_core::limits::CHECK_OUTPUT_BYTES_MAX;

const FIRST_WITHIN_MS: u64 = 1_000;
/// Starts the output of a check in the warning state, which counts as passing.
pub(crate) const WARNING_MARK: &str = "[warning]";

/// The state of one check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum CheckState {
    /// No probe has finished yet.
    #[default]
    Unknown,
    /// Restored from before the agent restarted. The first probe overrides it.
    Restored(CheckStatus),
    /// Determined by probes.
    Known {
        /// The current status.
        status: CheckStatus,
        /// The number of consecutive probes with the opposite result.
        opposite_streak: u32,
    },
}

/// The result of one probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeResult {
    /// Whether it passed.
    pub good: bool,
    /// Human-readable output.
    pub output: String,
}

impl CheckState {
    /// Returns the state after one more probe.
    ///
    /// The first probe takes effect immediately. After that, the status changes after `rise`
    /// consecutive passes or `fall` consecutive failures.
    #[must_use]
    pub fn after(self, result: &ProbeResult, rise: u32, fall: u32) -> Self {
        let decided = || Self::Known { status: status(result), opposite_streak: 0 };
        let (current, opposite_streak) = match self {
            Self::Unknown | Self::Restored(_) => return decided(),
            Self::Known { status, opposite_streak } => (status, opposite_streak),
        };
        if current.passing == result.good {
            let warns = |output: &str| output.starts_with(WARNING_MARK);
            if warns(&current.output) != warns(&result.output) {
                return decided();
            }
            return Self::Known { status: current, opposite_streak: 0 };
        }
        let needed = if result.good { rise } else { fall };
        match opposite_streak.saturating_add(1) {
            streak if streak >= needed => decided(),
            opposite_streak => Self::Known { status: current, opposite_streak },
        }
    }

    /// Returns the status to report. A check without any result does not pass.
    pub fn status(&self) -> CheckStatus {
        match self {
            Self::Unknown => {
                CheckStatus { passing: false, output: "no check has run yet".to_owned() }
            }
            Self::Restored(status) | Self::Known { status, .. } => status.clone(),
        }
    }
}

/// Returns the health of an instance: passing if all of its checks pass, or it has none.
pub fn combine_checks<'a>(checks: impl IntoIterator<Item = &'a CheckStatus>) -> Health {
    if checks.into_iter().all(|check| check.passing) { Health::Passing } else { Health::Critical }
}

/// Returns the delay before probe `number` of a check, counted from 0.
///
/// The first probe runs within a second, so that a new host's health is known quickly. Later ones
/// are one interval apart, plus or minus 10%. `jitter_permille` (0 to 1000) spreads out a host's
/// checks.
///
/// # Panics
/// Panics if `jitter_permille` exceeds 1000.
pub(super) fn wait_before(interval_ms: u64, number: u64, jitter_permille: u32) -> Duration {
    assert!(jitter_permille <= 1000, "jitter_permille must be at most 1000");
    let jitter = u64::from(jitter_permille);
    let ms = match number {
        0 => interval_ms.min(FIRST_WITHIN_MS) * jitter / 1000,
        _ => interval_ms * 9 / 10 + interval_ms * jitter / 5000,
    };
    Duration::from_millis(ms)
}

fn status(result: &ProbeResult) -> CheckStatus {
    CheckStatus { passing: result.good, output: clip(&result.output) }
}

/// Returns `text` on one line, truncated to the size that a report allows.
pub(super) fn clip(text: &str) -> String {
    let plain = |c: char| if c.is_control() { ' ' } else { c };
    let mut out: String = text.trim().chars().map(plain).collect();
    let mut end = CHECK_OUTPUT_BYTES_MAX.min(out.len());
    while !out.is_char_boundary(end) {
        end -= 1;
    }
    out.truncate(end);
    out
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

    use proptest::prelude::*;

    use super::*;

    fn tried(passed: bool) -> ProbeResult {
        ProbeResult { good: passed, output: if passed { "up" } else { "down" }.to_owned() }
    }

    /// Returns the status after each probe in `tries`, with `+` for passing and `-` for failing.
    fn run(state: CheckState, tries: &str, rise: u32, fall: u32) -> String {
        let mut state = state;
        let mut out = String::new();
        for letter in tries.chars() {
            state = state.after(&tried(letter == '+'), rise, fall);
            out.push(if state.status().passing { '+' } else { '-' });
        }
        out
    }

    #[test]
    fn status_follows_rise_and_fall() {
        let restored =
            |passing| CheckState::Restored(CheckStatus { passing, output: String::new() });
        let cases = [
            ("first good decides", CheckState::Unknown, "+", 2, 3, "+"),
            ("first bad decides", CheckState::Unknown, "-", 2, 3, "-"),
            ("falls after three", CheckState::Unknown, "+---", 2, 3, "+++-"),
            ("a good try starts over", CheckState::Unknown, "+--+--", 2, 3, "++++++"),
            ("rises after two", CheckState::Unknown, "-++", 2, 3, "--+"),
            ("a bad try starts over", CheckState::Unknown, "-+-+-", 2, 3, "-----"),
            ("ones change at once", CheckState::Unknown, "+-+-", 1, 1, "+-+-"),
            ("restored good, first bad decides", restored(true), "-", 2, 3, "-"),
            ("restored bad, first good decides", restored(false), "+", 2, 3, "+"),
        ];
        for (name, state, tries, rise, fall, want) in cases {
            assert_eq!(run(state, tries, rise, fall), want, "case: {name}");
        }
        assert!(!CheckState::Unknown.status().passing);
        assert!(restored(true).status().passing);
    }

    #[test]
    fn instance_passes_only_if_all_checks_pass() {
        let check = |passing| CheckStatus { passing, output: String::new() };
        assert_eq!(combine_checks(&[]), Health::Passing);
        assert_eq!(combine_checks(&[check(true), check(true)]), Health::Passing);
        assert_eq!(combine_checks(&[check(true), check(false)]), Health::Critical);
    }

    #[test]
    fn output_is_truncated_on_character_boundary() {
        let long = "é".repeat(CHECK_OUTPUT_BYTES_MAX);
        assert_eq!(clip(&long).len(), CHECK_OUTPUT_BYTES_MAX);
        assert_eq!(clip(&format!("a{long}")).len(), CHECK_OUTPUT_BYTES_MAX - 1);
        assert_eq!(clip(" a\nb\u{1b}[1m "), "a b [1m");
    }

    proptest! {
        /// The status changes only after `rise` or `fall` consecutive equal results.
        #[test]
        fn status_change_requires_consecutive_results(tries in "[+-]{1,60}", rise in 1..6u32, fall in 1..6u32) {
            let outcomes = run(CheckState::Unknown, &tries, rise, fall);
            let (tries, outcomes) = (tries.as_bytes(), outcomes.as_bytes());
            for at in 1..tries.len() {
                if outcomes[at] == outcomes[at - 1] {
                    continue;
                }
                let needed = if outcomes[at] == b'+' { rise } else { fall } as usize;
                prop_assert!(at + 1 >= needed);
                let equal = tries[at + 1 - needed..=at].iter().all(|t| *t == outcomes[at]);
                prop_assert!(equal, "changed at {} without {} in a row", at, needed);
            }
        }

        #[test]
        fn waits_stay_near_the_interval(ms in 100..3_600_000u64, n in 0..9u64, j in 0..=1000u32) {
            let wait = wait_before(ms, n, j).as_millis() as u64;
            if n == 0 {
                prop_assert!(wait <= 1_000 && wait <= ms);
            } else {
                prop_assert!(wait >= ms * 9 / 10 && wait <= ms * 11 / 10);
            }
        }
    }
}
