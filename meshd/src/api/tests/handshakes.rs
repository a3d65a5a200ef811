//! Tests that send invalid TLS handshakes to the API port over real sockets. Each connection must
//! be closed in time, with at most a TLS alert.

use std::time::Duration;

use mesh_net::client::ReadOptions;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::world::TestServer;

/// The promised time limit, and the extra time allowed on a busy machine.
const WITHIN: Duration = Duration::from_secs(5);
const GRACE: Duration = Duration::from_secs(5);

/// Sends `bytes`, and returns everything received until the connection closes and how long that
/// took.
async fn send_raw(address: &str, bytes: &[u8]) -> (Vec<u8>, Duration) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let began = Instant::now();
    // The server may close the connection before everything is sent.
    let _sent = stream.write_all(bytes).await;
    let mut said = Vec::new();
    let read = timeout(WITHIN + GRACE, stream.read_to_end(&mut said)).await;
    // A reset also counts as closed.
    let _ended = read.expect("it is still open");
    (said, began.elapsed())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_handshakes_are_closed_in_time() {
    let world = TestServer::new().await;
    let hello_of_tls12 = [
        &[22, 3, 1, 0, 47, 1, 0, 0, 43, 3, 3][..],
        &[7; 32],
        &[0, 0, 4, 0xc0, 0x2f, 0, 0x9c, 1, 0],
    ];
    let cases: [(&str, Vec<u8>, bool); 8] = [
        ("plain HTTP", b"GET /v1/status HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(), true),
        ("plain HTTP/2", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), true),
        ("SSL 2", [0x80, 28, 1, 3, 0, 0, 3, 0, 0, 0, 16].repeat(3), true),
        ("garbage", b"\x16\x03\x01\x00\x04garbage".to_vec(), false),
        ("TLS 1.2", hello_of_tls12.concat(), true),
        ("silence", Vec::new(), false),
        ("half a record", vec![22, 3, 1, 0, 200, 1], false),
        ("a hello of 16 MiB", vec![22, 3, 1, 0, 4, 1, 0xff, 0xff, 0xff], false),
    ];
    for (name, bytes, is_told) in cases {
        let (said, took) = send_raw(&world.address, &bytes).await;
        assert!(took < WITHIN + GRACE, "{name}: {took:?}");
        let is_alert = matches!(said[..], [21, 3, _, 0, 2, 2, _]);
        assert!(is_alert || (said.is_empty() && !is_told), "{name}: {said:?}");
    }
    assert!(
        world.admin.bundle(ReadOptions::default()).await.is_ok(),
        "valid clients are still served"
    );
    world.stop().await;
}
