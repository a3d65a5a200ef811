//! What callers do about a service that is slow, failing or busy.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Respond;
use crate::name::ServiceName;

/// How long callers wait, when they try again, and when they leave off. The default is what holds
/// without policy: what surely nobody saw is tried elsewhere, and nothing else is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Resilience"))]
pub struct Resilience {
    /// Longest time for one try of a request, in milliseconds; `None` is that of the request.
    pub per_try_timeout_ms: Option<u64>,
    /// Longest time in which nothing moves on a connection, or on an exchange once its answer
    /// began, in milliseconds; `None` is the agent's own.
    pub idle_timeout_ms: Option<u64>,
    /// Longest time that a connection, or an exchange once its answer began, lasts at all, in
    /// milliseconds; `None` is without end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream_timeout_ms: Option<u64>,
    /// When a request is sent again.
    #[cfg_attr(feature = "schema", schemars(with = "Option<crate::schema::PolicyKeys>"))]
    pub retry: Option<Box<Retry>>,
    /// When a request is sent a second time while the first is under way.
    #[cfg_attr(feature = "schema", schemars(with = "Option<crate::schema::PolicyKeys>"))]
    pub hedge: Option<Hedge>,
    /// When an endpoint is left out for a while.
    #[cfg_attr(feature = "schema", schemars(with = "Option<crate::schema::PolicyKeys>"))]
    pub outlier: Option<Box<Outlier>>,
    /// When the service is left alone.
    #[cfg_attr(feature = "schema", schemars(with = "Option<crate::schema::PolicyKeys>"))]
    pub circuit: Option<Box<Circuit>>,
    /// Whether the number of requests at once follows what the service bears.
    pub adaptive: bool,
}

impl Resilience {
    /// Whether it says how long an exchange may last once its answer began.
    pub fn is_bounded(&self) -> bool {
        self.idle_timeout_ms.or(self.stream_timeout_ms).is_some()
    }

    /// The keys that mean something to requests only, and whether each is given.
    pub(crate) fn for_requests(&self) -> [(&'static str, bool); 3] {
        let Self { per_try_timeout_ms, retry, hedge, .. } = self;
        let sees = |on: &RetryOn| *on != RetryOn::Connect;
        [
            ("per_try_timeout", per_try_timeout_ms.is_some()),
            ("retry.on", retry.as_ref().is_some_and(|retry| retry.on.iter().any(sees))),
            ("hedge", hedge.is_some()),
        ]
    }

    /// What holds for a route that says this, of a service that says `service`: key by key.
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

/// `retry`: which failures are tried again, how often and how soon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Retry {
    /// Tries after the first, 0 to 10.
    pub attempts: u32,
    /// Any of these; [`RetryOn::Connect`] is always among them.
    pub on: BTreeSet<RetryOn>,
    /// The longest pause before the first of them, in milliseconds; it doubles with each.
    pub backoff_ms: u64,
    /// The longest pause of all, in milliseconds.
    pub max_backoff_ms: u64,
    /// How many of a host's requests to the service may be retries, in percent of the others.
    pub budget_percent: u32,
    /// Whether requests are sent again whose method may have an effect each time.
    pub unsafe_methods: bool,
    /// How much of a request's body is kept to be sent again, in KiB.
    pub replay_kib: u32,
}

impl Retry {
    /// [`Self::budget_percent`] where policy says nothing.
    pub const BUDGET_PERCENT: u32 = 20;
    /// [`Self::replay_kib`] where policy says nothing.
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

/// A failure that may be tried again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RetryOn {
    /// Surely nobody saw the request.
    Connect,
    /// The connection broke before an answer came.
    Reset,
    /// A try took too long.
    Timeout,
    /// Any answer from 500 to 599.
    ServerError,
    /// An answer with this status.
    Status(u16),
    /// A gRPC call that ended at once with this status.
    Grpc(u8),
}

impl RetryOn {
    /// Those with a name, as written in policy; statuses are written as their number.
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

/// `hedge`: a request without an answer is sent to another endpoint too, and the first answer
/// counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Hedge {
    /// After this, in milliseconds.
    pub after_ms: u64,
    /// How many more are sent, 1 to 3.
    pub max: u32,
}

/// `outlier`: an endpoint that fails more than others is left out for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Outlier {
    /// After so many answers from 500 to 599 in a row; 0 is never.
    pub consecutive_5xx: u32,
    /// After so many answers 502, 503 or 504 in a row; 0 is never.
    pub consecutive_gateway: u32,
    /// After so many calls in a row that got no answer; 0 is never.
    pub consecutive_local: u32,
    /// If fewer of its calls than this end well, in percent; 0 is never.
    pub success_percent: u32,
    /// Calls in an interval below which that is not asked.
    pub success_calls: u32,
    /// The interval, in milliseconds.
    pub interval_ms: u64,
    /// How long it is out the first time, in milliseconds; as much longer each time after.
    pub eject_ms: u64,
    /// The longest it is out at once, in milliseconds.
    pub max_eject_ms: u64,
    /// The most endpoints of a service that are out at once, in percent.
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

/// `circuit`: how much one agent asks of the service at once, and when it leaves it alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Circuit {
    /// Requests at once.
    pub max_requests: u32,
    /// Requests that wait for one of those to end.
    pub max_pending: u32,
    /// Connections at once, if the service speaks no HTTP.
    pub max_connections: u32,
    /// The circuit opens when so many calls fail, in percent; 0 is never.
    pub open_percent: u32,
    /// Calls within ten seconds below which it stays closed.
    pub open_calls: u32,
    /// How long it is open, in milliseconds.
    pub open_ms: u64,
    /// Calls that must end well before it is closed again.
    pub probes: u32,
    /// What callers get instead of a refusal.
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
    /// This answer.
    Answer(Respond),
    /// The answer of another service.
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
