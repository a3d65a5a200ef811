//! Tap filters, and the data reported for each tapped request.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::attribute::{Attribute, Call, Value, caller, class, instance};
use crate::filter::Filter;
use crate::limits::{TAPPED_CALLS_MAX, TAPPED_PATH_BYTES_MAX};
use crate::name::ServiceName;
use crate::time::UnixMillis;

/// Selects inbound and outbound requests of a service, on the hosts that run it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "TapFilter"))]
pub struct TapFilter {
    /// The service to tap.
    pub service: ServiceName,
    /// Only outbound requests to this service.
    #[serde(default)]
    pub to: Option<ServiceName>,
    /// Only inbound requests from this service.
    #[serde(default)]
    pub from: Option<ServiceName>,
    /// Only requests whose path has this prefix.
    #[serde(default)]
    pub path: Option<String>,
    /// Only requests with this method.
    #[serde(default)]
    pub method: Option<String>,
    /// Only requests with this response status.
    #[serde(default)]
    pub status: Option<TapCodes>,
    /// Only requests whose attributes match this filter expression.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub when: Option<Filter>,
}

/// A borrowed view of a completed request or connection, for matching against a `TapFilter`.
#[derive(Clone, Copy, Debug)]
pub struct TapCandidate<'a> {
    /// Whether the request is inbound to this host.
    pub inbound: bool,
    /// The caller.
    pub src: &'a str,
    /// The destination service.
    pub dst: &'a str,
    /// Method and path; `None` for a connection.
    pub request: Option<(&'a str, &'a str)>,
    /// The status, or how a connection ended.
    pub code: &'a str,
}

impl TapFilter {
    /// Creates a filter that matches all traffic of `service`.
    pub fn of(service: ServiceName) -> Self {
        Self { service, to: None, from: None, path: None, method: None, status: None, when: None }
    }

    /// Returns whether `call` matches the filter, apart from the `when` expression.
    pub fn matches(&self, call: &TapCandidate<'_>) -> bool {
        let service_matches = |expected: &Option<ServiceName>, found: &str| {
            expected.as_ref().is_none_or(|expected| expected.as_str() == found)
        };
        let (local_service, peer_matches) = match call.inbound {
            true => (call.dst, self.to.is_none() && service_matches(&self.from, call.src)),
            false => (call.src, self.from.is_none() && service_matches(&self.to, call.dst)),
        };
        let request = |expected: &Option<String>, predicate: fn(&str, (&str, &str)) -> bool| {
            expected
                .as_ref()
                .is_none_or(|expected| call.request.is_some_and(|found| predicate(expected, found)))
        };
        local_service == self.service.as_str()
            && peer_matches
            && self.status.is_none_or(|codes| codes.matches_code(call.code))
            && request(&self.path, |path, (_, found)| found.starts_with(path))
            && request(&self.method, |method, (found, _)| found.eq_ignore_ascii_case(method))
    }
}

/// Describes the filter for users and for the audit log, such as `calls of web to orders, path
/// /v2`.
impl fmt::Display for TapFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { service, to, from, path, method, status, when } = self;
        match (from, to) {
            (None, None) => write!(f, "calls to and of {service}")?,
            (Some(from), _) => write!(f, "calls of {from} to {service}")?,
            (None, Some(to)) => write!(f, "calls of {service} to {to}")?,
        }
        if let Some(method) = method {
            write!(f, ", method {method}")?;
        }
        if let Some(path) = path {
            write!(f, ", path {path}")?;
        }
        if let Some(status) = status {
            write!(f, ", status {status}")?;
        }
        if let Some(when) = when {
            write!(f, ", when {when}")?;
        }
        Ok(())
    }
}

/// A status code such as `503`, or a status class such as `5xx`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline, with = "String"))]
pub enum TapCodes {
    /// Exactly this status code.
    One(u16),
    /// All status codes that start with this digit.
    Class(u8),
}

/// The error for a string that is not a status code or class.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("status is {0:?}, expected such as 503 or 5xx")]
pub struct InvalidCodes(String);

impl TapCodes {
    fn matches_code(self, code: &str) -> bool {
        let Some(found) = code.parse::<u16>().ok() else { return false };
        match self {
            Self::One(status) => found == status,
            Self::Class(class) => found / 100 == u16::from(class),
        }
    }
}

impl FromStr for TapCodes {
    type Err = InvalidCodes;

