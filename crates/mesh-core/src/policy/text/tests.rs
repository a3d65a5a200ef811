#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

mod check;
mod errors;
mod gateway;
mod props;
mod route_action;
mod spellings;

use super::*;
use crate::policy::{
    Balance, Balancer, ExternalTls, HashKey, Limit, LimitKey, LimitScope, Locality, Mode, OnLoss,
    Origin, PathMatch, Protocol, Rule, RuleKind, Source,
};

/// A file with every key.
const FULL: &str = r#"[service.orders]                      # for everyone who calls orders
protocol = "http"
timeout  = "2s"
connect_timeout = "250ms"
access   = "audit"
trace    = "0.5%"
balance  = { by = "maglev", key = { cookie = "sid", ttl = "1h" }, slow_start = "30s", panic = "40%", locality = { prefer = "zone", spill = "80%" } }

[service.orders.subset.v1]
meta = { version = "1" }

[service.orders.subset.v2]
meta = { version = "2", "zone/a" = "x y" }

[[service.orders.route]]              # first match, top down
match = { path_prefix = "/v2", methods = ["GET", "HEAD"], header = { "x-canary" = "1" } }
to    = [{ subset = "v2", weight = 10 }, { subset = "v1", weight = 90 }]
timeout = "1m"

[[service.orders.route]]
to = [{ service = "archive" }]

[[allow.orders]]
name = "readers"
from = ["web", "batch@dc2", "node:web-7", "spiffe://td/dc/dc1/node/n1", "*"]
http = [{ methods = ["GET"], path_prefix = "/v2/" }, { path = "/health" }]

[[deny.orders]]
from = ["batch"]
http = [{ methods = ["DELETE"] }]
mode = "audit"

[[limit.orders]]
name  = "api"
rate  = "100/s"
burst = 200
scope = "mesh"
on_loss = "closed"
key   = ["identity", "header:x-user", "route"]
http  = [{ path_prefix = "/v2" }]

[[limit.orders]]
rate = "5/m"

[external.mail]
hosts = ["api.example.com:443", "[2001:db8::7]:8443"]
tls   = { name = "api.example.com", ca = "/etc/ssl/own.pem" }
"#;

fn rules(file: &PolicyFile) -> Vec<&Rule> {
    file.objects
        .iter()
        .filter_map(|object| match object {
            PolicyObject::Rule(rule) => Some(rule),
            _ => None,
        })
        .collect()
}

/// Returns `objects` with their origins cleared.
fn without_origins(mut objects: Vec<PolicyObject>) -> Vec<PolicyObject> {
    for object in &mut objects {
        match object {
            PolicyObject::Service(policy) => {
                policy.origin = Origin::default();
                policy.routes.iter_mut().for_each(|route| route.origin = Origin::default());
            }
            PolicyObject::Options(options) => options.origin = Origin::default(),
            PolicyObject::Rule(rule) => rule.origin = Origin::default(),
            PolicyObject::Limit(limit) => limit.origin = Origin::default(),
            PolicyObject::External(external) => external.origin = Origin::default(),
            PolicyObject::Site(site) => {
                site.origin = Origin::default();
                site.routes.iter_mut().for_each(|route| route.origin = Origin::default());
            }
            PolicyObject::Issuer(issuer) => issuer.origin = Origin::default(),
            PolicyObject::Extension(_) => {}
            PolicyObject::Acme(provider) => provider.origin = Origin::default(),
        }
    }
    objects
}

#[test]
fn every_key_is_read() {
    let file = parse("orders.toml", FULL).unwrap();
    let ids: Vec<String> = file.objects.iter().map(PolicyObject::id).collect();
    assert_eq!(ids[..2], ["service.orders", "allow.orders/readers"]);
    assert!(ids[2].starts_with("deny.orders/h-"), "{}", ids[2]);
    let PolicyObject::Service(orders) = &file.objects[0] else { panic!("not a service") };
    assert_eq!(orders.protocol, Some(Protocol::Http));
    assert_eq!((orders.timeout_ms, orders.connect_timeout_ms), (Some(2_000), Some(250)));
    let key = HashKey::Cookie { name: "sid".to_owned(), ttl_ms: Some(3_600_000) };
    let balance = Balance {
        by: Balancer::Maglev(key),
        slow_start_ms: Some(30_000),
        panic_percent: 40,
        locality: Some(Locality { spill_percent: 80 }),
    };
    assert_eq!(orders.balance, balance);
    assert_eq!(orders.trace, Some("0.5".parse().unwrap()));
    assert_eq!(orders.subsets.len(), 2);
    assert_eq!(orders.routes[0].matches.path, PathMatch::Prefix("/v2".to_owned()));
    assert_eq!(orders.routes[0].timeout_ms, Some(60_000));
    assert_eq!(orders.routes[1].to[0].weight, 1);
    let rules = rules(&file);
    assert_eq!(rules[0].from.len(), 5);
    assert_eq!(rules[0].from[4], Source::Any);
    assert_eq!((rules[1].id.kind, rules[1].mode), (RuleKind::Deny, Mode::Audit));
}

