//! TCP connections through two agents.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::resource::{Balancer, Circuit, Endpoint, Fallback, Outlier, Protocol, Resilience};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::world::*;

async fn connect_to_db(world: &World) -> TcpStream {
    let (stream, greeting) = greeting(world).await;
    assert_eq!(&greeting, b"hello\n");
    stream
}

async fn greeting(world: &World) -> (TcpStream, [u8; 6]) {
    let mut stream = TcpStream::connect(world.to_db).await.unwrap();
    let mut greeting = [0; 6];
    timeout(Duration::from_secs(5), stream.read_exact(&mut greeting)).await.unwrap().unwrap();
    (stream, greeting)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_first_protocol_passes_and_half_close_is_carried() {
    let world = World::new().await;
    let mut stream = connect_to_db(&world).await;
    stream.write_all(b"echo me").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut rest = Vec::new();
    timeout(Duration::from_secs(5), stream.read_to_end(&mut rest)).await.unwrap().unwrap();
    assert_eq!(rest, b"echo me");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denial_resets_open_connection_and_rejects_new_ones() {
    let world = World::new().await;
    let mut stream = connect_to_db(&world).await;
    world.deny("db");
    let mut rest = [0; 8];
    let ended = timeout(Duration::from_secs(10), stream.read(&mut rest)).await;
    let reset = "an orderly close would suggest that the data was complete";
    assert!(matches!(ended, Ok(Err(_))), "{reset}: {ended:?}");
    let mut again = TcpStream::connect(world.to_db).await.unwrap();
    let ended = timeout(Duration::from_secs(5), again.read(&mut rest)).await;
    assert!(matches!(ended, Ok(Ok(0) | Err(_))), "{ended:?}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inbound_port_serves_nothing_without_a_certificate() {
    let world = World::new().await;
    let mut stream = TcpStream::connect(world.n2.handle.inbound()).await.unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\nHost: orders\r\n\r\n").await.unwrap();
    let mut seen = Vec::new();
    let ended = timeout(Duration::from_secs(5), stream.read_to_end(&mut seen)).await.unwrap();
    assert!(!seen.windows(6).any(|six| six == b"orders"), "{ended:?} {seen:?}");
    world.stop().await;
}

/// The transfer spans many TLS records, which are assembled from the read buffers without copying.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_transfer_arrives_intact_both_ways() {
    let world = World::new().await;
    let (mut read, mut write) = connect_to_db(&world).await.into_split();
    let sending = tokio::spawn(async move {
        for part in 0..LARGE / PART {
            write.write_all(&part_of(part)).await.unwrap();
        }
        write.shutdown().await.unwrap();
    });
    let receiving = async {
        let mut buffer = vec![0; PART];
        for part in 0..LARGE / PART {
            read.read_exact(&mut buffer).await.unwrap();
            assert!(buffer == part_of(part), "part {part}");
        }
        assert_eq!(read.read(&mut buffer).await.unwrap(), 0);
    };
    timeout(Duration::from_secs(120), receiving).await.expect("in time");
    sending.await.unwrap();
    world.stop().await;
}

/// The total size and the part size. Neither is a multiple of a frame or of a read.
const LARGE: usize = 32 * PART;
const PART: usize = 1_000_003;

fn part_of(number: usize) -> Vec<u8> {
    (0..PART).map(|at| (at.wrapping_mul(31) ^ (at >> 8) ^ number) as u8).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fallback_service_takes_connections_over_the_limit() {
    let world = World::new().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let app = tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            drop(stream.write_all(b"spare\n").await);
        }
    });
    let fallback = Some(Fallback::Service(service("spare")));
    let circuit = Circuit { max_connections: 1, max_pending: 0, fallback, ..Circuit::default() };
    world.n2.identities.put(&service("spare"), world.ca.svid(&world.ca.service_id("spare")));
    swap(&world.n2, |next| {
        access(&world.ca, next, "spare", Protocol::Tcp, &["web"]);
        hosted(next, "spare", address, &[]);
    });
    swap(&world.n1, |next| {
        routes(&world.ca, next, "spare", Protocol::Tcp);
        endpoint(next, "spare", "n2", world.n2.handle.inbound());
        let db = Arc::make_mut(next.routes.get_mut(&service("db")).unwrap());
        db.resilience = Resilience { circuit: Some(Box::new(circuit)), ..Resilience::default() };
    });
    // An earlier connection may still be closing.
    let first = timeout(Duration::from_secs(10), async {
        loop {
            if let (stream, [b'h', ..]) = greeting(&world).await {
                break stream;
            }
        }
    });
    let first = first.await.expect("a permit is available");
    assert_eq!(&greeting(&world).await.1, b"spare\n", "all permits are taken");
    drop(first);
    swap(&world.n1, |next| {
        Arc::make_mut(next.endpoints.get_mut(&service("db")).unwrap()).endpoints.clear();
    });
    assert_eq!(&greeting(&world).await.1, b"spare\n", "db has no endpoints");
    app.abort();
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoint_that_refuses_connections_is_ejected() {
    let world = World::new().await;
    let nobody = free_port().await;
    let outlier = Outlier { consecutive_local: 2, eject_ms: 60_000, ..Outlier::default() };
    swap(&world.n1, |next| {
        let all = Arc::make_mut(next.endpoints.get_mut(&service("db")).unwrap());
        let other = Endpoint {
            instance: "db-2".parse().unwrap(),
            address: nobody,
            ..all.endpoints[0].clone()
        };
        all.endpoints.push(other);
        let db = Arc::make_mut(next.routes.get_mut(&service("db")).unwrap());
        db.resilience = Resilience { outlier: Some(Box::new(outlier)), ..Resilience::default() };
        // Use round robin, because latency-based balancing alone would avoid the endpoint for a
        // while.
        db.balance.by = Balancer::RoundRobin;
    });
    let is_out = |instance: &str| {
        let seen = world.n1.handle.viewer().view().endpoints;
        seen.iter()
            .any(|one| one.endpoint.instance.as_str() == instance && one.ejected_ms.is_some())
    };
    let left_out = async {
        while !is_out("db-2") {
            connect_to_db(&world).await; // Each connection is retried on the other endpoint.
        }
    };
    timeout(Duration::from_secs(20), left_out).await.expect("it is ejected");
    assert!(!is_out("db-1"));
    world.stop().await;
}
