//! Upgraded connections, through two agents and within one host: what is relayed, what does not
//! count as an upgrade, and what ends a long-lived one.

mod app;
mod bytes;
mod long_lived;

use std::net::SocketAddr;
use std::time::Duration;

use app::{Apps, HEAD_END};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::external::make_external;
use super::world::World;

/// The headers of a WebSocket upgrade request.
const UPGRADE_HEADERS: &str = "Host: orders\r\nConnection: keep-alive, Upgrade\r\nUpgrade: WebSocket\r\n\
                   Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";

fn upgrade_request(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\n{UPGRADE_HEADERS}")
}

/// A caller's connection.
struct Caller(TcpStream);

impl Caller {
    async fn open(port: SocketAddr) -> Self {
        let stream = TcpStream::connect(port).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Self(stream)
    }

    /// Opens a connection and upgrades it on `path`.
    async fn upgraded(port: SocketAddr, path: &str) -> Self {
        let mut caller = Self::open(port).await;
        caller.send(upgrade_request(path)).await;
        let head = caller.head().await;
        assert!(head.starts_with("HTTP/1.1 101 "), "{path}: {head}");
        caller
    }

    async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        within(self.0.write_all(bytes.as_ref())).await.unwrap();
    }

    /// Reads the next head, up to its blank line and no further.
    async fn head(&mut self) -> String {
        let mut seen = Vec::new();
        while !seen.ends_with(HEAD_END) {
            seen.push(within(self.0.read_u8()).await.unwrap());
        }
        String::from_utf8(seen).unwrap()
    }

    async fn exactly(&mut self, len: usize) -> String {
        let mut seen = vec![0; len];
        within(self.0.read_exact(&mut seen)).await.unwrap();
        String::from_utf8(seen).unwrap()
    }

    /// Reads the next response. A chunked body is returned with its framing.
    async fn response(&mut self) -> (String, String) {
        let head = self.head().await;
        if head.contains("transfer-encoding: chunked") {
            let mut body = self.head().await;
            while !body.ends_with("0\r\n\r\n") {
                body += &self.head().await;
            }
            return (head, body);
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let body = self.exactly(length.map_or(0, |length| length.parse().unwrap())).await;
        (head, body)
    }

    async fn echoes(&mut self, text: &str) {
        self.send(text).await;
        assert_eq!(self.exactly(text.len()).await, text);
    }

    /// Reads until an orderly close, or returns the error that ended the connection.
    async fn rest(&mut self) -> std::io::Result<Vec<u8>> {
        let mut seen = Vec::new();
        within(self.0.read_to_end(&mut seen)).await.map(|_| seen)
    }
}

async fn within<T>(what: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(10), what).await.expect("in time")
}

