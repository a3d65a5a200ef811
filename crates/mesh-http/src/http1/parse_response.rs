//! Parses a complete HTTP/1.1 response head from an application.

use std::time::Duration;

use http::{Method, StatusCode, Version};

use super::encode_response::BodyFraming;
use super::head::{Slots, fields_of, malformed, with_slots};
use crate::Reject;
use crate::framing::{is_canonical_number, parse_length};
use crate::message::{Fields, name};

/// A response head.
#[derive(Debug)]
pub(super) struct ParsedResponse {
    pub(super) status: StatusCode,
    pub(super) fields: Fields,
    /// Where the body ends.
    pub(super) framing: BodyFraming,
    /// Whether the application keeps the connection.
    pub(super) keep_alive: bool,
}

/// Parses `bytes`, which hold exactly the head of the response to a `method` request.
///
/// # Errors
/// Rejects malformed and ambiguous responses.
pub(super) fn parse(
    bytes: &[u8], method: &Method, preserve_case: bool,
) -> Result<ParsedResponse, &'static str> {
    let parsed = with_slots(|slots| parse_into(bytes, preserve_case, slots));
    let (version, status, mut fields) = parsed.map_err(|reject| reject.why)?;
    if status == StatusCode::SWITCHING_PROTOCOLS && version != Version::HTTP_11 {
        return Err("there is no 101 in HTTP/1.0");
    }
    let framing = body_framing(method, status, version, &mut fields)?;
    let keep_alive = super::head::is_keep_alive(version, &fields)
        && framing != BodyFraming::Close
        && status != StatusCode::SWITCHING_PROTOCOLS
        && !(status == StatusCode::NO_CONTENT && promises_body(&fields));
    Ok(ParsedResponse { status, fields, framing, keep_alive })
}

fn parse_into<'b>(
    bytes: &'b [u8], preserve_case: bool, slots: Slots<'_, 'b>,
) -> Result<(Version, StatusCode, Fields), Reject> {
    let mut response = httparse::Response::new(&mut []);
    let parser = httparse::ParserConfig::default();
    match parser.parse_response_with_uninit_headers(&mut response, bytes, slots) {
        Ok(httparse::Status::Complete(_)) => {}
        Ok(httparse::Status::Partial) => return Err(Reject::bad("headers are incomplete")),
        Err(httparse::Error::Status | httparse::Error::Token | httparse::Error::Version) => {
            return Err(Reject::bad("status line is not valid HTTP/1.0 or HTTP/1.1"));
        }
        Err(httparse::Error::HeaderName) => {
            return Err(Reject::bad("a header's name is not a valid token, or a header is folded"));
        }
        Err(error) => return Err(malformed(error)),
    }
    let version = match response.version {
        Some(1) => Version::HTTP_11,
        _ => Version::HTTP_10,
    };
    let status = response.code.and_then(|code| StatusCode::from_u16(code).ok());
    let status = status.ok_or(Reject::bad("status is not a number from 100 to 999"))?;
    let mut fields = fields_of(response.headers, bytes.len(), preserve_case)?;
    if response.reason != status.canonical_reason() {
        // From the bytes, because httparse gives an empty phrase for one that is not ASCII.
        let line = bytes.trim_ascii_start().split(|byte| *byte == b'\r').next().unwrap_or_default();
        let reason = line.get("HTTP/1.1 200 ".len()..).unwrap_or_default();
        fields.style_mut().reason = Some(reason.to_vec());
    }
    Ok((version, status, fields))
}

/// Returns the idle timeout that the application announces in `Keep-Alive` (RFC 2068 §19.7.1.1).
pub(super) fn keep_alive_timeout(fields: &Fields) -> Option<Duration> {
    let mut parameters = fields.get(name::KEEP_ALIVE)?.split(|byte| *byte == b',');
    parameters.find_map(|parameter| {
        let (key, seconds) = parameter.trim_ascii().split_at_checked("timeout=".len())?;
        let seconds = parse_length(seconds).filter(|_| key.eq_ignore_ascii_case(b"timeout="))?;
        Some(Duration::from_secs(seconds))
    })
}

/// Returns whether the headers announce a body. A 204 that does so may be followed by one, which
/// would be mistaken for the next response.
fn promises_body(fields: &Fields) -> bool {
    let length = fields.get(name::CONTENT_LENGTH);
    fields.contains(name::TRANSFER_ENCODING) || length.is_some_and(|length| length != b"0")
}

