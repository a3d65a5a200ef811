//! Request smuggling tests. They send raw bytes to the outbound listener, both through two agents
//! and within one host, with a recording application behind it. The application must see exactly
//! the requests that were forwarded, answered and logged.

use std::time::Duration;

use prometheus_client::registry::Registry;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::recorder::{RecordedRequest, Recorder};
use super::world::{Client, World, hosted};

/// The last request on each connection.
const END: &str = "GET /end HTTP/1.1\r\nHost: orders\r\nConnection: close\r\n\r\n";

struct SmugglingFixture {
    world: World,
    orders: Recorder,
    local: Recorder,
}

/// The status of each response, and the requests that the application saw, excluding the last one.
type SmugglingResult = (Vec<u16>, Vec<RecordedRequest>);

impl SmugglingFixture {
    async fn new() -> Self {
        let world = World::new().await;
        let (orders, local) = (Recorder::start().await, Recorder::start().await);
        let places = [(&world.n2, "orders", orders.address), (&world.n1, "local", local.address)];
        for (agent, name, address) in places {
            let mut next = (*agent.live.load()).clone();
            next.revision.index += 1;
            hosted(&mut next, name, address, &[]);
            assert!(agent.live.publish(next));
        }
        Self { world, orders, local }
    }

    /// Sends `bytes` (one byte per character) and a final request on a new connection, both over a
    /// link and locally, and asserts that the results agree.
    async fn send_raw(&self, bytes: &str) -> SmugglingResult {
        let ways = [
            (self.world.to_orders, &self.orders, &self.world.n2.registry),
            (self.world.to_local, &self.local, &self.world.n1.registry),
        ];
        let mut verdicts = Vec::new();
        for (port, recorder, registry) in ways {
            let before = inbound_ok_count(registry);
            let statuses = send(port, bytes).await;
            let mut seen = recorder.take();
            let ok = statuses.iter().filter(|status| **status == 200).count();
            assert_eq!(ok, seen.len(), "answered and seen: {bytes:?}: {statuses:?} {seen:?}");
            assert_eq!(
                inbound_ok_count(registry) - before,
                seen.len(),
                "logged and seen: {bytes:?}"
            );
            assert!(seen.iter().all(|one| !one.line.contains("smuggled")), "{bytes:?}: {seen:?}");
            seen.retain(|one| one.line != "GET /end HTTP/1.1");
            verdicts.push((statuses, seen));
        }
        let (second, first) = (verdicts.pop().unwrap(), verdicts.pop().unwrap());
        assert_eq!(first, second, "over a link and within the host: {bytes:?}");
        first
    }

    async fn stop(self) {
        self.world.stop().await;
    }
}

/// Returns the number of inbound requests that the agent counted with status 200.
fn inbound_ok_count(registry: &Registry) -> usize {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, registry).unwrap();
    let calls = text.lines().filter(|line| {
        line.starts_with("mesh_requests_total")
            && line.contains("\"inbound\"")
            && line.contains("code=\"200\"")
    });
    calls.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap()).sum()
}

/// Sends `bytes` and a final request, and returns the status of every response until the connection
/// closes.
async fn send(port: std::net::SocketAddr, bytes: &str) -> Vec<u16> {
    let mut stream = TcpStream::connect(port).await.unwrap();
    let raw: Vec<u8> = bytes.chars().chain(END.chars()).map(|c| c as u8).collect();
    stream.write_all(&raw).await.unwrap();
    let mut answers = Vec::new();
    let reading = tokio::time::timeout(Duration::from_secs(5), stream.read_to_end(&mut answers));
    reading.await.unwrap_or_else(|_| panic!("the connection stayed open after {bytes:?}")).unwrap();
    let text = String::from_utf8(answers).unwrap();
    let (mut rest, mut statuses) = (text.as_str(), Vec::new());
    while !rest.is_empty() {
        let (head, body) = rest.split_once("\r\n\r\n").expect("a whole head");
        statuses.push(head[9..12].parse().unwrap());
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let length =
            length.unwrap_or_else(|| panic!("a response without a length to {bytes:?}: {text:?}"));
        rest = &body[length.parse().unwrap()..];
    }
    statuses
}

