//! The smallest parts of rules and routes, evaluated on a request or on a recorded kind.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{ANY_METHOD, RequestKind, shape};
use crate::access::{ClaimPatterns, RequestContext, any_header_value_matches, header_matches};
use crate::feature::Feature;
use crate::hash::fnv1a;
use crate::inspect::path_of;
use crate::path::{self, Escapes, Spellings};
use crate::policy::{
    ConditionalSource, HeaderMatch, HttpRequest, Method, PathMatch, QueryMatch, preflight,
};

/// An HTTP request with everything that a condition can depend on.
#[derive(Clone, Copy, Debug)]
pub struct ObservedRequest<'a> {
    /// The method, the canonical path and the headers.
    pub http: HttpRequest<'a>,
    /// The path and the query, as sent.
    pub target: &'a str,
    /// The end user and the client address.
    pub context: RequestContext<'a>,
}

impl ObservedRequest<'_> {
    /// Returns the value of [`RequestKind::ambiguous`] for a request to `target`.
    pub fn is_ambiguous(target: &str) -> bool {
        is_rejected(target, &Spellings::NONE.into())
    }
}

fn is_rejected(target: &str, allowed: &Escapes) -> bool {
    target != "*"
        && (target.contains('#') || path::canonical_with(path_of(target), allowed).is_err())
}

/// The result of a condition: a hash of the condition, with the result in the lowest bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Fact(u64);

impl Fact {
    /// Returns the opposite result of the same condition.
    #[must_use]
    pub fn negate(self) -> Self {
        Self(self.0 ^ 1)
    }
}

/// One test on a request. Equal tests have the same facts in every rule and policy version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Condition {
    id: u64,
    test: Predicate,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) enum Predicate {
    /// With `cors`, a preflight request counts as the method that it asks about.
    Method {
        any_of: Vec<Method>,
        cors: bool,
    },
    Path {
        matcher: PathMatch,
        deny: bool,
    },
    RuleHeader {
        matcher: HeaderMatch,
        deny: bool,
    },
    RouteHeader(HeaderMatch),
    Query(QueryMatch),
    User {
        conditions: Box<ConditionalSource>,
        deny: bool,
    },
    /// Like `User`, with claims that are matched by a pattern.
    UserPatterns {
        conditions: Box<ConditionalSource>,
        patterns: ClaimPatterns,
        deny: bool,
    },
    /// The path has no canonical form under this `path_allows`.
    InvalidPath(Spellings, BTreeSet<u8>),
    /// Policy cannot name the method.
    InvalidMethod,
    /// At least one of these conditions is false.
    NotAll(Vec<Condition>),
    /// The request is for this host of a site. Only the gateway itself adds it, so none is sent.
    Host(String),
}

impl Condition {
    pub(super) fn new(test: Predicate) -> Self {
        // If a release changes this text, earlier facts become undecided, but never wrong.
        Self { id: fnv1a(format!("{test:?}").as_bytes()) << 1, test }
    }

    /// Returns the condition that a request is for `host`, which may be a wildcard.
    pub(crate) fn for_host(host: &str) -> Self {
        Self::new(Predicate::Host(host.to_owned()))
    }

    /// Returns the feature that an agent needs in order to decode it, if any.
    pub(super) fn feature(&self) -> Option<Feature> {
        match self.test {
            Predicate::UserPatterns { .. } => Some(Feature::ClaimMatchers),
            Predicate::NotAll(_) => Some(Feature::RouteTemplates),
            _ => None,
        }
    }

    /// Returns the fact that the condition has `result`.
    pub fn fact(&self, result: bool) -> Fact {
        Fact(self.id | u64::from(result))
    }

