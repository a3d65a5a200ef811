//! Invalid or foreign TLS handshakes on the inbound port, as raw bytes on real sockets. Each must
//! end in time with an alert and a close, be counted by its reason, and never reach an application.

mod hello;

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use hello::{Hello, record, ssl2, ssl3};
use mesh_core::identity::server_name;
use mesh_net::tls::{Expected, client_config};
use rustls_pki_types::ServerName;
use tokio::task::block_in_place;
use tokio_rustls::rustls::{AlertDescription, ClientConfig, ClientConnection, Error};

use super::recorder::Recorder;
use super::world::{World, hosted, service, swap, until};
use crate::listener::mtls::client_hello::HELLO_BYTES_MAX;

/// The handshake timeout, and the extra time allowed for a busy machine.
const WITHIN: Duration = Duration::from_secs(5);
const GRACE: Duration = Duration::from_secs(5);

struct InboundPort {
    world: World,
    orders: Recorder,
}

/// What the server sent before it closed a connection, and how long that took.
#[derive(Debug)]
struct ClosedConnection {
    said: Vec<u8>,
    took: Duration,
}

impl InboundPort {
    async fn new() -> Self {
        let world = World::new().await;
        let orders = Recorder::start().await;
        swap(&world.n2, |next| hosted(next, "orders", orders.address, &[]));
        Self { world, orders }
    }

    fn name(&self) -> String {
        server_name(&self.world.ca.trust_domain, &self.world.ca.datacenter, &service("orders"))
    }

    fn open(&self) -> TcpStream {
        let stream = TcpStream::connect(self.world.n2.handle.inbound()).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(WITHIN + GRACE)).unwrap();
        stream
    }

    /// Sends `bytes` and waits for the server to close, keeping this side open.
    fn send(&self, bytes: &[u8]) -> ClosedConnection {
        let (mut stream, began) = (self.open(), Instant::now());
        // The server may close before everything has been sent.
        let _sent = stream.write_all(bytes);
        wait_for_close(&mut stream, began)
    }

    /// Returns the number of handshakes refused for `reason`.
    fn refused(&self, reason: &str) -> u64 {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.world.n2.registry).unwrap();
        let label = format!("mesh_handshakes_refused_total{{reason=\"{reason}\"}} ");
        let line = text.lines().find_map(|line| line.strip_prefix(&label));
        line.map_or(0, |count| count.parse().unwrap())
    }

    /// Creates a TLS client with a certificate of `web`, or without one if `known` is false.
    fn client(&self, known: bool, protocols: &[&[u8]]) -> ClientConnection {
        let ca = &self.world.ca;
        let source = known.then(|| ca.source(&ca.service_id("web")));
        let expected = Expected::Id(ca.service_id("orders"));
        let config: Arc<ClientConfig> =
            client_config(source, ca.trust(), expected, protocols).unwrap();
        ClientConnection::new(config, ServerName::try_from(self.name()).unwrap()).unwrap()
    }

    /// Performs the handshake, using `send` to write the ClientHello. Then sends a request and
    /// returns the response.
    fn handshake_and_get(
        &self, client: &mut ClientConnection, send: impl FnOnce(&mut TcpStream, &[u8]),
    ) -> (TcpStream, String) {
        let (mut stream, mut first) = (self.open(), Vec::new());
        client.write_tls(&mut first).unwrap();
        send(&mut stream, &first);
        while client.is_handshaking() {
            step(client, &mut stream).unwrap();
        }
        client.writer().write_all(b"GET /good HTTP/1.1\r\nHost: orders\r\n\r\n").unwrap();
        let mut answer = Vec::new();
        while !answer.ends_with(b"ok") {
            step(client, &mut stream).unwrap();
            let _none_yet = client.reader().read_to_end(&mut answer);
        }
        (stream, String::from_utf8(answer).unwrap())
    }

    /// Asserts that a valid client is served, and that the application has seen no other request.
    fn assert_only_valid_client_served(&self) {
        let mut client = self.client(true, &[b"http/1.1"]);
        let (_, answer) =
            self.handshake_and_get(&mut client, |stream, hello| stream.write_all(hello).unwrap());
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        let seen: Vec<String> = self.orders.take().into_iter().map(|one| one.line).collect();
        assert_eq!(seen, ["GET /good HTTP/1.1"]);
    }
}