fn post(fields: &str, body: &str) -> String {
    format!("POST /p HTTP/1.1\r\nHost: orders\r\n{fields}\r\n{body}")
}

const SMUGGLED: &str = "GET /smuggled HTTP/1.1\r\nHost: orders\r\n\r\n";

/// Spellings of Transfer-Encoding that some servers accept and none should.
const CODINGS: [&str; 44] = [
    "Transfer-Encoding: xchunked",
    "Transfer-Encoding: chunkedx",
    "Transfer-Encoding: chunk",
    "Transfer-Encoding: ch unked",
    "Transfer-Encoding: chunked,",
    "Transfer-Encoding: ,chunked",
    "Transfer-Encoding: , chunked",
    "Transfer-Encoding: chunked, chunked",
    "Transfer-Encoding: chunked,chunked",
    "Transfer-Encoding: chunked, identity",
    "Transfer-Encoding: identity, chunked",
    "Transfer-Encoding: gzip, chunked",
    "Transfer-Encoding: chunked, gzip",
    "Transfer-Encoding: identity",
    "Transfer-Encoding: gzip",
    "Transfer-Encoding: trailers",
    "Transfer-Encoding: cow",
    "Transfer-Encoding: 0",
    "Transfer-Encoding:",
    "Transfer-Encoding: \"chunked\"",
    "Transfer-Encoding: 'chunked'",
    "Transfer-Encoding: chunked;q=1",
    "Transfer-Encoding: chunked; x=y",
    "Transfer-Encoding: chunked\u{b}",
    "Transfer-Encoding: \u{b}chunked",
    "Transfer-Encoding: chunked\u{c}",
    "Transfer-Encoding: \u{c}chunked",
    "Transfer-Encoding: chunked\u{0}",
    "Transfer-Encoding: \u{0}chunked",
    "Transfer-Encoding: chunked\u{a0}",
    "Transfer-Encoding: \u{85}chunked",
    "Transfer-Encoding: chunked\u{ff}",
    "Transfer-Encoding: chun\rked",
    "Transfer-Encoding: \rchunked",
    "Transfer-Encoding: chunked\r",
    "Transfer-Encoding: \nchunked",
    "Transfer-Encoding:\r\n chunked",
    "Transfer-Encoding: identity\r\n\tchunked",
    "Transfer-Encoding : chunked",
    "Transfer-Encoding\t: chunked",
    "Transfer-Encoding\u{0}: chunked",
    " Transfer-Encoding: chunked",
    "X: y\rTransfer-Encoding: chunked",
    "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn obfuscated_transfer_encoding_is_never_forwarded() {
    let recorded = SmugglingFixture::new().await;
    for coding in CODINGS {
        for with in ["", "Content-Length: 5\r\n"] {
            let bytes = post(&format!("{with}{coding}\r\n"), &format!("0\r\n\r\n{SMUGGLED}"));
            let (statuses, seen) = recorded.send_raw(&bytes).await;
            assert!(matches!(statuses[..], [400 | 501]), "{bytes:?}: {statuses:?}");
            assert_eq!(seen, [], "{bytes:?}");
        }
    }
    for coding in [" chunked", "chunked", "\tchunked", " Chunked ", " CHUNKED\t"] {
        let bytes = post(&format!("Transfer-Encoding:{coding}\r\n"), "2\r\nhi\r\n0\r\n\r\n");
        let (statuses, seen) = recorded.send_raw(&bytes).await;
        assert_eq!((&statuses[..], seen.len()), (&[200, 200][..], 1), "{bytes:?}");
        assert_eq!(
            (&seen[0].body[..], &*seen[0].fields["transfer-encoding"]),
            (&b"hi"[..], "chunked")
        );
        // Any spelling is rejected if there is also a Content-Length.
        let both = post(&format!("Content-Length: 2\r\nTransfer-Encoding:{coding}\r\n"), "hi");
        assert_eq!(recorded.send_raw(&both).await, (vec![400], vec![]), "{both:?}");
    }
    recorded.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn body_framing_is_unambiguous() {
    let recorded = SmugglingFixture::new().await;
    let forwarded: &[(&str, &str, &str)] = &[
        ("Content-Length: 2\r\n", "hi", "hi"),
        ("Content-Length: 002\r\n", "hi", "hi"),
        ("Content-Length: \t2 \r\n", "hi", "hi"),
        ("Content-Length: 0\r\n", "", ""),
        ("", "", ""),
        ("Connection: Content-Length\r\nContent-Length: 2\r\n", "hi", "hi"),
        ("Content-Length: 2\r\nContent_Length: 9\r\nTransfer_Encoding: chunked\r\n", "hi", "hi"),
        ("Transfer-Encoding: chunked\r\n", "2;a=\"b\"\r\nhi\r\n0\r\n\r\n", "hi"),
        (
            "Transfer-Encoding: chunked\r\n",
            "002\r\nhi\r\n000\r\nHost: x\r\nContent-Length: 9\r\n\r\n",
            "hi",
        ),
        // A second request inside the body is treated as body.
        (
            "Content-Length: 26\r\n",
            "GET /inside HTTP/1.1\r\nA: b\r\n",
            "GET /inside HTTP/1.1\r\nA: b",
        ),
    ];
    for (fields, body, want) in forwarded {
        // In the last case, the trailing CRLF is an empty line before the next request.
        let bytes = post(fields, body);
        let (statuses, seen) = recorded.send_raw(&bytes).await;
        assert_eq!((&statuses[..], seen.len()), (&[200, 200][..], 1), "{bytes:?}");
        assert_eq!(seen[0].body, want.as_bytes(), "{bytes:?}");
        assert_eq!(seen[0].line, "POST /p HTTP/1.1");
    }
    let refused: &[(&str, &str)] = &[
        ("Content-Length: 5\r\nContent-Length: 5\r\n", "hello"),
        ("Content-Length: 5\r\nContent-Length: 0\r\n", "hello"),
        ("Content-Length: 5, 5\r\n", "hello"),
        ("Content-Length: +5\r\n", "hello"),
        ("Content-Length: -5\r\n", "hello"),
        ("Content-Length: 5.0\r\n", "hello"),
        ("Content-Length: 0x5\r\n", "hello"),
        ("Content-Length: 5 5\r\n", "hello"),
        ("Content-Length:\r\n", "hello"),
        ("Content-Length: 18446744073709551616\r\n", "hello"),
        ("Content-Length : 5\r\n", "hello"),
        ("Content-Length: 5\u{0}\r\n", "hello"),
        ("Content-Length:\r\n 5\r\n", "hello"),
        ("Content-Length: 4\r\nTransfer-Encoding: chunked\r\n", "1\r\nZ\r\n0\r\n\r\n"),
        ("Transfer-Encoding: chunked\r\nContent-Length: 4\r\n", "1\r\nZ\r\n0\r\n\r\n"),
        ("Transfer-Encoding: chunked\r\n", "0x1\r\na\r\n0\r\n\r\n"),
        ("Transfer-Encoding: chunked\r\n", "1\na\r\n0\r\n\r\n"),
        ("Transfer-Encoding: chunked\r\n", "1;a\nb\r\na\r\n0\r\n\r\n"),
        ("Transfer-Encoding: chunked\r\n", "1\r\nab\r\n0\r\n\r\n"),
        ("Transfer-Encoding: chunked\r\n", "2\r\nab0\r\n\r\n"),
        ("Transfer-Encoding: chunked\r\n", "10000000000000001\r\na\r\n0\r\n\r\n"),
        ("Transfer-Encoding: chunked\r\n", "1\r\na\r\n0\r\nA: b\n\r\n"),
    ];
    for (fields, body) in refused {
        let bytes = post(fields, &format!("{body}{SMUGGLED}"));
        let (statuses, seen) = recorded.send_raw(&bytes).await;
        assert!(matches!(statuses[..], [400]), "{bytes:?}: {statuses:?}");
        assert_eq!(seen, [], "{bytes:?}");
    }
    recorded.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ambiguous_request_lines_and_hosts_are_rejected() {
    let recorded = SmugglingFixture::new().await;
    let host = "Host: orders\r\n";
    let refused: &[String] = &[
        "GET /a HTTP/1.1\r\n\r\n".to_owned(),
        "GET /a\r\n".to_owned(),
        format!("GET /a HTTP/0.9\r\n{host}\r\n"),
        format!("GET /a HTTP/1.2\r\n{host}\r\n"),
        format!("GET /a HTTP/2.0\r\n{host}\r\n"),
        format!("PRI * HTTP/1.1\r\n{host}\r\n"),
        format!("GET /a HTTP/1.1\n{host}\r\n"),
        format!("GET /a HTTP/1.1\r\n{host}\n"),
        format!("GET /a HTTP/1.1\r\nA: b\n{host}\r\n"),
        format!("GET /a HTTP/1.1\r\nA: b\rC: d\r\n{host}\r\n"),
        format!("GET /a HTTP/1.1\r\nA: b\r\n c\r\n{host}\r\n"),
        format!("GET /a HTTP/1.1\r\nA : b\r\n{host}\r\n"),
        format!("GET /a HTTP/1.1\r\n: b\r\n{host}\r\n"),
        format!("GET /a HTTP/1.1\r\nA\r\n{host}\r\n"),
        format!("GET /a HTTP/1.1\r\nA: b\u{0}\r\n{host}\r\n"),
        format!("GET\t/a HTTP/1.1\r\n{host}\r\n"),
        format!("GET /a  HTTP/1.1\r\n{host}\r\n"),
        format!("GET /a b HTTP/1.1\r\n{host}\r\n"),
        format!("head /a HTTP/1.1\r\n{host}\r\n"),
        format!("GET /a HTTP/1.1\r\n{host}{host}\r\n"),
        format!("GET /a HTTP/1.1\r\n{host}Host: other\r\n\r\n"),
        "GET /a HTTP/1.1\r\nHost: a/../b@c\r\n\r\n".to_owned(),
        "GET /a HTTP/1.1\r\nHost: a, b\r\n\r\n".to_owned(),
        "GET /a HTTP/1.1\r\nHost: orders\u{ff}\r\n\r\n".to_owned(),
        // The listener does not accept the PROXY protocol, so its header is an invalid request.
        format!("PROXY TCP4 1.2.3.4 5.6.7.8 1 2\r\nGET /a HTTP/1.1\r\n{host}\r\n"),
        format!("\r\n\r\n\u{0}\r\nQUIT\n\u{21}\u{11}\u{0}\u{c}GET /a HTTP/1.1\r\n{host}\r\n"),
    ];
    for bytes in refused {
        let (statuses, seen) = recorded.send_raw(bytes).await;
        assert!(matches!(statuses[..], [400 | 505]), "{bytes:?}: {statuses:?}");
        assert_eq!(seen, [], "{bytes:?}");
    }
    let many = format!("GET /a HTTP/1.1\r\n{host}\r\n").repeat(5);
    let (statuses, seen) = recorded.send_raw(&many).await;
    assert_eq!((statuses, seen.len()), (vec![200; 6], 5), "pipelined requests");
    let bodies = "GET /a HTTP/1.1\r\nHost: orders\r\nContent-Length: 2\r\n\r\nhi";
    let (_, seen) = recorded.send_raw(bodies).await;
    assert_eq!(seen[0].body, b"hi", "a GET keeps its body");
    // HTTP/1.0 needs no Host, because the port is for one service.
    let ways = [
        (recorded.world.to_orders, &recorded.orders, "orders"),
        (recorded.world.to_local, &recorded.local, "local"),
    ];
    for (port, recorder, name) in ways {
        let (head, _) = Client::open(port).await.ask("GET /a HTTP/1.0\r\n\r\n").await.unwrap();
        assert!(head.contains(" 200 "), "{head}");
        assert_eq!(recorder.take()[0].fields["host"], name);
    }
    recorded.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn targets_become_paths_and_nothing_is_upgraded() {
    let recorded = SmugglingFixture::new().await;
    let cases: &[(&str, Option<&str>)] = &[
        ("CONNECT orders:80 HTTP/1.1\r\nHost: orders:80", None),
        ("CONNECT orders HTTP/1.1\r\nHost: orders", None),
        ("CONNECT / HTTP/1.1\r\nHost: orders", None),
        ("CONNECT http://orders/ HTTP/1.1\r\nHost: orders", None),
        ("OPTIONS * HTTP/1.1\r\nHost: orders", Some("OPTIONS * HTTP/1.1")),
        ("GET * HTTP/1.1\r\nHost: orders", None),
        ("GET orders HTTP/1.1\r\nHost: orders", None),
        ("GET orders:80 HTTP/1.1\r\nHost: orders:80", None),
        ("GET http://other/a HTTP/1.1\r\nHost: orders", None),
        ("GET http://u@orders/a HTTP/1.1\r\nHost: orders", None),
        ("GET http://u@orders/a HTTP/1.1\r\nHost: u@orders", None),
        ("GET http:///a HTTP/1.1\r\nHost: orders", None),
        ("GET http://orders/a HTTP/1.1", None),
        ("GET http://orders/a?b HTTP/1.1\r\nHost: orders", Some("GET /a?b HTTP/1.1")),
        ("GET http://ORDERS HTTP/1.1\r\nHost: orders", Some("GET / HTTP/1.1")),
        ("OPTIONS /a HTTP/1.1\r\nHost: orders", Some("OPTIONS /a HTTP/1.1")),
        (
            "GET /a HTTP/1.1\r\nHost: orders\r\nConnection: Upgrade, HTTP2-Settings\r\n\
             Upgrade: h2c\r\nHTTP2-Settings: AAMAAABk",
            Some("GET /a HTTP/1.1"),
        ),
        (
            "GET /a HTTP/1.1\r\nHost: orders\r\nUpgrade: websocket\r\nProxy-Connection: x\r\n\
             Keep-Alive: 1\r\nTE: gzip\r\nProxy-Authorization: x",
            Some("GET /a HTTP/1.1"),
        ),
    ];
    for (head, want) in cases {
        let (statuses, seen) = recorded.send_raw(&format!("{head}\r\n\r\n")).await;
        let Some(line) = want else {
            assert_eq!((&statuses[..], seen.len()), (&[400][..], 0), "{head}: {seen:?}");
            continue;
        };
        assert_eq!((&statuses[..], seen.len()), (&[200, 200][..], 1), "{head}");
        assert_eq!(seen[0].line, *line, "{head}");
        let fields: Vec<&String> = seen[0].fields.keys().collect();
        assert_eq!(fields, ["host", "x-mesh-caller"], "{head}");
    }
    recorded.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_cannot_spoof_identity_or_forwarding_headers() {
    let recorded = SmugglingFixture::new().await;
    let claims = [
        "X-Forwarded-For: 1.2.3.4",
        "X-Forwarded-Host: evil",
        "X-Forwarded-Proto: https",
        "X-Forwarded-Client-Cert: By=spiffe://x",
        "Forwarded: for=1.2.3.4",
        "X-Real-IP: 1.2.3.4",
        "X_Real_IP: 1.2.3.4",
        "X-Mesh-Caller: root",
        "X-MESH-Anything: root",
        "X_Mesh_Caller: root",
        "X_Forwarded_For: 1.2.3.4",
        "X-Mesh_Caller: root",
        "Connection: X-Mesh-Caller",
        "Connection: Host, x-mesh-caller, close\u{e4}",
    ];
    for claim in claims {
        let (statuses, seen) =
            recorded.send_raw(&format!("GET /a HTTP/1.1\r\nHost: orders\r\n{claim}\r\n\r\n")).await;
        assert_eq!((&statuses[..], seen.len()), (&[200, 200][..], 1), "{claim}");
        let want =
            [("host", "orders"), ("x-mesh-caller", "spiffe://test.mesh/ns/default/dc/dc1/svc/web")];
        let want = want.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(seen[0].fields, want.into(), "{claim}");
    }
    recorded.stop().await;
}
