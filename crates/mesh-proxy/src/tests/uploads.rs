//! Request bodies: a malformed one is recorded once, and an early response does not cut an upload
//! short.

use std::net::SocketAddr;
use std::time::Duration;

use prometheus_client::registry::Registry;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::world::{Client, Setup, World, hosted};

/// Makes `app` the application of the services `orders` and `local`.
fn use_app(world: &World, app: SocketAddr) {
    for (agent, name) in [(&world.n2, "orders"), (&world.n1, "local")] {
        let mut next = (*agent.live.load()).clone();
        next.revision.index += 1;
        hosted(&mut next, name, app, &[]);
        assert!(agent.live.publish(next));
    }
}

/// Returns the statuses that the callers' agent recorded, with their counts.
fn outbound_statuses(registry: &Registry) -> Vec<(String, u64)> {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, registry).unwrap();
    let lines = text.lines().filter(|line| {
        // Input that never became a request is counted as a connection.
        let counts = ["mesh_requests_total{", "mesh_connections_total{"];
        counts.iter().any(|name| line.starts_with(name)) && line.contains("side=\"outbound\"")
    });
    let parsed = lines.map(|line| {
        let code = line.split("code=\"").nth(1).unwrap().split('"').next().unwrap();
        (code.to_owned(), line.rsplit(' ').next().unwrap().parse().unwrap())
    });
    parsed.filter(|(code, _): &(String, u64)| code.parse::<u16>().is_ok()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_body_is_recorded_once() {
    for over_link in [true, false] {
        let world = World::new().await;
        // An application that never responds.
        let app = TcpListener::bind("127.0.0.1:0").await.unwrap();
        use_app(&world, app.local_addr().unwrap());
        let port = if over_link { world.to_orders } else { world.to_local };
        let mut client = Client::open(port).await;
        client
            .send("POST /p HTTP/1.1\r\nHost: orders\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n")
            .await;
        tokio::time::sleep(Duration::from_millis(100)).await;
        client.send("zz\r\nGET /smuggled HTTP/1.1\r\nHost: orders\r\n\r\n").await;
        let answer = client.until("hexadecimal number\n").await;
        assert!(answer.starts_with("HTTP/1.1 400 "), "{answer}");
        assert!(client.ends().await);
        let found = outbound_statuses(&world.n1.registry);
        assert_eq!(found, [("400".to_owned(), 1)], "over a link: {over_link}");
        world.stop().await;
    }
}

/// Starts an application that immediately sends 1000 bytes of response, reads the whole request,
/// and then reports its size.
async fn early_app(apps: &mut JoinSet<()>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    apps.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            connections.spawn(answer_early(stream));
        }
    });
    address
}

async fn answer_early(mut stream: TcpStream) {
    let mut seen = Vec::new();
    while !seen.ends_with(b"\r\n\r\n") {
        let Ok(byte) = stream.read_u8().await else { return };
        seen.push(byte);
    }
    let early = format!("HTTP/1.1 200 OK\r\ncontent-length: 1009\r\n\r\n{}", "e".repeat(1_000));
    stream.write_all(early.as_bytes()).await.unwrap();
    let mut body = vec![0; 600_000];
    let heard = stream.read_exact(&mut body).await.map_or(0, |_| body.len());
    stream.write_all(format!("{heard:>9}").as_bytes()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upload_continues_after_the_response_starts() {
    let world = World::new().await;
    let mut apps = JoinSet::new();
    let address = early_app(&mut apps).await;
    use_app(&world, address);
    for port in [world.to_orders, world.to_local] {
        let mut client = Client::open(port).await;
        let head = "POST /p HTTP/1.1\r\nHost: orders\r\nContent-Length: 600000\r\n\r\n";
        client.send(head).await;
        let early = client.until("eeee").await;
        assert!(early.starts_with("HTTP/1.1 200 "), "{early}");
        for _ in 0..6 {
            client.send(&"u".repeat(100_000)).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let rest = client.until("600000").await;
        assert!(rest.ends_with("600000"), "the application did not receive the whole body: {rest}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_that_never_reads_is_closed_with_its_app_connection() {
    let world = World::with_setup(Setup { idle: Duration::from_secs(2), ..Setup::default() }).await;
    let app = TcpListener::bind("127.0.0.1:0").await.unwrap();
    use_app(&world, app.local_addr().unwrap());
    for port in [world.to_orders, world.to_local] {
        let mut client = Client::open(port).await;
        client.send("GET / HTTP/1.1\r\nHost: orders\r\n\r\n").await;
        let answer = async {
            let (mut stream, _) = app.accept().await.unwrap();
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            let head = "HTTP/1.1 200 OK\r\nContent-Length: 1073741824\r\n\r\n";
            stream.write_all(head.as_bytes()).await.unwrap();
            let (block, mut taken_mib) = (vec![7; 1 << 20], 0);
            while stream.write_all(&block).await.is_ok() {
                taken_mib += 1;
            }
            taken_mib
        };
        let taken_mib = tokio::time::timeout(Duration::from_secs(30), answer).await.unwrap();
        // No more than the kernel buffers of three connections.
        assert!(taken_mib < 128, "{taken_mib} MiB were buffered for a caller that does not read");
    }
    world.stop().await;
}