/// Writes pending data or waits for input. End of stream is an error.
fn step(client: &mut ClientConnection, stream: &mut TcpStream) -> io::Result<()> {
    match client.complete_io(stream)? {
        (0, 0) => Err(io::ErrorKind::UnexpectedEof.into()),
        (_read, _written) => Ok(()),
    }
}

fn wait_for_close(stream: &mut TcpStream, began: Instant) -> ClosedConnection {
    let mut said = Vec::new();
    match stream.read_to_end(&mut said) {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::ConnectionReset => {}
        Err(error) => panic!("still open: {error}"),
    }
    ClosedConnection { said, took: began.elapsed() }
}

/// Returns whether `said` ends with an unencrypted fatal alert.
fn is_alert(said: &[u8]) -> bool {
    said.last_chunk::<7>().is_some_and(|last| last[..2] == [21, 3] && last[3..6] == [0, 2, 2])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_client_hello_ends_with_an_alert() {
    let port = InboundPort::new().await;
    let good = Hello::good(&port.name());
    let named = |name: &[u8]| Hello { name: Some(name.to_vec()), ..good.clone() }.bytes();
    let versions = |all: &[[u8; 2]]| Hello { versions: all.to_vec(), ..good.clone() }.bytes();
    let crumbs = |len| record(22, &[&[1, 0, 0xff, 0xff][..], &vec![0; len]].concat());
    let cases: Vec<(&str, &str, Vec<u8>)> = vec![
        ("plain HTTP", "not_tls", b"GET /smuggled HTTP/1.1\r\nHost: orders\r\n\r\n".to_vec()),
        ("plain HTTP/2", "not_tls", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec()),
        ("SSH", "not_tls", b"SSH-2.0-OpenSSH_9.2\r\n".to_vec()),
        ("SSL 2 hello", "not_tls", ssl2()),
        ("SSL 3 hello", "incompatible", ssl3()),
        ("zeros", "not_tls", vec![0; 64]),
        ("much garbage", "not_tls", (0..100_000_u32).map(|n| (n % 251) as u8).collect()),
        ("a record over its size", "not_tls", [22, 3, 1, 0xff, 0xff].to_vec()),
        ("an empty record", "not_tls", record(22, b"")),
        ("a hello that is garbage", "not_tls", record(22, &[&[1, 0, 0, 9][..], &[7; 9]].concat())),
        ("a hello of 16 MiB", "too_large", record(22, &[1, 0xff, 0xff, 0xff])),
        ("a hello without end", "too_large", crumbs(16_000).repeat(2)),
        ("application data first", "other", record(23, b"GET / HTTP/1.1\r\n\r\n")),
        ("TLS 1.2", "incompatible", versions(&[[3, 3]])),
        ("TLS 1.2 by an old client", "incompatible", versions(&[])),
        ("a version to come", "incompatible", versions(&[[3, 5]])),
        ("no server name", "name", Hello { name: None, ..good.clone() }.bytes()),
        ("an unknown service", "name", named(port.name().replace("orders", "nobody").as_bytes())),
        ("a foreign name", "name", named(b"www.example.com")),
        ("a name that is none", "other", named(b"a..b\0")),
        ("a long name", "other", named(&[b'a'; 400])),
        ("a huge name", "too_large", named(&[b'a'; 40_000])),
    ];
    let mut wrong = Vec::new();
    for (name, reason, bytes) in cases {
        let before = port.refused(reason);
        let ended = block_in_place(|| port.send(&bytes));
        let counted = port.refused(reason) - before;
        if !is_alert(&ended.said) || counted != 1 || ended.took >= WITHIN + GRACE {
            wrong.push(format!("{name}: {counted} for {reason}: {ended:?}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    block_in_place(|| port.assert_only_valid_client_served());
    port.world.stop().await;
}

/// These failures are detected or reported under encryption, and still produce a TLS alert.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_certificate_or_unknown_alpn_gets_an_alert() {
    let port = InboundPort::new().await;
    let (known, unknown) = (true, false);
    let (untrusted, unspoken) =
        (AlertDescription::CertificateRequired, AlertDescription::NoApplicationProtocol);
    let cases: [(&str, bool, &[&[u8]], AlertDescription); 6] = [
        ("no certificate, no protocol", unknown, &[], untrusted),
        ("no certificate", unknown, &[b"http/1.1"], untrusted),
        ("no certificate, as an agent", unknown, &[b"mesh/1"], untrusted),
        ("an unknown protocol", known, &[b"smtp"], unspoken),
        ("another major version of the link", known, &[b"mesh/2"], unspoken),
        ("no version of the link", known, &[b"mesh/"], unspoken),
    ];
    for (name, known, protocols, wanted) in cases {
        let mut client = port.client(known, protocols);
        let mut stream = port.open();
        let failed = block_in_place(|| {
            let request = b"GET /smuggled HTTP/1.1\r\nHost: orders\r\n\r\n";
            client.writer().write_all(request).unwrap();
            loop {
                // In TLS 1.3, the client finishes its handshake before the server has verified it.
                if let Err(error) = step(&mut client, &mut stream) {
                    return error;
                }
            }
        });
        let told = failed.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
        assert_eq!(told, Some(&Error::AlertReceived(wanted)), "{name}: {failed}");
    }
    // The client may receive the alert before the failure is counted.
    let counted = || (port.refused("certificate"), port.refused("protocol"));
    let until = Instant::now() + GRACE;
    while counted() != (3, 3) && Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(counted(), (3, 3));
    block_in_place(|| port.assert_only_valid_client_served());
    port.world.stop().await;
}

/// A way to split a ClientHello that is one record.
type HelloSplitter = fn(&mut TcpStream, &[u8]);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fragmented_client_hello_is_reassembled() {
    let port = InboundPort::new().await;
    let ways: [(&str, HelloSplitter); 5] = [
        ("a byte a packet", |stream, hello| {
            hello.iter().for_each(|byte| stream.write_all(&[*byte]).unwrap());
        }),
        ("two packets", |stream, hello| {
            let (first, second) = hello.split_at(hello.len() * 2 / 3);
            stream.write_all(first).unwrap();
            sleep(Duration::from_millis(300));
            stream.write_all(second).unwrap();
        }),
        ("the header of the record apart", |stream, hello| {
            stream.write_all(&hello[..3]).unwrap();
            sleep(Duration::from_millis(100));
            stream.write_all(&hello[3..]).unwrap();
        }),
        ("a byte a record", in_records_of::<1>),
        ("many records", in_records_of::<100>),
    ];
    for (name, cut) in ways {
        let mut client = port.client(true, &[b"http/1.1"]);
        let (_, answer) = block_in_place(|| {
            port.handshake_and_get(&mut client, |stream, hello| {
                // The hello includes a post-quantum key share, so it barely fits into one packet.
                assert!(hello.len() > 1_400, "{} bytes", hello.len());
                cut(stream, hello);
            })
        });
        assert!(answer.starts_with("HTTP/1.1 200"), "{name}: {answer}");
        assert_eq!(port.orders.take().len(), 1, "{name}");
    }
    port.world.stop().await;
}

fn in_records_of<const SIZE: usize>(stream: &mut TcpStream, hello: &[u8]) {
    let cut: Vec<u8> = hello[5..].chunks(SIZE).flat_map(|part| record(22, part)).collect();
    assert!(cut.len() < HELLO_BYTES_MAX, "{} bytes", cut.len());
    stream.write_all(&cut).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_handshake_times_out() {
    let port = InboundPort::new().await;
    let good = Hello::good(&port.name()).bytes();
    let drip = |bytes: &[u8]| {
        let (mut stream, began) = (port.open(), Instant::now());
        for byte in bytes {
            if began.elapsed() > WITHIN || stream.write_all(&[*byte]).is_err() {
                break;
            }
            sleep(Duration::from_millis(100));
        }
        wait_for_close(&mut stream, began)
    };
    let early = Hello { early: true, ..Hello::good(&port.name()) }.bytes();
    let early = [early, record(23, b"GET /smuggled HTTP/1.1\r\nHost: orders\r\n\r\n")].concat();
    block_in_place(|| {
        std::thread::scope(|scope| {
            let silent = scope.spawn(|| port.send(b""));
            let cut = scope.spawn(|| port.send(&good[..good.len() / 2]));
            let slow = scope.spawn(|| drip(&good));
            let hello_only = scope.spawn(|| port.send(&good));
            let early = scope.spawn(|| port.send(&early));
            for (name, waits) in [("silent", silent), ("cut off", cut), ("a byte at a time", slow)]
            {
                let ended = waits.join().unwrap();
                assert!(is_alert(&ended.said), "{name}: {ended:?}");
                assert!(ended.took < WITHIN + GRACE, "{name}: {ended:?}");
            }
            // These got a ServerHello, after which no unencrypted alert can be sent.
            for (name, waits) in [("a hello and no more", hello_only), ("early data", early)] {
                let ended = waits.join().unwrap();
                assert_eq!(ended.said.first(), Some(&22), "{name}: {ended:?}");
                assert!(ended.took < WITHIN + GRACE, "{name}: {ended:?}");
            }
        });
    });
    // A handshake that has begun is closed before it is counted.
    until("all five are counted", || port.refused("timeout") == 5).await;
    block_in_place(|| port.assert_only_valid_client_served());
    port.world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_handshake_is_rejected() {
    let port = InboundPort::new().await;
    let again = Hello::good(&port.name()).bytes();
    let plain = b"GET /smuggled HTTP/1.1\r\nHost: orders\r\n\r\n".to_vec();
    for (name, bytes) in [("a hello", again), ("plain HTTP", plain)] {
        let mut client = port.client(true, &[b"http/1.1"]);
        let failed = block_in_place(|| {
            let (mut stream, answer) = port
                .handshake_and_get(&mut client, |stream, hello| stream.write_all(hello).unwrap());
            assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
            let began = Instant::now();
            stream.write_all(&bytes).unwrap();
            let told = loop {
                if let Err(error) = step(&mut client, &mut stream) {
                    break error;
                }
            };
            assert!(began.elapsed() < WITHIN + GRACE, "{name}");
            let _gone = stream.shutdown(Shutdown::Both);
            told
        });
        let alert = failed.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
        let closed = failed.kind() == io::ErrorKind::UnexpectedEof;
        let is_told = matches!(alert, Some(Error::AlertReceived(_)));
        assert!(closed || is_told, "{name}: {failed}");
        let seen: Vec<String> = port.orders.take().into_iter().map(|one| one.line).collect();
        assert_eq!(seen, ["GET /good HTTP/1.1"], "{name}");
    }
    port.world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_scanner_connection_is_counted() {
    let port = InboundPort::new().await;
    block_in_place(|| {
        for _ in 0..20 {
            let all: Vec<TcpStream> = (0..20).map(|_| port.open()).collect();
            for mut stream in all {
                let _sent = stream.write_all(&record(22, &[1, 0, 0, 3, 3, 3, 3]));
                let ended = wait_for_close(&mut stream, Instant::now());
                assert!(is_alert(&ended.said), "{ended:?}");
            }
        }
        assert_eq!(port.refused("not_tls"), 400);
        port.assert_only_valid_client_served();
    });
    port.world.stop().await;
}
