//! Warnings about policy that matches on headers that agents strip.

use std::collections::BTreeSet;

use super::headers::is_hop_by_hop;
use super::{HashKey, HttpMatch, LimitKey, Origin, PolicyObject};

/// Returns a warning for each header that `object` uses but that agents strip before routes,
/// balancers, rules and limits see the request. Each warning has a location and a suggested fix.
///
/// These are not parse errors, because active policy is parsed again and must stay valid.
pub fn stripped_header_warnings(object: &PolicyObject) -> impl Iterator<Item = String> {
    stripped_header_warnings_except(object, |_| false)
}

/// Like `stripped_header_warnings`, but skips the headers that the service's options let through.
pub(super) fn stripped_header_warnings_except(
    object: &PolicyObject, is_forwarded: impl Fn(&str) -> bool,
) -> impl Iterator<Item = String> {
    headers(object).into_iter().filter_map(move |(origin, name)| {
        let reason = strip_reason(name).filter(|_| !is_forwarded(name))?;
        Some(format!("{origin}: {} uses header {name}, {reason}", object.id()))
    })
}

/// Returns why agents strip the lowercase request header `name` and what to do instead, or `None`
/// if they forward it.
pub(crate) fn strip_reason(name: &str) -> Option<&'static str> {
    match name {
        "transfer-encoding" => Some(HOP_BY_HOP),
        _ if is_hop_by_hop(name) => Some(HOP_BY_HOP),
        _ if is_forwarding_header(name.as_bytes()) => Some(FORWARDING),
        _ if name.starts_with("x-mesh-") => Some(MESH_RESERVED),
        _ => None,
    }
}

/// Whether `name`, in lower case, is a header in which a proxy describes its client.
pub fn is_forwarding_header(name: &[u8]) -> bool {
    name.starts_with(b"x-forwarded-") || matches!(name, b"forwarded" | b"x-real-ip")
}

const FORWARDING: &str = "which agents strip because any caller could forge it: list the callers that may set it in trusted_proxies";
const HOP_BY_HOP: &str =
    "which is hop-by-hop and ends at the caller's agent: have callers send it under another name";
const MESH_RESERVED: &str = "which agents strip because any caller could forge it: match on the caller instead (from, \"identity\", \"caller\"), or have callers send it under another name";

/// Headers that the destination's agent sets itself, so rules and limits can use them.
const SET_BY_AGENTS: [&str; 2] = ["x-mesh-caller", "x-mesh-mirror"];

/// Returns the headers that `object` uses, each with the origin of the table that names it.
fn headers(object: &PolicyObject) -> BTreeSet<(&Origin, &str)> {
    let routes = object.routes().iter().flat_map(|route| {
        route.matches.headers.iter().map(move |header| (&route.origin, &*header.name))
    });
    match object {
        // The gateway sets the forwarding headers itself.
        PolicyObject::Site(_) => {
            routes.filter(|(_, name)| !is_forwarding_header(name.as_bytes())).collect()
        }
        PolicyObject::Service(policy) => {
            let key = match policy.balance.by.key() {
                Some(HashKey::Header(name)) => Some((&policy.origin, name.as_str())),
                Some(HashKey::Caller | HashKey::Cookie { .. }) | None => None,
            };
            routes.chain(key).collect()
        }
        PolicyObject::Rule(rule) => {
            without_agent_headers(&rule.origin, matched_header_names(&rule.http))
        }
        PolicyObject::Limit(limit) => {
            let keys = limit.key.iter().filter_map(|key| match key {
                LimitKey::Header(name) => Some(name.as_str()),
                LimitKey::Identity
                | LimitKey::Route
                | LimitKey::User
                | LimitKey::Claim(_)
                | LimitKey::Client => None,
            });
            without_agent_headers(&limit.origin, matched_header_names(&limit.http).chain(keys))
        }
        PolicyObject::External(_)
        | PolicyObject::Options(_)
        | PolicyObject::Issuer(_)
        | PolicyObject::Acme(_)
        | PolicyObject::Extension(_) => BTreeSet::new(),
    }
}

fn matched_header_names(http: &[HttpMatch]) -> impl Iterator<Item = &str> {
    http.iter().flat_map(|matcher| &matcher.headers).map(|header| header.name.as_str())
}

fn without_agent_headers<'a>(
    origin: &'a Origin, names: impl Iterator<Item = &'a str>,
) -> BTreeSet<(&'a Origin, &'a str)> {
    names.filter(|name| !SET_BY_AGENTS.contains(name)).map(|name| (origin, name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::text;

    #[test]
    fn policy_on_stripped_headers_gets_warning() {
        let service = "[service.a]\nprotocol = \"http\"\n";
        let route = |name: &str| {
            let wanted = format!("match = {{ header = {{ {name} = \"1\" }} }}");
            format!("{service}[[service.a.route]]\n{wanted}\nto = [{{}}]\n")
        };
        let balance = |name: &str| {
            format!("{service}balance = {{ by = \"maglev\", key = {{ header = \"{name}\" }} }}\n")
        };
        let rule = |name: &str| {
            let http = format!("{{ header = {{ {name} = \"1\" }} }}");
            format!("[[deny.a]]\nname = \"r\"\nfrom = [\"*\"]\nhttp = [{http}, {http}]\n")
        };
        let limit = |name: &str| {
            format!("[[limit.a]]\nname = \"l\"\nrate = \"1/s\"\nkey = [\"header:{name}\"]\n")
        };
        let cases = [
            (route("x-forwarded-for"), Some("a.toml:3: service.a uses header x-forwarded-for")),
            (route("te"), Some("a.toml:3: service.a uses header te")),
            (route("x-mesh-caller"), Some("a.toml:3: service.a uses header x-mesh-caller")),
            (route("upgrade"), None),
            (route("host"), None),
            (balance("x-real-ip"), Some("a.toml:1: service.a uses header x-real-ip")),
            (balance("x-user"), None),
            (rule("forwarded"), Some("a.toml:1: deny.a/r uses header forwarded")),
            (rule("x-mesh-mirror"), None),
            (rule("content-length"), None),
            (limit("x-forwarded-for"), Some("a.toml:1: limit.a/l uses header x-forwarded-for")),
            (limit("x-forwarded"), None),
            (limit("x-mesh-caller"), None),
        ];
        for (source, want) in cases {
            let file = text::parse("a.toml", &source).unwrap();
            let found: Vec<String> =
                file.objects.iter().flat_map(stripped_header_warnings).collect();
            assert_eq!(found.len(), usize::from(want.is_some()), "{source}: {found:?}");
            let right = want.is_none_or(|want| found[0].starts_with(&format!("{want}, which ")));
            assert!(right, "{source}: {found:?}");
        }
    }
}
