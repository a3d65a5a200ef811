//! Feeds arbitrarily split client bytes through the strict HTTP/2 server. Nothing may panic, the
//! output must be well-formed, and no accepted request may be ambiguous when forwarded as HTTP/1.1.
#![no_main]

use libfuzzer_sys::{Corpus, fuzz_target};
use mesh_fuzz::server::{App, RecordedRequest, WAITS, Wire, run};
use mesh_http::http2;
use tokio_util::sync::CancellationToken;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

// The first byte sets the read size and whether the connection preface is prepended.
fuzz_target!(|data: &[u8]| -> Corpus {
    let Some((first, bytes)) = data.split_first() else { return Corpus::Reject };
    let bytes = if first & 1 == 0 { [PREFACE, bytes].concat() } else { bytes.to_vec() };
    let app = App::default();
    let wire = Wire::new(&bytes, usize::from(first >> 1) + 1);
    let sent = wire.sent();
    run(http2::serve(wire, &app, &WAITS, &CancellationToken::new()));
    let seen = app.seen();
    for seen in &seen {
        assert_well_formed_request(seen, bytes.len());
    }
    assert_well_formed_frames(&sent.lock().expect("no panic"));
    Corpus::Keep
});

/// Checks that an accepted request has unambiguous framing and no hop-by-hop headers.
fn assert_well_formed_request(seen: &RecordedRequest, fed: usize) {
    let (head, fields) = (&seen.head, &seen.head.fields);
    for name in ["connection", "keep-alive", "proxy-connection", "transfer-encoding", "upgrade"] {
        assert!(!fields.contains(name), "{seen:?}");
    }
    let trailers = |te: &[u8]| te.eq_ignore_ascii_case(b"trailers");
    assert!(fields.get_all("te").all(trailers), "{seen:?}");
    assert!(fields.len() <= 900 && seen.body.len() <= fed, "{seen:?}");
    assert_eq!(fields.iter().count(), fields.len(), "{seen:?}");
    for name in ["host", "cookie"] {
        assert!(fields.get_all(name).count() <= 1, "{seen:?}");
    }
    let mut lengths = fields.get_all("content-length");
    if let Some(length) = lengths.next() {
        assert!(lengths.next().is_none(), "{seen:?}");
        let length = str::from_utf8(length).ok().and_then(|text| text.parse::<usize>().ok());
        let length = length.expect("a number");
        assert!(seen.body.len() <= length, "{seen:?}");
        assert!(!seen.whole || seen.body.len() == length, "{seen:?}");
    }
    let token =
        |b: &u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"!#$%&'*+-.^_`|~".contains(b);
    for (name, value) in fields {
        assert!(!name.is_empty() && name.iter().all(token), "{seen:?}");
        assert!(!value.iter().any(|b| b"\r\n\0".contains(b)), "{seen:?}");
    }
    let target = &head.target;
    assert!(target.path_and_query.bytes().all(|b| b > 0x20 && b != 0x7f), "{seen:?}");
    // A gRPC call may name any authority. Only one that is a valid host is accepted unchanged.
    let authority = seen.admitted.as_ref().and(target.authority.as_deref()).unwrap_or_default();
    assert!(authority.bytes().all(|b| b.is_ascii_graphic() && b != b'#'), "{seen:?}");
    assert_eq!(head.version, http::Version::HTTP_2);
}

/// Checks that `bytes` consists of frames: a nine-byte header and a payload of at most 16 KiB (RFC
/// 9113 §4.1).
fn assert_well_formed_frames(mut bytes: &[u8]) {
    while let Some((head, rest)) = bytes.split_first_chunk::<9>() {
        let [a, b, c, kind, _, stream @ ..] = *head;
        let len = usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c);
        assert!(len <= 16 << 10 && kind <= 9, "{head:?}");
        assert!(len <= rest.len(), "cut off: {head:?}");
        let stream = u32::from_be_bytes(stream);
        assert!(stream == 0 || stream % 2 == 1, "a server opens no streams");
        bytes = &rest[len..];
    }
    assert!(bytes.is_empty(), "cut off: {bytes:?}");
}
