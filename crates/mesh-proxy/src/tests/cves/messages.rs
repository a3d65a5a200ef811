//! What was read as one request by a proxy, and as another by who came after it.

use mesh_core::policy::Source;

use super::{fields, text};
use crate::config::LocalCallers;
use crate::tests::paths::Witness;

/// A POST with these fields and all that follows them.
fn post(fields: &str, rest: &str) -> Vec<u8> {
    format!("POST /p HTTP/1.1\r\nHost: orders\r\n{fields}\r\n{rest}").into_bytes()
}

const SMUGGLED: &str = "GET /smuggled HTTP/1.1\r\nHost: orders\r\n\r\n";

/// Each is refused, and nothing of it reaches the application.
async fn refused(name: &str, requests: &[Vec<u8>]) {
    let witness = Witness::new(name, LocalCallers::Deny).await;
    witness.rule(&[("allow", Source::Any, &[])]);
    for request in requests {
        let judged = witness.judge(request).await;
        assert!(matches!(judged.status, 400 | 501), "{}: {judged:?}", text(request));
        assert_eq!(judged.seen, [], "{}", text(request));
    }
    witness.stop().await;
}

/// HAProxy: the length of a header's name overflowed into its neighbour, so that
/// `Content-Length0aa...` counted as Content-Length.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2021_40346_long_names_stay_their_own() {
    let witness = Witness::new("40346", LocalCallers::Deny).await;
    witness.rule(&[("allow", Source::Any, &[])]);
    for len in [1, 100, 240] {
        let name = format!("Content-Length0{}", "a".repeat(len));
        let request = post(&format!("{name}:\r\nContent-Length: {}\r\n", SMUGGLED.len()), SMUGGLED);
        let judged = witness.judge(&request).await;
        assert_eq!((judged.status, judged.seen.len()), (200, 1), "{len}");
        assert_eq!(text(&judged.seen[0].body), SMUGGLED, "{len}");
        assert!(judged.seen[0].fields.contains_key(&name.to_lowercase()), "{len}");
    }
    // no name that is longer than a link carries
    for len in [241, 255, 256, 270, 4096] {
        let lines = format!("Content-Length0{}: 0\r\nContent-Length: 5\r\n", "a".repeat(len));
        let judged = witness.judge(&post(&lines, "hello")).await;
        assert_eq!((judged.status, judged.seen.len()), (400, 0), "{len}");
    }
    witness.stop().await;
}

/// HAProxy: an empty name ended the list of headers early, and with it the checks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2023_25725_names_are_not_empty() {
    let requests = [": x\r\n", ":\r\n", " : x\r\n", "A: b\r\n: x\r\nX-Role: guest\r\n"]
        .map(|lines| post(&format!("{lines}Content-Length: 0\r\n"), SMUGGLED));
    refused("25725", &requests).await;
}

/// HAProxy: an empty Content-Length was forwarded, and read as none.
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
    refused("40225", &requests).await;
}

/// hyper: of several Transfer-Encodings one that ends in `chunked` was enough, so that others
/// took the body for one of a length.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rustsec_2021_0020_one_coding_and_no_length() {
    let requests = [
        "Transfer-Encoding: chunked\r\nTransfer-Encoding: identity\r\n",
        "Transfer-Encoding: identity\r\nTransfer-Encoding: chunked\r\n",
        "Transfer-Encoding: cow\r\nTransfer-Encoding: chunked\r\n",
        "Transfer-Encoding: chunked, chunked\r\n",
        // and hyper#4123, with a length beside it
        "Content-Length: 5\r\nTransfer-Encoding: chunked\r\n",
        "Transfer-Encoding: chunked\r\nContent-Length: 5\r\n",
    ]
    .map(|lines| post(lines, &format!("0\r\n\r\n{SMUGGLED}")));
    refused("0020", &requests).await;
}

