//! HTTP/2 and gRPC, end to end, with hyper as the client and the application.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, BodyStream, Empty, Full, StreamBody};
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use mesh_core::policy::Protocol;
use mesh_core::resource::{Retry, RetryOn};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::route_actions::apply_routes;
use super::world::*;

type Body = UnsyncBoxBody<Bytes, Infallible>;

/// `feed` (gRPC) and `pages` (HTTP/2) on n2, called by `web` on n1.
pub(super) struct Http2World {
    pub(super) world: World,
    pub(super) to_feed: std::net::SocketAddr,
    to_pages: std::net::SocketAddr,
    app: JoinSet<()>,
}

impl Http2World {
    pub(super) async fn new() -> Self {
        let world = World::new().await;
        let mut app = JoinSet::new();
        let address = h2_app(&mut app).await;
        let (to_feed, to_pages) = (free_port().await, free_port().await);
        for (name, protocol) in [("feed", Protocol::Grpc), ("pages", Protocol::Http2)] {
            world.n2.identities.put(&service(name), world.ca.svid(&world.ca.service_id(name)));
            swap(&world.n2, |next| {
                access(&world.ca, next, name, protocol, &["web"]);
                hosted(next, name, address, &[]);
            });
            swap(&world.n1, |next| {
                routes(&world.ca, next, name, protocol);
                endpoint(next, name, "n2", world.n2.handle.inbound());
            });
        }
        swap(&world.n1, |next| {
            let ports = [("feed", to_feed), ("pages", to_pages), ("orders", world.to_orders)];
            hosted(next, "web", "127.0.0.1:1".parse().unwrap(), &ports);
        });
        listening(to_feed).await;
        listening(to_pages).await;
        Self { world, to_feed, to_pages, app }
    }

    pub(super) async fn stop(mut self) {
        self.world.stop().await;
        self.app.shutdown().await;
    }
}

/// Starts an echo application. It returns the headers that it saw as `seen-*`, the body, and a
/// `grpc-status` trailer, which is UNAVAILABLE on `/broken`. It never responds on `/slow`, and its
/// first response on `/busy` is trailers-only.
pub(super) async fn h2_app(tasks: &mut JoinSet<()>) -> std::net::SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            connections.spawn(serve(stream));
        }
    });
    address
}

/// Serves one connection to the echo application.
pub(super) async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
    let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    drop(builder.serve_connection(TokioIo::new(stream), service_fn(echo)).await);
}

static WAS_BUSY: AtomicBool = AtomicBool::new(false);

async fn echo(request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
    let (parts, body) = request.into_parts();
    if parts.uri.path() == "/slow" {
        std::future::pending::<()>().await;
    }
    if parts.uri.path() == "/busy" && !WAS_BUSY.swap(true, Ordering::SeqCst) {
        let mut response = Response::new(Empty::new().boxed_unsync());
        response.headers_mut().insert("content-type", HeaderValue::from_static(GRPC));
        response.headers_mut().insert("grpc-status", HeaderValue::from_static("14"));
        return Ok(response);
    }
    let mut trailers = HeaderMap::new();
    let status = if parts.uri.path().ends_with("/broken") { "14" } else { "0" };
    trailers.insert("grpc-status", HeaderValue::from_static(status));
    let data = BodyStream::new(body)
        .filter_map(|frame| std::future::ready(frame.ok().filter(Frame::is_data).map(Ok)));
    let end = futures_util::stream::iter([Ok(Frame::trailers(trailers))]);
    let mut response = Response::new(BodyExt::boxed_unsync(StreamBody::new(data.chain(end))));
    if let Some(kind) = parts.headers.get("content-type") {
        response.headers_mut().insert("content-type", kind.clone());
    }
    let scheme = parts.uri.scheme_str().unwrap_or_default();
    response.headers_mut().insert("seen-scheme", HeaderValue::from_str(scheme).unwrap());
    for (name, seen) in [("te", "seen-te"), ("x-mesh-caller", "seen-caller")] {
        for value in parts.headers.get_all(name) {
            response.headers_mut().append(seen, value.clone());
        }
    }
    Ok(response)
}

