//! Byte-level RFC 9113 conformance tests. Each violation must get the RFC's error code within a
//! second.

use H2ErrorCode::{Compression, FlowControl, FrameSize, Protocol, StreamClosed};

use super::raw::{Client, ReceivedFrame, block, data_of, frame_of, head_of, request};
use super::*;
use crate::http2::error::H2ErrorCode;
use crate::limits::{CONNECTION_WINDOW, STREAMS_MAX};

#[tokio::test]
async fn requests_are_served_concurrently() {
    let mut client = Client::new().await;
    client.send(&head_of(1, "POST", "/a", false)).await;
    client.send(&head_of(3, "GET", "/b", true)).await;
    assert_eq!(client.next().await, ReceivedFrame::Head(3, 200, false));
    assert_eq!(client.next().await, ReceivedFrame::Data(3, b"GET /b 0".to_vec(), true));
    client.send(&data_of(1, b"hel", false)).await;
    client.send(&data_of(1, b"lo", false)).await;
    client.send(&frame_of(1, 5, 1, &block(&[("x-sum", "7"), ("host", "evil")]))).await;
    assert_eq!(client.next().await, ReceivedFrame::Head(1, 200, false));
    let text = b"POST /a 5 [(\"x-sum\", \"7\")]".to_vec();
    assert_eq!(client.next().await, ReceivedFrame::Data(1, text, true));
    assert_eq!(client.app.seen(), ["GET /b", "POST /a"]);
}

#[tokio::test]
async fn frames_may_be_split_anywhere() {
    let mut client = Client::new().await;
    let whole = request("POST", "/a", &[("x-a", "1")]);
    let (first, rest) = whole.split_at(7);
    let (second, third) = rest.split_at(1);
    let mut sent = frame_of(1, 0x28, 1, &[&[2, 0, 0, 0, 0, 9][..], first, &[0, 0]].concat());
    sent.extend(frame_of(9, 0, 1, second));
    sent.extend(frame_of(9, 0, 1, b""));
    sent.extend(frame_of(9, 4, 1, third));
    sent.extend(frame_of(0, 8, 1, b"\x03abc000"));
    sent.extend(frame_of(2, 0, 7, &[0, 0, 0, 3, 9]));
    sent.extend(frame_of(200, 255, 0, b"unknown"));
    sent.extend(data_of(1, b"", true));
    for byte in sent {
        client.send(&[byte]).await;
    }
    assert_eq!(client.next().await, ReceivedFrame::Head(1, 200, false));
    assert_eq!(client.next().await, ReceivedFrame::Data(1, b"POST /a 3".to_vec(), true));
}

#[tokio::test]
async fn trailers_end_stream_and_broken_responses_reset_it() {
    let mut client = Client::new().await;
    client.send(&head_of(1, "GET", "/trailers", true)).await;
    assert_eq!(client.next().await, ReceivedFrame::Head(1, 200, false));
    assert_eq!(client.next().await, ReceivedFrame::Data(1, b"data".to_vec(), false));
    let fields = Some([("grpc-status", "0")].into_iter().collect());
    assert_eq!(client.next().await, ReceivedFrame::Trailers(1, fields));
    for (stream, path, data) in [(3, "/broken", "data"), (5, "/short", "abc"), (7, "/long", "")] {
        client.send(&head_of(stream, "GET", path, true)).await;
        assert_eq!(client.next().await, ReceivedFrame::Head(stream, 200, false));
        if !data.is_empty() {
            assert_eq!(client.next().await, ReceivedFrame::Data(stream, data.into(), false));
        }
        assert_eq!(
            client.next().await,
            ReceivedFrame::Reset(stream, H2ErrorCode::Internal),
            "{path}"
        );
    }
    client.assert_works(9).await;
}

#[tokio::test]
async fn bodiless_responses_end_with_headers() {
    let mut client = Client::new().await;
    for (stream, method, path, status) in
        [(1, "HEAD", "/large", 200), (3, "GET", "/204", 204), (5, "GET", "/empty", 200)]
    {
        client.send(&head_of(stream, method, path, true)).await;
        assert_eq!(client.next().await, ReceivedFrame::Head(stream, status, true), "{path}");
    }
}

#[tokio::test]
async fn early_response_resets_rest_of_request() {
    let mut client = Client::new().await;
    client.send(&head_of(1, "POST", "/early", false)).await;
    assert_eq!(client.next().await, ReceivedFrame::Head(1, 200, false));
    assert_eq!(client.next().await, ReceivedFrame::Data(1, b"no".to_vec(), true));
    assert_eq!(client.next().await, ReceivedFrame::Reset(1, H2ErrorCode::NoError));
    // Data already in transit is ignored and does not exhaust the connection window.
    for _ in 0..200 {
        client.send(&data_of(1, &[0; 16 << 10], false)).await;
    }
    client.send(&frame_of(1, 5, 1, &block(&[("x-sum", "7")]))).await;
    client.assert_works(3).await;
}

