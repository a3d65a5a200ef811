//! Tests of the DNS server on real sockets.

use std::net::SocketAddr;

use mesh_net::listeners::Listeners;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::*;
use crate::dns::limits::{CONNECTIONS_MAX, TCP_IDLE_TIMEOUT, WAITING_MAX};
use crate::dns::server::serve;

const SOON: Duration = Duration::from_secs(10);

/// Starts a server on its own address. It stops when the test ends.
async fn server(ip: [u8; 4]) -> (SocketAddr, tokio::task::JoinHandle<()>) {
    server_of(sample::handler(), ip).await
}

async fn server_of(desk: QueryHandler, ip: [u8; 4]) -> (SocketAddr, tokio::task::JoinHandle<()>) {
    let address = SocketAddr::from((ip, 5354));
    let (told, mut tells) = mpsc::unbounded_channel();
    let desk = Arc::new(desk);
    let serving = tokio::spawn(async move {
        serve(desk, sample::zone(), (address, &Listeners::default()), move |reason| {
            drop(told.send(reason))
        })
        .await;
    });
    assert_eq!(timeout(SOON, tells.recv()).await.unwrap(), Some(None), "it listens");
    (address, serving)
}

#[tokio::test]
async fn udp_and_tcp_queries_are_served() {
    let (address, _serving) = server([127, 78, 0, 1]).await;
    let query = question("orders.mesh", kind::A, None);
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(address).await.unwrap();
    // A message that is not a query is ignored, and the next one is served.
    for bytes in [&[0; 3][..], &query] {
        socket.send(bytes).await.unwrap();
    }
    let mut buffer = [0; 512];
    let len = timeout(SOON, socket.recv(&mut buffer)).await.unwrap().unwrap();
    assert_eq!(reader::read(&buffer[..len]).records[0], ["orders.mesh 30 A 127.64.0.1"]);

    let mut stream = TcpStream::connect(address).await.unwrap();
    let framed = [&(query.len() as u16).to_be_bytes(), &query[..]].concat();
    // Several pipelined queries, split at an arbitrary point.
    let all = framed.repeat(3);
    stream.write_all(&all[..7]).await.unwrap();
    stream.write_all(&all[7..]).await.unwrap();
    for _ in 0..3 {
        let len = timeout(SOON, stream.read_u16()).await.unwrap().unwrap();
        stream.read_exact(&mut buffer[..usize::from(len)]).await.unwrap();
        assert_eq!(reader::read(&buffer[..usize::from(len)]).code(), 0);
    }
}

/// A query for an unknown name waits for the servers, which may be unreachable.
#[tokio::test]
async fn unknown_names_do_not_starve_known_ones() {
    let desk = QueryHandler { first_use_timeout: Duration::from_secs(60), ..sample::handler() };
    let (address, _serving) = server_of(desk, [127, 78, 0, 4]).await;
    let unknown = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    unknown.connect(address).await.unwrap();
    for number in 0..2 * WAITING_MAX {
        let query = question(&format!("late-{number}.mesh"), kind::A, None);
        unknown.send(&query).await.unwrap();
        if number % 16 == 0 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
    let known = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    known.connect(address).await.unwrap();
    known.send(&question("orders.mesh", kind::A, None)).await.unwrap();
    let mut buffer = [0; 512];
    let len = timeout(SOON, known.recv(&mut buffer)).await.expect("an answer").unwrap();
    assert_eq!(reader::read(&buffer[..len]).records[0], ["orders.mesh 30 A 127.64.0.1"]);
}

#[tokio::test]
async fn idle_connections_do_not_lock_out_a_query() {
    let (address, _serving) = server([127, 78, 0, 41]).await;
    let mut idle = Vec::new();
    for _ in 0..CONNECTIONS_MAX + 8 {
        idle.push(TcpStream::connect(address).await.unwrap());
    }
    let query = question("orders.mesh", kind::A, None);
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(&[&(query.len() as u16).to_be_bytes(), &query[..]].concat()).await.unwrap();
    let length = timeout(TCP_IDLE_TIMEOUT / 2, stream.read_u16()).await;
    assert!(length.expect("a response before the idle connections time out").unwrap() > 0);
}

#[tokio::test]
async fn dns_wrong_length_prefix_closes_only_that_connection() {
    let (address, _serving) = server([127, 78, 0, 2]).await;
    let query = question("orders.mesh", kind::A, None);
    let mut long = TcpStream::connect(address).await.unwrap();
    long.write_all(&u16::MAX.to_be_bytes()).await.unwrap();
    long.write_all(&query).await.unwrap();
    let mut short = TcpStream::connect(address).await.unwrap();
    short.write_all(&5u16.to_be_bytes()).await.unwrap();
    short.write_all(&query).await.unwrap();
    let mut good = TcpStream::connect(address).await.unwrap();
    good.write_all(&(query.len() as u16).to_be_bytes()).await.unwrap();
    good.write_all(&query).await.unwrap();
    assert!(timeout(SOON, good.read_u16()).await.unwrap().is_ok());
    let mut rest = Vec::new();
    let ended = timeout(SOON, short.read_to_end(&mut rest)).await.unwrap();
    assert!(rest.is_empty(), "{ended:?}");
    let ended = timeout(SOON, long.read_to_end(&mut rest)).await.unwrap();
    assert!(rest.is_empty(), "{ended:?}");
}

#[tokio::test]
async fn bind_failure_is_reported_and_not_fatal() {
    let taken = UdpSocket::bind("127.78.0.3:5354").await.unwrap();
    let (told, mut tells) = mpsc::unbounded_channel();
    let address = taken.local_addr().unwrap();
    let sockets = Listeners::default();
    let place = (address, &sockets);
    let serving = serve(Arc::new(sample::handler()), sample::zone(), place, move |reason| {
        drop(told.send(reason));
    });
    tokio::select! {
        _ = serving => {}
        reason = tells.recv() => {
            let reason = reason.unwrap().unwrap();
            assert!(reason.starts_with("cannot listen on 127.78.0.3:5354 for DNS: "), "{reason}");
        }
    }
}
