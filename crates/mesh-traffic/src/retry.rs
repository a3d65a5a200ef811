//! Decides whether a failed attempt is retried, and after what backoff.

use mesh_core::resource::{Retry, RetryOn};

use crate::balance::split_mix;

/// The number of endpoints tried for one request or connection that earlier endpoints definitely
/// did not see.
pub const NOT_SENT_ATTEMPTS_MAX: u32 = 3;

/// The outcome of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request certainly did not reach the application.
    Unseen,
    /// The request did not reach the application because its host is overloaded.
    Crowded,
    /// The connection was reset before a response arrived.
    Broken,
    /// The attempt timed out.
    TooSlow,
    /// A response with this HTTP status, and the gRPC status if it was a trailers-only response.
    Answered(u16, Option<u8>),
}

impl Outcome {
    /// Returns the retry reason used in metrics and traces.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unseen => "connect",
            Self::Crowded => "overload",
            Self::Broken => "reset",
            Self::TooSlow => "timeout",
            Self::Answered(..) => "status",
        }
    }

    /// Returns whether the outcome counts as a success for the endpoint. Client errors do.
    pub fn is_good(self) -> bool {
        match self {
            Self::Unseen | Self::Crowded | Self::Broken | Self::TooSlow => false,
            Self::Answered(500.., _) => false,
            // UNKNOWN, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE and DATA_LOSS. UNIMPLEMENTED is a
            // client error.
            Self::Answered(_, Some(status)) => !matches!(status, 2 | 4 | 13 | 14 | 15),
            Self::Answered(_, None) => true,
        }
    }
}

/// A failed attempt.
#[derive(Clone, Copy, Debug)]
pub struct RetryCandidate {
    /// The number of earlier attempts.
    pub number: u32,
    /// How the attempt failed.
    pub outcome: Outcome,
    /// Whether the whole request body can still be replayed.
    pub is_whole: bool,
    /// Whether it is safe for the request to take effect twice.
    pub may_repeat: bool,
    /// Whether every candidate endpoint has just refused a request.
    pub all_refuse: bool,
}

/// What a retry costs from the retry budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BudgetCost {
    /// The retry is free. A restarting instance refuses all requests, and one retry each causes no
    /// storm as long as another endpoint can take it.
    Nothing,
    /// The retry costs one retry from the budget.
    One,
}

/// Returns the cost of retrying after `attempt`, or `None` if it must not be retried. Without a
/// `policy`, only requests that never reached the application are retried.
pub fn retry_cost(policy: Option<&Retry>, attempt: RetryCandidate) -> Option<BudgetCost> {
    let RetryCandidate {
        number,
        outcome,
        is_whole: is_replayable,
        may_repeat: is_repeatable,
        all_refuse: all_refusing,
    } = attempt;
    let is_not_sent = matches!(outcome, Outcome::Unseen | Outcome::Crowded);
    let max_retries = policy.map_or(NOT_SENT_ATTEMPTS_MAX - 1, |policy| policy.attempts);
    let is_wanted = policy.map_or(is_not_sent, |policy| is_retryable(policy, outcome));
    let allowed =
        number < max_retries && is_replayable && is_wanted && (is_not_sent || is_repeatable);
    let is_free = outcome == Outcome::Unseen && number == 0 && !all_refusing;
    allowed.then_some(if is_free { BudgetCost::Nothing } else { BudgetCost::One })
}

/// Returns whether `outcome` matches the retry conditions of `policy`.
pub fn is_retryable(policy: &Retry, outcome: Outcome) -> bool {
    let on = |condition: RetryOn| policy.on.contains(&condition);
    match outcome {
        Outcome::Unseen | Outcome::Crowded => true,
        Outcome::Broken => on(RetryOn::Reset),
        Outcome::TooSlow => on(RetryOn::Timeout),
        Outcome::Answered(status, grpc) => {
            let server_error = (500..=599).contains(&status) && on(RetryOn::ServerError);
            let grpc = grpc.is_some_and(|status| on(RetryOn::Grpc(status)));
            server_error || grpc || on(RetryOn::Status(status))
        }
    }
}

/// Returns whether `method` is idempotent (RFC 9110 §9.2.2).
pub fn is_idempotent(method: &str) -> bool {
    matches!(method, "GET" | "HEAD" | "OPTIONS" | "TRACE" | "PUT" | "DELETE")
}

/// Returns the backoff in milliseconds before retry number `retry`, counted from 0. It is random up
/// to a limit that doubles each time, so that clients that failed together do not retry together
/// ("full jitter", Brooker, "Exponential Backoff And Jitter", 2015).
pub fn backoff_ms(policy: &Retry, retry: u32, draw: u64) -> u64 {
    let doubled = policy.backoff_ms.saturating_mul(1 << retry.min(32));
    split_mix(draw) % (doubled.min(policy.max_backoff_ms) + 1)
}

