//! Looking at calls as they pass: which ones, and what is told of each.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::attribute::{Attribute, Call, Value, caller, class, instance};
use crate::filter::Filter;
use crate::limits::{TAPPED_CALLS_MAX, TAPPED_PATH_BYTES_MAX};
use crate::name::ServiceName;
use crate::time::UnixMillis;

/// Which calls somebody wants to see: those that a service gets and makes, on the hosts that run it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "TapFilter"))]
pub struct TapFilter {
    /// Whose.
    pub service: ServiceName,
    /// Only calls that it makes of this service.
    #[serde(default)]
    pub to: Option<ServiceName>,
    /// Only calls that it gets from this service.
    #[serde(default)]
    pub from: Option<ServiceName>,
    /// Only requests whose path begins so.
    #[serde(default)]
    pub path: Option<String>,
    /// Only requests of this method.
    #[serde(default)]
    pub method: Option<String>,
    /// Only those that were answered so.
    #[serde(default)]
    pub status: Option<TapCodes>,
    /// Only those of which this holds, by what is told of a call.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub when: Option<Filter>,
}

/// A call that ended, as the proxy has it at hand.
#[derive(Clone, Copy, Debug)]
pub struct SeenCall<'a> {
    /// Whether this host got it; if not, it made it.
    pub inbound: bool,
    /// Who called.
    pub src: &'a str,
    /// What was called.
    pub dst: &'a str,
    /// Method and path; `None` for a connection.
    pub request: Option<(&'a str, &'a str)>,
    /// The status, or how a connection ended.
    pub code: &'a str,
}

impl TapFilter {
    /// All calls of `service`.
    pub fn of(service: ServiceName) -> Self {
        Self { service, to: None, from: None, path: None, method: None, status: None, when: None }
    }

    /// Whether `call` is one of those.
    pub fn matches(&self, call: &SeenCall<'_>) -> bool {
        let is = |asked: &Option<ServiceName>, found: &str| {
            asked.as_ref().is_none_or(|asked| asked.as_str() == found)
        };
        let (own, concerns) = match call.inbound {
            true => (call.dst, self.to.is_none() && is(&self.from, call.src)),
            false => (call.src, self.from.is_none() && is(&self.to, call.dst)),
        };
        let request = |asked: &Option<String>, fits: fn(&str, (&str, &str)) -> bool| {
            asked.as_ref().is_none_or(|asked| call.request.is_some_and(|found| fits(asked, found)))
        };
        own == self.service.as_str()
            && concerns
            && self.status.is_none_or(|codes| codes.has(call.code))
            && request(&self.path, |path, (_, found)| found.starts_with(path))
            && request(&self.method, |method, (found, _)| found.eq_ignore_ascii_case(method))
    }
}

/// For people, and the audit log: `calls of web to orders, path /v2`.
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

/// One status, such as `503`, or a hundred of them: `5xx`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline, with = "String"))]
pub enum TapCodes {
    /// This one.
    One(u16),
    /// Those that begin with this digit.
    Class(u8),
}

/// A text that is no status.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("status is {0:?}, expected such as 503 or 5xx")]
pub struct InvalidCodes(String);

impl TapCodes {
    fn has(self, code: &str) -> bool {
        let Some(found) = code.parse::<u16>().ok() else { return false };
        match self {
            Self::One(one) => found == one,
            Self::Class(class) => found / 100 == u16::from(class),
        }
    }
}

impl FromStr for TapCodes {
    type Err = InvalidCodes;

    fn from_str(text: &str) -> Result<Self, InvalidCodes> {
        let wrong = || InvalidCodes(text.to_owned());
        let valid = |digits: &str, len: usize| {
            digits.len() == len && digits.starts_with(|c: char| ('1'..='5').contains(&c))
        };
        match text.strip_suffix("xx") {
            Some(class) if valid(class, 1) => class.parse().map(Self::Class).map_err(|_| wrong()),
            None if valid(text, 3) => text.parse().map(Self::One).map_err(|_| wrong()),
            Some(_) | None => Err(wrong()),
        }
    }
}