    fn from_str(text: &str) -> Result<Self, InvalidCodes> {
        let invalid = || InvalidCodes(text.to_owned());
        let valid = |digits: &str, len: usize| {
            digits.len() == len && digits.starts_with(|c: char| ('1'..='5').contains(&c))
        };
        match text.strip_suffix("xx") {
            Some(class) if valid(class, 1) => class.parse().map(Self::Class).map_err(|_| invalid()),
            None if valid(text, 3) => text.parse().map(Self::One).map_err(|_| invalid()),
            Some(_) | None => Err(invalid()),
        }
    }
}

impl fmt::Display for TapCodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::One(status) => write!(f, "{status}"),
            Self::Class(class) => write!(f, "{class}xx"),
        }
    }
}

impl TryFrom<String> for TapCodes {
    type Error = InvalidCodes;

    fn try_from(text: String) -> Result<Self, InvalidCodes> {
        text.parse()
    }
}

impl From<TapCodes> for String {
    fn from(codes: TapCodes) -> Self {
        codes.to_string()
    }
}

/// Requests that completed on one host, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TappedCalls {
    /// The requests.
    pub calls: Vec<TappedCall>,
    /// The number of further requests that were dropped because too many arrived at once.
    pub left_out: u64,
}

impl TappedCalls {
    /// Returns whether the number of requests and the length of their strings are within the limits
    /// that agents observe.
    pub fn is_sound(&self) -> bool {
        self.calls.len() <= TAPPED_CALLS_MAX && self.calls.iter().all(TappedCall::is_within_limits)
    }
}

/// A tapped request or connection. It includes no body, query or headers. See docs/reference/attributes.md
/// for the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "TappedCall"))]
pub struct TappedCall {
    /// When the connection or gRPC call ended. For other requests, when the response started.
    pub at: UnixMillis,
    /// `inbound` or `outbound`.
    pub side: String,
    /// The caller.
    pub src: String,
    /// The destination service.
    pub dst: String,
    /// The method. Like the path, it is absent for a connection.
    pub method: Option<String>,
    /// The path, truncated to `TAPPED_PATH_BYTES_MAX` bytes.
    pub path: Option<String>,
    /// The path template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    /// The matched route, on the calling host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
    /// The status, or how a connection ended.
    pub code: String,
    /// The name of the final gRPC status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grpc: Option<String>,
    /// The instance that handled the request, if any.
    pub upstream: Option<String>,
    /// The rule that decided access, on the destination host.
    pub rule: Option<String>,
    /// The error code, if the mesh rejected or failed the request.
    pub flags: Option<String>,
    /// The message for that error.
    pub why: Option<String>,
    /// The trace ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<String>,
    /// Flags for the actions that policy took, such as a retry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub marks: Option<String>,
    /// Bytes sent to the destination, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent: Option<u64>,
    /// Bytes sent to the caller, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub received: Option<u64>,
    /// The duration in microseconds. For a request, this is the time until the response started.
    pub took_us: u64,
}

impl TappedCall {
    /// Returns whether `attribute` can be used on tapped requests. Time and node cannot, because
    /// they are the same for all requests of the queried host.
    pub fn tells(attribute: Attribute) -> bool {
        !matches!(attribute, Attribute::Time | Attribute::Node)
    }

    fn is_within_limits(&self) -> bool {
        let Self { side, src, dst, method, path, template, route, code, upstream, .. } = self;
        let Self { rule, flags, why: reason, trace, marks, grpc, .. } = self;
        let optional =
            [method, path, template, route, upstream, rule, flags, reason, trace, marks, grpc];
        let all = optional.into_iter().flatten().chain([side, src, dst, code]);
        all.into_iter().all(|text| text.len() <= TAPPED_PATH_BYTES_MAX)
    }
}

