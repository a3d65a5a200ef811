//! [`Tries`]: what a call went through on its way, for who looks at it later.

use std::time::Duration;

use mesh_core::query::Stages;
use mesh_telemetry::trace::Retried;
use mesh_traffic::retry::Outcome;
use tokio::time::Instant;

use super::exchange::Upstream;
use crate::error::Refusal;
use crate::telemetry::flags::Marks;
use crate::upstream::endpoints::Times;

/// The tries of one call.
#[derive(Debug, Default)]
pub(super) struct Tries {
    /// The endpoint of the last one.
    pub(super) upstream: Option<Upstream>,
    /// How long it waited for a place among the calls of this host.
    pub(super) waited: Duration,
    /// What was done about endpoints that are slow or fail.
    pub(super) marks: Marks,
    /// Those that another one followed. Policy bounds them.
    again: Vec<(Instant, Outcome, Upstream)>,
}

impl Tries {
    /// The last one came to `outcome`, and there is to be another.
    pub(super) fn again(&mut self, outcome: Outcome) {
        self.marks.add(Marks::RETRIED);
        if let Some(Upstream(node, instance)) = &self.upstream {
            let upstream = Upstream(node.clone(), instance.clone());
            self.again.push((Instant::now(), outcome, upstream));
        }
    }

    /// Those that another one followed, of a call that `began` then.
    pub(super) fn retried(&self, began: Instant) -> Vec<Retried> {
        let told =
            |(at, outcome, Upstream(node, instance)): &(Instant, Outcome, Upstream)| Retried {
                after: at.saturating_duration_since(began),
                reason: outcome.as_str(),
                endpoint: (node.to_string(), instance.to_string()),
            };
        self.again.iter().map(told).collect()
    }

    /// Where the time of a call went whose answer began after `head`: that of its last try by its
    /// `times`, if an endpoint answered; if not, `refusal` says what it was lost to.
    pub(super) fn stages(
        &self, head: Duration, times: Option<Times>, refusal: Option<&Refusal>,
    ) -> Stages {
        let us = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let left = us(head.saturating_sub(self.waited));
        let mut stages = Stages { place_us: us(self.waited), ..Stages::default() };
        let is_first = self.again.is_empty();
        let Some(Times { connect, took, app }) = times else {
            let lost_to = match refusal {
                _ if !is_first => &mut stages.tries_us,
                Some(Refusal::Connect(_)) => &mut stages.connect_us,
                // an answer that never came: nobody else is known to have taken so long
                Some(Refusal::Timeout { .. } | Refusal::Broken(_) | Refusal::CallerGone) => {
                    &mut stages.app_us
                }
                Some(_) | None => &mut stages.agents_us,
            };
            *lost_to = left;
            return stages;
        };
        stages.connect_us = us(connect).min(left);
        let try_us = us(took).min(left - stages.connect_us);
        stages.app_us = us(app).min(try_us);
        stages.agents_us = try_us - stages.app_us;
        let before = left - stages.connect_us - try_us;
        *(if is_first { &mut stages.agents_us } else { &mut stages.tries_us }) += before;
        stages
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    fn tries(count: usize) -> Tries {
        let upstream = || Some(Upstream("n1".parse().unwrap(), "orders-1".parse().unwrap()));
        let waited = Duration::from_micros(10);
        let mut tries = Tries { upstream: upstream(), waited, ..Tries::default() };
        (0..count).for_each(|_| tries.again(Outcome::Broken));
        tries
    }

    #[test]
    fn stages_add_up_to_all_of_the_time() {
        let us = Duration::from_micros;
        let times =
            |connect, took, app| Some(Times { connect: us(connect), took: us(took), app: us(app) });
        let timeout = Refusal::Timeout { what: "orders".to_owned(), ms: 1 };
        let connect = Refusal::Connect("orders".to_owned());
        for (name, count, times, refusal, want) in [
            ("answered", 0, times(20, 60, 50), None, [10, 0, 20, 20, 50, 0]),
            ("answered at last", 2, times(20, 60, 50), None, [10, 10, 20, 10, 50, 0]),
            ("who answers lies", 0, times(20, 60, 5_000), None, [10, 0, 20, 10, 60, 0]),
            ("clocks differ", 0, times(20, 900, 50), None, [10, 0, 20, 20, 50, 0]),
            ("too late", 0, None, Some(&timeout), [10, 0, 0, 0, 90, 0]),
            ("not reached", 0, None, Some(&connect), [10, 0, 90, 0, 0, 0]),
            ("nor again", 1, None, Some(&connect), [10, 90, 0, 0, 0, 0]),
        ] {
            let stages = tries(count).stages(us(100), times, refusal).all().map(|(_, us)| us);
            assert_eq!(stages, want, "{name}");
            assert_eq!(stages.iter().sum::<u64>(), 100, "{name}");
        }
    }
}
