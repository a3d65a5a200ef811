//! Timeouts, retries, hedging, outlier detection and circuit breaking.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Respond;
use crate::name::ServiceName;

/// How callers handle a slow, failing or overloaded service. By default, only requests that never
/// reached the application are retried on another endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Resilience"))]
pub struct Resilience {
    /// The timeout of one attempt, in milliseconds. Defaults to the request timeout.
    pub per_try_timeout_ms: Option<u64>,
    /// The idle timeout of a connection, or of a request once its response has started, in
    /// milliseconds. Defaults to the agent's setting.
    pub idle_timeout_ms: Option<u64>,
    /// The maximum duration of a connection, or of a request once its response has started, in
    /// milliseconds. `None` is unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream_timeout_ms: Option<u64>,
    /// The retry policy.
    #[cfg_attr(feature = "schema", schemars(with = "Option<crate::schema::PolicyKeys>"))]
    pub retry: Option<Box<Retry>>,
    /// The hedging policy.
    #[cfg_attr(feature = "schema", schemars(with = "Option<crate::schema::PolicyKeys>"))]
    pub hedge: Option<Hedge>,
    /// The outlier detection policy.
    #[cfg_attr(feature = "schema", schemars(with = "Option<crate::schema::PolicyKeys>"))]
    pub outlier: Option<Box<Outlier>>,
    /// The circuit breaker policy.
    #[cfg_attr(feature = "schema", schemars(with = "Option<crate::schema::PolicyKeys>"))]
    pub circuit: Option<Box<Circuit>>,
    /// Whether the concurrency limit adapts to what the service can sustain.
    pub adaptive: bool,
}

impl Resilience {
    /// Returns whether an idle timeout or a stream timeout is set.
    pub fn is_bounded(&self) -> bool {
        self.idle_timeout_ms.or(self.stream_timeout_ms).is_some()
    }

    /// Returns the keys that apply only to HTTP requests, and whether each is set.
    pub(crate) fn http_only_keys(&self) -> [(&'static str, bool); 3] {
        let Self { per_try_timeout_ms, retry, hedge, .. } = self;
        let is_http_only = |on: &RetryOn| *on != RetryOn::Connect;
        [
            ("per_try_timeout", per_try_timeout_ms.is_some()),
            ("retry.on", retry.as_ref().is_some_and(|retry| retry.on.iter().any(is_http_only))),
            ("hedge", hedge.is_some()),
        ]
    }

    /// Merges these route settings over those of `service`, key by key.
    #[must_use]
    pub fn over(&self, service: &Self) -> Self {
        let Self { per_try_timeout_ms, idle_timeout_ms, stream_timeout_ms, retry, hedge, .. } =
            self;
        let Self { outlier, circuit, adaptive, .. } = self;
        Self {
            per_try_timeout_ms: per_try_timeout_ms.or(service.per_try_timeout_ms),
            idle_timeout_ms: idle_timeout_ms.or(service.idle_timeout_ms),
            stream_timeout_ms: stream_timeout_ms.or(service.stream_timeout_ms),
            retry: retry.as_ref().or(service.retry.as_ref()).cloned(),
            hedge: hedge.or(service.hedge),
            outlier: outlier.as_ref().or(service.outlier.as_ref()).cloned(),
            circuit: circuit.as_ref().or(service.circuit.as_ref()).cloned(),
            adaptive: *adaptive || service.adaptive,
        }
    }
}

/// `retry`: which failures are retried, how often and with what backoff.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Retry {
    /// The number of retries after the first attempt (0 to 10).
    pub attempts: u32,
    /// The failures to retry. Always includes `RetryOn::Connect`.
    pub on: BTreeSet<RetryOn>,
    /// The maximum backoff before the first retry, in milliseconds. It doubles with each retry.
    pub backoff_ms: u64,
    /// The cap on the backoff, in milliseconds.
    pub max_backoff_ms: u64,
    /// The retry budget of each host, as a percentage of its other requests to the service.
    pub budget_percent: u32,
    /// Whether to retry requests with non-idempotent methods.
    pub unsafe_methods: bool,
    /// How much of a request body is buffered for retries, in KiB.
    pub replay_kib: u32,
}

impl Retry {
    /// The default for `budget_percent`.
    pub const BUDGET_PERCENT: u32 = 20;
    /// The default for `replay_kib`.
    pub const REPLAY_KIB: u32 = 64;
}

impl Default for Retry {
    fn default() -> Self {
        Self {
            attempts: 2,
            on: BTreeSet::from([RetryOn::Connect]),
            backoff_ms: 25,
            max_backoff_ms: 250,
            budget_percent: Self::BUDGET_PERCENT,
            unsafe_methods: false,
            replay_kib: Self::REPLAY_KIB,
        }
    }
}

