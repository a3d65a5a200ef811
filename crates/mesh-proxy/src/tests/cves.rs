//! Regression tests for known vulnerabilities of other proxies. Each test's comment states the
//! original cause. Attacks on HTTP/2 framing are covered by the HTTP/2 codec's flood tests. Flaws
//! in parsing end-user tokens (CVE-2020-8595, CVE-2022-29226) have no test, because the proxy
//! parses no such tokens.

mod messages;

use std::time::Duration;

use mesh_core::policy::{HeaderMatch, HttpMatch, PathMatch, Source};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::paths::{RequestProbe, change_snapshot, exact_path, expected_lines};
use super::world::{Client, World, service};
use crate::config::LocalCallers;

fn path_prefix(prefix: &str) -> HttpMatch {
    HttpMatch { path: PathMatch::prefix(prefix).unwrap(), ..HttpMatch::default() }
}

fn header_match(name: &str, value: &str) -> HttpMatch {
    HttpMatch { headers: vec![HeaderMatch::new(name, value).unwrap()], ..HttpMatch::default() }
}

fn get(target: &str) -> Vec<u8> {
    format!("GET {target} HTTP/1.1\r\nHost: orders\r\n\r\n").into_bytes()
}

/// Builds a GET request with these header lines, each ending in CRLF.
fn get_with_headers(lines: &[u8]) -> Vec<u8> {
    [b"GET /a HTTP/1.1\r\nHost: orders\r\n", lines, b"\r\n"].concat()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Creates a mesh that allows everything except paths under `/admin`.
async fn without_admin(name: &str) -> RequestProbe {
    let witness = RequestProbe::new(name, LocalCallers::Deny).await;
    witness
        .set_rules(&[("allow", Source::Any, &[]), ("deny", Source::Any, &[path_prefix("/admin")])]);
    let judged = witness.send_raw(&get("/public")).await;
    assert_eq!((judged.status, judged.seen.len()), (200, 1), "a path that is not denied passes");
    witness
}

/// Asserts that none of `targets` reaches the application, and that each gets one of `statuses`.
async fn assert_blocked(witness: &RequestProbe, statuses: &[u16], targets: &[&str]) {
    for target in targets {
        let judged = witness.send_raw(&get(target)).await;
        assert!(statuses.contains(&judged.status), "{target}: {judged:?}");
        assert_eq!(judged.seen, [], "{target}");
    }
}

/// Istio: path rules compared the path before `//`, `%2f` and `%5c` were resolved.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2021_31920_other_spellings_of_a_path() {
    let witness = without_admin("31920").await;
    let denied =
        ["/admin", "//admin", "/admin/", "/./admin", "/x/../admin", "/%61dmin", "/admin//x"];
    assert_blocked(&witness, &[403], &denied).await;
    let refused =
        ["/%2fadmin", "/admin%2fx", "/%5cadmin", "/x%5c..%5cadmin", "/\\admin", "/x/..%2fadmin"];
    assert_blocked(&witness, &[400], &refused).await;
    witness.stop().await;
}

/// Istio: a path was compared including its fragment, which the application then removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2021_39156_fragments() {
    let witness = without_admin("39156").await;
    assert_blocked(
        &witness,
        &[400],
        &["/admin#", "/admin#x", "/public#/../admin", "/#", "/public?#"],
    )
    .await;
    witness.stop().await;
}

/// Istio: hosts were compared case-sensitively.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2021_39155_case_of_hosts() {
    let world = World::with(LocalCallers::Node).await;
    let http = world.n1.handle.http().unwrap();
    for allowed in [true, false] {
        change_snapshot(&world.n2, |next| {
            let of = std::sync::Arc::make_mut(next.access.get_mut(&service("orders")).unwrap());
            of.rules[0].from = if allowed { vec![Source::Any] } else { Vec::new() };
        });
        for host in ["orders", "ORDERS", "oRdErS", "Orders.Mesh", "orders.mesh.:80"] {
            let request = format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n");
            let (head, _) = Client::open(http).await.ask(&request).await.unwrap();
            let want = if allowed { "HTTP/1.1 200" } else { "HTTP/1.1 403" };
            assert!(head.starts_with(want), "{host}: {head}");
        }
    }
    world.stop().await;
}

/// Envoy: the `;parameters` of a segment were part of the compared path, but not of the path that
/// the application saw.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2026_73553_parameters_of_segments() {
    let witness = without_admin("73553").await;
    let targets =
        ["/admin;", "/admin;x=y", "/admin;x/users", "/;/admin", "/public/..;/admin", "/admin%3bx"];
    assert_blocked(&witness, &[400], &targets).await;
    witness.stop().await;
}