impl fmt::Display for TapCodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::One(one) => write!(f, "{one}"),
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

/// Calls that ended on one host, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TappedCalls {
    /// The calls.
    pub calls: Vec<TappedCall>,
    /// How many more there were, which are not told: too many came at once.
    pub left_out: u64,
}

impl TappedCalls {
    /// Whether they are as few, and their texts as short, as an agent tells them.
    pub fn is_sound(&self) -> bool {
        self.calls.len() <= TAPPED_CALLS_MAX && self.calls.iter().all(TappedCall::is_sound)
    }
}

/// What is told of a call: no body, no query and no header. Words as in docs/attributes.md.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "TappedCall"))]
pub struct TappedCall {
    /// When it ended; for a request that is not of gRPC, when its answer began.
    pub at: UnixMillis,
    /// `inbound` or `outbound`.
    pub side: String,
    /// Who called.
    pub src: String,
    /// What was called.
    pub dst: String,
    /// The method; none for a connection, as the path.
    pub method: Option<String>,
    /// The path, cut to [`TAPPED_PATH_BYTES_MAX`].
    pub path: Option<String>,
    /// What paths of its kind have in common.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    /// The route that took it, on the host that made it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
    /// The status, or how a connection ended.
    pub code: String,
    /// The status that ended a call of gRPC, by its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grpc: Option<String>,
    /// The instance that took it, if any did.
    pub upstream: Option<String>,
    /// What decided about it, on the host that got it.
    pub rule: Option<String>,
    /// The code of a refusal by the mesh.
    pub flags: Option<String>,
    /// What that says.
    pub why: Option<String>,
    /// The trace that it belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<String>,
    /// What policy did to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub marks: Option<String>,
    /// Bytes towards who was called, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent: Option<u64>,
    /// The same back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub received: Option<u64>,
    /// How long it took, in microseconds; a request until its answer began.
    pub took_us: u64,
}

impl TappedCall {
    /// Whether this is told of calls: not by which host, and when, for all calls it is the one that is asked.
    pub fn tells(attribute: Attribute) -> bool {
        !matches!(attribute, Attribute::Time | Attribute::Node)
    }

    fn is_sound(&self) -> bool {
        let Self { side, src, dst, method, path, template, route, code, upstream, .. } = self;
        let Self { rule, flags, why, trace, marks, grpc, .. } = self;
        let some = [method, path, template, route, upstream, rule, flags, why, trace, marks, grpc];
        let all = some.into_iter().flatten().chain([side, src, dst, code]);
        all.into_iter().all(|text| text.len() <= TAPPED_PATH_BYTES_MAX)
    }
}

impl Call for TappedCall {
    fn get(&self, attribute: Attribute) -> Option<Value<'_>> {
        let text = match attribute {
            // what is not told
            Attribute::Time | Attribute::Node => return None,
            // only the agent knows, which is who filters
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
    fn what_is_larger_than_agents_tell_is_not_sound() {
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
    fn only_what_is_asked_for_is_seen() {
        let name = |text: &str| Some(text.parse().unwrap());
        let text = |text: &str| Some(text.to_owned());
        let codes = |text: &str| Some(text.parse().unwrap());
        let got = SeenCall {
            inbound: true,
            src: "web",
            dst: "orders",
            request: Some(("GET", "/v2/items")),
            code: "503",
        };
        let made = SeenCall { inbound: false, src: "orders", dst: "db", ..got };
        let others = SeenCall { inbound: false, src: "web", dst: "orders", ..got };
        let bytes = SeenCall { request: None, code: "done", ..got };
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
    fn a_status_is_one_or_a_hundred() {
        for good in ["5xx", "1xx", "503", "200"] {
            assert_eq!(good.parse::<TapCodes>().map(String::from), Ok(good.to_owned()));
        }
        for bad in ["", "xx", "6xx", "0xx", "55xx", "50", "5030", "999", "+50", "5x", "é"] {
            assert!(bad.parse::<TapCodes>().is_err(), "{bad}");
        }
    }

    #[test]
    fn filters_say_what_they_show() {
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
