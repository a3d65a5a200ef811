//! Forwarding to name servers on loopback, and the choice of those servers. No test here reads the
//! host's resolv.conf.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use futures_util::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};

use super::*;
use crate::dns::limits::{FORWARD_TIMEOUT, FORWARDS_MAX, UDP_BYTES_MAX};
use crate::dns::resolv_conf::{UpstreamWatcher, select};

const LOCAL: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const RECORD: &str = "example.test 9 A 192.0.2.1";

/// A response to `query` with this code, and with [`RECORD`] if the code is NOERROR.
fn response(query: &[u8], code: u8) -> Vec<u8> {
    let mut bytes = query.to_vec();
    (bytes[2], bytes[3]) = (0x81, 0x80 | code);
    if code == 0 {
        bytes[7] = 1;
        bytes.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 192, 0, 2, 1]);
    }
    bytes
}

/// A UDP server that sends `respond`'s datagrams for each query.
async fn upstream(respond: fn(&[u8]) -> Vec<Vec<u8>>) -> SocketAddr {
    let socket = UdpSocket::bind((LOCAL, 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((len, from)) = socket.recv_from(&mut query).await {
            for datagram in respond(&query[..len]) {
                socket.send_to(&datagram, from).await.unwrap();
            }
        }
    });
    address
}

fn forwarding_to(upstreams: &[SocketAddr]) -> QueryHandler {
    let desk = sample::handler();
    desk.forwarder.set_upstreams(upstreams.to_vec());
    desk
}

async fn resolve(desk: &QueryHandler, query: &[u8], transport: Transport) -> Message {
    let answer = desk.resolve(&sample::zone(), query, transport, LOCAL).await.unwrap();
    let message = reader::read(&answer);
    assert_eq!(message.id, 0x1234);
    message
}

fn example() -> Vec<u8> {
    question("example.test", kind::A, None)
}

#[tokio::test]
async fn only_local_queries_for_other_zones_are_forwarded() {
    // A code that the agent never sends marks what came from upstream.
    const FORWARDED: u8 = 9;
    let desk = forwarding_to(&[upstream(|query| vec![response(query, FORWARDED)]).await]);
    let (mesh, remote) = (sample::zone(), IpAddr::from([192, 0, 2, 9]));
    for (zone, name, kind, client, code) in [
        (&mesh, "example.test", kind::A, LOCAL, FORWARDED),
        (&mesh, "example.test", kind::ANY, LOCAL, FORWARDED),
        (&mesh, "orders.mesh.example.test", kind::A, LOCAL, FORWARDED),
        (&mesh, "orders.mesh", kind::A, LOCAL, 0),
        (&mesh, "ghost.MESH", kind::A, LOCAL, 3),
        (&mesh, "example.test", 252, LOCAL, 5),
        (&mesh, "example.test", kind::A, remote, 5),
        (&Zone::Consul, "example.test", kind::A, LOCAL, 5),
    ] {
        let query = question(name, kind, None);
        let answer = desk.resolve(zone, &query, Transport::Udp, client).await.unwrap();
        assert_eq!(reader::read(&answer).code(), u16::from(code), "{name} {kind} from {client}");
    }
}

#[tokio::test]
async fn recursion_is_offered_only_with_upstreams() {
    let orders = question("orders.mesh", kind::A, None);
    let desk = sample::handler();
    assert_eq!(resolve(&desk, &example(), Transport::Udp).await.code(), 5);
    assert_eq!(resolve(&desk, &orders, Transport::Udp).await.flags & 0x80, 0);
    desk.forwarder.set_upstreams(vec![upstream(|_| Vec::new()).await]);
    assert_eq!(resolve(&desk, &orders, Transport::Udp).await.flags & 0x80, 0x80);
}

#[tokio::test]
async fn next_server_is_tried_after_timeout_or_error_but_not_nxdomain() {
    let good = upstream(|query| vec![response(query, 0)]).await;
    let failing = upstream(|query| vec![response(query, 2)]).await;
    let refusing = upstream(|query| vec![response(query, 5)]).await;
    let no_name = upstream(|query| vec![response(query, 3)]).await;
    let silent = upstream(|_| Vec::new()).await;
    for (upstreams, code) in [
        (&[silent, good][..], 0),
        (&[failing, refusing, good], 0),
        (&[failing, refusing], 5),
        (&[no_name, good], 3),
    ] {
        let message = resolve(&forwarding_to(upstreams), &example(), Transport::Udp).await;
        assert_eq!(message.code(), code, "{upstreams:?}");
    }
}

#[tokio::test]
async fn datagrams_that_do_not_match_the_query_are_ignored() {
    let noisy = upstream(|query| {
        let changed = |at: usize, bits: u8| {
            let mut bytes = response(query, 3);
            bytes[at] ^= bits;
            bytes
        };
        // too short, another ID, not a response, no question, another name
        let wrong = [vec![0; 3], changed(0, 1), changed(2, 0x80), changed(5, 1), changed(13, 1)];
        [&wrong[..], &[response(query, 0)]].concat()
    });
    let message = resolve(&forwarding_to(&[noisy.await]), &example(), Transport::Udp).await;
    assert_eq!(message.records[0], [RECORD]);
}

