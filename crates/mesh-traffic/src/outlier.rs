//! Outlier detection: decides which failing endpoints are ejected, and for how long.

use std::fmt;

use mesh_core::resource::Outlier;

/// The outlier detection state of one endpoint. Not persisted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutlierRecord {
    state: EjectionState,
    /// The number of recent ejections.
    ejections: u32,
    /// When the endpoint last changed state or the current interval began.
    since_ms: u64,
    /// Requests completed in the current interval. `good` counts those that succeeded.
    calls: u32,
    good: u32,
    /// Why the endpoint is ejected.
    reason: Option<EjectionReason>,
}

/// The reason an endpoint was ejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EjectionReason {
    /// This many consecutive 5xx responses.
    ServerErrors(u32),
    /// This many consecutive responses with status 502 to 504.
    GatewayErrors(u32),
    /// This many consecutive requests without a response.
    Unanswered(u32),
    /// The success rate was too low.
    FewGood {
        /// The number of successful requests.
        good: u32,
        /// The total number of requests.
        calls: u32,
    },
}

/// Formats the reason for operators, such as `3 consecutive requests got no response`.
impl fmt::Display for EjectionReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ServerErrors(count) => write!(f, "{count} consecutive 5xx responses"),
            Self::GatewayErrors(count) => write!(f, "{count} consecutive 502 to 504 responses"),
            Self::Unanswered(count) => write!(f, "{count} consecutive requests got no response"),
            Self::FewGood { good, calls } => write!(f, "{good} of {calls} requests succeeded"),
        }
    }
}

/// Whether an endpoint receives requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EjectionState {
    /// The endpoint is active.
    #[default]
    In,
    /// The endpoint is ejected.
    Out {
        /// When it will be probed, in milliseconds on a monotonic clock.
        until_ms: u64,
    },
    /// The endpoint receives one probe request, whose result decides whether it is restored.
    Trial {
        /// When another probe is allowed, because the client may disconnect before the first one
        /// completes.
        until_ms: u64,
    },
}

/// An endpoint's request statistics for one step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IntervalStats {
    /// The current run of consecutive 5xx responses.
    pub server_errors: u32,
    /// The current run of consecutive responses with status 502 to 504.
    pub gateway_errors: u32,
    /// The current run of consecutive requests without a response.
    pub unanswered: u32,
    /// Requests completed since the last step.
    pub calls: u32,
    /// How many of those requests succeeded.
    pub good: u32,
    /// Responses that were counted as successful but were aborted later.
    pub spoiled: u32,
    /// Whether the probe request succeeded, once it has completed.
    pub trial: Option<bool>,
}

impl OutlierRecord {
    /// Returns the endpoint's ejection state.
    pub fn standing(&self) -> EjectionState {
        self.state
    }

    /// Returns why the endpoint is ejected, if it is.
    pub fn fault(&self) -> Option<EjectionReason> {
        self.reason
    }
}

/// Advances the state of every endpoint of a service that has received requests. `usable` is the
/// service's total number of usable endpoints.
pub fn step(
    policy: &Outlier, now_ms: u64, usable: usize, endpoints: &mut [(OutlierRecord, IntervalStats)],
) {
    let is_ejected =
        |(record, _): &(OutlierRecord, IntervalStats)| record.state != EjectionState::In;
    let mut ejected_count = endpoints.iter().filter(|endpoint| is_ejected(endpoint)).count();
    // In a small service the percentage can round down to zero, which would prevent any ejection.
    let min_allowed = usize::from(policy.max_ejected_percent > 0 && usable > 1);
    let max_ejected = (usable * policy.max_ejected_percent as usize / 100).max(min_allowed);
    for (record, stats) in endpoints {
        *record = match record.state {
            EjectionState::In => {
                let next = record.with_stats(stats);
                match next.ejection_reason(policy, stats).filter(|_| ejected_count < max_ejected) {
                    Some(reason) => {
                        ejected_count += 1;
                        OutlierRecord { reason: Some(reason), ..next.ejected(policy, now_ms) }
                    }
                    None => next.decay_ejections(policy, now_ms),
                }
            }
            EjectionState::Out { until_ms } if now_ms < until_ms => *record,
            EjectionState::Out { .. } => record.start_probe(policy, now_ms),
            EjectionState::Trial { until_ms } => match stats.trial {
                Some(true) => {
                    ejected_count -= 1;
                    OutlierRecord {
                        state: EjectionState::In,
                        since_ms: now_ms,
                        calls: 0,
                        good: 0,
                        reason: None,
                        ..*record
                    }
                }
                Some(false) => record.ejected(policy, now_ms),
                None if now_ms >= until_ms => record.start_probe(policy, now_ms),
                None => *record,
            },
        };
    }
}

impl OutlierRecord {
    /// Adds `stats` to the current interval, even if that has just ended. `decay_ejections` starts
    /// the next interval once the sums have been judged.
    fn with_stats(self, stats: &IntervalStats) -> Self {
        let Self { calls, good, .. } = self;
        let good = good.saturating_add(stats.good);
        // Late failures of requests from an earlier interval count as requests of this one.
        let calls =
            calls.saturating_add(stats.calls).saturating_add(stats.spoiled.saturating_sub(good));
        let good = good.saturating_sub(stats.spoiled);
        Self { calls, good, ..self }
    }

    fn ejection_reason(&self, policy: &Outlier, stats: &IntervalStats) -> Option<EjectionReason> {
        let reached = |found: u32, limit: u32| limit > 0 && found >= limit;
        let Self { good, calls, .. } = *self;
        let low_success_rate =
            u64::from(good) * 100 < u64::from(policy.success_percent) * u64::from(calls);
        if reached(stats.server_errors, policy.consecutive_5xx) {
            Some(EjectionReason::ServerErrors(stats.server_errors))
        } else if reached(stats.gateway_errors, policy.consecutive_gateway) {
            Some(EjectionReason::GatewayErrors(stats.gateway_errors))
        } else if reached(stats.unanswered, policy.consecutive_local) {
            Some(EjectionReason::Unanswered(stats.unanswered))
        } else {
            (calls >= policy.success_calls && low_success_rate)
                .then_some(EjectionReason::FewGood { good, calls })
        }
    }

    /// Ejects the endpoint, for longer with each ejection.
    fn ejected(self, policy: &Outlier, now_ms: u64) -> Self {
        let ejections = self.ejections.saturating_add(1);
        let ejection_ms =
            policy.eject_ms.saturating_mul(u64::from(ejections)).min(policy.max_eject_ms);
        let state = EjectionState::Out { until_ms: now_ms.saturating_add(ejection_ms) };
        Self { state, ejections, since_ms: now_ms, calls: 0, good: 0, ..self }
    }

    fn start_probe(self, policy: &Outlier, now_ms: u64) -> Self {
        let until_ms = now_ms.saturating_add(policy.interval_ms);
        Self { state: EjectionState::Trial { until_ms }, ..self }
    }

    /// Decrements the ejection count for each interval that the endpoint stays active.
    fn decay_ejections(self, policy: &Outlier, now_ms: u64) -> Self {
        if now_ms.saturating_sub(self.since_ms) < policy.interval_ms {
            return self;
        }
        let ejections = self.ejections.saturating_sub(1);
        Self { ejections, since_ms: now_ms, calls: 0, good: 0, ..self }
    }
}

#[cfg(test)]
mod tests;