/// Envoy: routes compared paths including their `;parameters`, so a request took a different route
/// than the application's interpretation would.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2026_73511_parameters_cannot_change_the_route() {
    let witness = RequestProbe::new("73511", LocalCallers::Deny).await;
    witness.set_rules(&[("allow", Source::Any, &[])]);
    for path in ["/public", "/"].map(|prefix| PathMatch::prefix(prefix).unwrap()) {
        witness.route(&path);
        assert_eq!(witness.send_raw(&get("/public/a")).await.status, 200, "{path:?}");
        let targets =
            ["/public;/a", "/public/;x", "/public/a;x=y", "/public;x/../b", "/public/a%3B/b"];
        assert_blocked(&witness, &[400], &targets).await;
    }
    witness.stop().await;
}

/// Envoy: a match on a header that was not UTF-8 failed, and the rule was skipped.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2026_73552_values_that_are_not_utf8() {
    let witness = RequestProbe::new("73552", LocalCallers::Deny).await;
    let guest = header_match("x-role", "guest");
    witness.set_rules(&[("allow", Source::Any, &[]), ("deny", Source::Any, &[guest])]);
    for lines in [
        &b"X-Role: guest\r\n"[..],
        b"X-Role: \xff\r\nX-Role: guest\r\n",
        b"X-Role: guest\r\nX-Role: \xc3\x28\r\n",
        b"X-Role: \xff, guest\r\n",
        b"X-Other: \xff\r\nX-Role: guest\r\n",
    ] {
        let judged = witness.send_raw(&get_with_headers(lines)).await;
        assert_eq!((judged.status, judged.seen.len()), (403, 0), "{}", text(lines));
    }
    witness.set_rules(&[("allow", Source::Any, &[header_match("x-role", "admin")])]);
    for lines in
        [&b"X-Role: \xff\r\n"[..], b"X-Role: admin\xff\r\n", b"X-Role: admin\r\nX-Role: \xff\r\n"]
    {
        let judged = witness.send_raw(&get_with_headers(lines)).await;
        assert_eq!((judged.status, judged.seen.len()), (403, 0), "{}", text(lines));
    }
    assert_eq!(witness.send_raw(&get_with_headers(b"X-Role: admin\r\n")).await.status, 200);
    witness.stop().await;
}

/// Envoy: rules only saw one value of a header that had several.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2026_26308_headers_with_several_values() {
    let witness = RequestProbe::new("26308", LocalCallers::Deny).await;
    let guest = header_match("x-role", "guest");
    witness.set_rules(&[("allow", Source::Any, &[]), ("deny", Source::Any, &[guest])]);
    for lines in [
        "X-Role: admin\r\nX-Role: guest\r\n",
        "X-Role: guest\r\nX-Role: admin\r\n",
        "X-Role: admin, guest\r\n",
        "X-Role: guest,admin\r\n",
        "X-Role: admin ,\tguest ,\r\n",
        "X-Role: a\r\nX-Role: b\r\nX-Role: c, guest\r\n",
    ] {
        let judged = witness.send_raw(&get_with_headers(lines.as_bytes())).await;
        assert_eq!((judged.status, judged.seen.len()), (403, 0), "{lines:?}");
    }
    witness.set_rules(&[("allow", Source::Any, &[header_match("x-role", "admin")])]);
    for lines in [
        "X-Role: admin\r\nX-Role: guest\r\n",
        "X-Role: guest\r\nX-Role: admin\r\n",
        "X-Role: admin, guest\r\n",
        "X-Role: admin,\r\n",
        "X-Role:\r\nX-Role: admin\r\n",
    ] {
        let judged = witness.send_raw(&get_with_headers(lines.as_bytes())).await;
        assert_eq!((judged.status, judged.seen.len()), (403, 0), "{lines:?}");
    }
    witness.stop().await;
}

/// Envoy: a CONNECT request without a path crashed the authorization check.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2026_73547_requests_without_a_path() {
    let witness = RequestProbe::new("73547", LocalCallers::Deny).await;
    witness.set_rules(&[("allow", Source::Any, &[])]);
    for line in ["CONNECT orders:80", "CONNECT orders", "CONNECT /", "GET orders:80", "GET *"] {
        let request = format!("{line} HTTP/1.1\r\nHost: orders\r\n\r\n");
        let judged = witness.send_raw(request.as_bytes()).await;
        assert_eq!((judged.status, judged.seen.len()), (400, 0), "{line}");
    }
    for line in ["GET http://orders", "OPTIONS http://orders", "OPTIONS *"] {
        let request = format!("{line} HTTP/1.1\r\nHost: orders\r\n\r\n");
        let judged = witness.send_raw(request.as_bytes()).await;
        assert_eq!((judged.status, &judged.logged), (200, &expected_lines("/")), "{line}");
    }
    witness.stop().await;
}

