//! Request smuggling vulnerabilities, where a proxy and the next hop parsed the same bytes
//! differently.

use mesh_core::policy::Source;

use super::{get_with_headers, text};
use crate::config::LocalCallers;
use crate::tests::paths::RequestProbe;

/// Builds a POST request with the header lines `fields`, followed by `rest`.
fn post(fields: &str, rest: &str) -> Vec<u8> {
    format!("POST /p HTTP/1.1\r\nHost: orders\r\n{fields}\r\n{rest}").into_bytes()
}

const SMUGGLED: &str = "GET /smuggled HTTP/1.1\r\nHost: orders\r\n\r\n";

/// Asserts that each request is rejected and that none of it reaches the application.
async fn assert_rejected(name: &str, requests: &[Vec<u8>]) {
    let witness = RequestProbe::new(name, LocalCallers::Deny).await;
    witness.set_rules(&[("allow", Source::Any, &[])]);
    for request in requests {
        let judged = witness.send_raw(request).await;
        assert!(matches!(judged.status, 400 | 501), "{}: {judged:?}", text(request));
        assert_eq!(judged.seen, [], "{}", text(request));
    }
    witness.stop().await;
}

/// HAProxy: the length of a header name overflowed into the adjacent field, so that
/// `Content-Length0aa...` counted as Content-Length.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2021_40346_long_names_do_not_overflow() {
    let witness = RequestProbe::new("40346", LocalCallers::Deny).await;
    witness.set_rules(&[("allow", Source::Any, &[])]);
    for len in [1, 100, 240] {
        let name = format!("Content-Length0{}", "a".repeat(len));
        let request = post(&format!("{name}:\r\nContent-Length: {}\r\n", SMUGGLED.len()), SMUGGLED);
        let judged = witness.send_raw(&request).await;
        assert_eq!((judged.status, judged.seen.len()), (200, 1), "{len}");
        assert_eq!(text(&judged.seen[0].body), SMUGGLED, "{len}");
        assert!(judged.seen[0].fields.contains_key(&name.to_lowercase()), "{len}");
    }
    // Names that are too long for a link are rejected.
    for len in [241, 255, 256, 270, 4096] {
        let lines = format!("Content-Length0{}: 0\r\nContent-Length: 5\r\n", "a".repeat(len));
        let judged = witness.send_raw(&post(&lines, "hello")).await;
        assert_eq!((judged.status, judged.seen.len()), (400, 0), "{len}");
    }
    witness.stop().await;
}

/// HAProxy: an empty name ended the list of headers early, and with it the checks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2023_25725_names_are_not_empty() {
    let requests = [": x\r\n", ":\r\n", " : x\r\n", "A: b\r\n: x\r\nX-Role: guest\r\n"]
        .map(|lines| post(&format!("{lines}Content-Length: 0\r\n"), SMUGGLED));
    assert_rejected("25725", &requests).await;
}

/// HAProxy: an empty Content-Length was forwarded, and then read as absent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2023_40225_lengths_are_not_empty() {
    let requests = [
        "Content-Length:\r\n",
        "Content-Length: \t\r\n",
        "Content-Length:\r\nContent-Length: 0\r\n",
        "Content-Length: 0\r\nContent-Length:\r\n",
        "Content-Length: ,0\r\n",
        "Content-Length:\r\nTransfer-Encoding: chunked\r\n",
    ]
    .map(|lines| post(lines, SMUGGLED));
    assert_rejected("40225", &requests).await;
}

/// hyper: one of several Transfer-Encoding headers ending in `chunked` was enough, while other
/// servers treated the body as having a fixed length.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rustsec_2021_0020_one_coding_and_no_length() {
    let requests = [
        "Transfer-Encoding: chunked\r\nTransfer-Encoding: identity\r\n",
        "Transfer-Encoding: identity\r\nTransfer-Encoding: chunked\r\n",
        "Transfer-Encoding: cow\r\nTransfer-Encoding: chunked\r\n",
        "Transfer-Encoding: chunked, chunked\r\n",
        // Also hyper#4123: chunked together with a Content-Length.
        "Content-Length: 5\r\nTransfer-Encoding: chunked\r\n",
        "Transfer-Encoding: chunked\r\nContent-Length: 5\r\n",
    ]
    .map(|lines| post(lines, &format!("0\r\n\r\n{SMUGGLED}")));
    assert_rejected("0020", &requests).await;
}

