//! Determines where the body of an HTTP/1.1 message ends (RFC 9112 §6). Ambiguous framing is
//! rejected to prevent request smuggling.

use http::{StatusCode, Version};

use crate::Reject;
use crate::message::{Fields, name};

/// Where a request's body ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    /// The request has no body.
    None,
    /// The body has this many bytes.
    Length(u64),
    /// The body uses chunked encoding.
    Chunked,
}

/// Returns the framing of a request.
///
/// # Errors
/// Rejects anything ambiguous: two lengths, a length together with a transfer coding, a coding
/// other than exactly `chunked`, or any coding in HTTP/1.0.
pub fn of_request(version: Version, fields: &Fields) -> Result<Framing, Reject> {
    let mut lengths = fields.get_all(name::CONTENT_LENGTH);
    let mut codings = fields.get_all(name::TRANSFER_ENCODING);
    match (lengths.next(), lengths.next(), codings.next(), codings.next()) {
        (None, _, None, _) => Ok(Framing::None),
        (Some(length), None, None, _) => match parse_length(length) {
            Some(0) => Ok(Framing::None),
            Some(length) => Ok(Framing::Length(length)),
            None => Err(Reject::bad("Content-Length is not a number")),
        },
        (Some(_), Some(_), _, _) => Err(Reject::bad("Content-Length is given more than once")),
        (Some(_), None, Some(_), _) => {
            Err(Reject::bad("both Content-Length and Transfer-Encoding are given"))
        }
        (None, _, Some(_), Some(_)) => {
            Err(Reject::bad("Transfer-Encoding is given more than once"))
        }
        (None, _, Some(_), None) if version != Version::HTTP_11 => {
            Err(Reject::bad("Transfer-Encoding does not exist in HTTP/1.0"))
        }
        (None, _, Some(coding), None) if coding.eq_ignore_ascii_case(b"chunked") => {
            Ok(Framing::Chunked)
        }
        (None, _, Some(_), None) => Err(Reject {
            status: StatusCode::NOT_IMPLEMENTED,
            why: "Transfer-Encoding is not exactly \"chunked\"",
        }),
    }
}

/// Returns the body length that `fields` declare, if it is a valid number.
pub fn declared_length(fields: &Fields) -> Option<u64> {
    parse_length(fields.get(name::CONTENT_LENGTH)?)
}

/// Parses a length. Only digits are allowed: no sign, space or list (RFC 9110 §8.6).
pub(crate) fn parse_length(text: &[u8]) -> Option<u64> {
    if text.is_empty() {
        return None;
    }
    text.iter().try_fold(0_u64, |length, byte| {
        let digit = byte.checked_sub(b'0').filter(|digit| *digit <= 9)?;
        length.checked_mul(10)?.checked_add(u64::from(digit))
    })
}

/// Returns whether `digits` is in canonical form, without leading zeros.
pub(crate) fn is_canonical_number(digits: &[u8]) -> bool {
    digits.len() == 1 || digits.first() != Some(&b'0')
}

/// Rewrites Content-Length so that it appears once and in canonical form, or removes it if it is
/// not a number. Returns the length.
pub(crate) fn normalize_length(fields: &mut Fields) -> Option<u64> {
    let mut declared = fields.get_all(name::CONTENT_LENGTH);
    let (first, is_repeated) = (declared.next(), declared.next().is_some());
    drop(declared);
    let is_canonical = first.is_some_and(is_canonical_number) && !is_repeated;
    let length = first.and_then(parse_length);
    match length {
        Some(_) if is_canonical => {}
        Some(length) => fields.set_number(name::CONTENT_LENGTH, length),
        None => fields.remove(name::CONTENT_LENGTH),
    }
    length
}