/// Returns whether a response's `Retry-After` allows a retry on the same endpoint within the
/// maximum backoff. An HTTP date is treated as too late.
pub fn retry_after_fits(policy: &Retry, retry_after: Option<&[u8]>) -> bool {
    let Some(value) = retry_after else { return true };
    let seconds = str::from_utf8(value).ok().and_then(|text| text.trim().parse::<u64>().ok());
    seconds.is_some_and(|seconds| seconds.saturating_mul(1_000) <= policy.max_backoff_ms)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn retry_conditions_match_outcomes() {
        use Outcome::{Answered, Broken, TooSlow, Unseen};
        let cases: [(&str, RetryOn, &[Outcome]); 6] = [
            ("connect", RetryOn::Connect, &[]),
            ("reset", RetryOn::Reset, &[Broken]),
            ("timeout", RetryOn::Timeout, &[TooSlow]),
            ("5xx", RetryOn::ServerError, &[Answered(500, None), Answered(503, None)]),
            ("503", RetryOn::Status(503), &[Answered(503, None)]),
            ("unavailable", RetryOn::Grpc(14), &[Answered(200, Some(14))]),
        ];
        let all = [
            Broken,
            TooSlow,
            Answered(200, None),
            Answered(429, None),
            Answered(500, None),
            Answered(503, None),
            Answered(200, Some(0)),
            Answered(200, Some(14)),
        ];
        for (name, condition, wanted) in cases {
            let policy = Retry { on: BTreeSet::from([condition]), ..Retry::default() };
            assert!(is_retryable(&policy, Unseen), "{name}: an unsent request is always retryable");
            for outcome in all {
                assert_eq!(
                    is_retryable(&policy, outcome),
                    wanted.contains(&outcome),
                    "{name} {outcome:?}"
                );
            }
        }
    }

    #[test]
    fn post_is_not_idempotent() {
        for (method, want) in [("GET", true), ("PUT", true), ("POST", false), ("PATCH", false)] {
            assert_eq!(is_idempotent(method), want, "{method}");
        }
        assert!(!is_idempotent("get") && !is_idempotent("PURGE"));
    }

    #[test]
    fn retry_after_must_fit_the_max_backoff() {
        let policy = Retry { max_backoff_ms: 2_000, ..Retry::default() };
        let cases = [
            (None, true),
            (Some("0"), true),
            (Some("2"), true),
            (Some("3"), false),
            (Some("Wed, 21 Oct 2026 07:28:00 GMT"), false),
            (Some("99999999999999999999"), false),
        ];
        for (value, want) in cases {
            assert_eq!(retry_after_fits(&policy, value.map(str::as_bytes)), want, "{value:?}");
        }
    }

    fn outcomes() -> impl Strategy<Value = Outcome> {
        prop_oneof![
            Just(Outcome::Unseen),
            Just(Outcome::Crowded),
            Just(Outcome::Broken),
            Just(Outcome::TooSlow),
            (100..600_u16, proptest::option::of(0..17_u8))
                .prop_map(|(s, g)| Outcome::Answered(s, g)),
        ]
    }

    #[test]
    fn only_first_retry_of_unsent_request_is_free() {
        use Outcome::{Answered, Broken, Crowded, Unseen};
        let policy = Retry { on: BTreeSet::from([RetryOn::ServerError]), ..Retry::default() };
        let cases = [
            ("restarting instance", None, 0, Unseen, Some(BudgetCost::Nothing)),
            ("second retry", None, 1, Unseen, Some(BudgetCost::One)),
            ("third retry", None, 2, Unseen, None),
            ("overloaded", None, 0, Crowded, Some(BudgetCost::One)),
            ("no policy", None, 0, Broken, None),
            ("policy, restarting instance", Some(&policy), 0, Unseen, Some(BudgetCost::Nothing)),
            ("policy, overloaded", Some(&policy), 0, Crowded, Some(BudgetCost::One)),
            ("policy matches", Some(&policy), 0, Answered(500, None), Some(BudgetCost::One)),
            ("policy does not match", Some(&policy), 0, Broken, None),
        ];
        for (name, policy, number, outcome, want) in cases {
            let attempt = RetryCandidate {
                number,
                outcome,
                is_whole: true,
                may_repeat: true,
                all_refuse: false,
            };
            assert_eq!(retry_cost(policy, attempt), want, "case: {name}");
        }
    }

    proptest! {
        #[test]
        fn unsafe_requests_are_never_retried(
            outcome in outcomes(), number in 0..12_u32, attempts in 0..10_u32,
            is_replayable: bool, is_repeatable: bool, has_policy: bool,
        ) {
            let on = BTreeSet::from([RetryOn::Reset, RetryOn::Timeout, RetryOn::ServerError]);
            let policy = Retry { on, attempts, ..Retry::default() };
            let attempt = RetryCandidate { number, outcome, is_whole: is_replayable, may_repeat: is_repeatable, all_refuse: false };
            let price = retry_cost(has_policy.then_some(&policy), attempt);
            if price.is_some() {
                let max_retries = if has_policy { attempts } else { NOT_SENT_ATTEMPTS_MAX - 1 };
                prop_assert!(is_replayable, "the body cannot be replayed");
                prop_assert!(number < max_retries);
                let is_not_sent = matches!(outcome, Outcome::Unseen | Outcome::Crowded);
                prop_assert!(is_not_sent || is_repeatable, "the application may have processed the request");
            }
            if price == Some(BudgetCost::Nothing) {
                prop_assert!(number == 0 && outcome == Outcome::Unseen);
            }
        }

        #[test]
        fn backoff_stays_within_bounds(retry: u32, draw: u64, least in 1..1_000_u64) {
            let policy = Retry { backoff_ms: least, max_backoff_ms: 250, ..Retry::default() };
            let pause = backoff_ms(&policy, retry, draw);
            prop_assert!(pause <= 250 && (retry > 0 || pause <= least));
        }
    }
}
