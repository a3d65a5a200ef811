//! Route actions, as callers and applications see them.

mod faults;
mod mirrors;

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_core::policy::{PolicyObject, ServicePolicy, text};
use mesh_core::query::TapFilter;
use mesh_core::resource::{Backend, CompiledRoute};
use mesh_telemetry::access_log::testing::CapturedLine;

use super::paths::take_lines;
use super::recorder::Recorder;
use super::world::*;

/// Parses the service that `policy` declares.
fn parse_service_policy(policy: &str) -> ServicePolicy {
    let file = text::parse("test.toml", policy).unwrap_or_else(|errors| panic!("{}", errors[0]));
    match file.objects.into_iter().next() {
        Some(PolicyObject::Service(service)) => service,
        other => panic!("{other:?}"),
    }
}

/// Applies `policy`, one service with its routes, to the callers on n1.
pub(super) fn apply_routes(world: &World, policy: &str) {
    let policy = parse_service_policy(policy);
    let backends = |route: &mesh_core::policy::Route| {
        let to = route.to.iter().map(|to| {
            let service = to.service.clone().unwrap_or_else(|| policy.service.clone());
            let id = world.ca.service_id(service.as_str());
            Backend { service, id, subset: None, weight: to.weight }
        });
        to.collect()
    };
    let compiled = policy.routes.iter().zip(0..).map(|(route, index)| CompiledRoute {
        index,
        matches: route.matches.clone(),
        backends: backends(route),
        timeout_ms: route.timeout_ms.unwrap_or(5_000),
        resilience: Default::default(),
        steering: route.steering.clone(),
        origin: route.origin.clone(),
    });
    swap(&world.n1, |next| {
        let routes = Arc::make_mut(next.routes.get_mut(&policy.service).unwrap());
        (routes.routes, routes.fault) = (compiled.collect(), policy.fault.clone());
    });
}

/// Points service `name` on `agent` at the application on `address`.
fn replace_app(agent: &Agent, name: &str, address: SocketAddr) {
    swap(agent, |next| hosted(next, name, address, &[]));
}