/// Determines the body framing as in RFC 9112 §6.3, but rejects the ambiguous cases.
fn body_framing(
    method: &Method, status: StatusCode, version: Version, fields: &mut Fields,
) -> Result<BodyFraming, &'static str> {
    let length = length(fields)?;
    let mut codings = fields.get_all(name::TRANSFER_ENCODING);
    let coding = match (codings.next(), codings.next()) {
        (None, _) => None,
        (Some(only), None) if only.eq_ignore_ascii_case(b"chunked") => Some(only),
        (Some(_), Some(_)) => return Err("Transfer-Encoding is given more than once"),
        (Some(_), None) => return Err("Transfer-Encoding is not exactly \"chunked\""),
    };
    if coding.is_some() && (length.is_some() || version != Version::HTTP_11) {
        return Err("Transfer-Encoding is combined with Content-Length, or used in HTTP/1.0");
    }
    let bodiless = *method == Method::HEAD
        || status.is_informational()
        || matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
    Ok(match (bodiless, coding, length) {
        (true, _, _) => BodyFraming::None,
        (false, Some(_), _) => BodyFraming::Chunked,
        (false, None, Some(length)) => BodyFraming::Length(length),
        (false, None, None) => BodyFraming::Close,
    })
}

/// Returns the declared length. Identical duplicates are merged (RFC 9110 §8.6).
fn length(fields: &mut Fields) -> Result<Option<u64>, &'static str> {
    let mut values = fields.get_all(name::CONTENT_LENGTH);
    let Some(first) = values.next() else { return Ok(None) };
    let length = parse_length(first).ok_or("Content-Length is not a number")?;
    let mut is_canonical = is_canonical_number(first);
    for other in values {
        if parse_length(other) != Some(length) {
            return Err("Content-Length is given more than once");
        }
        is_canonical = false;
    }
    // Rewrite the header so that it appears once, in canonical form.
    if !is_canonical {
        fields.set_number(name::CONTENT_LENGTH, length);
    }
    Ok(Some(length))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    #[test]
    fn response_framing_is_unambiguous() {
        type Case<'a> = (&'a str, Option<(BodyFraming, bool)>);
        let cases: &[Case<'_>] = &[
            ("1.1 200 OK\r\nContent-Length: 3\r\n", Some((BodyFraming::Length(3), true))),
            ("1.1 200\r\nContent-Length: 3\r\n", Some((BodyFraming::Length(3), true))),
            (
                "1.1 200 OK\r\nContent-Length: 3\r\nContent-Length: 3\r\n",
                Some((BodyFraming::Length(3), true)),
            ),
            ("1.1 200 OK\r\nTransfer-Encoding: chunked\r\n", Some((BodyFraming::Chunked, true))),
            ("1.1 200 OK\r\n", Some((BodyFraming::Close, false))),
            ("1.0 200 OK\r\nContent-Length: 3\r\n", Some((BodyFraming::Length(3), false))),
            (
                "1.0 200 OK\r\nContent-Length: 3\r\nConnection: keep-alive\r\n",
                Some((BodyFraming::Length(3), true)),
            ),
            (
                "1.1 200 OK\r\nContent-Length: 3\r\nConnection: close\r\n",
                Some((BodyFraming::Length(3), false)),
            ),
            ("1.1 204 No Content\r\n", Some((BodyFraming::None, true))),
            ("1.1 204 No Content\r\nContent-Length: 0\r\n", Some((BodyFraming::None, true))),
            ("1.1 204 No Content\r\nContent-Length: 3\r\n", Some((BodyFraming::None, false))),
            (
                "1.1 204 No Content\r\nTransfer-Encoding: chunked\r\n",
                Some((BodyFraming::None, false)),
            ),
            ("1.1 101 Switching Protocols\r\n", Some((BodyFraming::None, false))),
            ("1.1 304 Not Modified\r\nContent-Length: 3\r\n", Some((BodyFraming::None, true))),
            ("1.1 100 Continue\r\n", Some((BodyFraming::None, true))),
            ("1.1 200 OK\r\nContent-Length: 3\r\nContent-Length: 4\r\n", None),
            ("1.1 200 OK\r\nContent-Length: 3, 3\r\n", None),
            ("1.1 200 OK\r\nContent-Length: -1\r\n", None),
            ("1.1 200 OK\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n", None),
            ("1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n", None),
            ("1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n", None),
            ("1.0 200 OK\r\nTransfer-Encoding: chunked\r\n", None),
            ("1.1 20 OK\r\n", None),
            ("1.0 101 Switching Protocols\r\n", None),
            ("2.0 200 OK\r\n", None),
            ("1.1 200 OK\r\nA : b\r\n", None),
            ("1.1 200 OK\r\nA: b\r\n c\r\n", None),
        ];
        for (text, want) in cases {
            let got = parse(format!("HTTP/{text}\r\n").as_bytes(), &Method::GET, false);
            let got = got.map(|reply| (reply.framing, reply.keep_alive)).ok();
            assert_eq!(got, *want, "{text:?}");
        }
        let head =
            parse(b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n", &Method::HEAD, false).unwrap();
        assert_eq!(head.framing, BodyFraming::None);
    }
}
