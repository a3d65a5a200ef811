//! Tests of the limits on heads, chunks and trailers, and on the memory that a slow sender can tie
//! up.

use std::future::poll_fn;

use super::*;
use crate::http1::conn::ConnState;
use crate::http1::encode_response::BodyFraming;
use crate::http1::head::ParseOptions;
use crate::limits::{CHUNK_LINE_MAX, HEAD_BYTES_MAX, HEADERS_MAX, PIPELINED_MAX, READ_SIZE};

#[tokio::test]
async fn head_chunk_and_trailer_sizes_are_limited() {
    let head = |fields: &str| format!("GET /a HTTP/1.1\r\n{fields}Connection: close\r\n\r\n");
    let filled = |len: usize| {
        let rest = head("A: \r\n").len();
        head(&format!("A: {}\r\n", "x".repeat(len - rest)))
    };
    let chunked = |body: &str| {
        let head = "POST /a HTTP/1.1\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n";
        format!("{head}{body}")
    };
    let extension = |len: usize| chunked(&format!("1;{}\r\na\r\n0\r\n\r\n", "x".repeat(len)));
    let trailers = |len: usize| chunked(&format!("1\r\na\r\n0\r\nA: {}\r\n\r\n", "x".repeat(len)));
    let cases = [
        ("most fields", head(&"A: b\r\n".repeat(HEADERS_MAX - 1)), 200),
        ("one field more", head(&"A: b\r\n".repeat(HEADERS_MAX)), 431),
        ("most", filled(HEAD_BYTES_MAX), 200),
        ("most and one", filled(HEAD_BYTES_MAX + 1), 431),
        ("a line without end", "G".repeat(HEAD_BYTES_MAX), 431),
        ("size line", extension(CHUNK_LINE_MAX - 4), 200),
        ("long size line", extension(CHUNK_LINE_MAX), 400),
        ("trailers", trailers(HEAD_BYTES_MAX - 7), 200),
        ("long trailers", trailers(HEAD_BYTES_MAX), 400),
        (
            "many trailers",
            chunked(&format!("0\r\n{}\r\n", "a: b\r\n".repeat(HEADERS_MAX + 1))),
            400,
        ),
    ];
    for (name, text, status) in cases {
        let mut client = Client::new();
        client.send(&text).await;
        let (answer, _) = client.rest().await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{name}: {answer:.200}");
        assert_eq!(answer.matches("HTTP/1.1").count(), 1, "{name}");
        assert!(answer.contains("connection: close\r\n"), "{name}: {answer:.200}");
    }
}

#[tokio::test]
async fn pipelined_input_is_limited() {
    let (mut io, server) = duplex(4096);
    let (app, closing) = (Arc::<App>::default(), CancellationToken::new());
    let _server = serving(server, &app, Duration::from_secs(5), &closing);
    io.write_all(b"GET /never HTTP/1.1\r\n\r\n").await.unwrap();
    let mut taken = 0;
    while let Ok(wrote) = timeout(Duration::from_millis(200), io.write(&[b'x'; 1024])).await {
        taken += wrote.unwrap();
        assert!(taken < 1 << 20, "the server buffers without limit");
    }
    assert!((PIPELINED_MAX..PIPELINED_MAX + (12 << 10)).contains(&taken), "{taken}");
}

#[tokio::test]
async fn slow_body_bytes_share_one_buffer() {
    let (mut io, server) = duplex(64);
    let mut state = ConnState::new(server);
    state.expect_body(BodyFraming::Length(1_000), ParseOptions::DEFAULT);
    let mut parts = Vec::new();
    for _ in 0..1_000 {
        io.write_all(b"x").await.unwrap();
        match poll_fn(|cx| state.poll_body(cx)).await {
            Some(Ok(Part::Data(data))) => parts.push(data),
            other => panic!("{other:?}"),
        }
    }
    // Parts that are still held are adjacent in one buffer.
    let span = |held: &[Bytes]| held[999].as_ptr().addr().abs_diff(held[0].as_ptr().addr());
    assert!(span(&parts) < READ_SIZE, "they are {} bytes apart", span(&parts));
}

#[tokio::test]
async fn stalled_body_holds_no_buffer() {
    let (mut io, server) = duplex(64);
    let mut state = ConnState::new(server);
    state.expect_body(BodyFraming::Chunked, ParseOptions::DEFAULT);
    for part in ["", "1\r\na\r\n", "1\r\nb\r\n1\r\nc\r\n"] {
        io.write_all(part.as_bytes()).await.unwrap();
        let mut held = Vec::new();
        let waits = |cx: &mut std::task::Context<'_>| {
            while let std::task::Poll::Ready(part) = state.poll_body(cx) {
                let Some(Ok(Part::Data(data))) = part else { panic!("{part:?}") };
                held.push(data);
            }
            std::task::Poll::Ready(())
        };
        poll_fn(waits).await;
        assert_eq!(held.len(), part.len() / 6);
        drop(held);
        // The data is no longer referenced, so the next poll releases the buffer.
        assert!(poll_fn(|cx| std::task::Poll::Ready(state.poll_body(cx).is_pending())).await);
        assert_eq!(state.input.capacity(), 0, "after {part:?}");
    }
}
