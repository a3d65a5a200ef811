//! Serializes HTTP/1.1 responses: body framing, heads and chunks.

use bytes::{BufMut, BytesMut};
use http::{Method, StatusCode, Version};

use crate::Body;
use crate::framing::{is_canonical_number, parse_length};
use crate::message::{Fields, name};

/// How a message body is delimited on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BodyFraming {
    /// There is no body, regardless of the headers.
    None,
    /// The body has this many bytes.
    Length(u64),
    /// The body uses chunked encoding.
    Chunked,
    /// The body ends when the connection closes, for peers without chunked encoding.
    Close,
}

/// The parts of a request that affect how its response is encoded.
#[derive(Clone, Debug)]
pub(super) struct RequestLine {
    pub(super) method: Method,
    pub(super) version: Version,
}

impl RequestLine {
    /// Returns whether a response with this status takes the connection out of HTTP (RFC 9110 §7.8,
    /// §9.3.6).
    pub(super) fn switches_protocol(&self, status: StatusCode) -> bool {
        status == StatusCode::SWITCHING_PROTOCOLS
            || (self.method == Method::CONNECT && status.is_success())
    }

    /// Returns a stand-in for a request that could not be parsed.
    pub(super) fn placeholder() -> Self {
        Self { method: Method::GET, version: Version::HTTP_11 }
    }
}

/// Chooses the body framing and sets the headers to match. The application's own `Connection` and
/// `Transfer-Encoding` headers are removed.
pub(super) fn frame(
    request: &RequestLine, status: StatusCode, fields: &mut Fields, body: &impl Body,
) -> BodyFraming {
    fields.remove(name::TRANSFER_ENCODING);
    fields.remove(name::CONNECTION);
    let mut declared = fields.get_all(name::CONTENT_LENGTH);
    let (first, second) = (declared.next(), declared.next());
    let is_canonical = first.is_some_and(is_canonical_number);
    let length = first.filter(|_| second.is_none()).and_then(parse_length);
    drop(declared);
    if length.is_none() {
        fields.remove(name::CONTENT_LENGTH);
    }
    let bodiless = status == StatusCode::NO_CONTENT || status.is_informational();
    if bodiless || request.switches_protocol(status) {
        fields.remove(name::CONTENT_LENGTH);
        return BodyFraming::None;
    }
    if request.method == Method::HEAD || status == StatusCode::NOT_MODIFIED {
        return BodyFraming::None;
    }
    let known_length = if body.is_end() { Some(0) } else { body.length() };
    // HTTP/2 allows trailers after a declared length. HTTP/1.1 has them only with chunked encoding.
    if known_length.is_none()
        && request.version == Version::HTTP_11
        && fields.contains(name::TRAILER)
    {
        fields.remove(name::CONTENT_LENGTH);
        fields.set(name::TRANSFER_ENCODING, b"chunked");
        return BodyFraming::Chunked;
    }
    if let Some(known_length) = length.or(known_length) {
        if length.is_none() || !is_canonical {
            fields.set_number(name::CONTENT_LENGTH, known_length);
        }
        return BodyFraming::Length(known_length);
    }
    if request.version == Version::HTTP_11 {
        fields.set(name::TRANSFER_ENCODING, b"chunked");
        return BodyFraming::Chunked;
    }
    BodyFraming::Close
}

/// Writes a response head to `out`. `keep_alive` specifies whether the connection stays open. After a 101
/// it always does, with the new protocol.
pub(super) fn head(
    out: &mut BytesMut, request: &RequestLine, status: StatusCode, fields: &Fields,
    keep_alive: bool,
) {
    status_and_fields(out, status, fields);
    if status == StatusCode::SWITCHING_PROTOCOLS {
        out.put_slice(b"connection: upgrade\r\n\r\n");
        return;
    }
    match (keep_alive, request.version) {
        (false, _) => out.put_slice(b"connection: close\r\n"),
        (true, Version::HTTP_10) => out.put_slice(b"connection: keep-alive\r\n"),
        (true, _) => {}
    }
    out.put_slice(b"\r\n");
}

/// Writes an interim response to `out`.
pub(super) fn interim(out: &mut BytesMut, status: StatusCode, fields: &Fields) {
    status_and_fields(out, status, fields);
    out.put_slice(b"\r\n");
}

#[inline]
fn status_and_fields(out: &mut BytesMut, status: StatusCode, fields: &Fields) {
    let reason = fields.style().and_then(|style| style.reason.as_deref());
    // The margin is for the status line, `Connection` and a short body.
    out.reserve(fields.size() + 256);
    out.put_slice(b"HTTP/1.1 ");
    out.put_slice(status.as_str().as_bytes());
    out.put_u8(b' ');
    out.put_slice(reason.unwrap_or(status.canonical_reason().unwrap_or_default().as_bytes()));
    out.put_slice(b"\r\n");
    put_fields(out, fields);
}

