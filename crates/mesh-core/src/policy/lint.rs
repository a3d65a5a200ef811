//! Warnings about policy that is valid but probably not what its author meant.

mod access;
mod anchors;
mod budget;
mod coverage;
mod matches;
mod metering;
mod overlap;
mod variables;

use std::collections::BTreeSet;

use access::AccessLinter;
use overlap::OverlapFinder;
use variables::VariableLinter;

use super::stripped_headers::stripped_header_warnings_except;
use super::{
    Defaults, ExtensionKind, HttpMatch, PathMatch, PatternRule, PeerPolicy, PolicyObject, Protocol,
    RouteMatch, RuleKind, is_forwarding_header, unused,
};
use crate::pseudo_service::reserved_name_warning;

/// Returns warnings about `objects`, each starting with its location. `context` is all known
/// policy.
pub fn lint<'a>(
    objects: impl Iterator<Item = &'a PolicyObject>,
    context: impl Iterator<Item = &'a PolicyObject>,
) -> impl Iterator<Item = String> {
    let context: Vec<&PolicyObject> = context.collect();
    let mut overlaps = OverlapFinder::new(&context);
    let mut access = AccessLinter::new(&context);
    let variables = VariableLinter::new(&context);
    let defaults = context.iter().copied().find_map(Defaults::of);
    let peers: Vec<_> = context.iter().copied().filter_map(PeerPolicy::of).collect();
    let routed: Vec<_> =
        context.iter().copied().filter(|object| has_matching_routes(object)).collect();
    let behind_proxies: BTreeSet<_> = context
        .into_iter()
        .filter_map(|object| match object {
            PolicyObject::Options(service_options)
                if !service_options.options.trusted_proxies.is_empty() =>
            {
                Some(&service_options.service)
            }
            _ => None,
        })
        .collect();
    objects.flat_map(move |object| {
        let is_behind_proxy = behind_proxies.contains(object.service());
        let is_forwarded =
            move |name: &str| is_behind_proxy && is_forwarding_header(name.as_bytes());
        let resolved = resolve(object, defaults);
        let plain = resolved.as_ref().unwrap_or(object);
        let mut warnings: Vec<String> = stripped_header_warnings_except(plain, is_forwarded)
            .chain(unused(plain))
            .chain(get_without_head(plain))
            .chain(case_sensitive(plain))
            .chain(matches::warnings(plain))
            .chain(variables.warnings(plain))
            .map(|warning| warning.replacen(&plain.id(), &object.id(), 1))
            .collect();
        warnings.extend(overlaps.warnings(object));
        warnings.extend(access.warnings(object));
        warnings.extend(skipped_routes(object, &peers, &routed));
        warnings.extend(reserved_name(object));
        warnings.extend(ssh_host(object));
        warnings.extend(nameless_wildcard(object));
        warnings
    })
}

fn reserved_name(object: &PolicyObject) -> Option<String> {
    let is_declaration = matches!(
        object,
        PolicyObject::Service(_) | PolicyObject::External(_) | PolicyObject::Rule(_)
    );
    let warning = reserved_name_warning(object.service()).filter(|_| is_declaration)?;
    Some(format!("{}: {warning}", object.origin()))
}

fn ssh_host(object: &PolicyObject) -> Option<String> {
    let PolicyObject::External(external) = object else { return None };
    let host = external.hosts.iter().find(|host| host.port() == crate::intercept::SSH_PORT)?;
    Some(format!(
        "{}: interception never redirects port 22, so the rules for {host} apply only to clients that use the agent as their proxy; block direct connections in your firewall",
        external.origin
    ))
}

