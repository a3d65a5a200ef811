//! CONNECT tunnels, which only lead to TCP services of the mesh, and only for callers that their
//! rules allow.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::policy::{Circuit, Fallback, Protocol, Source};
use mesh_telemetry::access_log::testing::CapturedLine;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::paths::take_lines;
use super::rate_limits::{add_limit, limit};
use super::route_actions::apply_routes;
use super::world::*;
use crate::config::LocalCallers;

/// Creates a mesh whose node may call the TCP services `db` on n2 and `near` on n1. Also returns
/// the address of the Host-routed listener.
async fn world() -> (World, SocketAddr) {
    let world = World::with(LocalCallers::Node).await;
    host_on_n1(&world, "near");
    allow(&world, true);
    let http = world.n1.handle.http().unwrap();
    (world, http)
}

/// Adds the TCP service `name` to n1.
fn host_on_n1(world: &World, name: &str) {
    world.n1.identities.put(&service(name), world.ca.svid(&world.ca.service_id(name)));
    swap(&world.n1, |next| {
        routes(&world.ca, next, name, Protocol::Tcp);
        endpoint(next, name, "n1", world.n1.handle.inbound());
        access(&world.ca, next, name, Protocol::Tcp, &[]);
        hosted(next, name, world.db_app, &[]);
    });
}

/// Allows all callers of both services, or none.
fn allow(world: &World, allowed: bool) {
    for (agent, name) in [(&world.n2, "db"), (&world.n1, "near")] {
        swap(agent, |next| {
            let of = Arc::make_mut(next.access.get_mut(&service(name)).unwrap());
            of.rules[0].from = if allowed { vec![Source::Any] } else { Vec::new() };
        });
    }
}

/// Sends `bytes`, and returns the response head and the connection.
async fn send_connect(to: SocketAddr, bytes: &[u8]) -> (String, TcpStream) {
    let mut stream = TcpStream::connect(to).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    let mut head = Vec::new();
    let reading = async {
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
    };
    timeout(Duration::from_secs(10), reading).await.expect("timed out waiting for the response");
    (String::from_utf8(head).unwrap(), stream)
}

