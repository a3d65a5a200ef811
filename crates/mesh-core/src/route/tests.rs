//! Tests of route matching and weighted splits.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeMap;

use super::*;
use crate::testing::{World, name};

type Headers<'a> = &'a [(&'a str, &'a [u8])];

fn routes(routes: &str) -> ServiceRoutes {
    let mut world = World::new();
    let subset = |n: u8| format!("[service.orders.subset.v{n}]\nmeta = {{ v = \"{n}\" }}\n");
    let toml = format!("[service.orders]\nprotocol = \"http\"\n{}{}{routes}", subset(1), subset(2));
    world.policy("orders.toml", &toml);
    crate::compile::routes(&world.state, &name("orders")).unwrap()
}

fn caller(service: &str) -> SpiffeId {
    let world = World::new();
    world.state.service_id(&name(service)).unwrap()
}

fn shares(routes: &ServiceRoutes, draws: impl Iterator<Item = u64>) -> BTreeMap<String, u64> {
    let caller = caller("web");
    let http = HttpRequest { method: "GET", path: "/", headers: &[] };
    let found = find(routes, Some(&RouteRequest { caller: &caller, http, query: None }));
    let mut shares = BTreeMap::new();
    for draw in draws {
        let to = found.backend(draw).unwrap();
        let subset = to.subset.as_ref().map_or("all", |subset| subset.as_str());
        *shares.entry(subset.to_owned()).or_default() += 1;
    }
    shares
}

#[test]
fn weights_are_exact_over_even_draws() {
    let cases = [
        ("{ subset = \"v2\", weight = 10 }, { subset = \"v1\", weight = 90 }", 100, 10, 90),
        ("{ subset = \"v2\", weight = 1 }, { subset = \"v1\", weight = 2 }", 3, 1, 2),
        ("{ subset = \"v2\" }, { subset = \"v1\" }", 2, 1, 1),
        ("{ subset = \"v2\", weight = 0 }, { subset = \"v1\", weight = 7 }", 7, 0, 7),
        ("{ subset = \"v1\", weight = 7 }, { subset = \"v2\", weight = 0 }", 7, 0, 7),
    ];
    for (to, cycle, v2, v1) in cases {
        let routes = routes(&format!("[[service.orders.route]]\nto = [{to}]\n"));
        let step = u64::MAX / cycle + 1;
        for start in [0, 1, step / 2] {
            let shares = shares(&routes, (0..cycle).map(|at| at * step + start));
            let got = (shares.get("v2").copied(), shares.get("v1").copied());
            assert_eq!((got.0.unwrap_or(0), got.1.unwrap_or(0)), (v2, v1), "{to} from {start}");
        }
    }
}

