//! A reference implementation of route matching, written from docs/reference/policy.md.

use mesh_core::policy::{PathMatch, Pattern, ValueMatch};
use mesh_core::resource::CompiledRoute;

use crate::pattern;
use crate::request::FuzzRequest;

/// Returns whether `route` matches a request from the service `web` in `dc1`.
pub fn route_matches(route: &CompiledRoute, asked: &FuzzRequest<'_>) -> bool {
    let wanted = &route.matches;
    let values = |wanted: &str| {
        let named = asked.headers.iter().filter(move |(name, _)| *name == wanted);
        named.map(|(_, value)| *value).collect::<Vec<_>>()
    };
    // A CORS preflight is handled by the route that would match the actual request.
    let leave = values("access-control-request-method");
    let leave = leave.first().and_then(|method| std::str::from_utf8(method).ok());
    let asks = asked.method == "OPTIONS" && !values("origin").is_empty();
    let method = leave.filter(|_| asks && route.steering.cors.is_some()).unwrap_or(asked.method);
    let from = wanted.from.iter().map(ToString::to_string);
    let callers = ["*", "web", "web@dc1", "spiffe://td.mesh/ns/default/dc/dc1/svc/web"];
    (wanted.methods.is_empty() || wanted.methods.iter().any(|one| one.as_str() == method))
        && path(&wanted.path, &asked.path)
        && wanted.headers.iter().all(|one| values(&one.name).iter().any(|v| value(&one.value, v)))
        && wanted.query.iter().all(|one| {
            let query = parameters(asked.query.unwrap_or_default());
            query.iter().any(|(name, v)| *name == one.name.as_bytes() && value(&one.value, v))
        })
        && (wanted.from.is_empty() || from.into_iter().any(|one| callers.contains(&&*one)))
}

fn path(wanted: &PathMatch, path: &str) -> bool {
    match wanted {
        PathMatch::Any => true,
        PathMatch::Exact(exact) => exact == path,
        // Compare whole segments. A trailing slash in the prefix is ignored.
        PathMatch::Prefix(prefix) => {
            let wanted: Vec<&str> = prefix.trim_end_matches('/').split('/').collect();
            let found: Vec<&str> = path.split('/').collect();
            found.starts_with(&wanted)
        }
        PathMatch::Regex(wanted) => matches(wanted, path.as_bytes()),
    }
}

fn value(wanted: &ValueMatch, value: &[u8]) -> bool {
    let folded = |text: &[u8], ignore: bool| {
        if ignore { text.to_ascii_lowercase() } else { text.to_vec() }
    };
    match wanted {
        ValueMatch::Present => true,
        ValueMatch::Exact { text, ignore_case } => {
            folded(text.as_bytes(), *ignore_case) == folded(value, *ignore_case)
        }
        ValueMatch::Prefix { text, ignore_case } => {
            folded(value, *ignore_case).starts_with(&folded(text.as_bytes(), *ignore_case))
        }
        ValueMatch::Regex(wanted) => matches(wanted, value),
    }
}

fn matches(wanted: &Pattern, text: &[u8]) -> bool {
    let slow = || pattern::is_full_match(wanted.as_str(), text);
    // The reference matcher is too slow for long strings.
    let read = if text.len() <= pattern::TEXT_MAX { slow() } else { None };
    read.unwrap_or_else(|| wanted.decides(text).expect("it was compiled"))
}

/// Returns the query parameters, with form decoding.
fn parameters(query: &str) -> Vec<(Vec<u8>, Vec<u8>)> {
    let pair = |pair: &str| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        (decoded(name.as_bytes()), decoded(value.as_bytes()))
    };
    query.split('&').map(pair).collect()
}

fn decoded(mut text: &[u8]) -> Vec<u8> {
    let hex =
        |digit: &u8| char::from(*digit).to_digit(16).and_then(|value| u8::try_from(value).ok());
    let mut out = Vec::new();
    while let [first, rest @ ..] = text {
        text = rest;
        let escaped = match rest {
            [high, low, ..] if *first == b'%' => hex(high).zip(hex(low)),
            _ => None,
        };
        match escaped {
            Some((high, low)) => {
                out.push(high * 16 + low);
                text = &rest[2..];
            }
            None => out.push(if *first == b'+' { b' ' } else { *first }),
        }
    }
    out
}