async fn read_rest(mut stream: TcpStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    let reading = timeout(Duration::from_secs(10), stream.read_to_end(&mut bytes));
    drop(reading.await.expect("timed out waiting for the close"));
    bytes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_tunnels_to_tcp_service_with_half_close() {
    let (world, http) = world().await;
    for request in [
        "CONNECT db.mesh:5432 HTTP/1.1\r\nHost: db.mesh:5432\r\n\r\n",
        "CONNECT DB:1 HTTP/1.1\r\nHost: db:1\r\nProxy-Connection: Keep-Alive\r\n\r\n",
        "CONNECT db:5432 HTTP/1.0\r\n\r\n",
        "CONNECT near.mesh:5432 HTTP/1.1\r\nHost: near.mesh:5432\r\n\r\n",
    ] {
        let (head, mut stream) = send_connect(http, request.as_bytes()).await;
        assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{request:?}: {head}");
        assert!(!head.contains("content-length") && !head.contains("transfer"), "{head}");
        stream.write_all(b"GET /x HTTP/1.1\r\n\r\n").await.unwrap();
        stream.shutdown().await.unwrap();
        assert_eq!(read_rest(stream).await, b"hello\nGET /x HTTP/1.1\r\n\r\n", "{request:?}");
    }
    // Bytes that arrive with the request already belong to the tunnel.
    let (_, stream) = send_connect(http, b"CONNECT db:1 HTTP/1.1\r\nHost: db:1\r\n\r\nearly").await;
    let mut all = [0; 11];
    let mut stream = stream;
    timeout(Duration::from_secs(10), stream.read_exact(&mut all)).await.unwrap().unwrap();
    assert_eq!(&all, b"hello\nearly");
    // A policy change closes the tunnel.
    allow(&world, false);
    assert_eq!(read_rest(stream).await, b"");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_is_authorized_by_callee_and_denied_by_default() {
    let (world, http) = world().await;
    allow(&world, false);
    for name in ["db", "near"] {
        // The gRPC content type must not turn the error into a 200, which would mean that the
        // tunnel is open.
        let grpc = "Content-Type: application/grpc\r\n";
        let request = format!("CONNECT {name}:1 HTTP/1.1\r\nHost: {name}:1\r\n{grpc}\r\n");
        let (head, stream) = send_connect(http, request.as_bytes()).await;
        assert!(head.starts_with("HTTP/1.1 403") && head.contains("mesh-error: denied"), "{head}");
        drop(stream);
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rate_limited_connect_does_not_open_the_circuit() {
    let (world, http) = world().await;
    let connect =
        async || send_connect(http, b"CONNECT db:1 HTTP/1.1\r\nHost: db:1\r\n\r\n").await.0;
    swap(&world.n1, |next| {
        let circuit = Circuit { open_percent: 1, open_calls: 1, ..Circuit::default() };
        let routes = Arc::make_mut(next.routes.get_mut(&service("db")).unwrap());
        routes.resilience.circuit = Some(Box::new(circuit));
    });
    add_limit(&world, limit("db", 1, &[]));
    connect().await;
    for _ in 0..10 {
        let head = connect().await;
        assert!(head.starts_with("HTTP/1.1 429") && head.contains("mesh-error: limited"), "{head}");
    }
    apply_routes(&world, "[service.db]\nfault = { abort = {} }");
    let head = connect().await;
    assert!(head.starts_with("HTTP/1.1 503") && head.contains("mesh-error: fault"), "{head}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_fallback_is_logged_under_the_fallback_service() {
    let (world, http) = world().await;
    host_on_n1(&world, "near-spare");
    swap(&world.n1, |next| {
        let of = Arc::make_mut(next.access.get_mut(&service("near-spare")).unwrap());
        of.rules[0].from = vec![Source::Any];
        let fallback = Some(Fallback::Service(service("near-spare")));
        let routes = Arc::make_mut(next.routes.get_mut(&service("db")).unwrap());
        let circuit = Circuit { fallback, ..Circuit::default() };
        routes.resilience.circuit = Some(Box::new(circuit));
        Arc::make_mut(next.endpoints.get_mut(&service("db")).unwrap()).endpoints.clear();
    });
    let (head, stream) = send_connect(http, b"CONNECT db:1 HTTP/1.1\r\nHost: db:1\r\n\r\n").await;
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    drop(stream);
    let is_told = |line: &CapturedLine| line.get("marks").is_some_and(|marks| marks == "fallback");
    until("its line", || take_lines("dst", "near-spare").iter().any(is_told)).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_to_anything_else_is_rejected() {
    let (world, http) = world().await;
    // An address that accepts connections but is not a service.
    let outside = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = outside.local_addr().unwrap().port();
    let connect = |target: &str, host: &str, more: &str| {
        // The bytes that follow must not be parsed as another request.
        format!(
            "CONNECT {target} HTTP/1.1\r\n{host}{more}\r\nGET / HTTP/1.1\r\nHost: orders\r\n\r\n"
        )
    };
    let same = |target: &str| connect(target, &format!("Host: {target}\r\n"), "");
    let cases = [
        (same(&format!("127.0.0.1:{port}")), 404),
        (same(&format!("[::1]:{port}")), 404),
        (same("example.org:443"), 404),
        (same("db.mesh.example.org:443"), 404),
        // An HTTP service must be called with HTTP.
        (same("orders:80"), 502),
        (same("db"), 400),
        (same("db:0"), 400),
        (same("db:99999"), 400),
        (same("db:x"), 400),
        (same("u@db:1"), 400),
        (connect("/", "Host: db:1\r\n", ""), 400),
        (connect("http://db:1/", "Host: db:1\r\n", ""), 400),
        // Only the target counts.
        (connect("example.org:443", "", ""), 404),
        (connect("example.org:443", "Host: db:1\r\n", ""), 404),
        (connect("db:1", "Host: db:1\r\n", "Content-Length: 0\r\n"), 400),
        (connect("db:1", "Host: db:1\r\n", "Transfer-Encoding: chunked\r\n"), 400),
    ];
    for (request, want) in cases {
        let (head, stream) = send_connect(http, request.as_bytes()).await;
        assert!(head.starts_with(&format!("HTTP/1.1 {want} ")), "{request:?}: {head}");
        assert!(head.contains("connection: close"), "{request:?}: {head}");
        let body = String::from_utf8(read_rest(stream).await).unwrap();
        assert!(!body.contains("HTTP/1.1 "), "expected only one response to {request:?}: {body}");
    }
    // An explicit port only leads to its own service.
    let request = "CONNECT db:1 HTTP/1.1\r\nHost: db:1\r\n\r\n";
    let (head, _) = send_connect(world.to_orders, request.as_bytes()).await;
    assert!(head.starts_with("HTTP/1.1 400"), "{head}");
    let accepted = timeout(Duration::from_millis(100), outside.accept()).await;
    assert!(accepted.is_err(), "an address outside the mesh was dialed");
    world.stop().await;
}
