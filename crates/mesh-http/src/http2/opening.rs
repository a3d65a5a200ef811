//! Finds the host that a client names on a cleartext connection, without replying to it.

use std::task::Poll;

use super::frame::{Frame, HEADER_LEN, Header, PREFACE};
use super::hpack::Decoder;

/// Returns the `:authority` of the first request in `sent`, which is all that a client has sent.
/// It is pending while more bytes could complete the request's headers.
pub fn first_authority(sent: &[u8]) -> Poll<Option<String>> {
    let Some(mut rest) = sent.strip_prefix(PREFACE) else {
        return if PREFACE.starts_with(sent) { Poll::Pending } else { Poll::Ready(None) };
    };
    let mut fields = Vec::new();
    while let Some(header) = Header::read(rest)
        && let Some(frame) = rest.split_off(..HEADER_LEN + header.len)
    {
        match header.parse(frame.get(HEADER_LEN..).unwrap_or_default()) {
            Ok(
                Frame::Headers { block, end_headers, .. }
                | Frame::Continuation { block, end_headers, .. },
            ) => {
                fields.extend_from_slice(block);
                if end_headers {
                    return Poll::Ready(authority(&fields));
                }
            }
            Ok(_) => {}
            Err(_) => return Poll::Ready(None),
        }
    }
    Poll::Pending
}

fn authority(block: &[u8]) -> Option<String> {
    let mut found = None;
    let keep = |name: &[u8], value: &[u8]| {
        if name == b":authority" && found.is_none() {
            found = Some(value.to_vec());
        }
    };
    Decoder::new().decode(block, keep).ok()?;
    String::from_utf8(found?).ok()
}