/// Consul: an allow rule for one path matched a path that the application resolves to another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2024_10005_allows_by_path() {
    let witness = RequestProbe::new("10005", LocalCallers::Deny).await;
    witness.set_rules(&[("allow", Source::Any, &[path_prefix("/public")])]);
    assert_eq!(witness.send_raw(&get("/public/./x")).await.status, 200);
    let denied = [
        "/public/../admin",
        "/public/%2e%2e/admin",
        "/public//../admin",
        "/public/./.%2E/admin",
        "/public/x/../../admin",
        "/publicadmin",
        "/PUBLIC/x",
        "/public%2e",
    ];
    assert_blocked(&witness, &[403], &denied).await;
    let refused = [
        "/public/..%2fadmin",
        "/public/..;/admin",
        "/public/..\\admin",
        "/public/%252e%252e/admin",
    ];
    assert_blocked(&witness, &[400], &refused).await;
    witness.stop().await;
}

/// Consul: a deny rule on a header was bypassed by another spelling of the header.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2024_10006_denies_by_header() {
    let witness = RequestProbe::new("10006", LocalCallers::Deny).await;
    let guest = header_match("x-role", "guest");
    witness.set_rules(&[("allow", Source::Any, &[]), ("deny", Source::Any, &[guest])]);
    for lines in
        ["x-role: guest\r\n", "X-ROLE: guest\r\n", "X-Role:guest\r\n", "X-Role: \t guest\t \r\n"]
    {
        let judged = witness.send_raw(&get_with_headers(lines.as_bytes())).await;
        assert_eq!((judged.status, judged.seen.len()), (403, 0), "{lines:?}");
    }
    for lines in ["X-Role : guest\r\n", "X-Role:\r\n guest\r\n", "X-Role: gue\u{0}st\r\n"] {
        let judged = witness.send_raw(&get_with_headers(lines.as_bytes())).await;
        assert_eq!((judged.status, judged.seen.len()), (400, 0), "{lines:?}");
    }
    // Headers that no rule sees are hidden from the application too.
    for lines in ["X_Role: guest\r\n", "Connection: x-role\r\nX-Role: guest\r\n"] {
        let judged = witness.send_raw(&get_with_headers(lines.as_bytes())).await;
        assert_eq!((judged.status, judged.seen.len()), (200, 1), "{lines:?}");
        let names: Vec<&str> = judged.seen[0].fields.keys().map(String::as_str).collect();
        assert_eq!(names, ["host", "x-mesh-caller"], "{lines:?}");
    }
    witness.stop().await;
}

/// Envoy: a template did not match paths that contain `*`. Here it is an ordinary character.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2025_46821_stars_are_characters() {
    let witness = without_admin("46821").await;
    assert_blocked(&witness, &[403], &["/admin/*", "/admin/a*b", "/admin/%2a", "/admin/**"]).await;
    witness.set_rules(&[("allow", Source::Any, &[exact_path("/*"), path_prefix("/a*")])]);
    assert_blocked(&witness, &[403], &["/", "/b", "/ab", "/a", "/**", "/a/b"]).await;
    assert_eq!(witness.send_raw(&get("/a%2A/b")).await.status, 200);
    witness.stop().await;
}

/// Istio: a `.` in a caller's name matched any character.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2026_39350_dots_in_names_of_callers() {
    let witness = RequestProbe::new("39350", LocalCallers::Deny).await;
    let spiffe = |domain: &str| {
        Source::Spiffe(format!("spiffe://{domain}/ns/default/dc/dc1/svc/web").parse().unwrap())
    };
    for domain in ["t.st.mesh", "....mesh", "test.mes.", "test..*"] {
        let Ok(id) = format!("spiffe://{domain}/ns/default/dc/dc1/svc/web").parse() else {
            continue;
        };
        witness.set_rules(&[("allow", Source::Spiffe(id), &[])]);
        assert_eq!(witness.send_raw(&get("/")).await.status, 403, "{domain}");
    }
    // The dot in the caller's own name is literal too.
    witness.set_rules(&[("allow", spiffe("testxmesh"), &[])]);
    assert_eq!(witness.send_raw(&get("/")).await.status, 403);
    witness.set_rules(&[("allow", spiffe("test.mesh"), &[])]);
    assert_eq!(witness.send_raw(&get("/")).await.status, 200);
    witness.stop().await;
}

