//! Slow requests and their timing breakdown.

use serde::{Deserialize, Serialize};

use crate::name::ServiceName;
use crate::time::UnixMillis;

/// Selects slow requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SlowFilter {
    /// Only requests to or from this service.
    pub service: Option<ServiceName>,
    /// Only requests that completed at or after this time.
    pub since: UnixMillis,
}

/// A slow request, as seen by the caller's agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "SlowCall"))]
pub struct SlowCall {
    /// When the response completed.
    pub at: UnixMillis,
    /// The caller.
    pub src: String,
    /// The destination service.
    pub dst: String,
    /// The method.
    pub method: String,
    /// The path template.
    #[serde(alias = "path")]
    pub template: String,
    /// The status.
    pub code: String,
    /// The instance that received the last attempt.
    pub instance: Option<String>,
    /// The host of that instance.
    pub node: Option<String>,
    /// The trace ID, as 32 hex digits.
    pub trace: String,
    /// The time from the first request byte to the end of the response, in microseconds.
    pub took_us: u64,
    /// The breakdown of that time.
    pub stages: Stages,
}

/// The time that a request spent in each stage, in microseconds. The stages add up to the total,
/// apart from rounding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Stages"))]
pub struct Stages {
    /// Waiting for a concurrency permit.
    pub place_us: u64,
    /// Earlier attempts and the backoff after them.
    pub tries_us: u64,
    /// Opening a link to the destination host.
    pub connect_us: u64,
    /// Time in both agents and the network between them.
    pub agents_us: u64,
    /// Time in the application, until its response started.
    pub app_us: u64,
    /// Transferring the rest of the response.
    pub body_us: u64,
}

impl Stages {
    /// Returns the stages with their names, in chronological order.
    pub fn all(self) -> [(&'static str, u64); 6] {
        let Self { place_us, tries_us, connect_us, agents_us, app_us, body_us } = self;
        [
            ("place", place_us),
            ("tries", tries_us),
            ("connect", connect_us),
            ("agents", agents_us),
            ("app", app_us),
            ("body", body_us),
        ]
    }

    /// Returns the longest stage. The earliest one wins a tie.
    pub fn longest(self) -> (&'static str, u64) {
        let longer = |longest: (&'static str, u64), next: (&'static str, u64)| {
            if next.1 > longest.1 { next } else { longest }
        };
        self.all().into_iter().fold(("place", 0), longer)
    }
}

impl SlowFilter {
    /// Returns whether `call` matches the filter.
    pub fn matches(&self, call: &SlowCall) -> bool {
        let involves = |name: &ServiceName| {
            [&call.src, &call.dst].iter().any(|service| *service == name.as_str())
        };
        call.at >= self.since && self.service.as_ref().is_none_or(involves)
    }
}

/// Returns up to `max` of `calls`, slowest first and without duplicates.
pub fn slowest(mut calls: Vec<SlowCall>, max: usize) -> Vec<SlowCall> {
    calls.sort_by(|a, b| b.took_us.cmp(&a.took_us).then_with(|| a.trace.cmp(&b.trace)));
    calls.dedup();
    calls.truncate(max);
    calls
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    fn call(src: &str, dst: &str, at: u64, took_us: u64) -> SlowCall {
        SlowCall {
            at: UnixMillis(at),
            src: src.to_owned(),
            dst: dst.to_owned(),
            method: "GET".to_owned(),
            template: "/items/*".to_owned(),
            code: "200".to_owned(),
            instance: None,
            node: None,
            trace: format!("{took_us:032x}"),
            took_us,
            stages: Stages::default(),
        }
    }

    #[test]
    fn filter_selects_by_service_and_time() {
        let of = |service: Option<&str>, since| SlowFilter {
            service: service.map(|name| name.parse().unwrap()),
            since: UnixMillis(since),
        };
        let seen = call("web", "orders", 100, 1);
        for (service, since, wanted) in [
            (None, 100, true),
            (None, 101, false),
            (Some("web"), 0, true),
            (Some("orders"), 0, true),
            (Some("order"), 0, false),
        ] {
            assert_eq!(of(service, since).matches(&seen), wanted, "{service:?} {since}");
        }
    }

    #[test]
    fn the_slowest_come_first() {
        let calls = [3, 9, 1, 7].map(|took| call("web", "orders", 0, took)).to_vec();
        let took: Vec<u64> = slowest(calls, 3).iter().map(|call| call.took_us).collect();
        assert_eq!(took, [9, 7, 3]);
    }

    #[test]
    fn longest_stage_is_first_maximum() {
        let stages = Stages { connect_us: 5, app_us: 9, body_us: 9, ..Stages::default() };
        assert_eq!(stages.longest(), ("app", 9));
    }
}