    /// Evaluates the condition as the proxy does.
    pub fn holds(&self, request: &ObservedRequest<'_>) -> bool {
        let ObservedRequest { http, target, context } = request;
        match &self.test {
            Predicate::Method { any_of, cors } => {
                let method = preflight(http).filter(|_| *cors).unwrap_or(http.method);
                any_of.iter().any(|one| one.as_str() == method)
            }
            Predicate::Path { matcher, deny } => shape::matches_path(matcher, *deny, http.path),
            Predicate::RuleHeader { matcher, deny } => header_matches(matcher, http, *deny),
            Predicate::RouteHeader(matcher) => any_header_value_matches(matcher, http),
            Predicate::Query(matcher) => {
                matcher.matches(target.split_once('?').map_or("", |(_, query)| query))
            }
            Predicate::User { conditions, deny } => {
                context.user_matches(conditions, &ClaimPatterns::new()).unwrap_or(*deny)
                    && context.client_matches(conditions).unwrap_or(*deny)
            }
            Predicate::UserPatterns { conditions, patterns, deny } => {
                context.user_matches(conditions, patterns).unwrap_or(*deny)
                    && context.client_matches(conditions).unwrap_or(*deny)
            }
            Predicate::InvalidPath(spellings, escapes) => {
                is_rejected(target, &Escapes::from(*spellings).with(escapes.iter().copied()))
            }
            Predicate::NotAll(parts) => !parts.iter().all(|part| part.holds(request)),
            Predicate::Host(host) => {
                let authority = http.headers.iter().find(|(name, _)| *name == "host");
                let authority = authority.and_then(|(_, value)| str::from_utf8(value).ok());
                let name = authority.and_then(|text| text.split(':').next()).unwrap_or_default();
                let name = name.trim_end_matches('.');
                match host.strip_prefix("*.").zip(name.split_once('.')) {
                    Some((parent, (_, own))) => own.eq_ignore_ascii_case(parent),
                    None => name.eq_ignore_ascii_case(host),
                }
            }
            Predicate::InvalidMethod => http.method.parse::<Method>().is_err(),
        }
    }

    /// Returns the result for every request of `kind`, or `None` if the record does not show it.
    pub fn decide(&self, kind: &RequestKind) -> Option<bool> {
        let method = Some(&*kind.method).filter(|method| *method != ANY_METHOD);
        let by_shape = match &self.test {
            Predicate::Method { any_of, cors } => method
                .filter(|method| !(*cors && *method == "OPTIONS"))
                .map(|method| any_of.iter().any(|one| one.as_str() == method)),
            Predicate::Path { matcher, deny } => shape::matches(matcher, *deny, &kind.path),
            Predicate::InvalidPath(spellings, escapes) => {
                let allows_nothing = spellings.is_none() && escapes.is_empty();
                (allows_nothing || !kind.ambiguous).then_some(kind.ambiguous)
            }
            Predicate::NotAll(parts) => {
                let results = Vec::from_iter(parts.iter().map(|part| part.decide(kind)));
                let has_false = results.contains(&Some(false));
                (has_false || !results.contains(&None)).then_some(has_false)
            }
            Predicate::InvalidMethod => method.map(|method| method.parse::<Method>().is_err()),
            Predicate::RuleHeader { .. }
            | Predicate::RouteHeader(_)
            | Predicate::Query(_)
            | Predicate::User { .. }
            | Predicate::UserPatterns { .. }
            | Predicate::Host(_) => None,
        };
        let is_recorded = |result: &bool| kind.facts.binary_search(&self.fact(*result)).is_ok();
        by_shape.or_else(|| [true, false].into_iter().find(is_recorded))
    }

    /// Names the part of a request that the condition tests.
    pub fn subject(&self) -> String {
        match &self.test {
            Predicate::Method { .. } | Predicate::InvalidMethod => "the method".to_owned(),
            Predicate::Host(_) => "the host".to_owned(),
            Predicate::Path { .. } | Predicate::InvalidPath(..) => "the full path".to_owned(),
            Predicate::RuleHeader { matcher, .. } | Predicate::RouteHeader(matcher) => {
                format!("header {}", matcher.name)
            }
            Predicate::NotAll(parts) => {
                Vec::from_iter(parts.iter().map(Self::subject)).join(" and ")
            }
            Predicate::Query(matcher) => format!("query parameter {}", matcher.name),
            Predicate::User { .. } | Predicate::UserPatterns { .. } => {
                "the end user or client address".to_owned()
            }
        }
    }
}