/// Returns the metrics of `agent` as text.
fn metrics(agent: &Agent) -> String {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &agent.registry).unwrap();
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn route_returns_redirects_and_direct_responses() {
    let world = World::new().await;
    apply_routes(
        &world,
        r#"
[[service.orders.route]]
match = { path_prefix = "/old" }
redirect = { path = "/new", status = 308 }

[[service.orders.route]]
match = { path_prefix = "/away" }
redirect = { scheme = "https", host = "shop.example" }

[[service.orders.route]]
match = { path = "/down" }
respond = { status = 503, body = "{}", headers = { content-type = "application/json", retry-after = "9" } }

[[service.orders.route]]
match = { path = "/gone" }
respond = { status = 410 }
headers = { response = { set = { x-why = "moved" } } }
"#,
    );
    let cases = [
        ("/old/x?a=1", "308", "location: /new?a=1\r\n", ""),
        ("/away/x?a=1", "307", "location: https://shop.example/away/x?a=1\r\n", ""),
        ("/down", "503", "content-type: application/json\r\nretry-after: 9\r\n", "{}"),
        ("/gone", "410", "x-why: moved\r\n", ""),
    ];
    // Use one connection, which must stay usable after each local response.
    let mut client = Client::open(world.to_orders).await;
    for (path, status, field, want) in cases {
        let (head, body) = client.get(path).await.unwrap();
        assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{path}: {head}");
        assert!(format!("{head}\r\n").contains(field) && body == want, "{path}: {head} {body}");
        assert!(!head.contains("mesh-error"), "{path}: it is not a proxy error: {head}");
    }
    let (head, body) = client.get("/other").await.unwrap();
    assert!(head.starts_with("HTTP/1.1 200") && body.contains("GET /other "), "{head} {body}");
    // A request whose body is never read.
    let post = "POST /gone HTTP/1.1\r\nHost: orders\r\nContent-Length: 3\r\n\r\nabc";
    assert!(client.ask(post).await.unwrap().0.starts_with("HTTP/1.1 410"));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewrites_apply_to_remote_and_local_requests() {
    let world = World::new().await;
    for (service, port) in [("orders", world.to_orders), ("local", world.to_local)] {
        let route = r#"
[[service.NAME.route]]
match = { path_prefix = "/v1" }
to = [{}]
rewrite = { path_prefix = "/api", host = "app.internal:81" }
headers = { request = { set = { x-tier = "gold" }, add = { x-more = "2" }, remove = ["x-debug"] }, response = { remove = ["content-type"], add = { x-by = "mesh" } } }
"#;
        apply_routes(&world, &route.replace("NAME", service));
        let request = "GET /v1/a/../b?q=/v1 HTTP/1.1\r\nHost: x\r\nX-Tier: iron\r\nx-tier: tin\r\n\
                       X-More: 1\r\nX-Debug: 1\r\n\r\n";
        let (head, body) = Client::open(port).await.ask(request).await.unwrap();
        assert!(body.starts_with(&format!("{service}\nGET /api/b?q=/v1 HTTP/1.1\r\n")), "{body}");
        for field in ["host: app.internal:81", "x-tier: gold", "x-more: 1", "x-more: 2"] {
            assert!(body.contains(field), "{field}: {body}");
        }
        assert!(!body.contains("iron") && !body.contains("tin") && !body.contains("x-debug"));
        assert!(head.contains("x-by: mesh"), "{head}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callee_authorizes_the_rewritten_path() {
    let world = World::new().await;
    let rules = parsed_rules(
        "[[allow.orders]]\nfrom = [\"web\"]\n[[deny.orders]]\nfrom = [\"*\"]\nhttp = [{ path_prefix = \"/admin\" }]",
    );
    swap(&world.n2, |next| {
        Arc::make_mut(next.access.get_mut(&service("orders")).unwrap()).rules = rules;
    });
    let route = "[[service.orders.route]]\nmatch = { path_prefix = \"/open\" }\nto = [{}]\n\
                 rewrite = { path_prefix = \"/admin\" }\n\n[[service.orders.route]]\n\
                 match = { path_prefix = \"/admin\" }\nto = [{}]\nrewrite = { path_prefix = \"/\" }";
    apply_routes(&world, route);
    let mut client = Client::open(world.to_orders).await;
    let cases = [
        ("/open/x", "403"),
        ("/open", "403"),
        ("/open/../open//x", "403"),
        ("/admin/x", "200"),
        // A rewritten request is not routed a second time.
        ("/admin/open", "200"),
        ("/admin/admin", "403"),
        ("/admin/%61dmin/x", "403"),
    ];
    for (path, status) in cases {
        let (head, body) = client.get(path).await.unwrap();
        assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{path}: {head} {body}");
    }
    let long = format!("/open/{}", "a".repeat(mesh_core::path::PATH_LEN_MAX - 6));
    assert!(client.get(&long).await.unwrap().0.starts_with("HTTP/1.1 400"), "it gets too long");
    world.stop().await;
}

/// Compiles the rules in `policy` as the callee's agent receives them.
fn parsed_rules(policy: &str) -> Vec<mesh_core::resource::CompiledRule> {
    let rules = text::parse("test.toml", policy).unwrap().objects.into_iter();
    let compiled = rules.map(|object| match object {
        PolicyObject::Rule(rule) => mesh_core::resource::CompiledRule {
            id: rule.id,
            from: rule.from,
            http: rule.http,
            mode: rule.mode,
            origin: rule.origin,
            version: 1,
        },
        other => panic!("{other:?}"),
    });
    compiled.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cors_preflight_and_responses_follow_policy() {
    let world = World::new().await;
    let app = Recorder::start().await;
    replace_app(&world.n2, "orders", app.address);
    apply_routes(
        &world,
        r#"
[[service.orders.route]]
match = { methods = ["PUT"] }
to = [{}]
cors = { origins = ["https://shop.example"], methods = ["PUT"], headers = ["x-a"], credentials = true, max_age = "10m" }
"#,
    );
    let mut client = Client::open(world.to_orders).await;
    let mut ask = async |method: &str, origin: &str| {
        let request = format!(
            "{method} /a HTTP/1.1\r\nHost: orders\r\nOrigin: {origin}\r\nContent-Length: 0\r\n\
             Access-Control-Request-Method: PUT\r\n\r\n"
        );
        client.ask(&request).await.unwrap().0
    };
    let leave = ask("OPTIONS", "https://shop.example").await;
    assert!(leave.starts_with("HTTP/1.1 204"), "{leave}");
    for field in [
        "vary: origin",
        "allow-origin: https://shop.example",
        "allow-credentials: true",
        "allow-methods: PUT",
        "allow-headers: x-a",
        "max-age: 600",
    ] {
        assert!(leave.contains(field), "{field}: {leave}");
    }
    let no = ask("OPTIONS", "https://evil.example").await;
    assert!(no.starts_with("HTTP/1.1 204") && !no.contains("access-control"), "{no}");
    assert_eq!(app.take(), [], "preflight requests do not reach the application");
    let put = ask("PUT", "https://shop.example").await;
    assert!(put.starts_with("HTTP/1.1 200") && put.contains("allow-origin: https://shop"), "{put}");
    let other = ask("PUT", "https://evil.example").await;
    assert!(other.contains("vary: origin") && !other.contains("access-control"), "{other}");
    assert_eq!(app.take().len(), 2);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_errors_carry_cors_headers() {
    let world = World::new().await;
    let route = "[[service.orders.route]]\nto = [{}]\n\
                 cors = { origins = [\"https://shop.example\"], expose = [\"mesh-error\"] }";
    apply_routes(&world, route);
    let request = "GET / HTTP/1.1\r\nHost: orders\r\nOrigin: https://shop.example\r\n\r\n";
    let ask = async || Client::open(world.to_orders).await.ask(request).await.unwrap().0;
    let refused = |head: &str, status: &str, reason: &str| {
        assert!(head.starts_with(&format!("HTTP/1.1 {status}")) && head.contains(reason), "{head}");
        let fields = ["allow-origin: https://shop.example", "expose-headers: mesh-error"];
        assert!(fields.iter().all(|field| head.contains(field)), "{head}");
    };
    world.deny("orders");
    refused(&ask().await, "403", "mesh-error: denied");
    swap(&world.n1, |next| {
        Arc::make_mut(next.endpoints.get_mut(&service("orders")).unwrap()).endpoints.clear();
    });
    refused(&ask().await, "503", "mesh-error: no_endpoint");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_log_and_tap_report_the_same_attributes() {
    let world = World::new().await;
    let route = "[[service.orders.route]]\nmatch = { path_prefix = \"/told-items\" }\nto = [{}]";
    apply_routes(&world, route);
    let when = "route = \"service.orders/route[0]\" and template = \"/told-items/*\" \
        and caller = \"service\" and trace and received > 0";
    let filter = TapFilter::of(service("web"));
    let filter = TapFilter { when: Some(when.parse().unwrap()), ..filter };
    let looking = world.n1.handle.viewer().taps().open(filter);
    let mut client = Client::open(world.to_orders).await;
    for path in ["/told-items/17", "/told-other/17"] {
        assert!(client.get(path).await.unwrap().0.starts_with("HTTP/1.1 200"));
    }
    let caught = looking.take().calls;
    let [call] = caught.as_slice() else { panic!("{caught:?}") };
    let line = until_line("/told-items/17").await;
    let told = [
        ("route", &call.route),
        ("trace", &call.trace),
        ("path", &call.path),
        ("upstream", &call.upstream),
    ];
    for (attribute, of_tap) in told {
        assert_eq!(line.get(attribute), of_tap.as_ref(), "{attribute}: {line:?}");
    }
    let other = until_line("/told-other/17").await;
    assert_eq!(other.get("route"), None, "{other:?}");
    world.stop().await;
}

/// Waits for the caller's log line for the request to `path`.
async fn until_line(path: &str) -> CapturedLine {
    let mut found = None;
    until(path, || {
        let lines = take_lines("path", path);
        found = lines.into_iter().find(|line| line["side"] == "outbound");
        found.is_some()
    })
    .await;
    found.unwrap()
}
