//! Parses a complete HTTP/1.1 request head.

use std::mem::MaybeUninit;

use http::{Method, StatusCode, Uri, Version};

use crate::framing::Framing;
use crate::limits::{HEADERS_MAX, HEADERS_USUAL, TARGET_BYTES_MAX};
use crate::message::{FieldError, Fields, Target, is_target, is_value, name};
use crate::{Reject, framing};

/// A request's head.
#[derive(Debug)]
pub(super) struct ParsedRequest {
    pub(super) method: Method,
    pub(super) target: Target,
    pub(super) version: Version,
    pub(super) fields: Fields,
    /// Where the body ends.
    pub(super) framing: Framing,
    /// Whether the client keeps the connection for another request.
    pub(super) keep_alive: bool,
    /// Whether the client waits for `100 Continue` before it sends the body.
    pub(super) expects_continue: bool,
}

/// Searches `bytes` from offset `from` for the end of the head. Returns the head's length including
/// the blank line, or `None` if it is incomplete.
///
/// # Errors
/// Rejects a bare LF, because parsers disagree on whether it ends a line.
pub(super) fn end(bytes: &[u8], from: usize) -> Result<Option<usize>, Reject> {
    for found in memchr::memchr_iter(b'\n', bytes.get(from..).unwrap_or_default()) {
        let lf = from + found;
        if lf == 0 || bytes.get(lf - 1) != Some(&b'\r') {
            return Err(Reject::bad("a line ends in LF without CR"));
        }
        if lf >= 3 && bytes.get(lf - 3..lf - 1) == Some(b"\r\n") {
            return Ok(Some(lf + 1));
        }
    }
    Ok(None)
}

/// Returns whether `bytes`, an incomplete head, start like a request: with optional empty lines and
/// then printable characters up to a space.
pub(super) fn may_begin_request(bytes: &[u8]) -> bool {
    // Every read repeats this check, so it looks only at the start.
    const CHECKED_BYTES: usize = 32;
    let line = bytes.iter().take(CHECKED_BYTES).skip_while(|byte| matches!(**byte, b'\r' | b'\n'));
    line.take_while(|byte| **byte != b' ').all(u8::is_ascii_graphic)
}

/// Options for parsing a header or trailer section.
#[derive(Clone, Copy, Debug)]
pub(super) struct ParseOptions {
    pub(super) max_bytes: usize,
    /// Whether to record how names are spelled.
    pub(super) preserve_case: bool,
}

#[cfg(test)]
impl ParseOptions {
    pub(super) const DEFAULT: Self =
        Self { max_bytes: crate::HEAD_BYTES_MAX, preserve_case: false };
}

/// Storage for the parser's header fields.
pub(super) type Slots<'a, 'b> = &'a mut [MaybeUninit<httparse::Header<'b>>];

/// Runs `parse` with capacity for the usual number of fields, and again with the maximum if that is
/// not enough.
pub(super) fn with_slots<'b, T>(
    parse: impl Fn(Slots<'_, 'b>) -> Result<T, Reject>,
) -> Result<T, Reject> {
    match parse(&mut [const { MaybeUninit::uninit() }; HEADERS_USUAL]) {
        Err(reject) if reject == Reject::TOO_MANY_FIELDS => {
            parse(&mut vec![MaybeUninit::uninit(); HEADERS_MAX])
        }
        parsed => parsed,
    }
}

/// Parses `bytes`, which hold exactly one request head.
///
/// # Errors
/// Rejects malformed and ambiguous requests.
pub(super) fn parse(bytes: &[u8], preserve_case: bool) -> Result<ParsedRequest, Reject> {
    with_slots(|slots| parse_into(bytes, None, preserve_case, slots)).or_else(|reject| {
        // httparse takes only UTF-8 in a target, so it is given one in ASCII of the same length.
        let mut words = bytes.splitn(3, |byte| *byte == b' ');
        let (method, target) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        if target.is_ascii() || !is_target(target) {
            return Err(reject);
        }
        let mut masked = bytes.to_vec();
        masked.iter_mut().skip(method.len() + 1).take(target.len()).for_each(|byte| *byte = b'/');
        with_slots(|slots| parse_into(&masked, Some(target), preserve_case, slots))
    })
}

