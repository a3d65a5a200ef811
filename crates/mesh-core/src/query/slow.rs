//! Calls that took long, and where their time went.

use serde::{Deserialize, Serialize};

use crate::name::ServiceName;
use crate::time::UnixMillis;

/// Which slow calls somebody wants to see.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SlowFilter {
    /// Only those that this service got or made.
    pub service: Option<ServiceName>,
    /// Only those that ended since then.
    pub since: UnixMillis,
}

/// A request that took long, as its caller's agent saw it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "SlowCall"))]
pub struct SlowCall {
    /// When its answer had ended.
    pub at: UnixMillis,
    /// Who called.
    pub src: String,
    /// What was called.
    pub dst: String,
    /// The method.
    pub method: String,
    /// What paths of its kind have in common.
    #[serde(alias = "path")]
    pub template: String,
    /// The status.
    pub code: String,
    /// The instance that was tried last.
    pub instance: Option<String>,
    /// Its host.
    pub node: Option<String>,
    /// The trace that it belongs to, in 32 hexadecimal digits.
    pub trace: String,
    /// From its first byte to the end of the answer, in microseconds.
    pub took_us: u64,
    /// What that is made of.
    pub stages: Stages,
}

/// Where the time of a call went, in microseconds. What they leave of all of it is rounding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Stages"))]
pub struct Stages {
    /// It waited for a place among the calls that policy lets the host make.
    pub place_us: u64,
    /// Earlier tries, and the pauses behind them.
    pub tries_us: u64,
    /// A link to the callee's host was made.
    pub connect_us: u64,
    /// Both agents, and the network between them.
    pub agents_us: u64,
    /// The application, until its answer began.
    pub app_us: u64,
    /// The rest of the answer.
    pub body_us: u64,
}

impl Stages {
    /// All of them by name, in the order in which they come.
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

    /// The one that took longest; of equals the first.
    pub fn longest(self) -> (&'static str, u64) {
        let longer = |most: (&'static str, u64), next: (&'static str, u64)| {
            if next.1 > most.1 { next } else { most }
        };
        self.all().into_iter().fold(("place", 0), longer)
    }
}

impl SlowFilter {
    /// Whether `call` is one of those.
    pub fn matches(&self, call: &SlowCall) -> bool {
        let is_of =
            |name: &ServiceName| [&call.src, &call.dst].iter().any(|of| *of == name.as_str());
        call.at >= self.since && self.service.as_ref().is_none_or(is_of)
    }
}

/// The slowest of `calls` first, each once, and `max` at most.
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
    fn a_filter_takes_calls_of_and_to_a_service_since_a_time() {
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
    fn the_longest_stage_has_a_name() {
        let stages = Stages { connect_us: 5, app_us: 9, body_us: 9, ..Stages::default() };
        assert_eq!(stages.longest(), ("app", 9));
    }
}