/// Returns the two ports that lead to an application: over a link, and within the host.
fn remote_and_local_ports(world: &World) -> [SocketAddr; 2] {
    [world.to_orders, world.to_local]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_websocket_passes_and_no_early_byte_is_lost_or_parsed() {
    let (world, apps) = Apps::start_with_world().await;
    for port in remote_and_local_ports(&world) {
        let mut caller = Caller::open(port).await;
        // The bytes that follow the head in the same packet look like a request, but are not one.
        let early = "GET /smuggled HTTP/1.1\r\nHost: orders\r\n\r\n";
        caller
            .send(
                upgrade_request("/early/./x?q=1").replace("Key:", "Key: k\r\nX-Mesh-Caller:")
                    + early,
            )
            .await;
        let head = caller.head().await;
        let want = "HTTP/1.1 101 Switching Protocols\r\nsec-websocket-accept: s3pPLMBiTxaQ9k\r\n\
                    connection: upgrade\r\nupgrade: websocket\r\n";
        let mut lines: Vec<&str> = head.trim_end().split("\r\n").collect();
        let mut wanted: Vec<&str> = want.trim_end().split("\r\n").collect();
        lines.sort_unstable();
        wanted.sort_unstable();
        assert_eq!(lines, wanted);
        // The application's first bytes arrived in the same packet as its head.
        assert_eq!(caller.exactly(5).await, "HTTP/");
        assert_eq!(caller.exactly(early.len()).await, early);
        caller.echoes("and on").await;
        let (_, asked) = apps.take().pop().unwrap();
        assert!(asked.starts_with("GET /early/./x?q=1 HTTP/1.1\r\n"), "{asked}");
        let has = |line: &str| asked.lines().filter(|found| *found == line).count() == 1;
        assert!(has("upgrade: WebSocket") && has("connection: Upgrade"), "{asked}");
        assert!(has("x-mesh-caller: spiffe://test.mesh/ns/default/dc/dc1/svc/web"), "{asked}");
        assert!(has("sec-websocket-key: k") && !asked.contains("keep-alive"), "{asked}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn declined_upgrade_is_a_normal_response_and_http_continues() {
    let (world, apps) = Apps::start_with_world().await;
    for port in remote_and_local_ports(&world) {
        let mut caller = Caller::open(port).await;
        for (path, status, body) in
            [("/401", "401", "who?"), ("/426", "426", "13"), ("/200", "200", "hello, plain")]
        {
            // A second request is pipelined before the client knows that the upgrade was declined.
            caller
                .send(upgrade_request(path) + "GET /plain HTTP/1.1\r\nHost: orders\r\n\r\n")
                .await;
            let (head, found) = caller.response().await;
            assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{head}");
            assert!(!head.contains("connection: "), "{head}");
            assert_eq!(found, body);
            let (head, found) = caller.response().await;
            assert!(head.starts_with("HTTP/1.1 200 ") && found == "plain", "{head} {found}");
        }
        let seen = apps.take();
        let paths: Vec<&str> =
            seen.iter().map(|(_, head)| head.split(' ').nth(1).unwrap()).collect();
        assert_eq!(paths, ["/401", "/plain", "/426", "/plain", "/200", "/plain"]);
        let first = seen[0].0;
        assert!(seen.iter().all(|(number, _)| *number == first), "one connection served them all");
        let plain = seen.iter().filter(|(_, head)| head.contains(" /plain "));
        assert!(plain.into_iter().all(|(_, head)| !head.contains("upgrade")), "{seen:?}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_101_response_becomes_502() {
    let (world, apps) = Apps::start_with_world().await;
    let other = ["/101/h2c", "/101/both", "/101/none", "/101/close", "/101/old"];
    for port in remote_and_local_ports(&world) {
        let mut caller = Caller::open(port).await;
        let unasked = "GET /echo HTTP/1.1\r\nHost: orders\r\n\r\n".to_owned();
        let requests = other.iter().map(|path| upgrade_request(path)).chain([unasked]);
        for request in requests {
            caller.send(&request).await;
            let (head, body) = caller.response().await;
            assert!(
                head.starts_with("HTTP/1.1 502 ") && body.contains("mesh: "),
                "{request}{head}"
            );
        }
        // No connection that carried such a response is reused.
        let mut numbers: Vec<usize> = apps.take().into_iter().map(|(number, _)| number).collect();
        numbers.dedup();
        assert_eq!(numbers.len(), other.len() + 1);
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_websocket_upgrade_requests_are_plain_http() {
    let (world, apps) = Apps::start_with_world().await;
    let cases = [
        "GET /plain HTTP/1.1\r\nHost: orders\r\nConnection: Upgrade, HTTP2-Settings\r\n\
         Upgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n\r\n",
        "GET /plain HTTP/1.1\r\nHost: orders\r\nConnection: Upgrade\r\nUpgrade: TLS/1.0\r\n\r\n",
        "GET /plain HTTP/1.1\r\nHost: orders\r\nUpgrade: websocket\r\n\r\n",
        "GET /plain HTTP/1.1\r\nHost: orders\r\nConnection: Upgrade\r\n\r\n",
        "GET /plain HTTP/1.0\r\nHost: orders\r\nConnection: Upgrade, keep-alive\r\n\
         Upgrade: websocket\r\n\r\n",
        "HEAD /plain HTTP/1.1\r\nHost: orders\r\nConnection: Upgrade\r\n\
         Upgrade: websocket\r\n\r\n",
        "POST /plain HTTP/1.1\r\nHost: orders\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\
         Content-Length: 2\r\n\r\nhi",
    ];
    for port in remote_and_local_ports(&world) {
        let mut caller = Caller::open(port).await;
        for request in cases {
            caller.send(request).await;
            let head = caller.head().await;
            assert!(head.starts_with("HTTP/1.1 200 "), "{request}{head}");
            if !request.starts_with("HEAD") {
                assert_eq!(caller.exactly(5).await, "plain", "{request}");
            }
            let (_, asked) = apps.take().pop().unwrap();
            assert!(!asked.contains("pgrade") && !asked.contains("http2"), "{request}{asked}");
        }
        for framing in ["Content-Length: 2", "Transfer-Encoding: chunked"] {
            let mut caller = Caller::open(port).await;
            caller
                .send(upgrade_request("/echo").replace("Sec-", &format!("{framing}\r\nSec-")))
                .await;
            let (head, body) = caller.response().await;
            assert!(
                head.starts_with("HTTP/1.1 400 ") && body.contains("body"),
                "{framing}: {head}"
            );
        }
        let mut caller = Caller::open(port).await;
        caller.send(upgrade_request("/echo").replace("Sec-", "Upgrade: h2c\r\nSec-")).await;
        assert!(caller.response().await.0.starts_with("HTTP/1.1 400 "));
        // `Content-Length: 0` counts as no body.
        let mut caller = Caller::open(port).await;
        caller.send(upgrade_request("/echo").replace("Sec-", "Content-Length: 0\r\nSec-")).await;
        assert!(caller.head().await.starts_with("HTTP/1.1 101 "));
        assert_eq!(apps.take().len(), 1, "the application saw none of the rejected requests");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_websocket_gets_403() {
    let (world, apps) = Apps::start_with_world().await;
    let mut caller = Caller::open(world.batch_to_orders).await;
    caller.send(upgrade_request("/echo")).await;
    let (head, body) = caller.response().await;
    assert!(head.starts_with("HTTP/1.1 403 ") && head.contains("mesh-rule: default"), "{head}");
    assert!(body.contains("denied by default"), "{body}");
    assert_eq!(apps.take(), []);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn websocket_to_external_service_is_relayed() {
    let (world, apps) = Apps::start_with_world().await;
    let app = world.n2.live.load().hosted["orders-1"].address;
    make_external(&world, "orders", &[app], None);
    apps.take();
    let mut caller = Caller::upgraded(world.to_orders, "/echo").await;
    caller.echoes("there and back").await;
    let (_, head) = apps.take().remove(0);
    assert!(head.contains("upgrade: WebSocket") && !head.contains("mesh"), "{head}");
    drop(caller);
    world.stop().await;
}