fn parse_into<'b>(
    bytes: &'b [u8], unmasked: Option<&[u8]>, preserve_case: bool, slots: Slots<'_, 'b>,
) -> Result<ParsedRequest, Reject> {
    let mut request = httparse::Request::new(&mut []);
    match request.parse_with_uninit_headers(bytes, slots) {
        Ok(httparse::Status::Complete(_)) => {}
        Ok(httparse::Status::Partial) => return Err(Reject::bad("request head is incomplete")),
        Err(error) => return Err(malformed(error)),
    }
    let version = match request.version {
        Some(1) => Version::HTTP_11,
        _ => Version::HTTP_10,
    };
    let method = request.method.and_then(|text| Method::from_bytes(text.as_bytes()).ok());
    let method = method.ok_or(Reject::bad("method is not a valid token"))?;
    let target = target(unmasked.unwrap_or(request.path.unwrap_or_default().as_bytes()))?;
    // Reserve capacity for the trace header that is added to most requests.
    let mut fields = fields_of(request.headers, bytes.len() + SPARE_HEADER_BYTES, preserve_case)?;
    if target.authority.is_some() {
        let scheme = unmasked.unwrap_or(request.path.unwrap_or_default().as_bytes()).get(..7);
        if method != Method::CONNECT
            && !scheme.is_some_and(|text| text.eq_ignore_ascii_case(b"http://"))
        {
            fields.set(super::OTHER_SCHEME, b"1");
        }
    }
    let framing = framing::of_request(version, &fields)?;
    let keep_alive = is_keep_alive(version, &fields);
    let expects_continue = framing::expects_continue(version, &fields)?;
    Ok(ParsedRequest { method, target, version, fields, framing, keep_alive, expects_continue })
}

pub(super) fn malformed(error: httparse::Error) -> Reject {
    match error {
        httparse::Error::TooManyHeaders => Reject::TOO_MANY_FIELDS,
        httparse::Error::Version => Reject {
            status: StatusCode::HTTP_VERSION_NOT_SUPPORTED,
            why: "version is not HTTP/1.0 or HTTP/1.1",
        },
        httparse::Error::HeaderName => Reject::bad("a header's name is not a valid token"),
        httparse::Error::HeaderValue => Reject::bad("a header's value has a control character"),
        httparse::Error::NewLine => Reject::bad("a line does not end in CRLF"),
        httparse::Error::Status | httparse::Error::Token => {
            Reject::bad("request line is not METHOD TARGET VERSION")
        }
    }
}

/// The request's target. Its path and query are kept byte for byte.
fn target(bytes: &[u8]) -> Result<Target, Reject> {
    if !is_target(bytes) {
        return Err(Reject::bad("target has a control character"));
    }
    let text = Target::decode_latin1(bytes);
    if text.len() > TARGET_BYTES_MAX {
        return Err(Reject::TARGET_TOO_LONG);
    }
    if text.starts_with('/') {
        return Ok(Target::path(text));
    }
    let authority_start = text.find("://").map_or(0, |at| at + 3);
    let rest = text.get(authority_start..).and_then(|rest| rest.find(['/', '?']));
    let (start, rest) = text.split_at(rest.map_or(text.len(), |at| authority_start + at));
    let uri = start.parse::<Uri>().ok().filter(|_| !start.contains('#'));
    let uri = uri.filter(|uri| rest.is_empty() || uri.scheme().is_some());
    let uri = uri.ok_or(Reject::bad("request target is not a path, URI or authority"))?;
    // An omitted path means the root (RFC 9110 §4.2.3).
    let root = if rest.starts_with('/') { "" } else { uri.path() };
    let authority = uri.authority().map(|authority| authority.as_str().to_owned());
    Ok(Target { authority, path_and_query: format!("{root}{rest}") })
}

