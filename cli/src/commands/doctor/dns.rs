//! Encodes a single DNS query and parses its response (RFC 1035 §4). Does no I/O.

use std::net::Ipv4Addr;

/// A DNS response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DnsResponse {
    /// The RCODE: 0 is NOERROR, 3 is NXDOMAIN and 5 is REFUSED.
    pub(super) code: u8,
    /// The IPv4 addresses of the name.
    pub(super) addresses: Vec<Ipv4Addr>,
}

/// Encodes an A query for `name`. Returns `None` if the name is invalid.
pub(super) fn encode_query(id: u16, name: &str) -> Option<Vec<u8>> {
    let mut bytes = id.to_be_bytes().to_vec();
    // Recursion desired, one question.
    bytes.extend([1, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
    for label in name.split('.') {
        let len = u8::try_from(label.len()).ok().filter(|len| (1..=63).contains(len))?;
        bytes.push(len);
        bytes.extend(label.bytes());
    }
    bytes.push(0);
    bytes.extend([0, A, 0, IN]);
    (name.len() <= 253).then_some(bytes)
}

/// Parses the response to query `id`. Returns `None` if it is malformed or not a response to that
/// query.
pub(super) fn parse_response(id: u16, bytes: &[u8]) -> Option<DnsResponse> {
    let head: &[u8; 12] = bytes.first_chunk()?;
    let is_answer = head[2] & 0x80 != 0;
    if head[..2] != id.to_be_bytes() || !is_answer {
        return None;
    }
    let (questions, answers) = (read_u16(bytes, 4)?, read_u16(bytes, 6)?);
    let mut offset = head.len();
    for _ in 0..questions {
        offset = skip_name(bytes, offset)? + 4;
    }
    let mut addresses = Vec::new();
    for _ in 0..answers {
        offset = skip_name(bytes, offset)?;
        let (kind, len) = (read_u16(bytes, offset)?, usize::from(read_u16(bytes, offset + 8)?));
        let data = bytes.get(offset + 10..offset + 10 + len)?;
        if kind == u16::from(A) {
            addresses.extend(data.first_chunk::<4>().map(|four| Ipv4Addr::from(*four)));
        }
        offset += 10 + len;
    }
    Some(DnsResponse { code: head[3] & 0xf, addresses })
}

fn read_u16(bytes: &[u8], offset: usize) -> Option<u16> {
    bytes.get(offset..)?.first_chunk().map(|two| u16::from_be_bytes(*two))
}

/// Returns the offset after the name that starts at `offset`. A compression pointer ends the name
/// (§4.1.4) and is not followed.
fn skip_name(bytes: &[u8], mut offset: usize) -> Option<usize> {
    loop {
        match *bytes.get(offset)? {
            0 => return Some(offset + 1),
            len @ 1..=63 => offset += 1 + usize::from(len),
            0xc0.. => return Some(offset + 2),
            _ => return None,
        }
    }
}

const A: u8 = 1;
const IN: u8 = 1;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    /// Builds a response with a CNAME and an A record, both using compression pointers.
    fn sample_response() -> Vec<u8> {
        let mut bytes = encode_query(7, "orders.mesh").unwrap();
        (bytes[2], bytes[3], bytes[7]) = (0x84, 0, 2);
        bytes.extend([0xc0, 12, 0, 5, 0, 1, 0, 0, 0, 9, 0, 2, 0xc0, 12]);
        bytes.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 127, 64, 0, 9]);
        bytes
    }

    #[test]
    fn queries_are_encoded_exactly() {
        let want = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x06orders\x04mesh\0\0\x01\0\x01";
        assert_eq!(encode_query(7, "orders.mesh").unwrap(), want);
        for bad in ["", "a..b", ".", &"a".repeat(64), &["abc"; 80].join(".")] {
            assert_eq!(encode_query(7, bad), None, "{bad:?}");
        }
    }

    #[test]
    fn only_matching_responses_are_parsed() {
        let want = DnsResponse { code: 0, addresses: vec![[127, 64, 0, 9].into()] };
        assert_eq!(parse_response(7, &sample_response()), Some(want));
        assert_eq!(parse_response(8, &sample_response()), None, "response to another query");
        assert_eq!(
            parse_response(7, &encode_query(7, "orders.mesh").unwrap()),
            None,
            "a query is not a response"
        );
        let mut refused = encode_query(7, "orders.mesh").unwrap();
        (refused[2], refused[3]) = (0x80, 5);
        assert_eq!(parse_response(7, &refused), Some(DnsResponse { code: 5, addresses: vec![] }));
    }

    #[test]
    fn malformed_responses_do_not_panic() {
        let good = sample_response();
        for len in 0..good.len() {
            assert_eq!(parse_response(7, &good[..len]), None, "{len} bytes");
        }
        for offset in 0..good.len() {
            for value in [0, 1, 63, 64, 0xc0, 0xff] {
                let mut bytes = good.clone();
                bytes[offset] = value;
                let _ = parse_response(7, &bytes);
            }
        }
    }
}