#[test]
fn every_key_of_a_limit_is_read() {
    let file = parse("orders.toml", FULL).unwrap();
    let limits: Vec<&Limit> = file
        .objects
        .iter()
        .filter_map(|object| match object {
            PolicyObject::Limit(limit) => Some(limit),
            _ => None,
        })
        .collect();
    assert_eq!(limits[0].id.to_string(), "limit.orders/api");
    assert_eq!((limits[0].rate.to_string(), limits[0].burst), ("100/s".to_owned(), Some(200)));
    assert_eq!(limits[0].scope, LimitScope::Mesh(OnLoss::Closed));
    let header = LimitKey::Header("x-user".to_owned());
    assert_eq!(limits[0].key, [LimitKey::Identity, header, LimitKey::Route]);
    assert_eq!((limits[1].scope, limits[1].burst), (LimitScope::Host, None));
    // IDs appear in logs and in users' scripts, so they must not change between versions.
    assert_eq!(limits[1].id.to_string(), "limit.orders/h-9f82773b");
}

#[test]
fn origin_is_line_of_table_header() {
    let file = parse("orders.toml", FULL).unwrap();
    let lines: Vec<u32> = file.objects.iter().map(|object| object.origin().line).collect();
    let headers: Vec<u32> = FULL
        .lines()
        .zip(1..)
        .filter(|(line, _)| {
            ["[service.orders] ", "[[allow", "[[deny", "[[limit", "[external"]
                .iter()
                .any(|h| line.starts_with(h))
        })
        .map(|(_, number)| number)
        .collect();
    assert_eq!(lines, headers);
    let PolicyObject::Service(orders) = &file.objects[0] else { panic!("not a service") };
    assert_eq!(orders.routes[0].origin.to_string(), "orders.toml:15");
    let later =
        parse("a", "\r\n\r\n[[service.a.route]]\r\nto = [{}]\r\n\r\n[service.a]\r\n").unwrap();
    assert_eq!(later.objects[0].origin().line, 6);
}

#[test]
fn objects_print_and_parse_back() {
    let file = parse("orders.toml", FULL).unwrap();
    let text = print(&file.objects);
    let again = parse("again.toml", &text).unwrap();
    assert_eq!(without_origins(again.objects.clone()), without_origins(file.objects));
    assert_eq!(print(&again.objects), text);
    let want = r#"[service.orders]
protocol = "http"
timeout = "2s"
connect_timeout = "250ms"
access = "audit"
balance = { by = "maglev", key = { cookie = "sid", ttl = "1h" }, slow_start = "30s", panic = "40%", locality = { prefer = "zone", spill = "80%" } }
trace = "0.5%"

[service.orders.subset.v1]
meta = { version = "1" }

[service.orders.subset.v2]
meta = { version = "2", "zone/a" = "x y" }

[[service.orders.route]]
match = { methods = ["GET", "HEAD"], path_prefix = "/v2", header = { x-canary = "1" } }
to = [{ subset = "v2", weight = 10 }, { subset = "v1", weight = 90 }]
timeout = "1m"

[[service.orders.route]]
to = [{ service = "archive", weight = 1 }]

[[allow.orders]]
name = "readers"
from = ["web", "batch@dc2", "node:web-7", "spiffe://td/dc/dc1/node/n1", "*"]
http = [{ methods = ["GET"], path_prefix = "/v2/" }, { path = "/health" }]

[[deny.orders]]
from = ["batch"]
http = [{ methods = ["DELETE"] }]
mode = "audit"

[[limit.orders]]
name = "api"
rate = "100/s"
burst = 200
scope = "mesh"
on_loss = "closed"
key = ["identity", "header:x-user", "route"]
http = [{ path_prefix = "/v2" }]

[[limit.orders]]
rate = "5/m"

[external.mail]
hosts = ["api.example.com:443", "[2001:db8::7]:8443"]
tls = { name = "api.example.com", ca = "/etc/ssl/own.pem" }
"#;
    assert_eq!(text, want);
}

#[test]
fn proxy_options_print_and_parse_back() {
    let text = r#"[service.a]
protocol = "http"
path_allows = ["%2F", "%5C"]
trusted_proxies = ["nginx", "node:edge-1"]
upgrades = ["SPDY/3.1"]
preserve_header_case = true
max_header_size = "128KiB"
max_concurrent_streams = 2000

[service.b]
protocol = "tcp"
proxy_protocol = true
accept_routes_from = ["c", "d"]
"#;
    let file = parse("a.toml", text).unwrap();
    let ids: Vec<String> = file.objects.iter().map(PolicyObject::id).collect();
    assert_eq!(ids, ["service.a", "service.a/options", "service.b", "service.b/options"]);
    let again = parse("again.toml", &print(&file.objects)).unwrap();
    assert_eq!(without_origins(again.objects), without_origins(file.objects));
}

