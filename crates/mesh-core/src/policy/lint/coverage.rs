//! Decides whether one match covers another, that is, matches every request that the other does.
//!
//! The answer is `false` when that is not certain, so a warning that is based on it is never wrong.

use crate::intercept::Net;
use crate::policy::{
    HeaderMatch, HttpMatch, Method, PathMatch, QueryMatch, RouteMatch, Rule, Source, ValueMatch,
};

/// Returns whether the route match `outer` covers `inner`.
pub(super) fn covers_route(outer: &RouteMatch, inner: &RouteMatch) -> bool {
    let has_parameter = |wanted: &QueryMatch| {
        let mut given = inner.query.iter();
        given.any(|given| given.name == wanted.name && covers_value(&wanted.value, &given.value))
    };
    // In a route, `*` does not match a SPIFFE ID of another trust domain.
    let is_covered = |caller: &Source| match caller {
        Source::Spiffe(_) | Source::Conditional(_) => outer.from.contains(caller),
        Source::Any | Source::Service { .. } | Source::Pattern { .. } | Source::Node(_) => {
            covers_caller(&outer.from, caller)
        }
    };
    covers_methods(&outer.methods, &inner.methods)
        && covers_path(&outer.path, &inner.path)
        && covers_headers(&outer.headers, &inner.headers)
        && outer.query.iter().all(has_parameter)
        && (outer.from.is_empty() || (!inner.from.is_empty() && inner.from.iter().all(is_covered)))
}

/// Returns whether the request match `outer` covers `inner`.
pub(super) fn covers_request(outer: &HttpMatch, inner: &HttpMatch) -> bool {
    covers_methods(&outer.methods, &inner.methods)
        && covers_path(&outer.path, &inner.path)
        && covers_headers(&outer.headers, &inner.headers)
}

/// Returns whether one of the callers in `outer` covers `inner`.
pub(super) fn covers_caller(outer: &[Source], inner: &Source) -> bool {
    outer.iter().any(|outer| match (outer, inner) {
        (Source::Any, _) => true,
        (Source::Pattern { services, dc }, Source::Service { service, dc: other_dc }) => {
            services.matches(service) && (dc.is_none() || dc == other_dc)
        }
        (Source::Pattern { services, dc }, Source::Pattern { services: other, dc: other_dc }) => {
            services.covers(other) && (dc.is_none() || dc == other_dc)
        }
        (Source::Service { service, dc: None }, Source::Service { service: other, .. }) => {
            service == other
        }
        _ => outer == inner,
    })
}

/// Returns whether the `user`, `claims` and `client` of `outer` hold whenever those of `inner` do.
pub(super) fn covers_conditions(outer: &Rule, inner: &Rule) -> bool {
    let Some(outer) = outer.conditions() else { return true };
    let Some(inner) = inner.conditions() else { return false };
    let has_claim = |(name, values): (&String, &Vec<String>)| {
        inner.claims.get(name).is_some_and(|given| covers_list(values, given, PartialEq::eq))
    };
    covers_list(&outer.user, &inner.user, PartialEq::eq)
        && covers_list(&outer.client, &inner.client, Net::covers)
        && outer.claims.iter().all(has_claim)
}

/// Compares two lists of alternatives, of which an empty one matches everything.
fn covers_list<T>(outer: &[T], inner: &[T], covers: impl Fn(&T, &T) -> bool) -> bool {
    let is_covered = |given| outer.iter().any(|wanted| covers(wanted, given));
    outer.is_empty() || (!inner.is_empty() && inner.iter().all(is_covered))
}

fn covers_methods(outer: &[Method], inner: &[Method]) -> bool {
    covers_list(outer, inner, PartialEq::eq)
}

fn covers_path(outer: &PathMatch, inner: &PathMatch) -> bool {
    match (outer, inner) {
        (PathMatch::Any, _) => true,
        (PathMatch::Prefix(prefix), _) if prefix == "/" => true,
        (_, PathMatch::Exact(path)) | (PathMatch::Prefix(_), PathMatch::Prefix(path)) => {
            outer.matches(path)
        }
        _ => outer == inner,
    }
}

fn covers_headers(outer: &[HeaderMatch], inner: &[HeaderMatch]) -> bool {
    outer.iter().all(|wanted| {
        let mut given = inner.iter();
        given.any(|given| given.name == wanted.name && covers_value(&wanted.value, &given.value))
    })
}

fn covers_value(outer: &ValueMatch, inner: &ValueMatch) -> bool {
    match (outer, inner) {
        (ValueMatch::Present, _) => true,
        (_, ValueMatch::Exact { text, ignore_case: false }) => {
            outer.decides(text.as_bytes()) == Some(true)
        }
        _ => outer == inner,
    }
}
