//! Finds the requests that are not idempotent and would be sent twice.

use super::TableCheck;
use super::routes::RoutePair;
use crate::api::PlanVerdict;
use crate::name::ServiceName;
use crate::plan::judge;
use crate::plan::observed::Requests;
use crate::policy::{Mirror, Resilience, RetryOn};

const EFFECT: &str = "requests such as POST would be sent twice";

/// When a request that may have had its effect is sent again.
#[derive(Default)]
struct Repeats {
    hedge_ms: Option<u64>,
    timeout_ms: Option<u64>,
    failures: Vec<RetryOn>,
}

impl Repeats {
    fn of(policy: &Resilience) -> Self {
        let Some(retry) = policy.retry.as_ref().filter(|retry| retry.unsafe_methods) else {
            return Self::default();
        };
        let mut failures = Vec::from_iter(retry.on.iter().copied().filter(|_| retry.attempts > 0));
        let timeout_ms = policy.per_try_timeout_ms.filter(|_| failures.contains(&RetryOn::Timeout));
        failures.retain(|failure| ![RetryOn::Connect, RetryOn::Timeout].contains(failure));
        Self { hedge_ms: policy.hedge.map(|hedge| hedge.after_ms), timeout_ms, failures }
    }
}

impl RoutePair<'_> {
    pub(super) fn check_repeats(&self) {
        let (check, policy) = (self.check_of_writes(), &self.new.resilience);
        let (old, new) = (Repeats::of(&self.old.resilience), Repeats::of(policy));
        let key =
            self.key("retry.unsafe_methods", |service| service.resilience.retry == policy.retry);
        for (old_ms, ms) in [(old.hedge_ms, new.hedge_ms), (old.timeout_ms, new.timeout_ms)] {
            let [old_ms, ms] = [old_ms, ms].map(|ms| ms.unwrap_or(u64::MAX));
            check.judge(&key, ms < old_ms, |traffic| {
                judge::with_effect(EFFECT, judge::timeout(traffic, ms, 0.0))
            });
        }
        check.judge(&key, super::loses(&new.failures, &old.failures), |traffic| {
            judge::while_failing(traffic, 0.0, EFFECT)
        });
    }

    pub(super) fn check_mirrored_writes(&self, mirror: &Mirror, to: &ServiceName) {
        self.check_of_writes().judge(
            &self.key("mirror", |_| false),
            u32::from(mirror.percent) > 0,
            |_| Some((PlanVerdict::MayBreak, format!("{EFFECT}, and {to} may act on the copies"))),
        );
    }

    fn check_of_writes(&self) -> TableCheck<'_> {
        let TableCheck { review, table, requests, is_exact, .. } = &self.check;
        let requests = Requests { is_unsafe: true, ..requests.clone() };
        TableCheck { is_exact: *is_exact, ..review.check(table.clone(), requests) }
    }
}
