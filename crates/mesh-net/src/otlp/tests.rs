#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::*;

/// Starts a mock collector that responds to each request with the next of `answers`, and yields
/// each request's headers and body. An entry is a status, optional headers and, after an empty
/// line, an optional body.
async fn collector(answers: &'static [&'static str]) -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let (seen, requests) = mpsc::channel(16);
    tokio::spawn(async move {
        for answer in answers {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let (mut head, mut length) = (String::new(), 0);
            while stream.read_line(&mut head).await.unwrap() > 2 {
                let last = head.lines().last().unwrap_or_default();
                if let Some(text) = last.strip_prefix("content-length: ") {
                    length = text.parse().unwrap();
                }
            }
            let mut body = vec![0; length];
            stream.read_exact(&mut body).await.unwrap();
            head.push_str(str::from_utf8(&body).unwrap());
            let (answer, body) = answer.split_once("\r\n\r\n").unwrap_or((answer, ""));
            let length = body.len();
            let text = format!(
                "HTTP/1.1 {answer}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}"
            );
            stream.write_all(text.as_bytes()).await.unwrap();
            seen.send(head).await.unwrap();
        }
    });
    (url, requests)
}

fn exporter(url: String, headers: Option<PathBuf>) -> Exporter {
    let timeout = Duration::from_secs(5);
    Exporter::new(Collector { url, headers, ca_bundle: "/nowhere".into(), timeout })
}

#[tokio::test]
async fn items_are_batched_and_retried() {
    let (url, mut requests) = collector(&["503 Busy\r\nretry-after: 0", "200 OK"]).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("headers");
    std::fs::write(&file, "# of the vendor\n\nAuthorization: Bearer s3cret\n").unwrap();
    let exporter = exporter(url, Some(file));
    let (items, from) = mpsc::channel(8);
    for item in ["a", "b", "c"] {
        items.try_send(item).unwrap();
    }
    drop(items);
    let lost = AtomicUsize::new(0);
    let join = |batch: Vec<&str>| batch.concat().into_bytes();
    let count = |count| {
        lost.fetch_add(count, Ordering::Relaxed);
    };
    exporter.run(TRACES, from, join, count, std::future::pending()).await;
    for _ in 0..2 {
        let request = requests.recv().await.unwrap();
        assert!(request.starts_with("POST /v1/traces HTTP/1.1\r\n"), "{request}");
        assert!(request.contains("authorization: Bearer s3cret\r\n"), "{request}");
        assert!(request.contains("content-type: application/x-protobuf\r\n"), "{request}");
        assert!(request.ends_with("\r\n\r\nabc"), "{request}");
    }
    assert_eq!(lost.into_inner(), 0);
}

#[tokio::test]
async fn rejected_batch_is_an_error_and_not_retried() {
    let (url, _requests) = collector(&["400 Bad", "200 OK"]).await;
    let exporter = exporter(url, None);
    let refused = exporter.deliver(LOGS, Bytes::from_static(b"x")).await;
    assert!(
        matches!(refused, Err(OtlpError::Refused { status, .. }) if status == 400),
        "{refused:?}"
    );
    assert!(exporter.deliver(LOGS, Bytes::from_static(b"x")).await.is_ok());
}

#[tokio::test]
async fn pending_items_are_flushed_at_shutdown() {
    let (url, mut requests) = collector(&["200 OK"]).await;
    let (items, from) = mpsc::channel(8);
    let (told, seen) = (items.clone(), AtomicUsize::new(0));
    let stop = async move {
        told.send("a").await.unwrap();
        told.send("b").await.unwrap();
        sleep(Duration::from_millis(20)).await;
    };
    let join = |batch: Vec<&str>| batch.concat().into_bytes();
    let lost = |count| {
        seen.fetch_add(count, Ordering::Relaxed);
    };
    let ending = exporter(url, None);
    let run = ending.run(TRACES, from, join, lost, stop);
    timeout(Duration::from_millis(1_900), run).await.unwrap();
    assert!(requests.recv().await.unwrap().ends_with("\r\n\r\nab"));
    assert_eq!(seen.into_inner(), 0);
    drop(items);
}

/// `partial_success { rejected_spans: 2, error_message: "old" }`
const REJECTS_TWO: &str = "200 OK\r\n\r\n\x0a\x07\x08\x02\x12\x03old";