#[tokio::test]
async fn request_missing_only_end_stream_is_not_reset() {
    let mut client = Client::new().await;
    let head = frame_of(1, 4, 1, &request("POST", "/early", &[("content-length", "5")]));
    client.send(&[head, data_of(1, b"hello", false)].concat()).await;
    assert_eq!(client.next().await, ReceivedFrame::Head(1, 200, false));
    assert_eq!(client.next().await, ReceivedFrame::Data(1, b"no".to_vec(), true));
    client.send(&data_of(1, b"", true)).await;
    client.send(&head_of(3, "GET", "/empty", true)).await;
    assert_eq!(client.next().await, ReceivedFrame::Head(3, 200, true));
}

#[tokio::test]
async fn unsupported_request_gets_error_response() {
    let mut client = Client::new().await;
    let connect = block(&[(":method", "CONNECT"), (":authority", "db:1")]);
    client.send(&frame_of(1, 4, 1, &connect)).await;
    assert_eq!(client.next().await, ReceivedFrame::Head(1, 501, false));
    let reason = b"CONNECT is not supported over HTTP/2".to_vec();
    assert_eq!(client.next().await, ReceivedFrame::Data(1, reason, true));
    assert_eq!(client.next().await, ReceivedFrame::Reset(1, H2ErrorCode::NoError));
    client.assert_works(3).await;
}

/// Errors that reset only their stream.
#[tokio::test]
async fn h2_malformed_requests_reset_their_stream() {
    let head = |more: &[(&str, &str)]| frame_of(1, 5, 1, &request("POST", "/a", more));
    let open = |more: &[(&str, &str)]| frame_of(1, 4, 1, &request("POST", "/a", more));
    let upload = |length: &str, parts: &[(&str, bool)]| {
        let mut sent = open(&[("content-length", length)]);
        for (part, end) in parts {
            sent.extend(data_of(1, part.as_bytes(), *end));
        }
        sent
    };
    let after = |mut sent: Vec<u8>, next: Vec<u8>| {
        sent.extend(next);
        sent
    };
    let never = || head_of(1, "GET", "/never", true);
    let cases = [
        // Downgrade attacks: requests that HTTP/1.1 would frame differently.
        ("te", head(&[("transfer-encoding", "chunked")]), Protocol),
        ("cl at the end", head(&[("content-length", "1")]), Protocol),
        ("cl too small", upload("2", &[("abc", true)]), Protocol),
        ("cl too large", upload("5", &[("abc", true)]), Protocol),
        ("cl too large, cut", upload("5", &[("abc", false), ("", true)]), Protocol),
        ("cl twice", head(&[("content-length", "0"), ("content-length", "0")]), Protocol),
        (
            "cl and trailers",
            after(upload("5", &[("abc", false)]), frame_of(1, 5, 1, &block(&[("x", "1")]))),
            Protocol,
        ),
        ("crlf", head(&[("x", "a\r\ntransfer-encoding: chunked")]), Protocol),
        ("lf in a name", head(&[("x\nhost", "a")]), Protocol),
        ("nul", head(&[("x", "a\0")]), Protocol),
        ("upper case", head(&[("X-Upper", "a")]), Protocol),
        ("connection", head(&[("connection", "keep-alive")]), Protocol),
        ("upgrade", head(&[("upgrade", "h2c")]), Protocol),
        ("te: gzip", head(&[("te", "gzip")]), Protocol),
        ("two hosts", head(&[("host", "y")]), Protocol),
        ("late pseudo-field", head(&[("x", "1"), (":path", "/b")]), Protocol),
        ("a pseudo-field twice", head(&[(":path", "/b")]), Protocol),
        ("an unknown pseudo-field", head(&[(":x", "1")]), Protocol),
        (
            "depends on itself",
            { frame_of(1, 0x25, 1, &[&[0, 0, 0, 1, 9][..], &request("GET", "/a", &[])].concat()) },
            Protocol,
        ),
        ("priority of itself", after(never(), frame_of(2, 0, 1, &[0, 0, 0, 1, 9])), Protocol),
        ("short priority", after(never(), frame_of(2, 0, 1, &[0, 0, 0, 3])), FrameSize),
        (
            "trailers, and not the end",
            { after(open(&[]), frame_of(1, 4, 1, &block(&[("x", "1")]))) },
            Protocol,
        ),
        (
            "a pseudo-field in trailers",
            { after(open(&[]), frame_of(1, 5, 1, &block(&[(":path", "/b")]))) },
            Protocol,
        ),
        ("data after the end", after(never(), data_of(1, b"x", false)), StreamClosed),
        (
            "fields after the end",
            { after(never(), frame_of(1, 5, 1, &block(&[("x", "1")]))) },
            StreamClosed,
        ),
        ("a window by nothing", after(never(), frame_of(8, 0, 1, &[0; 4])), Protocol),
        (
            "a window too large",
            { after(never(), frame_of(8, 0, 1, &[0x7f, 0xff, 0xff, 0xff])) },
            FlowControl,
        ),
    ];
    for (what, sent, code) in cases {
        let mut client = Client::new().await;
        client.send(&sent).await;
        let seen = client.message().await;
        assert_eq!(seen, ReceivedFrame::Reset(1, code), "{what}");
        assert!(!client.app.seen().iter().any(|line| line == "POST /a"), "{what}");
        client.assert_works(3).await;
        assert_eq!(client.app.running(), 0, "{what}");
    }
}