#[test]
fn the_first_match_wins() {
    let routes = routes(
        r#"
[[service.orders.route]]
match = { path_prefix = "/v2", header = { x-canary = "1" } }
to = [{ subset = "v2" }]
timeout = "1s"

[[service.orders.route]]
match = { methods = ["GET", "HEAD"], path = "/v2/x" }
to = [{ subset = "v1" }]

[[service.orders.route]]
match = { path_prefix = "/v2" }
to = [{ service = "orders" }]
"#,
    );
    let canary: Headers<'_> = &[("x-canary", b"0"), ("x-canary", b"1")];
    let other: Headers<'_> = &[("x-canary", b"1, 0"), ("x-canary-2", b"1")];
    let cases: [(&str, &str, Headers<'_>, &str, u64); 6] = [
        ("GET", "/v2/x", canary, "service.orders/route[0]", 1000),
        ("GET", "/v2/x", other, "service.orders/route[1]", 15_000),
        ("HEAD", "/v2/x", &[], "service.orders/route[1]", 15_000),
        ("POST", "/v2/x", &[], "service.orders/route[2]", 15_000),
        ("GET", "/v2/x/", &[], "service.orders/route[2]", 15_000),
        ("GET", "/v20", canary, "service.orders/default", 15_000),
    ];
    for (method, path, headers, want, timeout) in cases {
        let (caller, http) = (caller("web"), HttpRequest { method, path, headers });
        let found = find(&routes, Some(&RouteRequest { caller: &caller, http, query: None }));
        let reference = found.reference(&routes);
        assert_eq!(reference.id, want, "{method} {path} {headers:?}");
        assert_eq!(found.timeout_ms(&routes), timeout, "{method} {path}");
        assert_eq!(reference.origin.unwrap().file, "orders.toml");
        assert_eq!(reference.version, 1);
    }
}

#[test]
fn routes_match_on_query_and_caller() {
    let routes = routes(
        r#"
[[service.orders.route]]
match = { query = { beta = "1", by = { regex = "[a-z]+" } } }
to = [{ subset = "v2" }]

[[service.orders.route]]
match = { path_regex = "/items/[0-9]+", from = ["web", "node:n-1"] }
to = [{ subset = "v1" }]

[[service.orders.route]]
match = { header = { cookie = { regex = ".*canary=on.*" }, x-debug = { present = true } } }
to = [{ subset = "v2" }]
"#,
    );
    let canary: Headers<'_> = &[("cookie", b"a=1; canary=on"), ("x-debug", b"")];
    let cases: [(&str, &str, Option<&str>, Headers<'_>, &str); 8] = [
        ("batch", "/", Some("a&by=me&beta=1"), &[], "route[0]"),
        ("batch", "/", Some("by=me1&beta=1"), &[], "default"),
        ("batch", "/", None, &[], "default"),
        ("web", "/items/7", None, &[], "route[1]"),
        ("web", "/items/7/x", None, &[], "default"),
        ("batch", "/items/7", None, &[], "default"),
        ("batch", "/items/7", None, canary, "route[2]"),
        ("batch", "/", None, &canary[..1], "default"),
    ];
    for (from, path, query, headers, want) in cases {
        let (caller, http) = (caller(from), HttpRequest { method: "GET", path, headers });
        let found = find(&routes, Some(&RouteRequest { caller: &caller, http, query }));
        assert_eq!(found.reference(&routes).id, format!("service.orders/{want}"), "{from} {path}");
    }
}

#[test]
fn preflight_is_routed_like_its_request() {
    let routes = routes(
        r#"
[[service.orders.route]]
match = { methods = ["PUT"] }
to = [{ subset = "v1" }]
cors = { origins = ["https://a.example"], methods = ["PUT"] }
"#,
    );
    let origin: (&str, &[u8]) = ("origin", b"https://a.example");
    let wants = |method| [origin, ("access-control-request-method", method)];
    for (method, headers, want) in [
        ("OPTIONS", wants(b"PUT"), true),
        ("OPTIONS", wants(b"POST"), false),
        ("GET", wants(b"PUT"), false),
    ] {
        let (caller, http) = (caller("web"), HttpRequest { method, path: "/", headers: &headers });
        let found = find(&routes, Some(&RouteRequest { caller: &caller, http, query: None }));
        assert_eq!(matches!(found, RouteSelection::Route(_)), want, "{method} {headers:?}");
    }
}

#[test]
fn connections_use_first_unconditional_route() {
    let split = "[[service.orders.route]]\nto = [{ subset = \"v2\" }]\n";
    let only_v1 =
        "[[service.orders.route]]\nmatch = { path_prefix = \"/\" }\nto = [{ subset = \"v1\" }]\n";
    let found = |text: &str| {
        let routes = routes(text);
        let found = find(&routes, None);
        (found.reference(&routes).id, found.backend(0).map(|to| to.subset.clone()))
    };
    assert_eq!(found(only_v1), ("service.orders/default".to_owned(), None));
    let split = found(&format!("{only_v1}{split}"));
    assert_eq!(split, ("service.orders/route[1]".to_owned(), Some(Some(name("v2")))));
}
