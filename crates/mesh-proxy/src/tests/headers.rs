//! Header size limits, which are the same between hosts and within one, and for requests and
//! responses.

use std::net::SocketAddr;

use mesh_http::HEAD_BYTES_MAX;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::world::{Client, World, hosted, swap};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_header_limit_is_the_same_remote_and_local() {
    let world = World::new().await;
    // Test one long field and the maximum number of fields, because the link's overhead differs.
    let one = |len: usize| {
        let rest = "GET /a HTTP/1.1\r\nHost: orders\r\nX: \r\n\r\n".len();
        format!("GET /a HTTP/1.1\r\nHost: orders\r\nX: {}\r\n\r\n", "x".repeat(len - rest))
    };
    let many = |len: usize| {
        let fields: String = (10..100).map(|n| format!("X{n}: 1\r\n")).collect();
        one(len - fields.len()).replace("Host", &format!("{fields}Host"))
    };
    for port in [world.to_orders, world.to_local] {
        for head in [one(HEAD_BYTES_MAX), many(HEAD_BYTES_MAX)] {
            assert_eq!(head.len(), HEAD_BYTES_MAX);
            let (head, _) = Client::open(port).await.ask(&head).await.unwrap();
            assert!(head.starts_with("HTTP/1.1 200 "), "{port}: {head}");
        }
        for head in [one(HEAD_BYTES_MAX + 1), one(80_000), many(HEAD_BYTES_MAX + 1)] {
            let (head, body) = Client::open(port).await.ask(&head).await.unwrap();
            assert!(head.starts_with("HTTP/1.1 431 "), "{port}: {head}");
            assert!(body.contains("max_header_size"), "{port}: {body}");
        }
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn response_header_limit_is_the_same_remote_and_local() {
    let world = World::new().await;
    let mut apps = JoinSet::new();
    for (len, status) in [(HEAD_BYTES_MAX, 200), (HEAD_BYTES_MAX + 1, 502), (80_000, 502)] {
        let app = app_with_header_size(&mut apps, len).await;
        swap(&world.n2, |next| hosted(next, "orders", app, &[]));
        swap(&world.n1, |next| hosted(next, "local", app, &[]));
        for port in [world.to_orders, world.to_local] {
            let (head, _) = Client::open(port).await.get("/a").await.unwrap();
            assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{port}: {len}: {head}");
        }
    }
    world.stop().await;
}

/// Starts an application whose responses have `len` bytes of headers.
async fn app_with_header_size(apps: &mut JoinSet<()>, len: usize) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let rest = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\nX: \r\n\r\n".len();
    let answer =
        format!("HTTP/1.1 200 OK\r\nContent-Length: 0\r\nX: {}\r\n\r\n", "x".repeat(len - rest));
    apps.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let answer = answer.clone();
            connections.spawn(async move {
                // Each of these requests fits into one read.
                let mut space = [0; 4096];
                while let Ok(1..) = stream.read(&mut space).await {
                    if stream.write_all(answer.as_bytes()).await.is_err() {
                        break;
                    }
                }
            });
        }
    });
    address
}