/// hyper: a Content-Length with a plus sign was read as a number.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rustsec_2021_0078_lengths_are_digits() {
    let requests = ["+5", "-0", "5 ,", "0x5", "5;", "\u{665}", "5_0", "18446744073709551616"]
        .map(|length| post(&format!("Content-Length: {length}\r\n"), &format!("hello{SMUGGLED}")));
    refused("0078", &requests).await;
}

/// hyper: the size of a chunk overflowed, so that what followed was data to some and a request
/// to others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rustsec_2021_0079_sizes_of_chunks_do_not_overflow() {
    let requests =
        ["f0000000000000003", "10000000000000003", "ffffffffffffffff", "010000000000000003"].map(
            |size| {
                let body = format!("{size}\r\nabc\r\n0\r\n\r\n{SMUGGLED}");
                post("Transfer-Encoding: chunked\r\n", &body)
            },
        );
    refused("0079", &requests).await;
}

/// Envoy: a compressed body grew without bound in the proxy, which here never looks into one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2026_48044_bodies_are_not_decompressed() {
    let witness = Witness::new("48044", LocalCallers::Deny).await;
    witness.rule(&[("allow", Source::Any, &[])]);
    let body = "\u{1f}not gzip at all";
    let lines = format!("Content-Encoding: gzip\r\nContent-Length: {}\r\n", body.len());
    let judged = witness.judge(&post(&lines, body)).await;
    assert_eq!((judged.status, judged.seen.len()), (200, 1));
    assert_eq!(judged.seen[0].body, body.as_bytes());
    assert_eq!(judged.seen[0].fields["content-encoding"], "gzip");
    witness.stop().await;
}

/// Envoy: cookies were left out of the count of headers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2026_47774_cookies_count_as_headers() {
    let witness = Witness::new("47774", LocalCallers::Deny).await;
    witness.rule(&[("allow", Source::Any, &[])]);
    for (cookies, want) in [(50, 200), (900, 431)] {
        let judged = witness.judge(&fields("Cookie: a=b\r\n".repeat(cookies).as_bytes())).await;
        assert_eq!((judged.status, judged.seen.len()), (want, usize::from(want == 200)));
    }
    witness.stop().await;
}

/// Envoy: of a head with many Hosts only some were counted and looked at.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2026_73550_hosts_count_and_there_is_one() {
    let witness = Witness::new("73550", LocalCallers::Deny).await;
    witness.rule(&[("allow", Source::Any, &[])]);
    for (more, want) in [(0, 200), (1, 400), (50, 400), (900, 431)] {
        let judged = witness.judge(&fields("Host: orders\r\n".repeat(more).as_bytes())).await;
        let seen = usize::from(want == 200);
        assert_eq!((judged.status, judged.seen.len()), (want, seen), "{more} more");
    }
    witness.stop().await;
}

/// Go: who asked for h2c left a body behind that was not read, and its bytes were served as
/// HTTP/2: requests that nobody had judged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2022_41721_a_body_stays_one() {
    let witness = Witness::new("41721", LocalCallers::Deny).await;
    witness.rule(&[("allow", Source::Any, &[])]);
    // a preface, SETTINGS, and HEADERS of `GET /`
    let frames =
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\u{4}\0\0\0\0\0\0\0\u{3}\u{1}\u{5}\0\0\0\u{1}";
    for ask in [
        "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n",
        "Connection: Upgrade\r\nUpgrade: h2c\r\n",
        "Upgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n",
    ] {
        let length = format!("{ask}Content-Length: {}\r\n", frames.len());
        let judged = witness.judge(&post(&length, frames)).await;
        assert_eq!((judged.status, judged.seen.len()), (200, 1), "{ask:?}");
        assert_eq!(judged.seen[0].body, frames.as_bytes(), "{ask:?}");
        let names: Vec<&str> = judged.seen[0].fields.keys().map(String::as_str).collect();
        assert_eq!(names, ["content-length", "host", "x-mesh-caller"], "{ask:?}");
        // behind a request without a body they are a second one, which is none
        let judged = witness.judge(&post(ask, frames)).await;
        assert_eq!((judged.status, judged.seen.len()), (200, 1), "{ask:?}");
    }
    witness.stop().await;
}