/// Returns whether the client waits for `100 Continue` before sending the body (RFC 9110 §10.1.1).
///
/// # Errors
/// Rejects any other expectation.
pub(crate) fn expects_continue(version: Version, fields: &Fields) -> Result<bool, Reject> {
    let mut values = fields.get_all(name::EXPECT);
    match (values.next(), values.next()) {
        (None, _) => Ok(false),
        // Expect has no meaning in HTTP/1.0.
        (Some(_), _) if version == Version::HTTP_10 => Ok(false),
        (Some(only), None) if only.eq_ignore_ascii_case(b"100-continue") => Ok(true),
        (Some(_), _) => Err(Reject {
            status: StatusCode::EXPECTATION_FAILED,
            why: "Expect is not \"100-continue\"",
        }),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    const LENGTH: &str = "content-length";
    const CODING: &str = "transfer-encoding";

    #[test]
    fn smuggling_ambiguous_framing_is_rejected() {
        type Case<'a> = (&'a [(&'a str, &'a str)], Result<Framing, u16>);
        let cases: &[Case<'_>] = &[
            (&[], Ok(Framing::None)),
            (&[(LENGTH, "0")], Ok(Framing::None)),
            (&[(LENGTH, "007")], Ok(Framing::Length(7))),
            (&[(LENGTH, "18446744073709551615")], Ok(Framing::Length(u64::MAX))),
            (&[(CODING, "chunked")], Ok(Framing::Chunked)),
            (&[(CODING, "Chunked")], Ok(Framing::Chunked)),
            (&[(LENGTH, "18446744073709551616")], Err(400)),
            (&[(LENGTH, "")], Err(400)),
            (&[(LENGTH, "+1")], Err(400)),
            (&[(LENGTH, "-1")], Err(400)),
            (&[(LENGTH, "0x1")], Err(400)),
            (&[(LENGTH, "1 1")], Err(400)),
            (&[(LENGTH, "1, 1")], Err(400)),
            (&[(LENGTH, "1,")], Err(400)),
            (&[(LENGTH, "1"), (LENGTH, "1")], Err(400)),
            (&[(LENGTH, "1"), (LENGTH, "2")], Err(400)),
            (&[(LENGTH, "1"), (CODING, "chunked")], Err(400)),
            (&[(CODING, "chunked"), (LENGTH, "1")], Err(400)),
            (&[(LENGTH, "0"), (CODING, "identity")], Err(400)),
            (&[(CODING, "chunked"), (CODING, "chunked")], Err(400)),
            (&[(CODING, "gzip, chunked")], Err(501)),
            (&[(CODING, "chunked, identity")], Err(501)),
            (&[(CODING, "identity")], Err(501)),
            (&[(CODING, "xchunked")], Err(501)),
            (&[(CODING, "\tchunked")], Err(501)),
            (&[(CODING, "chunked;q=1")], Err(501)),
            (&[(CODING, "")], Err(501)),
        ];
        for (fields, want) in cases {
            let all = fields.iter().copied().collect();
            let got = of_request(Version::HTTP_11, &all).map_err(|error| error.status.as_u16());
            assert_eq!(got, *want, "{fields:?}");
        }
        let chunked = [(CODING, "chunked")].into_iter().collect();
        assert!(of_request(Version::HTTP_10, &chunked).is_err());
    }

    #[test]
    fn content_length_is_normalized() {
        // Declared values, and the value that is sent.
        let cases: &[(&[&str], Option<&str>)] = &[
            (&[], None),
            (&["0"], Some("0")),
            (&["7"], Some("7")),
            (&["007"], Some("7")),
            (&["7", "7"], Some("7")),
            (&["+7"], None),
            (&["x", "7"], None),
        ];
        for (said, want) in cases {
            let mut fields: Fields = said.iter().map(|length| (LENGTH, *length)).collect();
            let length = normalize_length(&mut fields).map(|length| length.to_string());
            assert_eq!(length.as_deref(), *want, "{said:?}");
            assert_eq!(fields, want.iter().map(|length| (LENGTH, *length)).collect(), "{said:?}");
        }
    }
}
