//! The attributes of a completed request or connection, named as in docs/reference/attributes.md.

use std::borrow::Cow;

use crate::flow::{Class, OTHER};

/// An attribute of a request or connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Attribute {
    /// When the connection or gRPC call ended. For other requests, when the response started.
    Time,
    /// The reporting host.
    Node,
    /// The reporting side: inbound or outbound.
    Side,
    /// The caller.
    Src,
    /// The kind of caller, such as a service or a node.
    Caller,
    /// The destination service.
    Dst,
    /// The status, or how a connection ended.
    Code,
    /// The status as a number.
    Status,
    /// The error code, if the mesh rejected or failed the request.
    Flags,
    /// The name of the final gRPC status.
    Grpc,
    /// The status class, or a marker for a connection.
    Class,
    /// The authorization verdict.
    Verdict,
    /// The transport, such as mTLS or plaintext.
    Wire,
    /// The service instance that handled the request.
    Instance,
    /// The HTTP method.
    Method,
    /// The canonical path, without the query.
    Path,
    /// The path template.
    Template,
    /// The matched route.
    Route,
    /// The message for the error code in `Flags`.
    Why,
    /// The rule that decided access.
    Rule,
    /// The upstream that handled the request.
    Upstream,
    /// The trace ID.
    Trace,
    /// Flags for the actions that policy took, such as a retry.
    Marks,
    /// The duration.
    Took,
    /// Bytes sent to the destination.
    Sent,
    /// Bytes sent to the caller.
    Received,
}

/// The type of an attribute's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A string.
    Text,
    /// A number.
    Number,
    /// A duration, in microseconds.
    Span,
    /// A point in time.
    Moment,
}

/// The value of an attribute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    /// A value of type `Kind::Text`.
    Text(Cow<'a, str>),
    /// A value of type `Kind::Number` or `Kind::Span`.
    Number(u64),
}

/// A request or connection whose attributes can be read.
pub trait Call {
    /// Returns the value of `attribute`, if there is one.
    fn get(&self, attribute: Attribute) -> Option<Value<'_>>;
}

/// The error for an unknown attribute name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown attribute {found:?}, expected {expected}")]
pub struct UnknownAttribute {
    found: String,
    expected: String,
}

impl Attribute {
    /// All attributes, in output order.
    pub const ALL: [Self; 26] = [
        Self::Time,
        Self::Node,
        Self::Side,
        Self::Src,
        Self::Caller,
        Self::Dst,
        Self::Code,
        Self::Status,
        Self::Flags,
        Self::Grpc,
        Self::Class,
        Self::Verdict,
        Self::Wire,
        Self::Instance,
        Self::Method,
        Self::Path,
        Self::Template,
        Self::Route,
        Self::Why,
        Self::Rule,
        Self::Upstream,
        Self::Trace,
        Self::Marks,
        Self::Took,
        Self::Sent,
        Self::Received,
    ];

    /// Returns the attribute's name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Time => "time",
            Self::Node => "node",
            Self::Side => "side",
            Self::Src => "src",
            Self::Caller => "caller",
            Self::Dst => "dst",
            Self::Code => "code",
            Self::Status => "status",
            Self::Flags => "flags",
            Self::Grpc => "grpc",
            Self::Class => "class",
            Self::Verdict => "verdict",
            Self::Wire => "wire",
            Self::Instance => "instance",
            Self::Method => "method",
            Self::Path => "path",
            Self::Template => "template",
            Self::Route => "route",
            Self::Why => "why",
            Self::Rule => "rule",
            Self::Upstream => "upstream",
            Self::Trace => "trace",
            Self::Marks => "marks",
            Self::Took => "took",
            Self::Sent => "sent",
            Self::Received => "received",
        }
    }

    /// Returns the attribute's type.
    pub fn kind(self) -> Kind {
        match self {
            Self::Time => Kind::Moment,
            Self::Status | Self::Sent | Self::Received => Kind::Number,
            Self::Took => Kind::Span,
            Self::Node
            | Self::Side
            | Self::Src
            | Self::Caller
            | Self::Dst
            | Self::Code
            | Self::Flags
            | Self::Grpc
            | Self::Class
            | Self::Verdict
            | Self::Wire
            | Self::Instance
            | Self::Method
            | Self::Path
            | Self::Template
            | Self::Route
            | Self::Why
            | Self::Rule
            | Self::Upstream
            | Self::Trace
            | Self::Marks => Kind::Text,
        }
    }

    /// Returns whether the attribute is derived from others. Derived attributes are reported only
    /// on request.
    pub fn is_derived(self) -> bool {
        matches!(
            self,
            Self::Caller
                | Self::Status
                | Self::Template
                | Self::Class
                | Self::Verdict
                | Self::Wire
                | Self::Instance
        )
    }

    /// Looks up an attribute by name.
    ///
    /// # Errors
    /// Returns `UnknownAttribute`, which suggests the closest name or lists all names if none is
    /// close.
    pub fn named(name: &str) -> Result<Self, UnknownAttribute> {
        if let Some(found) = Self::ALL.into_iter().find(|known| known.as_str() == name) {
            return Ok(found);
        }
        // Truncate the input to limit the work and the length of the message.
        let found: String = name.chars().take(32).collect();
        let names = Self::ALL.map(Self::as_str);
        let distance = |known: &&str| strsim::damerau_levenshtein(&found, known);
        let closest = names.into_iter().min_by_key(distance);
        let closest = closest.filter(|closest| distance(closest) <= (closest.len() / 2).max(1));
        let expected = match closest {
            Some(closest) => format!("{closest:?}"),
            None => format!("one of {}", names.join(", ")),
        };
        Err(UnknownAttribute { found, expected })
    }
}