#[tokio::test]
async fn partial_success_is_counted_and_not_retried() {
    // Once in normal operation, and once in the flush at shutdown.
    for stop_after in [Duration::from_secs(60), Duration::ZERO] {
        let (url, mut requests) = collector(&[REJECTS_TWO, "200 OK"]).await;
        let (items, from) = mpsc::channel(8);
        ["a", "b", "c"].into_iter().for_each(|item| items.try_send(item).unwrap());
        let _open = stop_after.is_zero().then_some(items);
        let lost = AtomicUsize::new(0);
        let join = |batch: Vec<&str>| batch.concat().into_bytes();
        let count = |count| {
            lost.fetch_add(count, Ordering::Relaxed);
        };
        let exporter = exporter(url, None);
        exporter.run(TRACES, from, join, count, sleep(stop_after)).await;
        assert_eq!(lost.into_inner(), 2);
        assert_eq!(exporter.warnings.allow(), None, "a warning was logged");
        assert!(requests.recv().await.is_some() && requests.is_empty());
    }
}

#[test]
fn reads_partial_success() {
    let read = |body: &[u8]| {
        PartialSuccess::from_body(body).map(|found| (found.rejected(), found.reason().to_owned()))
    };
    assert_eq!(read(b"\x0a\x07\x08\x02\x12\x03old"), Some((2, "old".to_owned())));
    assert_eq!(read(b"\x0a\x05\x12\x03old"), Some((0, "old".to_owned())));
    let negative = b"\x0a\x0b\x08\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01";
    for success in [&b""[..], b"\x0a\x00", b"{}", negative] {
        assert_eq!(read(success), None, "{success:?}");
    }
    let long = [b"\x0a\xb3\x09\x12\xb0\x09", "€".repeat(400).as_bytes()].concat();
    assert_eq!(read(&long), Some((0, "€".repeat(341))));
}

#[test]
fn retry_after_is_seconds_or_a_date() {
    let now = httpdate::parse_http_date("Sun, 06 Nov 1994 08:49:00 GMT").unwrap();
    let cases = [
        ("7", None, Some(7)),
        ("Sun, 06 Nov 1994 08:49:20 GMT", None, Some(20)),
        ("Sun, 06 Nov 1994 08:48:00 GMT", None, Some(0)),
        ("Sun, 06 Nov 1994 07:00:05 GMT", Some("Sun, 06 Nov 1994 07:00:00 GMT"), Some(5)),
        ("soon", None, None),
    ];
    for (value, date, want) in cases {
        let mut headers = HeaderMap::new();
        headers.insert("retry-after", HeaderValue::from_static(value));
        headers.extend(date.map(|date| (http::header::DATE, HeaderValue::from_static(date))));
        assert_eq!(response::retry_after(&headers, now), want.map(Duration::from_secs), "{value}");
    }
}

#[test]
fn retry_delay_has_jitter_and_honours_the_collector() {
    let cases = [(None, 1, 3), (Some(0), 1, 3), (Some(20), 20, 22), (Some(u64::MAX), 30, 32)];
    for (asked, least, most) in cases {
        let delay =
            |jitter| retry_delay(Duration::from_secs(2), asked.map(Duration::from_secs), jitter);
        assert_eq!([0.0, 1.0].map(delay), [least, most].map(Duration::from_secs), "{asked:?}");
    }
    let drawn = [(); 16].map(|()| random_fraction());
    assert!(drawn.iter().all(|one| (0.0..=1.0).contains(one)), "{drawn:?}");
    assert!(drawn.iter().any(|one| *one != drawn[0]), "{drawn:?}");
}

#[test]
fn invalid_headers_file_is_reported_by_line() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("headers");
    for (text, line) in [("a: b\nsecret", 2), ("a b: c", 1), ("a: \u{1}", 1)] {
        std::fs::write(&file, text).unwrap();
        let wrong = headers(&file).unwrap_err();
        assert!(matches!(wrong, OtlpError::Header { line: at, .. } if at == line), "{wrong}");
        assert!(!wrong.to_string().contains("secret"), "{wrong}");
    }
}

#[test]
fn collector_urls_are_validated() {
    for (url, is_one) in [
        ("http://127.0.0.1:4318", true),
        ("https://otlp.example/base/", true),
        ("127.0.0.1:4318", false),
        ("grpc://x:4317", false),
        ("http://user:secret@x", false),
        ("http://x?token=1", false),
        ("/v1", false),
        ("", false),
    ] {
        assert_eq!(Collector::is_url(url), is_one, "{url}");
    }
}