pub(super) async fn client(to: std::net::SocketAddr, tasks: &mut JoinSet<()>) -> SendRequest<Body> {
    let stream = TcpStream::connect(to).await.unwrap();
    let (client, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    tasks.spawn(async move { drop(connection.await) });
    client
}

fn call(path: &str, kind: &str, body: Bytes) -> Request<Body> {
    let mut request = Request::new(Full::new(body).boxed_unsync());
    *request.method_mut() = http::Method::POST;
    *request.uri_mut() = format!("http://feed.mesh{path}").parse().unwrap();
    let headers = request.headers_mut();
    headers.insert("content-type", HeaderValue::from_str(kind).unwrap());
    headers.insert("te", HeaderValue::from_static("trailers"));
    headers.insert("x-mesh-caller", HeaderValue::from_static("forged"));
    request
}

/// Builds a gRPC request.
pub(super) fn grpc(path: &str, body: Bytes) -> Request<Body> {
    call(path, GRPC, body)
}

fn get(path: &str) -> Request<Body> {
    let mut request = Request::new(Empty::new().boxed_unsync());
    *request.uri_mut() = format!("http://any.mesh{path}").parse().unwrap();
    request
}

const GRPC: &str = "application/grpc";

fn header<'a>(response: &'a Response<Incoming>, name: &str) -> &'a str {
    response.headers().get(name).map_or("", |value| value.to_str().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_grpc_calls_pass_with_trailers() {
    let peers = Http2World::new().await;
    let mut tasks = JoinSet::new();
    let client = client(peers.to_feed, &mut tasks).await;
    let mut calls = JoinSet::new();
    for n in 0..64_usize {
        let mut client = client.clone();
        calls.spawn(async move {
            // Body sizes range from empty to larger than every flow-control window.
            let sent = Bytes::from(vec![u8::try_from(n).unwrap(); n * n * 64]);
            client.ready().await.unwrap();
            let answer = client.send_request(call("/a.B/C", GRPC, sent.clone())).await.unwrap();
            assert_eq!(answer.status(), StatusCode::OK, "call {n}");
            assert_eq!(header(&answer, "seen-te"), "trailers", "call {n}");
            assert!(header(&answer, "seen-caller").ends_with("/svc/web"), "call {n}");
            let body = answer.into_body().collect().await.unwrap();
            assert_eq!(body.trailers().unwrap()["grpc-status"], "0", "call {n}");
            assert!(body.to_bytes() == sent, "call {n}");
        });
    }
    while let Some(done) = calls.join_next().await {
        done.unwrap();
    }
    drop((client, tasks));
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_errors_reach_grpc_callers_as_statuses() {
    let peers = Http2World::new().await;
    let mut tasks = JoinSet::new();
    let mut feed = client(peers.to_feed, &mut tasks).await;
    let mut orders = client(peers.world.to_orders, &mut tasks).await;
    let mut slow = call("/slow", "application/grpc+proto", Bytes::new());
    slow.headers_mut().insert("grpc-timeout", HeaderValue::from_static("100m"));
    let late = feed.send_request(slow).await.unwrap();
    assert_eq!((late.status().as_u16(), header(&late, "grpc-status")), (200, "4"));
    assert_eq!(header(&late, "mesh-error"), "timeout");
    let other = orders.send_request(call("/", GRPC, Bytes::new())).await.unwrap();
    assert_eq!(header(&other, "grpc-status"), "12", "orders speaks HTTP/1.1: {other:?}");
    peers.world.deny("feed");
    let denied = feed.send_request(call("/a.B/C", GRPC, Bytes::new())).await.unwrap();
    assert_eq!((denied.status().as_u16(), header(&denied, "grpc-status")), (200, "7"));
    assert_eq!(header(&denied, "content-type"), GRPC);
    assert!(header(&denied, "grpc-message").starts_with("mesh: denied by default"), "{denied:?}");
    assert!(denied.into_body().collect().await.unwrap().to_bytes().is_empty());
    swap(&peers.world.n1, |next| {
        std::sync::Arc::make_mut(next.endpoints.get_mut(&service("feed")).unwrap())
            .endpoints
            .clear();
    });
    let gone = feed.send_request(call("/a.B/C", GRPC, Bytes::new())).await.unwrap();
    assert_eq!(header(&gone, "grpc-status"), "14", "{gone:?}");
    drop((feed, orders, tasks));
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn injected_abort_uses_configured_grpc_status() {
    let peers = Http2World::new().await;
    let mut tasks = JoinSet::new();
    let mut feed = client(peers.to_feed, &mut tasks).await;
    for (abort, want) in [("{}", "14"), ("{ status = 500, grpc = 8 }", "8")] {
        apply_routes(&peers.world, &format!("[service.feed]\nfault = {{ abort = {abort} }}"));
        let failed = feed.send_request(call("/a.B/C", GRPC, Bytes::new())).await.unwrap();
        assert_eq!((failed.status().as_u16(), header(&failed, "grpc-status")), (200, want));
        assert_eq!(header(&failed, "mesh-error"), "fault");
    }
}

#[tokio::test]
async fn trailers_only_response_is_retried_by_grpc_status() {
    let peers = Http2World::new().await;
    swap(&peers.world.n1, |next| {
        let routes = std::sync::Arc::make_mut(next.routes.get_mut(&service("feed")).unwrap());
        let on = BTreeSet::from([RetryOn::Connect, RetryOn::Grpc(14)]);
        let retry = Retry { on, unsafe_methods: true, ..Retry::default() };
        routes.resilience.retry = Some(Box::new(retry));
    });
    let mut tasks = JoinSet::new();
    let mut feed = client(peers.to_feed, &mut tasks).await;
    let sent = Bytes::from_static(b"some message");
    let answer = feed.send_request(call("/busy", GRPC, sent.clone())).await.unwrap();
    let body = answer.into_body().collect().await.unwrap();
    assert!(WAS_BUSY.load(Ordering::SeqCst));
    assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
    assert_eq!(body.to_bytes(), sent);
    drop((feed, tasks));
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn services_accept_http1_and_http2_clients() {
    let peers = Http2World::new().await;
    let mut tasks = JoinSet::new();
    // An HTTP/2 client and an HTTP/1.1 application.
    let mut orders = client(peers.world.to_orders, &mut tasks).await;
    let answer = orders.send_request(get("/a/../b")).await.unwrap();
    assert_eq!(answer.status(), StatusCode::OK);
    let seen = answer.into_body().collect().await.unwrap().to_bytes();
    assert!(seen.starts_with(b"orders\nGET /a/../b HTTP/1.1"), "{seen:?}");
    // An HTTP/1.1 client and an HTTP/2 application.
    let mut plain = Client::open(peers.to_pages).await;
    let (head, _) = plain.get("/x").await.unwrap();
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    assert!(head.contains("/svc/web"), "{head}");
    // A plain HTTP/1.1 request to a gRPC service is rejected.
    let mut feed = Client::open(peers.to_feed).await;
    let (head, _) = feed.get("/x").await.unwrap();
    assert!(head.starts_with("HTTP/1.1 502") && head.contains("mesh-error: protocol"), "{head}");
    drop((orders, plain, feed, tasks));
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_that_connects_before_its_certificate_is_told_to_reconnect() {
    let (peers, mut tasks, web) = (Http2World::new().await, JoinSet::new(), service("web"));
    let World { n1, ca, .. } = &peers.world;
    n1.identities.remove(&web);
    let mut early = client(peers.to_feed, &mut tasks).await;
    let refused = early.send_request(call("/a.B/C", GRPC, Bytes::new())).await.unwrap();
    assert_eq!(header(&refused, "mesh-error"), "no_identity");
    drop(refused);
    n1.identities.put(&web, ca.svid(&ca.service_id("web")));
    until("the connection has ended", || early.is_closed()).await;
    let mut again = client(peers.to_feed, &mut tasks).await;
    let served = again.send_request(call("/a.B/C", GRPC, Bytes::new())).await.unwrap();
    assert!(!served.headers().contains_key("mesh-error"), "{served:?}");
    drop((served, again, tasks));
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_closes_http2_connections_after_their_requests() {
    let peers = Http2World::new().await;
    let mut tasks = JoinSet::new();
    let mut pages = client(peers.to_pages, &mut tasks).await;
    let (mut sender, body) = http_body_util::channel::Channel::<Bytes, Infallible>::new(1);
    let mut request = call("/x", "text/plain", Bytes::new()).map(|_| body.boxed_unsync());
    request.headers_mut().remove("te");
    let answer = pages.send_request(request).await.unwrap();
    let world = peers.world;
    world.n1.shutdown.cancel();
    let stopping = tokio::spawn(world.n1.handle.stopped());
    tokio::time::sleep(Duration::from_millis(200)).await;
    sender.send_data(Bytes::from_static(b"late")).await.unwrap();
    drop(sender);
    let body = answer.into_body().collect().await.unwrap();
    assert_eq!(body.to_bytes(), "late", "the request in flight completes");
    drop(pages);
    // The full drain timeout is 2 s.
    let stopped = tokio::time::timeout(Duration::from_millis(1_600), stopping).await;
    stopped.expect("the drain ends early").unwrap();
    world.n2.shutdown.cancel();
    world.n2.handle.stopped().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http2_and_grpc_spans_have_parents() {
    let mut peers = Http2World::new().await;
    let mut tasks = JoinSet::new();
    let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let calls = [
        (peers.to_feed, call("/a.B/C", GRPC, Bytes::new()), "a.B/C"),
        (peers.to_pages, get("/pages/3"), "GET /pages/*"),
    ];
    for (to, mut request, name) in calls {
        request.headers_mut().insert("traceparent", HeaderValue::from_static(parent));
        let answer = client(to, &mut tasks).await.send_request(request).await.unwrap();
        answer.into_body().collect().await.unwrap();
        let (server, caller) = (span(&mut peers.world.n2).await, span(&mut peers.world.n1).await);
        assert_eq!(server.span.parent_span_id, caller.span.span_id, "{name}");
        for read in [server, caller] {
            assert_eq!((&*read.span.name, &read.span.status), (name, &None));
            assert_eq!(
                read.attribute("rpc.response.status_code") == "OK",
                name == "a.B/C",
                "{read:?}"
            );
        }
    }
    drop(tasks);
    peers.stop().await;
}