/// Converts the parsed fields of a head that is `len` bytes long.
pub(super) fn fields_of(
    parsed: &[httparse::Header<'_>], len: usize, preserve_case: bool,
) -> Result<Fields, Reject> {
    let mut fields = Fields::with_capacity(len);
    if preserve_case {
        let spelled = parsed.iter().flat_map(|field| field.name.bytes().chain(*b" "));
        fields.style_mut().names = spelled.collect();
    }
    for field in parsed {
        debug_assert!(is_value(field.value), "httparse rejects control characters");
        fields.append(field.name.as_bytes(), field.value).map_err(|error| match error {
            FieldError::Name => Reject::bad("a header's name has more than 255 bytes"),
            FieldError::Value => Reject::VALUE_TOO_LARGE,
            FieldError::Count => Reject::TOO_MANY_FIELDS,
        })?;
    }
    Ok(fields)
}

/// Returns whether the connection persists after this message (RFC 9112 §9.3).
pub(super) fn is_keep_alive(version: Version, fields: &Fields) -> bool {
    let has_option = |option: &str| {
        let values = fields.get_all(name::CONNECTION);
        let mut options = values.flat_map(|value| value.split(|b| *b == b','));
        options.any(|text| text.trim_ascii().eq_ignore_ascii_case(option.as_bytes()))
    };
    match version {
        Version::HTTP_11 => !has_option("close"),
        _ => has_option("keep-alive") && !has_option("close"),
    }
}

/// Spare capacity in a parsed request, so that adding `traceparent` (a 55-byte value) does not
/// reallocate the header block.
const SPARE_HEADER_BYTES: usize = name::TRACEPARENT.len() + 55 + 3;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    #[test]
    fn other_protocols_cannot_begin_a_request() {
        for start in ["", "G", "\r\n", "\r\nGET /\u{e9}", "M-SEARCH * HTTP/1.1\r\nHost: a\r\n"] {
            assert!(may_begin_request(start.as_bytes()), "{start:?}");
        }
        // PostgreSQL, TLS and Redis.
        for start in ["\0\0\0\x08\x04", "\x16\x03\x01", "*1\r\n$4\r\nPING\r\n"] {
            assert!(!may_begin_request(start.as_bytes()), "{start:?}");
        }
    }

    fn read(text: &str) -> Result<ParsedRequest, u16> {
        let bytes = text.as_bytes();
        let whole = end(bytes, 0).map_err(|error| error.status.as_u16())?;
        assert_eq!(whole, Some(bytes.len()), "{text:?}");
        parse(bytes, false).map_err(|error| error.status.as_u16())
    }

    #[test]
    fn simple_head_is_parsed() {
        let head =
            read("POST /a?b=1 HTTP/1.1\r\nHost: orders\r\nContent-Length: 3\r\n\r\n").unwrap();
        assert_eq!((head.method, head.target), (Method::POST, Target::path("/a?b=1")));
        assert_eq!((head.framing, head.keep_alive), (Framing::Length(3), true));
        assert_eq!(head.fields.get("host"), Some(&b"orders"[..]));
    }

    #[test]
    fn head_end_is_found_incrementally() {
        let bytes = b"GET / HTTP/1.1\r\nA: b\r\n\r\nGET";
        let mut from = 0;
        for len in 0..bytes.len() {
            let found = end(&bytes[..len], from).unwrap();
            assert_eq!(found, (len >= 24).then_some(24), "{len}");
            from = if found.is_none() { len.saturating_sub(3) } else { from };
        }
    }

    #[test]
    fn smuggling_ambiguous_heads_are_rejected() {
        let cases = [
            ("GET / HTTP/1.1\nHost: a\r\n\r\n", 400),
            ("GET / HTTP/1.1\r\nHost: a\n\r\n", 400),
            ("GET / HTTP/1.1\r\nHost: a\r\n b\r\n\r\n", 400),
            ("GET / HTTP/1.1\r\nHost: a\r\n\tb\r\n\r\n", 400),
            ("GET / HTTP/1.1\r\nHost : a\r\n\r\n", 400),
            ("GET / HTTP/1.1\r\n Host: a\r\n\r\n", 400),
            ("GET / HTTP/1.1\r\nHost\r\n\r\n", 400),
            ("GET / HTTP/1.1\r\n: a\r\n\r\n", 400),
            ("GET / HTTP/1.1\r\nHo\u{0}st: a\r\n\r\n", 400),
            ("GET / HTTP/1.1\r\nHost: a\u{0}b\r\n\r\n", 400),
            ("GET / HTTP/1.1\r\nHost: a\rb\r\n\r\n", 400),
            ("GET / HTTP/1.1\r\nHöst: a\r\n\r\n", 400),
            ("GET  / HTTP/1.1\r\n\r\n", 400),
            ("GET /  HTTP/1.1\r\n\r\n", 505),
            ("GET /\tHTTP/1.1\r\n\r\n", 400),
            ("GET / HTTP/1.1 \r\n\r\n", 400),
            ("GET /a b HTTP/1.1\r\n\r\n", 505),
            ("GET /a\u{7f} HTTP/1.1\r\n\r\n", 400),
            ("GET /a\u{7f} HTTP/1.1\r\n\r\n", 400),
            ("GET / HTTP/1.2\r\n\r\n", 505),
            ("GET / HTTP/2.0\r\n\r\n", 505),
            ("GET / http/1.1\r\n\r\n", 505),
            ("GET /\r\n\r\n", 400),
            ("G@T / HTTP/1.1\r\n\r\n", 400),
            ("GET / HTTP/1.1\r\nExpect: 200-ok\r\n\r\n", 417),
            ("GET / HTTP/1.1\r\nExpect: 100-continue\r\nExpect: 100-continue\r\n\r\n", 417),
            ("GET / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nContent-Length: 1\r\n\r\n", 400),
            ("GET / HTTP/1.1\r\nTransfer-Encoding:\r\n\r\n", 501),
        ];
        for (text, want) in cases {
            assert_eq!(read(text).map(|head| format!("{head:?}")), Err(want), "{text:?}");
        }
        let many = "a: b\r\n".repeat(HEADERS_MAX + 1);
        assert_eq!(read(&format!("GET / HTTP/1.1\r\n{many}\r\n")).unwrap_err(), 431);
    }

    /// httparse validates values with different code depending on their length.
    #[test]
    fn control_characters_are_rejected_anywhere_in_a_value() {
        for byte in (0..b' ').chain([127]).filter(|byte| *byte != b'\t') {
            for (before, after) in (0..70).flat_map(|before| [0, 1, 9, 40].map(|n| (before, n))) {
                let value = ["x".repeat(before), char::from(byte).into(), "x".repeat(after)];
                let head = format!("GET / HTTP/1.1\r\na: {}\r\n\r\n", value.concat());
                assert_eq!(read(&head).err(), Some(400), "{head:?}");
            }
        }
    }

    #[test]
    fn header_names_are_limited_to_255_bytes() {
        for (len, want) in [(255, None), (256, Some(400))] {
            let head = format!("GET / HTTP/1.1\r\n{}: x\r\n\r\n", "a".repeat(len));
            assert_eq!(read(&head).err(), want, "{len}");
        }
    }

    #[test]
    fn targets_are_split_into_authority_and_path() {
        let cases = [
            ("/a?b=1", None, "/a?b=1"),
            ("//a?", None, "//a?"),
            ("/a?q={b=\"<c>\"}", None, "/a?q={b=\"<c>\"}"),
            ("/a<`>#b", None, "/a<`>#b"),
            ("/ä", None, "/\u{c3}\u{a4}"),
            ("*", None, "*"),
            ("http://orders/a?b=1", Some("orders"), "/a?b=1"),
            ("http://orders:80", Some("orders:80"), "/"),
            ("http://orders?b=1", Some("orders"), "/?b=1"),
            ("http://user@orders/", Some("user@orders"), "/"),
            ("orders:80", Some("orders:80"), ""),
        ];
        for (text, authority, path) in cases {
            let head = read(&format!("GET {text} HTTP/1.1\r\n\r\n")).unwrap();
            let Target { authority: found, path_and_query } = head.target;
            assert_eq!((found.as_deref(), &*path_and_query), (authority, path), "{text}");
        }
        for text in ["a/b", "?a", "http://", "http:///a"] {
            assert_eq!(read(&format!("GET {text} HTTP/1.1\r\n\r\n")).unwrap_err(), 400, "{text}");
        }
    }

    #[test]
    fn keep_alive_follows_version_and_connection_header() {
        let cases = [
            ("1.1", "", true),
            ("1.1", "Connection: Close\r\n", false),
            ("1.1", "Connection: x, close\r\n", false),
            ("1.1", "Connection: x\r\nConnection: close\r\n", false),
            ("1.0", "", false),
            ("1.0", "Connection: Keep-Alive\r\n", true),
            ("1.0", "Connection: keep-alive, close\r\n", false),
        ];
        for (version, fields, want) in cases {
            let head = read(&format!("GET / HTTP/{version}\r\n{fields}\r\n")).unwrap();
            assert_eq!(head.keep_alive, want, "{version} {fields:?}");
        }
    }
}