fn nameless_wildcard(object: &PolicyObject) -> Option<String> {
    /// FTP, SSH, SMTP, LDAP, SQL Server, MySQL, PostgreSQL and AMQP, whose clients begin without a host name.
    const PORTS: [u16; 9] = [21, 22, 25, 587, 389, 1433, 3306, 5432, 5672];
    let PolicyObject::Options(table) = object else { return None };
    let mut wildcards = table.options.egress.as_ref()?.wildcards.iter();
    let host =
        wildcards.find(|host| host.name().starts_with('*') && PORTS.contains(&host.port()))?;
    Some(format!(
        "{}: clients of this port name no host, so intercepted connections do not follow the rules for {host}; list the hosts by name, or their network",
        table.origin
    ))
}

fn has_matching_routes(object: &PolicyObject) -> bool {
    matches!(object, PolicyObject::Service(policy) if policy.routes.iter().any(|route| route.matches != RouteMatch::default()))
}

/// Warns if `object` is a service with routes that a peer would skip, or the table that exports one.
fn skipped_routes(
    object: &PolicyObject, peers: &[&PeerPolicy], routed: &[&PolicyObject],
) -> Option<String> {
    let (peer, service) = match PeerPolicy::of(object) {
        Some(peer) => {
            (peer, routed.iter().map(|one| one.service()).find(|name| peer.exports(name))?)
        }
        None if has_matching_routes(object) => {
            (*peers.iter().find(|peer| peer.exports(object.service()))?, object.service())
        }
        None => return None,
    };
    Some(format!(
        "{}: callers in {} skip the routes of {service} that have a match, and reach the instances of its catch-all route",
        object.origin(),
        peer.name
    ))
}

/// Returns the service or rule that `object` amounts to, if shared policy is involved.
fn resolve(object: &PolicyObject, defaults: Option<&Defaults>) -> Option<PolicyObject> {
    if let PolicyObject::Service(own) = object {
        return Some(PolicyObject::Service(defaults?.apply(&own.service, Some(own))));
    }
    if let Some(defaults) = Defaults::of(object) {
        let for_http = Defaults { protocol: Some(Protocol::Http), ..defaults.clone() };
        return Some(PolicyObject::Service(for_http.apply(object.service(), None)));
    }
    PatternRule::of(object).map(|rule| PolicyObject::Rule(rule.template.clone()))
}

/// Most frameworks run the GET handler for HEAD, and send its status and headers.
fn get_without_head(object: &PolicyObject) -> Option<String> {
    let PolicyObject::Rule(rule) = object else { return None };
    let lists =
        |matcher: &HttpMatch, method| matcher.methods.iter().any(|named| named.as_str() == method);
    let lets_head_pass = |get: &HttpMatch| {
        let same = |head: &HttpMatch| head.path == get.path && head.headers == get.headers;
        lists(get, "GET") && !rule.http.iter().any(|head| lists(head, "HEAD") && same(head))
    };
    (rule.id.kind == RuleKind::Deny && rule.http.iter().any(lets_head_pass)).then(|| {
        format!(
            "{}: {} denies GET but not HEAD, which most applications serve from the same handler: \
             add \"HEAD\" to methods",
            rule.origin, rule.id
        )
    })
}

/// A deny rule matches a path in any case, unless its regex requires capital letters.
fn case_sensitive(object: &PolicyObject) -> Option<String> {
    let PolicyObject::Rule(rule) = object else { return None };
    let has_capitals = |matcher: &HttpMatch| {
        let PathMatch::Regex(pattern) = &matcher.path else { return false };
        let text = format!("  {}", pattern.as_str());
        // A letter after `\` names a class, and the two after `%` are the digits of an escape.
        let is_literal = |window: &[u8]| !matches!(window, [_, b'\\' | b'%', _] | [b'%', _, _]);
        let is_capital =
            |window: &[u8]| window.last().is_some_and(u8::is_ascii_uppercase) && is_literal(window);
        !text.contains("(?i") && text.as_bytes().windows(3).any(is_capital)
    };
    (rule.id.kind == RuleKind::Deny && rule.http.iter().any(has_capitals)).then(|| {
        format!(
            "{}: {} has a path_regex with capital letters, but many applications ignore the case of \
             paths: begin it with (?i)",
            rule.origin, rule.id
        )
    })
}

#[cfg(test)]
mod tests {
    use crate::testing::file;