#[test]
fn wrong_proxy_options_are_rejected_with_their_cause() {
    let cases = [
        ("max_header_size = '1MiB'", "expected \"16KiB\" to \"256KiB\""),
        ("max_concurrent_streams = 5", "from 100 to 10000"),
        ("upgrades = ['H2C']", "bypass the rules"),
        ("path_allows = ['%00']", "control character"),
        ("proxy_protocol = true", "speaks HTTP"),
    ];
    for (line, cause) in cases {
        let parsed = parse("a.toml", &format!("[service.a]\nprotocol = 'http'\n{line}"));
        let errors = parsed.map_or_else(|errors| errors, |file| check(&[file]));
        assert!(errors[0].message.contains(cause), "{line}: {errors:?}");
    }
}

#[test]
fn unnamed_rules_are_named_by_content() {
    let name = |text: &str| rules(&parse("a", text).unwrap())[0].id.to_string();
    let base = "[[allow.a]]\nfrom = [\"x\", \"y\"]\nhttp = [{ methods = [\"GET\", \"PUT\"] }, { path = \"/a\" }]";
    let same = "# moved\n\n[[allow.a]]\nhttp = [{ path = \"/a\" }, { methods = [\"PUT\", \"GET\"] }]\nfrom = [\"y\", \"x\", \"y\"]";
    assert_eq!(name(base), name(same));
    assert_eq!(name(base).len(), "allow.a/h-".len() + 8);
    for other in [
        base.replace("allow", "deny"),
        base.replace("[[allow.a]]", "[[allow.b]]"),
        base.replace("\"x\"", "\"z\""),
        base.replace("GET", "POST"),
        base.replace("path =", "path_prefix ="),
        format!("{base}\nmode = \"audit\""),
    ] {
        assert_ne!(name(base), name(&other), "{other}");
    }
    // IDs appear in logs and in users' scripts, so they must not change between versions.
    assert_eq!(name("[[allow.a]]\nfrom = [\"web\"]"), "allow.a/h-c76cc6ac");
    let named = parse("a", "[[allow.a]]\nname = \"r\"\nfrom = [\"web\"]").unwrap();
    let unnamed = parse("a", "[[allow.a]]\nfrom = [\"web\"]").unwrap();
    assert_eq!(content_name(rules(&named)[0]), rules(&unnamed)[0].id.name);
}

#[test]
fn equivalent_toml_forms_parse_alike() {
    let plain = "[service.a]\nprotocol = \"http\"\n[[allow.a]]\nfrom = [\"b\"]\n";
    let want = without_origins(parse("a", plain).unwrap().objects);
    for text in [
        plain.replace('\n', "\r\n"),
        "service.a.protocol = \"http\"\nallow.a = [{ from = [\"b\"] }]".to_owned(),
        "service = { a = { protocol = \"http\" } }\n[[allow.a]]\nfrom = ['b']".to_owned(),
        "[service]\na = { \"protocol\" = 'http' }\n[[\"allow\" . 'a']]\nfrom = [\n 'b', # c\n]"
            .to_owned(),
    ] {
        let file = parse("a", &text).unwrap_or_else(|errors| panic!("{text}: {}", errors[0]));
        assert_eq!(without_origins(file.objects), want, "{text}");
    }
    for empty in ["", "\n", "# nothing\n", "[service]\n", "[service.a]\n"] {
        assert!(parse("a", empty).is_ok(), "{empty:?}");
    }
}

#[test]
fn external_services_parse_with_and_without_tls() {
    for (tls, want, printed) in [
        ("", None, ""),
        ("tls = false\n", None, ""),
        ("tls = true\n", Some(ExternalTls::default()), "tls = true\n"),
    ] {
        let text = format!("[external.mail]\nhosts = [\"a.example:25\"]\n{tls}");
        let file = parse("a", &text).unwrap();
        let PolicyObject::External(mail) = &file.objects[0] else { panic!("{file:?}") };
        assert_eq!(mail.tls, want);
        assert!(print(&file.objects).ends_with(&format!("[\"a.example:25\"]\n{printed}")), "{tls}");
    }
}

#[test]
fn service_without_table_header_has_origin() {
    let file = parse("a", "\n[service.a.subset.v1]\nmeta = { v = \"1\" }\n").unwrap();
    assert_eq!(file.objects[0].origin().line, 2);
}
