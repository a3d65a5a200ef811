//! Rate limits at the callee: over links, for gRPC and TCP, and shared by both workers.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_core::name::InstanceId;
use mesh_core::policy::{PathMatch, RouteMatch};
use mesh_core::resource::{CompiledLimit, CompiledRoute, LimitKey, LimitScope, Protocol};
use mesh_telemetry::access_log::testing::CapturedLine;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::paths::take_lines;
use super::world::{Client, World, access, free_port, hosted, routes, service, swap, until};

/// Creates a limit of `burst` requests that refills at one per hour, so that no test runs long
/// enough to see a refill.
pub(super) fn limit(of: &str, burst: u32, key: &[&str]) -> CompiledLimit {
    CompiledLimit {
        id: format!("limit.{of}/api").parse().unwrap(),
        rate: "1/h".parse().unwrap(),
        burst,
        scope: LimitScope::Host,
        key: key.iter().map(|key| key.parse::<LimitKey>().unwrap()).collect(),
        http: Vec::new(),
        origin: Default::default(),
        version: 1,
    }
}

pub(super) fn add_limit(world: &World, limit: CompiledLimit) {
    swap(&world.n2, |snapshot| {
        let access = snapshot.access.get_mut(&limit.id.service).unwrap();
        Arc::make_mut(access).limits.push(limit);
    });
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ratelimit_header_gives_the_time_until_more_quota() {
    let world = World::new().await;
    add_limit(&world, CompiledLimit { rate: "1/m".parse().unwrap(), ..limit("orders", 5, &[]) });
    let mut client = Client::open(world.to_orders).await;
    for left in [4, 3, 2] {
        let (head, _) = client.get("/").await.unwrap();
        let seconds =
            header(&head, "ratelimit").unwrap().strip_prefix(&format!("\"api\";r={left};t="));
        assert!((30..=60).contains(&seconds.unwrap().parse::<u32>().unwrap()), "{head}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_over_limit_gets_429_with_retry_after() {
    let world = World::new().await;
    add_limit(&world, limit("orders", 2, &[]));
    let mut client = Client::open(world.to_orders).await;
    for left in [1, 0] {
        let (head, body) = client.get("/").await.unwrap();
        assert!(head.starts_with("HTTP/1.1 200") && body.starts_with("orders"), "{head}");
        assert_eq!(header(&head, "ratelimit-policy"), Some("\"api\";q=1;w=3600"));
        let state = header(&head, "ratelimit").unwrap();
        assert!(state.starts_with(&format!("\"api\";r={left};t=3")), "{state}");
    }
    let (head, body) = client.get("/told-limited").await.unwrap();
    assert!(head.starts_with("HTTP/1.1 429"), "{head}");
    let is_flagged = |line: &CapturedLine| line["side"] == "inbound" && line["flags"] == "limited";
    until("the log line has the flag", || {
        take_lines("path", "/told-limited").iter().any(is_flagged)
    })
    .await;
    assert_eq!(header(&head, "mesh-error"), Some("limited"));
    assert_eq!(header(&head, "mesh-rule"), Some("limit.orders/api"));
    assert_eq!(header(&head, "retry-after"), Some("3600"));
    assert_eq!(header(&head, "ratelimit"), Some("\"api\";r=0;t=3600"));
    assert!(body.contains("mesh: over limit.orders/api (1/h), try again in 3600 s\n"), "{body}");
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &world.n2.registry).unwrap();
    let counted = "mesh_limited_total{src=\"web\",dst=\"orders\",rule=\"limit.orders/api\"} 1";
    assert!(text.contains(counted), "{text}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limit_is_exact_across_workers() {
    let world = World::new().await;
    add_limit(&world, limit("orders", 37, &[]));
    let mut calls = JoinSet::new();
    for _ in 0..16 {
        let to = world.to_orders;
        calls.spawn(async move {
            let (mut client, mut passed) = (Client::open(to).await, 0);
            for _ in 0..10 {
                let (head, _) = client.get("/").await.unwrap();
                passed += usize::from(head.starts_with("HTTP/1.1 200"));
            }
            passed
        });
    }
    assert_eq!(calls.join_all().await.into_iter().sum::<usize>(), 37);
    world.stop().await;
}

/// Returns the address of the application of `name` on n2.
fn address_of(world: &World, name: &str) -> SocketAddr {
    let mut address = None;
    let id: InstanceId = format!("{name}-1").parse().unwrap();
    swap(&world.n2, |next| address = Some(next.hosted[&id].address));
    address.unwrap()
}

/// Such a request may be retried on another host, which then charges it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_that_reaches_no_application_is_refunded() {
    let world = World::new().await;
    add_limit(&world, limit("orders", 1, &["identity"]));
    add_limit(&world, limit("db", 1, &[]));
    let (dead, mut client) = (free_port().await, Client::open(world.to_orders).await);
    let before: Vec<_> = ["orders", "db"].map(|name| address_of(&world, name)).into();
    for name in ["orders", "db"] {
        swap(&world.n2, |next| hosted(next, name, dead, &[]));
    }
    for _ in 0..3 {
        assert!(client.get("/").await.unwrap().0.starts_with("HTTP/1.1 502"));
        let mut stream = TcpStream::connect(world.to_db).await.unwrap();
        assert!(stream.read_u8().await.is_err(), "nothing listens there");
    }
    for (name, address) in ["orders", "db"].into_iter().zip(before) {
        swap(&world.n2, |next| hosted(next, name, address, &[]));
    }
    assert!(client.get("/").await.unwrap().0.starts_with("HTTP/1.1 200"));
    assert!(client.get("/").await.unwrap().0.starts_with("HTTP/1.1 429"));
    let mut stream = TcpStream::connect(world.to_db).await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), b'h');
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_have_separate_buckets() {
    let world = World::new().await;
    swap(&world.n2, |snapshot| {
        access(&world.ca, snapshot, "orders", Protocol::Http, &["web", "batch"]);
    });
    add_limit(&world, limit("orders", 1, &["identity", "header:x-user"]));
    let mut clients =
        [Client::open(world.to_orders).await, Client::open(world.batch_to_orders).await];
    let (web, batch) = (0, 1);
    for (case, client, user, passes) in [
        ("first", web, "x-user: a\r\n", true),
        ("again", web, "x-user: a\r\n", false),
        ("another user", web, "x-user: b\r\n", true),
        ("another caller", batch, "x-user: a\r\n", true),
        ("no user", batch, "", true),
        ("an empty one is another", batch, "x-user: \r\n", true),
        ("none again", batch, "", false),
        ("two in one order", batch, "x-user: a\r\nx-user: b\r\n", true),
    ] {
        let request = format!("GET / HTTP/1.1\r\nHost: orders\r\n{user}\r\n");
        let (head, _) = clients[client].ask(&request).await.unwrap();
        assert_eq!(head.starts_with("HTTP/1.1 200"), passes, "{case}: {head}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_route_has_its_own_bucket() {
    let world = World::new().await;
    let route = |index, path: &str| CompiledRoute {
        index,
        matches: RouteMatch { path: PathMatch::Prefix(path.to_owned()), ..RouteMatch::default() },
        backends: Vec::new(),
        timeout_ms: 5_000,
        resilience: Default::default(),
        steering: Default::default(),
        origin: Default::default(),
    };
    swap(&world.n2, |next| {
        routes(&world.ca, next, "orders", Protocol::Http);
        let of_orders = Arc::make_mut(next.routes.get_mut(&service("orders")).unwrap());
        of_orders.routes = vec![route(0, "/a"), route(1, "/b")];
    });
    add_limit(&world, limit("orders", 1, &["route"]));
    let mut client = Client::open(world.to_orders).await;
    for (path, passes) in
        [("/a", true), ("/a", false), ("/b", true), ("/b", false), ("/c", true), ("/d", false)]
    {
        let (head, _) = client.get(path).await.unwrap();
        assert_eq!(head.starts_with("HTTP/1.1 200"), passes, "{path}: {head}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_request_uses_no_quota_of_other_limits() {
    let world = World::new().await;
    let mut own = limit("orders", 1, &["header:x-user"]);
    own.id = "limit.orders/own".parse().unwrap();
    add_limit(&world, limit("orders", 2, &[]));
    add_limit(&world, own);
    let mut batch = Client::open(world.batch_to_orders).await;
    for _ in 0..3 {
        assert!(batch.get("/").await.unwrap().0.starts_with("HTTP/1.1 403"));
    }
    let mut web = Client::open(world.to_orders).await;
    for (user, rule) in [
        ("a", None),
        ("a", Some("limit.orders/own")),
        ("a", Some("limit.orders/own")),
        ("b", None),
        ("c", Some("limit.orders/api")),
    ] {
        let request = format!("GET / HTTP/1.1\r\nHost: orders\r\nx-user: {user}\r\n\r\n");
        let (head, _) = web.ask(&request).await.unwrap();
        assert_eq!(header(&head, "mesh-rule"), rule, "{user}: {head}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_over_the_limit_are_closed_unserved() {
    let world = World::new().await;
    add_limit(&world, limit("db", 3, &["identity"]));
    let (mut served, mut refused) = (Vec::new(), 0);
    for _ in 0..5 {
        let mut stream = TcpStream::connect(world.to_db).await.unwrap();
        let mut greeting = [0; 6];
        match stream.read_exact(&mut greeting).await {
            Ok(_) => served.push(stream),
            Err(_) => refused += 1,
        }
    }
    // The fixture's port probe may have arrived late, in which case it counts.
    assert!((2..=3).contains(&served.len()), "{} of 5 were served", served.len());
    assert_eq!(served.len() + refused, 5);
    world.stop().await;
}