impl Call for TappedCall {
    fn get(&self, attribute: Attribute) -> Option<Value<'_>> {
        let text = match attribute {
            // These are not available on tapped requests.
            Attribute::Time | Attribute::Node => return None,
            // Only the agent knows these, and it is the agent that applies the filter.
            Attribute::Verdict | Attribute::Wire => return None,
            Attribute::Status => return self.code.parse().ok().map(Value::Number),
            Attribute::Took => return Some(Value::Number(self.took_us)),
            Attribute::Sent => return self.sent.map(Value::Number),
            Attribute::Received => return self.received.map(Value::Number),
            Attribute::Side => Some(self.side.as_str()),
            Attribute::Src => Some(self.src.as_str()),
            Attribute::Caller => Some(caller(&self.src)),
            Attribute::Dst => Some(self.dst.as_str()),
            Attribute::Code => Some(self.code.as_str()),
            Attribute::Flags => self.flags.as_deref(),
            Attribute::Grpc => self.grpc.as_deref(),
            Attribute::Class => Some(class(&self.code)),
            Attribute::Instance => self.upstream.as_deref().and_then(instance),
            Attribute::Method => self.method.as_deref(),
            Attribute::Path => self.path.as_deref(),
            Attribute::Template => self.template.as_deref(),
            Attribute::Route => self.route.as_deref(),
            Attribute::Why => self.why.as_deref(),
            Attribute::Rule => self.rule.as_deref(),
            Attribute::Upstream => self.upstream.as_deref(),
            Attribute::Trace => self.trace.as_deref(),
            Attribute::Marks => self.marks.as_deref(),
        };
        text.map(|text| Value::Text(text.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_batches_are_invalid() {
        let call = |len: usize| TappedCall {
            at: UnixMillis(0),
            side: "inbound".to_owned(),
            src: "web".to_owned(),
            dst: "orders".to_owned(),
            path: Some("x".repeat(len)),
            code: "200".to_owned(),
            took_us: 0,
            ..TappedCall::default()
        };
        let calls = |count: usize, len| TappedCalls { calls: vec![call(len); count], left_out: 0 };
        assert!(calls(TAPPED_CALLS_MAX, TAPPED_PATH_BYTES_MAX).is_sound());
        assert!(!calls(TAPPED_CALLS_MAX + 1, 1).is_sound());
        assert!(!calls(1, TAPPED_PATH_BYTES_MAX + 1).is_sound());
    }

    fn filter() -> TapFilter {
        let service = "orders".parse().unwrap();
        TapFilter::of(service)
    }

    #[test]
    fn filter_selects_matching_calls() {
        let name = |text: &str| Some(text.parse().unwrap());
        let text = |text: &str| Some(text.to_owned());
        let codes = |text: &str| Some(text.parse().unwrap());
        let got = TapCandidate {
            inbound: true,
            src: "web",
            dst: "orders",
            request: Some(("GET", "/v2/items")),
            code: "503",
        };
        let made = TapCandidate { inbound: false, src: "orders", dst: "db", ..got };
        let others = TapCandidate { inbound: false, src: "web", dst: "orders", ..got };
        let bytes = TapCandidate { request: None, code: "done", ..got };
        let cases: &[(&str, TapFilter, [bool; 4])] = &[
            ("all", filter(), [true, true, false, true]),
            ("to", TapFilter { to: name("db"), ..filter() }, [false, true, false, false]),
            ("to another", TapFilter { to: name("web"), ..filter() }, [false; 4]),
            ("from", TapFilter { from: name("web"), ..filter() }, [true, false, false, true]),
            ("from another", TapFilter { from: name("db"), ..filter() }, [false; 4]),
            ("path", TapFilter { path: text("/v2/"), ..filter() }, [true, true, false, false]),
            ("other path", TapFilter { path: text("/v1"), ..filter() }, [false; 4]),
            ("method", TapFilter { method: text("get"), ..filter() }, [true, true, false, false]),
            ("class", TapFilter { status: codes("5xx"), ..filter() }, [true, true, false, false]),
            ("code", TapFilter { status: codes("503"), ..filter() }, [true, true, false, false]),
            ("other code", TapFilter { status: codes("500"), ..filter() }, [false; 4]),
        ];
        for (case, filter, want) in cases {
            let found = [got, made, others, bytes].map(|call| filter.matches(&call));
            assert_eq!(found, *want, "case: {case}");
        }
    }

    #[test]
    fn parses_status_codes_and_classes() {
        for good in ["5xx", "1xx", "503", "200"] {
            assert_eq!(good.parse::<TapCodes>().map(String::from), Ok(good.to_owned()));
        }
        for bad in ["", "xx", "6xx", "0xx", "55xx", "50", "5030", "999", "+50", "5x", "é"] {
            assert!(bad.parse::<TapCodes>().is_err(), "{bad}");
        }
    }

    #[test]
    fn filter_display_lists_conditions() {
        let full = TapFilter {
            to: Some("db".parse().unwrap()),
            path: Some("/v2".to_owned()),
            method: Some("GET".to_owned()),
            status: Some(TapCodes::Class(5)),
            when: Some("took > 1s".parse().unwrap()),
            ..filter()
        };
        assert_eq!(filter().to_string(), "calls to and of orders");
        let want = "calls of orders to db, method GET, path /v2, status 5xx, when took > 1s";
        assert_eq!(full.to_string(), want);
    }
}
