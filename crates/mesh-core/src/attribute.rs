//! [`Attribute`]: what is known of a call that ended, by the words of docs/attributes.md.

use std::borrow::Cow;

use crate::flow::{Class, OTHER};

/// One fact about a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Attribute {
    /// When it ended; for a request that is not of gRPC, when its answer began.
    Time,
    /// The host that tells.
    Node,
    /// Which end tells.
    Side,
    /// Who called.
    Src,
    /// Of what kind that is.
    Caller,
    /// What was called.
    Dst,
    /// The status, or how a connection ended.
    Code,
    /// The status as a number.
    Status,
    /// The code of a refusal by the mesh.
    Flags,
    /// The status that ended a call of gRPC, by its name.
    Grpc,
    /// The first digit of its status, or that it is a connection.
    Class,
    /// Whether it might pass.
    Verdict,
    /// How it came.
    Wire,
    /// The copy of the service that took it.
    Instance,
    /// The method of HTTP.
    Method,
    /// The canonical path, without the query.
    Path,
    /// What paths of its kind have in common.
    Template,
    /// Which route took it.
    Route,
    /// What that says.
    Why,
    /// What decided.
    Rule,
    /// Who took it.
    Upstream,
    /// Which calls it belongs to.
    Trace,
    /// What policy did to it.
    Marks,
    /// How long it took.
    Took,
    /// Bytes towards who was called.
    Sent,
    /// Bytes towards who called.
    Received,
}

/// What an attribute holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A text.
    Text,
    /// A number.
    Number,
    /// A time that passed, in microseconds.
    Span,
    /// A point in time.
    Moment,
}

/// What a call has of an attribute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    /// Of [`Kind::Text`].
    Text(Cow<'a, str>),
    /// Of [`Kind::Number`] and [`Kind::Span`].
    Number(u64),
}

/// A call of which attributes are known.
pub trait Call {
    /// What it has of `attribute`, if anything.
    fn get(&self, attribute: Attribute) -> Option<Value<'_>>;
}

/// A text that names no attribute.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown attribute {found:?}, expected {expected}")]
pub struct UnknownAttribute {
    found: String,
    expected: String,
}

impl Attribute {
    /// All, in the order in which they are told.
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

    /// Its name.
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

    /// What it holds.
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

    /// Whether it follows from the others, and so is told only to who asks for it.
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

    /// The attribute called `name`.
    ///
    /// # Errors
    /// [`UnknownAttribute`], with the nearest name, or all if none is near.
    pub fn named(name: &str) -> Result<Self, UnknownAttribute> {
        if let Some(found) = Self::ALL.into_iter().find(|known| known.as_str() == name) {
            return Ok(found);
        }
        // of an endless text the beginning is enough to tell
        let found: String = name.chars().take(32).collect();
        let names = Self::ALL.map(Self::as_str);
        let distance = |known: &&str| strsim::damerau_levenshtein(&found, known);
        let near = names.into_iter().min_by_key(distance);
        let near = near.filter(|near| distance(near) <= (near.len() / 2).max(1));
        let expected = match near {
            Some(near) => format!("{near:?}"),
            None => format!("one of {}", names.join(", ")),
        };
        Err(UnknownAttribute { found, expected })
    }
}

/// What kind of caller [`Attribute::Src`] names: `service`, `node`, `address`, `other` or `unknown`.
pub fn caller(src: &str) -> &'static str {
    match src {
        "unknown" => "unknown",
        OTHER => "other",
        _ if src.starts_with("node:") => "node",
        // no name of a service has one of these
        _ if src.contains(['.', ':']) => "address",
        _ => "service",
    }
}

/// The class of an [`Attribute::Code`], as flows have it.
pub fn class(code: &str) -> &'static str {
    code.parse().map_or(Class::Connection, Class::of).as_str()
}

/// The instance that an [`Attribute::Upstream`] names; an address names none.
pub fn instance(upstream: &str) -> Option<&str> {
    upstream.rsplit('/').next().filter(|name| !name.is_empty() && !name.contains(':'))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn names_lead_back_to_their_attributes() {
        for attribute in Attribute::ALL {
            assert_eq!(Attribute::named(attribute.as_str()), Ok(attribute));
        }
    }

    #[test]
    fn callers_are_of_a_kind() {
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
    fn the_page_has_each_with_its_type() {
        let page = include_str!("../../../docs/reference/attributes.md");
        for attribute in Attribute::ALL {
            let name = format!("`{}`", attribute.as_str());
            let rows = page.lines().filter_map(|line| line.strip_prefix("| ")?.split_once(" | "));
            let mut rows = rows.filter(|(names, _)| names.split(", ").any(|one| one == name));
            let (_, rest) = rows.next().unwrap_or_else(|| panic!("{name} is not on the page"));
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
    fn who_mistypes_a_name_is_told_the_nearest() {
        let said = |name: &str| Attribute::named(name).unwrap_err().to_string();
        assert_eq!(said("stauts"), "unknown attribute \"stauts\", expected \"status\"");
        assert_eq!(said("Src"), "unknown attribute \"Src\", expected \"src\"");
        assert!(said("user_agent").ends_with("expected one of time, node, side, src, caller, dst, code, status, flags, grpc, class, verdict, wire, instance, method, path, template, route, why, rule, upstream, trace, marks, took, sent, received"));
        assert!(said(&"x".repeat(100_000)).len() < 300);
    }
}