/// Consul: a deny rule with an HTTP match turned into an allow.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn go_2022_0895_deny_with_http_match_stays_a_deny() {
    let witness = RequestProbe::new("0895", LocalCallers::Deny).await;
    witness.set_rules(&[("deny", Source::Any, &[path_prefix("/admin")])]);
    assert_blocked(&witness, &[403], &["/admin", "/public", "/"]).await;
    for order in [0, 1] {
        let mut rules =
            [("deny", Source::Any, &[path_prefix("/admin")][..]), ("allow", Source::Any, &[])];
        rules.rotate_left(order);
        witness.set_rules(&rules);
        assert_blocked(&witness, &[403], &["/admin", "/admin/x"]).await;
        assert_eq!(witness.send_raw(&get("/public")).await.status, 200);
    }
    witness.stop().await;
}

/// Istio: a deny of `*` never matched on TCP. A deny whose HTTP matches cannot be evaluated on TCP
/// must apply too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2020_16844_denies_apply_to_tcp() {
    let world = World::new().await;
    let greeted = async || {
        let mut stream = TcpStream::connect(world.to_db).await.unwrap();
        let mut greeting = [0; 6];
        let read = tokio::time::timeout(Duration::from_secs(5), stream.read_exact(&mut greeting));
        read.await.expect("timed out").is_ok()
    };
    assert!(greeted().await);
    let web = Source::Service { service: service("web"), dc: None };
    let spiffe = Source::Spiffe(world.ca.service_id("web"));
    for (from, http) in [
        (Source::Any, Vec::new()),
        (web.clone(), Vec::new()),
        (spiffe, Vec::new()),
        (Source::Any, vec![path_prefix("/admin")]),
        (web, vec![header_match("x-role", "guest")]),
    ] {
        let before = world.n2.live.load();
        change_snapshot(&world.n2, |next| {
            let of = std::sync::Arc::make_mut(next.access.get_mut(&service("db")).unwrap());
            let mut deny = of.rules[0].clone();
            (deny.id, deny.from, deny.http) =
                ("deny.db/all".parse().unwrap(), vec![from.clone()], http);
            of.rules.insert(0, deny);
        });
        assert!(!greeted().await, "{from}");
        change_snapshot(&world.n2, |next| next.access = before.access.clone());
        assert!(greeted().await, "and without it, it passes");
    }
    world.stop().await;
}

/// Linkerd: every host that a caller invented became a metric label, until memory ran out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ghsa_42mr_jpwh_m9rv_callers_cannot_create_series() {
    let world = World::with(LocalCallers::Node).await;
    let http = world.n1.handle.http().unwrap();
    let series = || {
        let mut text = String::new();
        for agent in [&world.n1, &world.n2] {
            prometheus_client::encoding::text::encode(&mut text, &agent.registry).unwrap();
        }
        // Link metrics vary between runs, and have only a few label values.
        let own = |line: &&str| !line.starts_with(['#']) && !line.starts_with("mesh_links_");
        text.lines()
            .filter(own)
            .map(|l| l.rsplit_once(' ').unwrap().0.to_owned())
            .collect::<Vec<_>>()
    };
    let round = async |n: u32| {
        let method: String = n.to_string().bytes().map(|b| char::from(b + 17)).collect();
        let hosts = ["orders".to_owned(), format!("no-{n}"), format!("no_{n}"), format!("{n}.de")];
        let asked = hosts.map(|host| {
            let request =
                format!("{method} /{n}?{n} HTTP/1.1\r\nHost: {host}\r\nX-{n}: {n}\r\n\r\n");
            async move { Client::open(http).await.ask(&request).await.expect("an answer") }
        });
        futures_util::future::join_all(asked).await;
    };
    round(0).await;
    let before = series();
    futures_util::future::join_all((1..50).map(&round)).await;
    assert_eq!(series(), before);
    world.stop().await;
}

/// Linkerd (edge-23.10.3): callers kept using endpoints that had been removed. The agent's own
/// tests cover a stalled config stream.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn linkerd_edge_23_10_3_removed_endpoint_gets_no_requests() {
    let world = World::new().await;
    let mut client = Client::open(world.to_orders).await;
    for _ in 0..3 {
        let (head, _) = client.get("/").await.unwrap();
        assert!(head.starts_with("HTTP/1.1 200"), "{head}");
        // The link to the endpoint is still open, and so is the caller's connection.
        let left = world.n1.live.load().endpoints[&service("orders")].clone();
        change_snapshot(&world.n1, |next| {
            let of = next.endpoints.get_mut(&service("orders")).unwrap();
            std::sync::Arc::make_mut(of).endpoints.clear();
        });
        let (head, _) = client.get("/").await.unwrap();
        assert!(head.contains("mesh-error: no_endpoint"), "{head}");
        change_snapshot(&world.n1, |next| drop(next.endpoints.insert(service("orders"), left)));
    }
    world.stop().await;
}
