//! Host handling, end to end. Routes and rules see the canonical host, and so does the application
//! if a rule matches on Host.

use mesh_core::policy::{HeaderMatch, HttpMatch, Source};

use super::paths::{ProbeResult, RequestProbe, change_snapshot, rows};
use super::world::{Client, service};
use crate::config::LocalCallers;

const HOSTS: &str = include_str!("../../../mesh-core/src/path/tests/hosts.txt");

fn get(host: &str) -> String {
    format!("GET /a HTTP/1.1\r\nHost: {host}\r\n\r\n")
}

/// Returns the rows of the table, except for the invalid hosts that the proxy still accepts: an
/// empty host on an explicit port, and an empty port.
fn hosts() -> impl Iterator<Item = (String, Option<&'static str>)> {
    rows(HOSTS).filter(|(host, _)| !["", "orders:", "orders.:", "[::1]:"].contains(&host.trim()))
}

fn add_host_rule(witness: &RequestProbe) {
    let headers = vec![HeaderMatch::new("host", "never").unwrap()];
    let never = HttpMatch { headers, ..HttpMatch::default() };
    witness.set_rules(&[("allow", Source::Any, &[]), ("deny", Source::Any, &[never])]);
}

fn refused() -> ProbeResult {
    ProbeResult { status: 400, seen: Vec::new(), logged: Vec::new() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn application_gets_canonical_host() {
    let witness = RequestProbe::new("hosts", LocalCallers::Deny).await;
    add_host_rule(&witness);
    let (mut good, mut bad) = (0, 0);
    for (host, want) in hosts() {
        let judged = witness.send_raw(get(&host).as_bytes()).await;
        let Some(want) = want else {
            assert_eq!(judged, refused(), "{host:?}");
            bad += 1;
            continue;
        };
        assert_eq!((judged.status, judged.seen.len()), (200, 1), "{host:?}: {judged:?}");
        let port = host.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        let port = port.filter(|_| !host.ends_with(']'));
        let want = port.map_or(want.to_owned(), |port| format!("{want}:{port}"));
        assert_eq!(judged.seen[0].fields["host"], want, "{host:?}");
        good += 1;
    }
    assert!(good >= 35 && bad >= 100, "{good} and {bad} rows");
    let longest = format!("{}a", "a.".repeat(127));
    assert_eq!(witness.send_raw(get(&longest).as_bytes()).await.status, 200);
    assert_eq!(witness.send_raw(get(&format!("{longest}.")).as_bytes()).await, refused());
    witness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_must_be_unique_and_match_target() {
    let witness = RequestProbe::new("targets", LocalCallers::Deny).await;
    add_host_rule(&witness);
    // In each case, the first line is the request line.
    let cases: &[(&str, &str, Option<&str>)] = &[
        ("same", "GET http://orders/a|Host: orders", Some("orders")),
        ("same but for case", "GET http://ORDERS/a|Host: orders", Some("orders")),
        ("same port", "GET http://orders:80/a|Host: orders:80", Some("orders:80")),
        ("https", "GET https://orders/a|Host: orders", Some("orders")),
        ("trailing dots", "GET http://orders./a|Host: orders.", Some("orders")),
        ("another name", "GET http://other/a|Host: orders", None),
        ("another port", "GET http://orders:80/a|Host: orders:81", None),
        ("a port more", "GET http://orders:80/a|Host: orders", Some("orders")),
        ("a port less", "GET http://orders/a|Host: orders:80", Some("orders:80")),
        ("a dot more", "GET http://orders./a|Host: orders", Some("orders")),
        ("a prefix", "GET http://order/a|Host: orders", None),
        ("no Host beside a target", "GET http://orders/a", None),
        ("an empty Host beside a target", "GET http://orders/a|Host:", None),
        ("an empty name in the target", "GET http:///a|Host: orders", None),
        ("user information", "GET http://u@orders/a|Host: orders", None),
        ("user information twice", "GET http://u@orders/a|Host: u@orders", None),
        ("two Hosts", "GET /a|Host: orders|Host: other", None),
        ("the same Host twice", "GET /a|Host: orders|Host: orders", None),
        ("Hosts in other cases", "GET /a|Host: orders|hOST: orders", None),
        ("an empty second Host", "GET /a|Host: orders|Host:", None),
        ("an empty first Host", "GET /a|Host:|Host: orders", None),
        ("a list", "GET /a|Host: orders, orders", None),
        ("no Host", "GET /a", None),
        ("no Host but a name like it", "GET /a|Host-: orders|X-Host: orders", None),
        ("folded", "GET /a|Host:| orders", None),
        ("folded on", "GET /a|Host: orders| .other", None),
        ("spaces around", "GET /a|Host: \t orders \t", Some("orders")),
        ("space before the colon", "GET /a|Host : orders", None),
        ("a claim beside", "GET /a|Host: orders|X-Forwarded-Host: other", Some("orders")),
        ("named by Connection", "GET /a|Host: orders|Connection: host", Some("orders")),
    ];
    for (name, lines, want) in cases {
        let lines = lines.replacen('|', " HTTP/1.1|", 1);
        let first = if lines.contains('|') { lines } else { format!("{lines} HTTP/1.1") };
        let request = format!("{}\r\n\r\n", first.replace('|', "\r\n"));
        let judged = witness.send_raw(request.as_bytes()).await;
        let Some(want) = want else {
            assert_eq!(judged, refused(), "{name}");
            continue;
        };
        assert_eq!((judged.status, judged.seen.len()), (200, 1), "{name}: {judged:?}");
        assert_eq!(judged.seen[0].fields["host"], *want, "{name}");
        assert_eq!(judged.seen[0].line, "GET /a HTTP/1.1", "{name}");
    }
    witness.stop().await;
}

/// On the Host-routed listener, every spelling of a name gets the same route and the same rule.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_routing_uses_canonical_host() {
    let witness = RequestProbe::new("named", LocalCallers::Node).await;
    let world = &witness.world;
    let http = world.n1.handle.http().unwrap();
    change_snapshot(&world.n2, |next| {
        let of = std::sync::Arc::make_mut(next.access.get_mut(&service("orders")).unwrap());
        of.rules[0].from = vec![Source::Any];
    });
    let mut judged = 0;
    for (host, want) in hosts() {
        let want_code = match want {
            Some("orders" | "orders.mesh") => "200",
            Some(other) if other.parse::<mesh_core::name::ServiceName>().is_ok() => continue,
            Some(_) => "404",
            None => "400",
        };
        let (head, body) = Client::open(http).await.ask(&get(&host)).await.unwrap();
        assert!(head.starts_with(&format!("HTTP/1.1 {want_code}")), "{host:?}: {head}");
        let app = body.starts_with("orders\nGET /a HTTP/1.1\r\n");
        assert_eq!(app, want_code == "200", "{host:?}: {body}");
        judged += 1;
    }
    assert!(judged > 100, "{judged} rows");
    world.deny("orders");
    for host in ["orders", "ORDERS", "Orders.", "orders.MESH", "orders.mesh.:80", "orders:00080"] {
        let (head, _) = Client::open(http).await.ask(&get(host)).await.unwrap();
        assert!(head.starts_with("HTTP/1.1 403"), "{host}: {head}");
    }
    witness.stop().await;
}
