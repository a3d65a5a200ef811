//! A service's protocol is declared, never guessed. Every byte reaches a TCP service unchanged, and
//! nothing but HTTP reaches an HTTP service. Only the HTTP version is detected from the first
//! bytes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::policy::Protocol;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::recorder::Recorder;
use super::world::{World, hosted, service, swap};

/// First bytes that look like a protocol, or like the start of one.
const FIRST: [&[u8]; 7] = [
    b"P",
    b"PRI *",
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    b"GET / HTTP/1.1\r\nHost: db\r\n\r\n",
    b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    b"\r\n",
    b"\0",
];

async fn read(stream: &mut TcpStream, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    let reading = timeout(Duration::from_secs(10), stream.read_exact(&mut bytes));
    reading.await.expect("timed out waiting for data").expect("bytes");
    bytes
}

/// Reads until the connection closes.
async fn read_rest(stream: &mut TcpStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    let reading = timeout(Duration::from_secs(10), stream.read_to_end(&mut bytes));
    drop(reading.await.expect("timed out waiting for the close"));
    bytes
}

/// Asserts that the application's greeting arrives first, and that whatever is sent is echoed
/// without waiting for more.
async fn assert_opaque(port: SocketAddr) {
    for first in FIRST {
        let mut stream = TcpStream::connect(port).await.unwrap();
        assert_eq!(read(&mut stream, 6).await, b"hello\n", "without a byte from the client");
        stream.write_all(first).await.unwrap();
        assert_eq!(read(&mut stream, first.len()).await, first);
        stream.shutdown().await.unwrap();
        assert_eq!(read_rest(&mut stream).await, b"", "and nothing else");
    }
    // The same, but sent before the greeting has been read.
    for first in FIRST {
        let mut stream = TcpStream::connect(port).await.unwrap();
        stream.write_all(first).await.unwrap();
        stream.shutdown().await.unwrap();
        assert_eq!(read_rest(&mut stream).await, [b"hello\n", first].concat());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tcp_is_opaque_whether_declared_or_not() {
    let world = World::new().await;
    assert_opaque(world.to_db).await;
    swap(&world.n1, |next| {
        Arc::make_mut(next.routes.get_mut(&service("db")).unwrap()).protocol = None;
    });
    swap(&world.n2, |next| {
        Arc::make_mut(next.access.get_mut(&service("db")).unwrap()).protocol = None;
    });
    assert_opaque(world.to_db).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_service_never_falls_back_to_tcp() {
    let world = World::new().await;
    let app = Recorder::start().await;
    swap(&world.n2, |next| hosted(next, "orders", app.address, &[]));
    let open = async || TcpStream::connect(world.to_orders).await.unwrap();
    // Empty or incomplete input gets no response.
    for first in [&b""[..], b"P", b"PRI *", b"PRI * HTTP/2.0\r", b"G", b"GET / HT"] {
        let mut stream = open().await;
        stream.write_all(first).await.unwrap();
        stream.shutdown().await.unwrap();
        assert_eq!(read_rest(&mut stream).await, b"", "{first:?}");
    }
    // Input that is not HTTP.
    for first in [FIRST[4], b"\0\n", b"SSH-2.0-x\r\n\r\n", b"PRI * HTTP/1.1\r\nHost: a\r\n\r\n"] {
        let mut stream = open().await;
        stream.write_all(first).await.unwrap();
        stream.write_all(b"\r\n\r\n").await.unwrap();
        let answer = read_rest(&mut stream).await;
        assert!(answer.starts_with(b"HTTP/1.1 400"), "{first:?}: {answer:?}");
    }
    // A PostgreSQL client waits for a reply to its first bytes.
    let mut stream = open().await;
    stream.write_all(&[0, 0, 0, 8, 4, 210, 22, 47]).await.unwrap();
    assert_eq!(read(&mut stream, 12).await, b"HTTP/1.1 400");
    assert_eq!(app.take(), [], "of all this the application saw nothing");
    // A request whose remainder arrives late.
    let mut stream = open().await;
    for part in ["P", "UT / HTTP/1.1\r\n", "Host: orders\r\n\r\n"] {
        stream.write_all(part.as_bytes()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(read(&mut stream, 12).await.starts_with(b"HTTP/1.1 200"));
    assert_eq!(app.take().len(), 1);
    let mut stream = open().await;
    for part in ["PRI *", " HTTP/2.0\r\n\r", "\nSM\r\n\r\n", "\0\0\0\u{4}\0\0\0\0\0"] {
        stream.write_all(part.as_bytes()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(read(&mut stream, 9).await[3], 4, "SETTINGS: it speaks HTTP/2");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tcp_callee_rejects_http_from_callers_agent() {
    let world = World::new().await;
    // In the middle of a change, the caller's agent sees HTTP while the callee's still sees TCP.
    swap(&world.n1, |next| {
        let of = Arc::make_mut(next.routes.get_mut(&service("db")).unwrap());
        of.protocol = Some(Protocol::Http);
    });
    let mut stream = TcpStream::connect(world.to_db).await.unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\nHost: db\r\nConnection: close\r\n\r\n").await.unwrap();
    let answer = String::from_utf8(read_rest(&mut stream).await).unwrap();
    assert!(
        answer.starts_with("HTTP/1.1 502") && answer.contains("mesh-error: protocol"),
        "{answer}"
    );
    world.stop().await;
}