/// A retryable failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RetryOn {
    /// The request never reached the application.
    Connect,
    /// The connection was reset before a response arrived.
    Reset,
    /// An attempt timed out.
    Timeout,
    /// Any 5xx response.
    ServerError,
    /// A response with this status.
    Status(u16),
    /// A gRPC call that failed immediately with this status.
    Grpc(u8),
}

impl RetryOn {
    /// The conditions that have a name in policy files. HTTP statuses are written as numbers.
    pub const NAMED: [(&str, Self); 11] = [
        ("connect", Self::Connect),
        ("reset", Self::Reset),
        ("timeout", Self::Timeout),
        ("5xx", Self::ServerError),
        ("cancelled", Self::Grpc(1)),
        ("unknown", Self::Grpc(2)),
        ("deadline_exceeded", Self::Grpc(4)),
        ("resource_exhausted", Self::Grpc(8)),
        ("aborted", Self::Grpc(10)),
        ("internal", Self::Grpc(13)),
        ("unavailable", Self::Grpc(14)),
    ];
}

/// `hedge`: a request with no response yet is also sent to another endpoint, and the first response
/// wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Hedge {
    /// The delay before hedging, in milliseconds.
    pub after_ms: u64,
    /// The maximum number of hedged attempts (1 to 3).
    pub max: u32,
}

/// `outlier`: temporarily ejects endpoints that fail more than others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Outlier {
    /// Ejects after this many consecutive 5xx responses. 0 disables the check.
    pub consecutive_5xx: u32,
    /// Ejects after this many consecutive 502, 503 or 504 responses. 0 disables the check.
    pub consecutive_gateway: u32,
    /// Ejects after this many consecutive requests with no response. 0 disables the check.
    pub consecutive_local: u32,
    /// Ejects if the success rate is below this percentage. 0 disables the check.
    pub success_percent: u32,
    /// The minimum number of requests in an interval for the success rate to be checked.
    pub success_calls: u32,
    /// The interval, in milliseconds.
    pub interval_ms: u64,
    /// The base ejection time, in milliseconds. Each further ejection adds this much.
    pub eject_ms: u64,
    /// The maximum ejection time, in milliseconds.
    pub max_eject_ms: u64,
    /// The maximum percentage of a service's endpoints that can be ejected at once.
    pub max_ejected_percent: u32,
}

impl Default for Outlier {
    fn default() -> Self {
        Self {
            consecutive_5xx: 5,
            consecutive_gateway: 3,
            consecutive_local: 3,
            success_percent: 0,
            success_calls: 100,
            interval_ms: 10_000,
            eject_ms: 30_000,
            max_eject_ms: 300_000,
            max_ejected_percent: 50,
        }
    }
}

/// `circuit`: the concurrency limits and circuit breaker that each calling agent applies to the
/// service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Circuit {
    /// The maximum number of requests in flight.
    pub max_requests: u32,
    /// The maximum number of requests waiting for a permit.
    pub max_pending: u32,
    /// The maximum number of connections to a non-HTTP service.
    pub max_connections: u32,
    /// The failure percentage at which the circuit opens. 0 means never.
    pub open_percent: u32,
    /// The minimum number of requests within ten seconds for the circuit to open.
    pub open_calls: u32,
    /// How long the circuit stays open, in milliseconds.
    pub open_ms: u64,
    /// The number of probe requests that must succeed for the circuit to close.
    pub probes: u32,
    /// What callers get instead of an error.
    pub fallback: Option<Fallback>,
}

impl Default for Circuit {
    fn default() -> Self {
        Self {
            max_requests: 1024,
            max_pending: 128,
            max_connections: 1024,
            open_percent: 0,
            open_calls: 20,
            open_ms: 5_000,
            probes: 3,
            fallback: None,
        }
    }
}

/// What callers get while a circuit is open or full, or no endpoint can be reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Fallback {
    /// This fixed response.
    Answer(Respond),
    /// The response of another service.
    Service(ServiceName),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_overrides_key_by_key() {
        let retry = |attempts| Some(Box::new(Retry { attempts, ..Retry::default() }));
        let service = Resilience {
            per_try_timeout_ms: Some(1),
            retry: retry(1),
            outlier: Some(Box::default()),
            adaptive: true,
            ..Resilience::default()
        };
        let route =
            Resilience { idle_timeout_ms: Some(2), retry: retry(3), ..Resilience::default() };
        let both = route.over(&service);
        assert_eq!((both.per_try_timeout_ms, both.idle_timeout_ms), (Some(1), Some(2)));
        assert_eq!((both.retry, both.outlier), (retry(3), Some(Box::default())));
        assert!(both.adaptive);
        assert_eq!(Resilience::default().over(&service), service);
    }
}