/// Errors that close the connection.
#[tokio::test]
async fn h2_connection_errors_send_goaway() {
    let first = || head_of(1, "GET", "/never", true);
    let after = |next: Vec<u8>| [first(), next].concat();
    let whole = |path| head_of(1, "GET", path, true);
    let large = vec![0; (16 << 10) + 1];
    let window = |stream| frame_of(8, 0, stream, &[0x7f, 0xff, 0xff, 0xff]);
    let cases = [
        ("data on stream 0", frame_of(0, 0, 0, b"x"), Protocol),
        ("fields on stream 0", frame_of(1, 5, 0, &request("GET", "/a", &[])), Protocol),
        ("settings on a stream", frame_of(4, 0, 1, b""), Protocol),
        ("an even stream", head_of(2, "GET", "/a", true), Protocol),
        ("a lower stream", [head_of(5, "GET", "/never", true), whole("/a")].concat(), Protocol),
        ("data on an idle stream", data_of(1, b"x", true), Protocol),
        ("reset of an idle stream", frame_of(3, 0, 1, &[0, 0, 0, 8]), Protocol),
        ("window of an idle stream", frame_of(8, 0, 1, &[0, 0, 0, 8]), Protocol),
        ("a window by nothing", frame_of(8, 0, 0, &[0; 4]), Protocol),
        ("a window too large", window(0), FlowControl),
        (
            "windows too large",
            {
                after(frame_of(4, 0, 0, &[0, 4, 0x7f, 0xff, 0xff, 0xff]))
                    .into_iter()
                    .chain(frame_of(8, 0, 1, &[0, 0, 0, 1]))
                    .chain(frame_of(4, 0, 0, &[0, 4, 0x7f, 0xff, 0xff, 0xff]))
                    .collect()
            },
            FlowControl,
        ),
        ("a pushed stream", after(frame_of(5, 4, 1, &[0, 0, 0, 2, 0x82])), Protocol),
        ("a large frame", frame_of(0, 0, 1, &large), FrameSize),
        ("a large header is enough", vec![0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 1], FrameSize),
        ("no fields at all", frame_of(1, 5, 1, &[0x80]), Compression),
        ("a cut field", frame_of(1, 5, 1, &[0x41]), Compression),
        ("a continuation of nothing", frame_of(9, 4, 1, b""), Protocol),
        ("a continuation after the end", after(frame_of(9, 4, 1, b"")), Protocol),
        (
            "a block that is not continued",
            {
                [frame_of(1, 1, 1, &request("GET", "/a", &[])), frame_of(6, 0, 0, &[0; 8])].concat()
            },
            Protocol,
        ),
        (
            "a block continued elsewhere",
            { [frame_of(1, 1, 1, &request("GET", "/a", &[])), frame_of(9, 4, 3, b"")].concat() },
            Protocol,
        ),
        ("an acknowledgement with a payload", frame_of(4, 1, 0, &[0; 6]), FrameSize),
        ("a short ping", frame_of(6, 0, 0, &[0; 7]), FrameSize),
        (
            "data after a reset",
            { [first(), frame_of(3, 0, 1, &[0, 0, 0, 8]), data_of(1, b"x", true)].concat() },
            StreamClosed,
        ),
    ];
    for (what, sent, code) in cases {
        let mut client = Client::new().await;
        client.send(&sent).await;
        let app = Arc::clone(&client.app);
        let (seen, served) = client.rest().await;
        let last = seen.last();
        assert!(
            matches!(last, Some(ReceivedFrame::GoAway(_, found)) if *found == code),
            "{what}: {seen:?}"
        );
        assert_eq!((served, app.running()), (Served::Refused, 0), "{what}");
        assert!(!app.seen().iter().any(|line| line.ends_with("/a")), "{what}");
    }
}

#[tokio::test]
async fn h2_frame_on_closed_stream_closes_connection() {
    for next in [data_of(1, b"x", true), head_of(1, "GET", "/a", true)] {
        let mut client = Client::new().await;
        client.assert_works(1).await;
        client.send(&next).await;
        let (seen, _) = client.rest().await;
        assert_eq!(seen, [ReceivedFrame::GoAway(1, StreamClosed)]);
    }
}

