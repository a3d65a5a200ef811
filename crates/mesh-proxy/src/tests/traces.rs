//! Trace context propagation across all hops.

use opentelemetry_proto::tonic::trace::v1::span::SpanKind;

use super::world::{Client, World, span};

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the `traceparent` that the application received.
fn parent(body: &str) -> &str {
    body.lines().find_map(|line| line.strip_prefix("traceparent: ")).unwrap_or_default().trim()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trace_context_reaches_the_application() {
    let world = World::new().await;
    for port in [world.to_orders, world.to_local] {
        let mut client = Client::open(port).await;
        let request = format!(
            "GET / HTTP/1.1\r\nHost: orders\r\nTraceParent: 00-{TRACE}-b7ad6b7169203331-00\r\n\
             Tracestate: vendor=1\r\n\r\n"
        );
        let (_, body) = client.ask(&request).await.unwrap();
        assert!(parent(&body).starts_with(&format!("00-{TRACE}-")), "{body}");
        assert!(body.contains("tracestate: vendor=1"), "{body}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn untraced_request_keeps_its_trace_headers() {
    let world = World::new().await;
    for port in [world.to_orders, world.to_local] {
        for headers in ["", "traceparent: 00-junk\r\ntracestate: vendor=1\r\n"] {
            let request = format!("GET / HTTP/1.1\r\nHost: orders\r\n{headers}\r\n");
            let (_, body) = Client::open(port).await.ask(&request).await.unwrap();
            let seen: Vec<_> = body.lines().filter(|line| line.contains("trace")).collect();
            assert_eq!(seen, headers.lines().collect::<Vec<_>>());
        }
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_hop_of_a_traced_request_is_a_span() {
    let mut world = World::new().await;
    let mut client = Client::open(world.to_orders).await;
    let parent = format!("traceparent: 00-{TRACE}-b7ad6b7169203331-01");
    let request = format!("GET /items/17?key=1 HTTP/1.1\r\nHost: orders\r\n{parent}\r\n\r\n");
    let (_, body) = client.ask(&request).await.unwrap();
    let (server, caller) = (span(&mut world.n2).await, span(&mut world.n1).await);
    assert_eq!(hex(&caller.span.parent_span_id), "b7ad6b7169203331");
    assert_eq!(server.span.parent_span_id, caller.span.span_id);
    let id = hex(&server.span.span_id);
    assert!(body.contains(&format!("00-{TRACE}-{id}-01")), "{body}");
    assert_eq!((caller.span.kind(), server.span.kind()), (SpanKind::Client, SpanKind::Server));
    assert_eq!((&*caller.service, &*server.service), ("web", "orders"));
    assert_eq!((&*caller.span.name, &*server.span.name), ("GET /items/*", "GET /items/*"));
    assert_eq!(
        [caller.attribute("mesh.node"), caller.attribute("mesh.instance")],
        ["n2", "orders-1"]
    );
    assert_eq!(server.attribute("mesh.rule"), "allow.orders/callers");
    assert_eq!(
        [server.attribute("url.scheme"), server.attribute("url.path")],
        ["http", "/items/17"]
    );
    let url = ["url.full", "server.address", "server.port"].map(|key| caller.attribute(key));
    assert_eq!(url, ["http://orders/items/17", "orders", "80"]);
    assert!(caller.took_ns() >= server.took_ns(), "{caller:?} {server:?}");
    assert_eq!(caller.span.status, None);

    world.deny("orders");
    client.ask(&request).await.unwrap();
    let (server, caller) = (span(&mut world.n2).await, span(&mut world.n1).await);
    assert_eq!([server.attribute("mesh.flags"), caller.attribute("error.type")], ["denied", "403"]);
    assert!(server.span.status.is_none(), "a denial is not a server error: {server:?}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sampled_trace_becomes_an_exemplar() {
    let world = World::new().await;
    let mut client = Client::open(world.to_orders).await;
    for (flags, want) in [("00", 0), ("01", 1)] {
        let request = format!(
            "GET / HTTP/1.1\r\nHost: orders\r\ntraceparent: 00-{TRACE}-b7ad6b7169203331-{flags}\r\n\r\n"
        );
        client.ask(&request).await.unwrap();
        for agent in [&world.n1, &world.n2] {
            let mut page = String::new();
            prometheus_client::encoding::text::encode(&mut page, &agent.registry).unwrap();
            let page = agent.handle.workers[0].recorder.metrics.exemplars().add_to(&page);
            let lines = page.lines().filter(|line| line.contains(TRACE));
            let all: Vec<&str> = lines.collect();
            assert_eq!(all.len(), want, "{all:?}");
            assert!(
                all.iter().all(|line| line.starts_with("mesh_request_duration_seconds_bucket{"))
            );
        }
    }
    world.stop().await;
}