/// hyper: a Content-Length with a plus sign was read as a number.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rustsec_2021_0078_lengths_are_digits() {
    let requests = ["+5", "-0", "5 ,", "0x5", "5;", "\u{665}", "5_0", "18446744073709551616"]
        .map(|length| post(&format!("Content-Length: {length}\r\n"), &format!("hello{SMUGGLED}")));
    assert_rejected("0078", &requests).await;
}

/// hyper: a chunk size overflowed, so that the following bytes were data to some servers and a
/// request to others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rustsec_2021_0079_sizes_of_chunks_do_not_overflow() {
    let requests =
        ["f0000000000000003", "10000000000000003", "ffffffffffffffff", "010000000000000003"].map(
            |size| {
                let body = format!("{size}\r\nabc\r\n0\r\n\r\n{SMUGGLED}");
                post("Transfer-Encoding: chunked\r\n", &body)
            },
        );
    assert_rejected("0079", &requests).await;
}

/// Envoy: a compressed body grew without limit inside the proxy. This proxy never decompresses
/// bodies.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2026_48044_bodies_are_not_decompressed() {
    let witness = RequestProbe::new("48044", LocalCallers::Deny).await;
    witness.set_rules(&[("allow", Source::Any, &[])]);
    let body = "\u{1f}not gzip at all";
    let lines = format!("Content-Encoding: gzip\r\nContent-Length: {}\r\n", body.len());
    let judged = witness.send_raw(&post(&lines, body)).await;
    assert_eq!((judged.status, judged.seen.len()), (200, 1));
    assert_eq!(judged.seen[0].body, body.as_bytes());
    assert_eq!(judged.seen[0].fields["content-encoding"], "gzip");
    witness.stop().await;
}

/// Envoy: cookies did not count toward the header limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2026_47774_cookies_count_as_headers() {
    let witness = RequestProbe::new("47774", LocalCallers::Deny).await;
    witness.set_rules(&[("allow", Source::Any, &[])]);
    for (cookies, want) in [(50, 200), (900, 431)] {
        let judged =
            witness.send_raw(&get_with_headers("Cookie: a=b\r\n".repeat(cookies).as_bytes())).await;
        assert_eq!((judged.status, judged.seen.len()), (want, usize::from(want == 200)));
    }
    witness.stop().await;
}

/// Envoy: only some of many Host headers were counted and checked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2026_73550_duplicate_hosts_are_counted_and_rejected() {
    let witness = RequestProbe::new("73550", LocalCallers::Deny).await;
    witness.set_rules(&[("allow", Source::Any, &[])]);
    for (more, want) in [(0, 200), (1, 400), (50, 400), (900, 431)] {
        let judged =
            witness.send_raw(&get_with_headers("Host: orders\r\n".repeat(more).as_bytes())).await;
        let seen = usize::from(want == 200);
        assert_eq!((judged.status, judged.seen.len()), (want, seen), "{more} more");
    }
    witness.stop().await;
}

/// Go: the body of an h2c upgrade request was left unread and then served as HTTP/2, which produced
/// requests that had never been checked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2022_41721_h2c_upgrade_body_stays_a_body() {
    let witness = RequestProbe::new("41721", LocalCallers::Deny).await;
    witness.set_rules(&[("allow", Source::Any, &[])]);
    // The connection preface, SETTINGS, and HEADERS for `GET /`.
    let frames =
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\u{4}\0\0\0\0\0\0\0\u{3}\u{1}\u{5}\0\0\0\u{1}";
    for ask in [
        "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n",
        "Connection: Upgrade\r\nUpgrade: h2c\r\n",
        "Upgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n",
    ] {
        let length = format!("{ask}Content-Length: {}\r\n", frames.len());
        let judged = witness.send_raw(&post(&length, frames)).await;
        assert_eq!((judged.status, judged.seen.len()), (200, 1), "{ask:?}");
        assert_eq!(judged.seen[0].body, frames.as_bytes(), "{ask:?}");
        let names: Vec<&str> = judged.seen[0].fields.keys().map(String::as_str).collect();
        assert_eq!(names, ["content-length", "host", "x-mesh-caller"], "{ask:?}");
        // After a request without a body, the frames form a second request, which is invalid.
        let judged = witness.send_raw(&post(ask, frames)).await;
        assert_eq!((judged.status, judged.seen.len()), (200, 1), "{ask:?}");
    }
    witness.stop().await;
}