/// Writes a chunk's size line to `out`. The caller appends the data and a CRLF.
pub(super) fn chunk_size(out: &mut BytesMut, len: usize) {
    let mut digits = [0_u8; 16];
    let (mut at, mut left) = (digits.len(), len);
    while let Some(digit) = at.checked_sub(1).and_then(|before| {
        at = before;
        digits.get_mut(before)
    }) {
        *digit = b"0123456789abcdef".get(left & 15).copied().unwrap_or(b'0');
        left >>= 4;
        if left == 0 {
            break;
        }
    }
    out.put_slice(digits.get(at..).unwrap_or_default());
    out.put_slice(b"\r\n");
}

/// Writes the last chunk and the trailers to `out`.
pub(super) fn last_chunk(out: &mut BytesMut, trailers: Option<&Fields>) {
    out.put_slice(b"0\r\n");
    if let Some(trailers) = trailers {
        put_fields(out, trailers);
    }
    out.put_slice(b"\r\n");
}

/// Writes `fields` to `out` as header lines.
pub(super) fn put_fields(out: &mut BytesMut, fields: &Fields) {
    // Each line takes two bytes more than in the block.
    out.reserve(fields.block().len() + 2 * fields.len());
    let mut put = |name: &[u8], value: &[u8]| {
        out.put_slice(name);
        out.put_slice(b": ");
        out.put_slice(value);
        out.put_slice(b"\r\n");
    };
    match fields.style().filter(|style| !style.names.is_empty()) {
        None => fields.iter().for_each(|(name, value)| put(name, value)),
        Some(style) => {
            let mut spell = style.speller();
            fields.iter().for_each(|(name, value)| put(spell(name), value));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;
    use crate::testing::TestBody;

    #[test]
    fn every_response_has_unambiguous_framing() {
        let get = RequestLine::placeholder();
        let head = RequestLine { method: Method::HEAD, ..RequestLine::placeholder() };
        let old = RequestLine { version: Version::HTTP_10, ..RequestLine::placeholder() };
        let connect = RequestLine { method: Method::CONNECT, ..RequestLine::placeholder() };
        let full = || TestBody::full("abc");
        let empty = || TestBody::empty();
        type Case<'a> =
            (&'a RequestLine, u16, &'a [&'a str], TestBody, BodyFraming, Option<&'a str>);
        let cases: Vec<Case<'_>> = vec![
            (&get, 200, &["3"], full(), BodyFraming::Length(3), Some("3")),
            (&get, 200, &[], full(), BodyFraming::Length(3), Some("3")),
            (&get, 200, &["9"], TestBody::open(), BodyFraming::Length(9), Some("9")),
            (&get, 200, &[], TestBody::open(), BodyFraming::Chunked, None),
            (&get, 200, &["1", "2"], TestBody::open(), BodyFraming::Chunked, None),
            (&get, 200, &["x"], TestBody::open(), BodyFraming::Chunked, None),
            (&get, 200, &[], empty(), BodyFraming::Length(0), Some("0")),
            (&old, 200, &[], TestBody::open(), BodyFraming::Close, None),
            (&old, 200, &["9"], TestBody::open(), BodyFraming::Length(9), Some("9")),
            (&head, 200, &["9"], empty(), BodyFraming::None, Some("9")),
            (&head, 200, &[], empty(), BodyFraming::None, None),
            (&get, 304, &["9"], empty(), BodyFraming::None, Some("9")),
            (&get, 204, &["9"], full(), BodyFraming::None, None),
            (&connect, 200, &["9"], empty(), BodyFraming::None, None),
            (&connect, 403, &[], full(), BodyFraming::Length(3), Some("3")),
        ];
        for (request, status, lengths, body, want, shown) in cases {
            let lines = lengths.iter().map(|length| (name::CONTENT_LENGTH, *length));
            let coding = std::iter::once((name::TRANSFER_ENCODING, "gzip"));
            let mut fields: Fields = coding.chain(lines).collect();
            let status = StatusCode::from_u16(status).unwrap();
            let got = frame(request, status, &mut fields, &body);
            let length = fields.get(name::CONTENT_LENGTH).map(|v| str::from_utf8(v).unwrap());
            assert_eq!((got, length), (want, shown), "{status} {lengths:?}");
            let chunked = fields.get(name::TRANSFER_ENCODING).is_some();
            assert_eq!(chunked, got == BodyFraming::Chunked, "{status} {lengths:?}");
        }
    }

    #[test]
    fn sizes_are_hexadecimal() {
        for (len, want) in [(1, "1"), (15, "f"), (16, "10"), (4096, "1000"), (0xabcdef, "abcdef")] {
            let mut out = BytesMut::new();
            chunk_size(&mut out, len);
            assert_eq!(out, format!("{want}\r\n"));
        }
    }
}
