//! Records the attempts of a request and their timings, for logs, traces and the slow-request list.

use std::fmt;
use std::time::Duration;

use mesh_core::name::{InstanceId, NodeName, ServiceName};
use mesh_core::query::Stages;
use mesh_core::resource::Endpoint;
use mesh_telemetry::access_log::{LogValue, put_short};
use mesh_telemetry::trace::RetryEvent;
use mesh_traffic::retry::Outcome;
use tokio::time::Instant;

use crate::error::RequestError;
use crate::telemetry::flags::RequestFlags;
use crate::upstream::endpoints::AttemptTimings;

/// The endpoint that was tried last.
#[derive(Debug)]
pub(super) struct AttemptedEndpoint(pub(super) NodeName, pub(super) InstanceId);

impl AttemptedEndpoint {
    pub(super) fn of(endpoint: &Endpoint) -> Self {
        Self(endpoint.node.clone(), endpoint.instance.clone())
    }
}

impl LogValue for AttemptedEndpoint {
    fn append_to(&self, line: &mut String) {
        [self.0.as_str(), "/", self.1.as_str()].into_iter().for_each(|part| put_short(line, part));
    }

    fn is_verbatim(&self) -> bool {
        true
    }
}

impl fmt::Display for AttemptedEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.as_str())?;
        f.write_str("/")?;
        f.write_str(self.1.as_str())
    }
}

/// The attempts of one request.
#[derive(Debug, Default)]
pub(super) struct AttemptLog {
    /// The endpoint of the last attempt.
    pub(super) upstream: Option<AttemptedEndpoint>,
    /// The time spent waiting for a concurrency permit.
    pub(super) queue_time: Duration,
    /// Flags for retries, hedging and ejections.
    pub(super) flags: RequestFlags,
    /// Whether the last attempt went to a peer, whose flows this mesh does not get.
    pub(super) is_of_peer: bool,
    /// The service that was called, if a standby has responded.
    pub(super) failover_from: Option<ServiceName>,
    /// The attempts that were retried. Policy limits their number.
    retries: Vec<(Instant, Outcome, AttemptedEndpoint)>,
}

impl AttemptLog {
    /// Records that the last attempt ended with `outcome` and will be retried.
    pub(super) fn record_retry(&mut self, outcome: Outcome) {
        self.flags.add(RequestFlags::RETRIED);
        if let Some(AttemptedEndpoint(node, instance)) = &self.upstream {
            let upstream = AttemptedEndpoint(node.clone(), instance.clone());
            self.retries.push((Instant::now(), outcome, upstream));
        }
    }

    /// Returns the attempts that were retried, with times relative to `started_at`.
    pub(super) fn retried(&self, started_at: Instant) -> Vec<RetryEvent> {
        let to_event = |(at, outcome, AttemptedEndpoint(node, instance)): &(
            Instant,
            Outcome,
            AttemptedEndpoint,
        )| RetryEvent {
            after: at.saturating_duration_since(started_at),
            reason: outcome.as_str(),
            endpoint: (node.to_string(), instance.to_string()),
        };
        self.retries.iter().map(to_event).collect()
    }

    /// Breaks down `time_to_headers`, the time until the response headers, by stage. `timings` holds the timings
    /// of the last attempt if an endpoint responded. Otherwise `error` determines which stage
    /// gets the time.
    pub(super) fn stages(
        &self, time_to_headers: Duration, timings: Option<AttemptTimings>,
        error: Option<&RequestError>,
    ) -> Stages {
        let us = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let remaining = us(time_to_headers.saturating_sub(self.queue_time));
        let mut stages = Stages { place_us: us(self.queue_time), ..Stages::default() };
        let is_first = self.retries.is_empty();
        let Some(AttemptTimings { connect, response_time: took, app }) = timings else {
            let stage = match error {
                _ if !is_first => &mut stages.tries_us,
                // An injected delay used up the timeout.
                _ if self.upstream.is_none() && self.flags.has(RequestFlags::DELAY) => {
                    &mut stages.agents_us
                }
                Some(RequestError::Connect(_)) => &mut stages.connect_us,
                // No response arrived, and nothing else is known to have taken the time.
                Some(
                    RequestError::Timeout { .. }
                    | RequestError::ExchangeFailed(_)
                    | RequestError::CallerGone,
                ) => &mut stages.app_us,
                Some(_) | None => &mut stages.agents_us,
            };
            *stage = remaining;
            return stages;
        };
        stages.connect_us = us(connect).min(remaining);
        let try_us = us(took).min(remaining - stages.connect_us);
        stages.app_us = us(app).min(try_us);
        stages.agents_us = try_us - stages.app_us;
        let before = remaining - stages.connect_us - try_us;
        *(if is_first { &mut stages.agents_us } else { &mut stages.tries_us }) += before;
        stages
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    fn log_with_retries(count: usize) -> AttemptLog {
        let upstream =
            || Some(AttemptedEndpoint("n1".parse().unwrap(), "orders-1".parse().unwrap()));
        let waited = Duration::from_micros(10);
        let mut tries =
            AttemptLog { upstream: upstream(), queue_time: waited, ..AttemptLog::default() };
        (0..count).for_each(|_| tries.record_retry(Outcome::Broken));
        tries
    }

    #[test]
    fn stages_add_up_to_total_time() {
        let us = Duration::from_micros;
        let times = |connect, took, app| {
            Some(AttemptTimings { connect: us(connect), response_time: us(took), app: us(app) })
        };
        let timeout = RequestError::Timeout { what: "orders".to_owned(), ms: 1 };
        let connect = RequestError::Connect("orders".to_owned());
        for (name, count, times, error, want) in [
            ("answered", 0, times(20, 60, 50), None, [10, 0, 20, 20, 50, 0]),
            ("answered after retries", 2, times(20, 60, 50), None, [10, 10, 20, 10, 50, 0]),
            (
                "reported application time is too long",
                0,
                times(20, 60, 5_000),
                None,
                [10, 0, 20, 10, 60, 0],
            ),
            ("clocks differ", 0, times(20, 900, 50), None, [10, 0, 20, 20, 50, 0]),
            ("too late", 0, None, Some(&timeout), [10, 0, 0, 0, 90, 0]),
            ("not reached", 0, None, Some(&connect), [10, 0, 90, 0, 0, 0]),
            ("not reached after a retry", 1, None, Some(&connect), [10, 90, 0, 0, 0, 0]),
        ] {
            let stages =
                log_with_retries(count).stages(us(100), times, error).all().map(|(_, us)| us);
            assert_eq!(stages, want, "{name}");
            assert_eq!(stages.iter().sum::<u64>(), 100, "{name}");
        }
    }

    #[test]
    fn timeout_during_an_injected_delay_is_not_blamed_on_the_application() {
        let log = AttemptLog { flags: RequestFlags::DELAY, ..AttemptLog::default() };
        let timeout = RequestError::Timeout { what: "orders".to_owned(), ms: 1 };
        let stages = log.stages(Duration::from_millis(1), None, Some(&timeout));
        assert_eq!(stages.longest(), ("agents", 1_000));
    }
}