/// Classifies the caller in `Attribute::Src` as `service`, `node`, `address`, `other` or `unknown`.
pub fn caller(src: &str) -> &'static str {
    match src {
        "unknown" => "unknown",
        OTHER => "other",
        _ if src.starts_with("node:") => "node",
        // Service names contain neither character.
        _ if src.contains(['.', ':']) => "address",
        _ => "service",
    }
}

/// Returns the status class of an `Attribute::Code` value, as used in flows.
pub fn class(code: &str) -> &'static str {
    code.parse().map_or(Class::Connection, Class::of).as_str()
}

/// Extracts the instance from an `Attribute::Upstream` value. Returns `None` for an address.
pub fn instance(upstream: &str) -> Option<&str> {
    upstream.rsplit('/').next().filter(|name| !name.is_empty() && !name.contains(':'))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn names_round_trip() {
        for attribute in Attribute::ALL {
            assert_eq!(Attribute::named(attribute.as_str()), Ok(attribute));
        }
    }

    #[test]
    fn callers_are_classified() {
        let cases = [
            ("web", "service"),
            ("node:db-1", "node"),
            ("10.0.0.7", "address"),
            ("[fd00::7]:80", "address"),
            ("unknown", "unknown"),
            ("other", "other"),
        ];
        for (src, want) in cases {
            assert_eq!(caller(src), want, "{src}");
        }
    }

    #[test]
    fn docs_list_every_attribute_with_its_type() {
        let page = include_str!("../../../docs/reference/attributes.md");
        for attribute in Attribute::ALL {
            let name = format!("`{}`", attribute.as_str());
            let rows = page.lines().filter_map(|line| line.strip_prefix("| ")?.split_once(" | "));
            let mut rows = rows.filter(|(names, _)| names.split(", ").any(|one| one == name));
            let (_, rest) = rows
                .next()
                .unwrap_or_else(|| panic!("{name} is missing from docs/reference/attributes.md"));
            let types: &[&str] = match attribute.kind() {
                Kind::Moment => &["timestamp"],
                Kind::Number => &["number"],
                Kind::Span => &["duration"],
                Kind::Text => &["name", "enum", "list", "string"],
            };
            let found = rest.split([' ', ',']).next().unwrap();
            assert!(types.contains(&found), "{name} is a {found}, expected one of {types:?}");
        }
    }

    #[test]
    fn unknown_name_suggests_closest() {
        let said = |name: &str| Attribute::named(name).unwrap_err().to_string();
        assert_eq!(said("stauts"), "unknown attribute \"stauts\", expected \"status\"");
        assert_eq!(said("Src"), "unknown attribute \"Src\", expected \"src\"");
        assert!(said("user_agent").ends_with("expected one of time, node, side, src, caller, dst, code, status, flags, grpc, class, verdict, wire, instance, method, path, template, route, why, rule, upstream, trace, marks, took, sent, received"));
        assert!(said(&"x".repeat(100_000)).len() < 300);
    }
}
