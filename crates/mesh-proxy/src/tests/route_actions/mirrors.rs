//! Traffic mirroring.

use std::time::{Duration, Instant};

use mesh_core::policy::Protocol;
use mesh_telemetry::access_log::testing::CapturedLine;
use tokio::net::TcpListener;

use super::*;
use crate::tests::paths::take_lines;

const MIRROR_ROUTE: &str = "[[service.orders.route]]\nto = [{}]\nrewrite = { path_prefix = \"/api\" }\n\
                      mirror = { service = \"local\" }";

/// Waits until `outcome` has been counted `times` for mirrored requests to `local`.
async fn wait_for_mirrors(world: &World, outcome: &str, times: u32) {
    let want =
        format!("mesh_mirrors_total{{src=\"web\",dst=\"local\",outcome=\"{outcome}\"}} {times}\n");
    let deadline = Instant::now() + Duration::from_secs(15);
    while !metrics(&world.n1).contains(&want) {
        assert!(Instant::now() < deadline, "{want}{}", metrics(&world.n1));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mirrored_request_matches_the_original_and_is_marked() {
    let world = World::new().await;
    let (called, app) = (Recorder::start().await, Recorder::start().await);
    replace_app(&world.n2, "orders", called.address);
    replace_app(&world.n1, "local", app.address);
    apply_routes(&world, MIRROR_ROUTE);
    let mut client = Client::open(world.to_orders).await;
    assert!(client.get("/a?b=c").await.unwrap().0.starts_with("HTTP/1.1 200"));
    wait_for_mirrors(&world, "answered", 1).await;
    let post = "POST /p HTTP/1.1\r\nHost: orders\r\nTransfer-Encoding: chunked\r\nX-A: 1\r\n\r\n\
                3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n";
    assert!(client.ask(post).await.unwrap().0.starts_with("HTTP/1.1 200"));
    wait_for_mirrors(&world, "answered", 2).await;
    let [get, post] = app.take().try_into().unwrap();
    assert_eq!((get.line.as_str(), get.body.len()), ("GET /api/a?b=c HTTP/1.1", 0));
    assert_eq!((post.line.as_str(), &post.body[..]), ("POST /api/p HTTP/1.1", &b"abcde"[..]));
    for (name, value) in [("x-mesh-mirror", "1"), ("x-a", "1"), ("host", "orders")] {
        assert_eq!(post.fields[name], value);
    }
    let marked =
        |seen: &crate::tests::recorder::RecordedRequest| seen.fields.contains_key("x-mesh-mirror");
    let called_with = called.take();
    assert!(called_with.len() == 2 && !called_with.iter().any(marked), "{called_with:?}");
    // The body is too large to mirror, but the original request still succeeds.
    let sent = "x".repeat(100_000);
    let long = format!("POST /p HTTP/1.1\r\nHost: orders\r\nContent-Length: 100000\r\n\r\n{sent}");
    assert!(client.ask(&long).await.unwrap().0.starts_with("HTTP/1.1 200"));
    wait_for_mirrors(&world, "body", 1).await;
    assert_eq!(called.take()[0].body.len(), sent.len());
    assert_eq!(app.take(), []);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_log_distinguishes_mirrored_requests() {
    let world = World::new().await;
    let app = Recorder::start().await;
    for name in ["far-called", "far-copied"] {
        world.n2.identities.put(&service(name), world.ca.svid(&world.ca.service_id(name)));
        swap(&world.n2, |next| {
            access(&world.ca, next, name, Protocol::Http, &["web"]);
            hosted(next, name, app.address, &[]);
        });
        swap(&world.n1, |next| endpoint(next, name, "n2", world.n2.handle.inbound()));
    }
    apply_routes(
        &world,
        "[[service.orders.route]]\nto = [{ service = \"far-called\" }]\n\
         mirror = { service = \"far-copied\" }\nfault = { delay = { time = \"1ms\" } }",
    );
    assert!(Client::open(world.to_orders).await.get("/").await.unwrap().0.contains("200"));
    let marks = |line: &CapturedLine| (line["side"].clone(), line.get("marks").cloned());
    let (mut called, mut copied) = (Vec::new(), Vec::new());
    let deadline = Instant::now() + Duration::from_secs(15);
    while called.len() < 2 || copied.is_empty() {
        assert!(Instant::now() < deadline, "{called:?} {copied:?}");
        called.extend(take_lines("dst", "far-called").iter().map(marks));
        copied.extend(take_lines("dst", "far-copied").iter().map(marks));
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let mark = |side: &str, marks: Option<&str>| (side.to_owned(), marks.map(str::to_owned));
    assert_eq!(called, [mark("inbound", None), mark("outbound", Some("delay,mirrored"))]);
    assert_eq!(copied, [mark("inbound", Some("copy"))]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_mirror_does_not_delay_requests() {
    let world = World::new().await;
    // The kernel accepts connections on this listener, but nothing ever responds.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    replace_app(&world.n1, "local", silent.local_addr().unwrap());
    let mut client = Client::open(world.to_orders).await;
    let mut median = async || {
        let mut took = Vec::new();
        for _ in 0..40 {
            let began = Instant::now();
            assert!(client.get("/").await.unwrap().0.starts_with("HTTP/1.1 200"));
            took.push(began.elapsed());
        }
        took.sort();
        took[took.len() / 2]
    };
    // Alternate the measurements, because the machine is busy with other tests.
    let mut both = [Vec::new(), Vec::new()];
    for _ in 0..3 {
        for (at, route) in
            ["[[service.orders.route]]\nto = [{}]", MIRROR_ROUTE].into_iter().enumerate()
        {
            apply_routes(&world, route);
            both[at].push(median().await);
        }
    }
    let [before, copied] = both.map(|medians| medians.into_iter().min().unwrap());
    println!("measured: {before:?} without copies, {copied:?} with");
    // Each mirrored request waits five seconds, and creating one costs less than a request.
    assert!(copied < before * 2 + Duration::from_millis(1), "{before:?}, then {copied:?}");
    wait_for_mirrors(&world, "failed", 120).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_cannot_spoof_the_mirror_header() {
    let world = World::new().await;
    let request = "GET / HTTP/1.1\r\nHost: orders\r\nX-Mesh-Mirror: 1\r\n\r\n";
    for port in [world.to_orders, world.to_local] {
        let (_, body) = Client::open(port).await.ask(request).await.unwrap();
        assert!(!body.contains("x-mesh-mirror"), "{body}");
    }
    world.stop().await;
}