#[tokio::test]
async fn an_oversized_datagram_is_marked_as_truncated() {
    let large = upstream(|query| vec![[response(query, 0), vec![0; UDP_BYTES_MAX]].concat()]);
    let desk = forwarding_to(&[large.await]);
    let answer = desk.resolve(&sample::zone(), &example(), Transport::Udp, LOCAL).await.unwrap();
    assert_eq!((answer.len(), answer[2] & 0x02), (UDP_BYTES_MAX, 0x02));
}

#[tokio::test]
async fn tcp_queries_are_forwarded_over_tcp_and_failures_name_the_server() {
    let listener = TcpListener::bind((LOCAL, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut query = vec![0; usize::from(stream.read_u16().await.unwrap())];
        stream.read_exact(&mut query).await.unwrap();
        let response = response(&query, 0);
        stream.write_u16(response.len() as u16).await.unwrap();
        stream.write_all(&response).await.unwrap();
        // Later connections are closed without a response.
        while listener.accept().await.is_ok() {}
    });
    let desk = forwarding_to(&[address]);
    assert_eq!(resolve(&desk, &example(), Transport::Tcp).await.records[0], [RECORD]);
    let query = question("example.test", kind::A, Some(1232));
    let failed = resolve(&desk, &query, Transport::Tcp).await;
    assert_eq!(failed.code(), 2);
    let reason = format!("upstream name server {address} failed");
    assert!(failed.records[2][0].contains(&reason), "{failed:?}");
}

#[tokio::test(start_paused = true)]
async fn unresponsive_upstream_is_limited_in_queries_and_time() {
    // Each waiting query holds a socket.
    let _limit = mesh_net::open_files::raise();
    let silent = UdpSocket::bind((LOCAL, 0)).await.unwrap();
    let desk = forwarding_to(&[silent.local_addr().unwrap()]);
    let query = question("example.test", kind::A, Some(1232));
    let forward = || Box::pin(resolve(&desk, &query, Transport::Udp));
    let began = tokio::time::Instant::now();
    let mut waiting: Vec<_> = (0..FORWARDS_MAX).map(|_| forward()).collect();
    assert!(waiting.iter_mut().all(|query| query.now_or_never().is_none()));

    let overloaded = forward().await;
    assert!(overloaded.records[2][0].contains("already waiting"), "{overloaded:?}");
    let orders = question("orders.mesh", kind::A, None);
    assert_eq!(resolve(&desk, &orders, Transport::Udp).await.code(), 0);

    for query in waiting {
        let late = query.await;
        assert_eq!(late.code(), 2);
        assert!(late.records[2][0].contains("no upstream name server responded"), "{late:?}");
    }
    assert!(began.elapsed() < FORWARD_TIMEOUT * 2);
}

#[test]
fn upstreams_come_from_resolv_conf_and_never_include_the_agent() {
    let file = |servers: &str| -> String {
        let lines =
            servers.split_whitespace().map(|server| format!("nameserver {server} # note\n"));
        format!("#nameserver 192.0.2.99\nsearch example.test\n{}", lines.collect::<String>())
    };
    type Case<'a> = (&'a str, Option<&'a str>, &'a [&'a str], &'a str);
    let cases: &[Case<'_>] = &[
        // the agent is not the host's resolver
        ("192.0.2.1 127.0.0.53 bad", None, &[], ""),
        ("127.0.0.1 192.0.2.1 2001:db8::1", None, &["192.0.2.1:53", "[2001:db8::1]:53"], ""),
        ("192.0.2.1 192.0.2.1 127.0.0.1", None, &["192.0.2.1:53"], ""),
        ("127.0.0.1 192.0.2.1", Some("127.0.0.1 192.0.2.2"), &["192.0.2.2:53"], ""),
        ("192.0.2.1", Some("fe80::1%lo fe80::2%7"), &["[fe80::1%1]:53", "[fe80::2%7]:53"], ""),
        ("127.0.0.1 0.0.0.0 ::ffff:127.0.0.1 ::ffff:0:0%1", None, &[], "lists no name server"),
        ("127.0.0.1 192.0.2.1", Some(""), &[], "/etc/mesh/resolv.conf lists no name server"),
        ("127.0.0.1 ns.test 192.0.2.1", None, &["192.0.2.1:53"], "\"ns.test\": expected an IP"),
        ("", Some("::2 ::3 ::4 ::5"), &["[::2]:53", "[::3]:53", "[::4]:53"], "only the first 3"),
    ];
    for (host, upstream, servers, warning) in cases {
        let found = select(LOCAL, &file(host), upstream.map(file).as_deref());
        let addresses: Vec<_> = found.servers.iter().map(ToString::to_string).collect();
        assert_eq!(addresses, *servers, "{host}");
        let warnings = found.warnings.join("\n");
        assert!(warnings.contains(warning), "{host}: {warnings}");
        assert_eq!(warnings.is_empty(), warning.is_empty(), "{host}: {warnings}");
    }
    assert!(UpstreamWatcher::new((LOCAL, 5354).into()).is_none());
}