    /// Asserts that `text` gives one warning that contains `expected`, or none.
    fn assert_warning(text: &str, expected: Option<&str>) {
        let objects = file("a.toml", text).objects;
        let warnings: Vec<_> = super::lint(objects.iter(), objects.iter()).collect();
        assert_eq!(warnings.len(), usize::from(expected.is_some()), "{text}: {warnings:?}");
        let is_right = warnings.iter().zip(expected).all(|(warning, part)| warning.contains(part));
        assert!(is_right, "{text}: {warnings:?}");
    }

    #[test]
    fn match_that_misses_its_requests_is_reported() {
        let cases = [
            ("allow", "path = '/api/*'", Some("write path_prefix = \"/api/\"")),
            ("deny", "path = '/api/*'", None),
            ("deny", "path = '/a/*/b'", Some("not a wildcard")),
            ("deny", "path_prefix = '/admin*'", Some("not a wildcard")),
            ("deny", "path = '/users/:id'", Some("not a parameter")),
            ("deny", "path = '/v1/jobs:cancel'", None),
            ("deny", "path_regex = '^/debug'", Some("whole path")),
            ("deny", "path_regex = '^/debug$'", None),
            ("deny", "path_regex = '^/debug(/.*)?'", None),
            ("deny", r"path_regex = '\.php$'", Some("whole path")),
            ("deny", r"path_regex = '.*\.php'", None),
            ("deny", r"path_regex = '/\.git'", Some(r#"write ".*?(?:/\\.git).*""#)),
            ("deny", r"path_regex = '.*\.sql$|\.bak$'", Some("whole path")),
            ("deny", "path_regex = '/items/[0-9]+'", None),
            ("allow", "path_regex = '^/api/v[0-9]+'", Some("whole path")),
            ("allow", "path_regex = '/(a|b)'", None),
            ("deny", "header.user-agent.regex = 'curl|wget'", Some("whole value")),
            ("deny", r"path_regex = '^\.ht'", Some(r#"write ".*?(?:/\\.ht).*""#)),
            ("deny", "path_regex = '^(a|b)$'", Some(r#"write ".*?(?:/(a|b)$).*""#)),
            ("deny", r"path_regex = '^/c\+\+/.*'", Some("%2B in place of '+'")),
            ("deny", "path_regex = '.*(<|>).*'", Some("%3C in place of '<'")),
            ("deny", r"path_regex = '^/\*$'", None),
            ("deny", "path_regex = '/my docs/.*'", Some("%20 in place")),
            ("deny", "path_regex = '/admin/*'", Some("write /.*")),
            ("deny", "path_regex = '/admin/**'", Some("write /.*")),
            ("deny", "path_regex = '/a/*/b'", Some("one segment")),
            ("deny", "path_regex = '~/api/v[0-9]+'", Some("modifier")),
            ("deny", r"path_regex = '~* \.png$'", Some("modifier")),
            ("deny", "path_regex = '/^/admin/i'", Some("delimiters")),
            ("deny", "path_regex = '^https://a.test/.*'", Some("no scheme")),
            ("deny", "path_regex = '/users/:id'", Some("not a parameter")),
            ("deny", "path_regex = '/s[?]q=.*'", Some("before the query")),
            ("deny", r"path_regex = '^/s(\?.*)?$'", None),
            ("deny", "header = { x-debug = '*' }", Some("write { present = true }")),
            ("deny", "header = { x-debug = { present = true } }", None),
            ("deny", "header = { host = '*.example.com' }", Some("not a wildcard")),
            ("allow", "header = { x-tier = { prefix = 'gold*' } }", Some("not a wildcard")),
            ("deny", "header = { host = { regex = '.*[.]example[.]com' } }", None),
            ("deny", "header = { accept = '*/*' }", None),
            ("deny", "methods = ['DELTE']", Some("did you mean \"DELETE\"")),
            ("deny", "methods = ['ANY']", Some("leave methods out")),
            ("deny", "methods = ['DELETE', 'PROPFIND', 'PURGE', 'REINDEX']", None),
        ];
        for (kind, http, expected) in cases {
            assert_warning(&format!("[[{kind}.a]]\nfrom = ['*']\nhttp = [{{ {http} }}]"), expected);
        }
        let route = "[[service.a.route]]\nmatch = { query = { debug = '*' } }\nto = [{}]";
        assert_warning(route, Some("the parameter \"debug\", which is not a wildcard"));
        let route = "[[service.a.route]]\nmatch.path_regex = '/v[0-9]+'\nrespond.status = 403";
        assert_warning(route, Some("whole path"));
    }

    #[test]
    fn external_hosts_that_interception_misses_are_reported() {
        assert_warning("[external.db]\nhosts = ['*.db.test:5432']", Some("name no host"));
        assert_warning("[external.git]\nhosts = ['git.test:22']", Some("never redirects port 22"));
    }

    #[test]
    fn variables_of_nginx_are_reported() {
        let site = "[site.a]\ngateway = 'e'\nhosts = ['a.test']\ntls = false\n[[site.a.route]]";
        let service = "[service.a]\nprotocol = 'http'\n[[service.a.route]]";
        let grouped = &*format!("{service}\nmatch.path_regex = '/u/(?<userId>.*)'");
        for (table, keys, expected) in [
            (grouped, "redirect.path = '/user/$userId'", Some("$userId in the path")),
            (grouped, "rewrite.path = '/user/$userId'", Some("$userId in the path")),
            (grouped, "redirect.path = '/user/$1'", None),
            (grouped, "respond = { status = 302, headers.location = '/$1' }", Some("$1 in the")),
            (grouped, "respond = { status = 200, body = 'user $1' }", Some("$1 in the body")),
            (service, "rewrite.path = '/user/$1'", Some("$1 in the path")),
            (service, "rewrite.path = '/user/$1'\nmatch.path_regex = '/u/(.*)'", None),
            (grouped, "respond = { status = 200, body = '$10 or $1.50' }", None),
            (grouped, "headers.request.set.x-id = '${1}'", Some("${1} in the header")),
            (service, "headers.response.set.x-csp = 'nonce-$cspNonce'", Some("$cspNonce in the")),
            (service, "headers.request.set.x-hash = '$2y$10$abcdef'", None),
            (service, "rewrite.path = '/odata/$metadata'", None),
            (service, "headers.request.set.x-ip = '$remote_addr'", Some("$remote_addr in the")),
            (service, "headers.response.set.x-price = 'US$15'", None),
            (site, "redirect.path = '/new$request_uri'", Some("$request_uri in the path")),
            (site, "redirect.path = '/$scheme/$host'", Some("$host, $scheme in the path")),
            (site, "respond = { status = 200, body = '$remote_addr' }", Some("body of respond")),
        ] {
            assert_warning(&format!("{table}\n{keys}"), expected);
        }
    }

    #[test]
    fn defaults_and_patterns_are_considered() {
        let deny = "deny.'a*' = [{ name = 'd', from = ['b*'] }]\n";
        let cases = [
            ("allow.a1 = [{ from = ['b1'] }]", Some("because deny.a*/d")),
            ("allow.'ab*' = [{ name = 'r', from = ['bc*'] }]", Some("allow.ab*/r allows nothing")),
            ("allow.'*' = [{ from = ['b1'] }]", None),
            ("deny.'*' = [{ from = ['c'], http = [{ methods = ['GET'] }] }]", Some("deny.*/h-")),
            ("defaults = { timeout = '1s', per_try_timeout = '2s' }", Some("defaults has per_try")),
            ("defaults.protocol = 'http'\nservice.a.timeout = '1s'", None),
            (
                "defaults.timeout = '1s'\nservice.a = { protocol = 'http', per_try_timeout = '2s' }",
                Some("service.a has per_try"),
            ),
        ];
        for (text, expected) in cases {
            assert_warning(&format!("{deny}{text}"), expected);
        }
    }

    #[test]
    fn shadowed_route_is_reported() {
        let cases = [
            ("", "path = '/a'", true),
            ("path = '/a'", "", false),
            ("path_prefix = '/a'", "path_prefix = '/a/b', methods = ['PUT']", true),
            ("path_prefix = '/a'", "path_prefix = '/ab'", false),
            ("path_regex = '/a.*'", "path = '/ab'", true),
            ("methods = ['PUT']", "methods = ['PUT', 'POST']", false),
            ("header.x.present = true", "header.x = '1'", true),
            ("header.x = '1'", "header.x = { exact = '1', ignore_case = true }", false),
            ("query.x = '1'", "query.x = '2'", false),
            ("from = ['web']", "from = ['web@dc2']", true),
            ("from = ['web']", "", false),
        ];
        for (first, second, is_shadowed) in cases {
            let route =
                |keys: &str| format!("[[service.a.route]]\nto = [{{}}]\nmatch = {{ {keys} }}\n");
            let expected = "a.toml:4: service.a has a route that is never used";
            assert_warning(&(route(first) + &route(second)), is_shadowed.then_some(expected));
        }
    }

    #[test]
    fn allow_cancelled_by_deny_is_reported() {
        let cases = [
            ("from = ['web']", "from = ['*']", true),
            ("from = ['web', 'job']", "from = ['web']", false),
            ("from = ['web', 'job']", "from = ['web']\n[[deny.a]]\nfrom = ['job']", true),
            ("from = ['web']", "from = ['web@dc2']", false),
            ("from = ['web']", "from = ['*']\nmode = 'audit'", false),
            ("from = ['web']", "from = ['*']\nhttp = [{ path_prefix = '/a' }]", false),
            (
                "from = ['web']\nhttp = [{ path = '/a/b' }]",
                "from = ['*']\nhttp = [{ path = '/a/*' }]",
                true,
            ),
        ];
        for (allow, deny, is_cancelled) in cases {
            let text = format!("[[allow.a]]\nname = 'r'\n{allow}\n[[deny.a]]\n{deny}");
            assert_warning(&text, is_cancelled.then_some("a.toml:1: allow.a/r allows nothing"));
        }
    }

    #[test]
    fn route_cycle_is_reported_for_each_service_in_it() {
        let route = |from: &str, to: &str, path: &str| {
            format!(
                "[[service.{from}.route]]\nto = [{{ service = '{to}' }}]\nmatch.path = '{path}'\n"
            )
        };
        let chain = route("a", "b", "/") + &route("b", "c", "/");
        assert_warning(&chain, None);
        assert_warning(&(chain.clone() + &route("c", "a", "/other")), None);
        let objects = file("a.toml", &(chain + &route("c", "a", "/"))).objects;
        let warnings: Vec<_> = super::lint(objects.iter(), objects.iter()).collect();
        assert_eq!(warnings.len(), 3, "{warnings:?}");
        assert!(warnings[0].contains("cycle (a -> b -> c -> a)"), "{warnings:?}");
    }

    #[test]
    fn deny_bypassable_by_method_or_case_is_reported() {
        let cases = [
            ("methods = ['GET']", Some("but not HEAD")),
            ("methods = ['GET', 'HEAD']", None),
            ("path_regex = '/Secret/.*'", Some("(?i)")),
            ("path_regex = '(?i)/Secret/.*'", None),
            (r"path_regex = '/a%2F\S+'", None),
        ];
        for (http, expected) in cases {
            let objects =
                file("a.toml", &format!("[[deny.app]]\nfrom = ['*']\nhttp = [{{ {http} }}]"))
                    .objects;
            let warnings: Vec<_> = super::lint(objects.iter(), objects.iter()).collect();
            assert_eq!(warnings.len(), usize::from(expected.is_some()), "{http}: {warnings:?}");
            assert!(warnings.iter().zip(expected).all(|(warning, part)| warning.contains(part)));
        }
    }
}