#[tokio::test]
async fn h2_invalid_preface_closes_connection() {
    for sent in [
        &b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"[..],
        b"PRI * HTTP/2.0\r\n\r\nSN",
        b"\x16\x03\x01\x02\x00",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x08\x06\x00\x00\x00\x00\x0012345678",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x01\x00\x00\x00\x00",
    ] {
        let mut client = Client::silent(CONFIG);
        client.send(sent).await;
        let (seen, served) = client.rest().await;
        assert_eq!(seen.last(), Some(&ReceivedFrame::GoAway(0, Protocol)), "{sent:?}");
        assert_eq!(served, Served::Refused);
    }
}

/// An unread body blocks only its own stream, and the connection keeps reading.
#[tokio::test]
async fn stream_window_limits_unread_body() {
    let mut client = Client::new().await;
    client.send(&head_of(1, "POST", "/never", false)).await;
    for _ in 0..3 {
        client.send(&data_of(1, &[0; 16 << 10], false)).await;
    }
    client.assert_works(3).await;
    client.send(&data_of(1, &[0; (16 << 10) - 1], false)).await;
    client.assert_works(5).await;
    client.send(&data_of(1, b"x", false)).await;
    assert_eq!(client.message().await, ReceivedFrame::Reset(1, FlowControl));
    client.assert_works(7).await;
    assert_eq!(client.app.running(), 0);

    // Padding counts against the window.
    client.send(&head_of(9, "POST", "/never", false)).await;
    let padded = [&[255][..], &[0; 255]].concat();
    for _ in 0..255 {
        client.send(&frame_of(0, 8, 9, &padded)).await;
    }
    client.assert_works(11).await;
    client.send(&frame_of(0, 8, 9, &padded)).await;
    assert_eq!(client.message().await, ReceivedFrame::Reset(9, FlowControl));
}

#[tokio::test]
async fn large_responses_are_interleaved() {
    let mut client = Client::with(CONFIG, &[(4, 1 << 30)]).await;
    client.send(&frame_of(8, 0, 0, &[0x40, 0, 0, 0])).await;
    for stream in [1, 3] {
        client.send(&head_of(stream, "GET", "/large", true)).await;
    }
    let mut came = [0; 2];
    while came.iter().sum::<usize>() < 4 << 20 {
        if let ReceivedFrame::Data(stream, data, _) = client.next().await {
            came[usize::try_from(stream / 2).unwrap()] += data.len();
        }
    }
    assert!(came.iter().all(|came| (15 << 17..17 << 17).contains(came)), "{came:?}");
}

/// A client that respects flow control fills every stream but one.
#[tokio::test]
async fn h2_unread_bodies_do_not_block_other_streams() {
    let mut client = Client::new().await;
    let (mut window, last) = (CONNECTION_WINDOW, u32::try_from(STREAMS_MAX).unwrap() * 2 - 1);
    for stream in (1..last).step_by(2) {
        client.send(&head_of(stream, "POST", "/never", false)).await;
        for len in [16 << 10, 16 << 10, 16 << 10, (16 << 10) - 1] {
            while window < len {
                if let ReceivedFrame::Window(0, more) = client.next().await {
                    window += more;
                }
            }
            window -= len;
            client.send(&data_of(stream, &vec![0; len as usize], false)).await;
        }
    }
    client.assert_works(last).await;
    assert_eq!(client.app.running(), STREAMS_MAX - 1);
}

#[tokio::test]
async fn continue_is_sent_when_body_is_read() {
    let expects = [("expect", "100-continue"), ("content-length", "2")];
    let head = |stream, path: &str| frame_of(1, 4, stream, &request("POST", path, &expects));
    let mut client = Client::new().await;
    client.send(&head(1, "/a")).await;
    assert_eq!(client.next().await, ReceivedFrame::Head(1, 100, false));
    client.send(&data_of(1, b"hi", true)).await;
    assert_eq!(client.message().await, ReceivedFrame::Head(1, 200, false));
    assert_eq!(client.message().await, ReceivedFrame::Data(1, b"POST /a 2".to_vec(), true));
    // No 100 is sent if the service responds without reading the body, or the body has already
    // arrived.
    client.send(&head(3, "/early")).await;
    assert_eq!(client.message().await, ReceivedFrame::Head(3, 200, false));
    assert_eq!(client.message().await, ReceivedFrame::Data(3, b"no".to_vec(), true));
    assert_eq!(client.message().await, ReceivedFrame::Reset(3, H2ErrorCode::NoError));
    client.send(&[head(5, "/a"), data_of(5, b"hi", true)].concat()).await;
    assert_eq!(client.message().await, ReceivedFrame::Head(5, 200, false));
}
