//! PROXY protocol version 2, which tells a TCP application who the caller is.
//!
//! See <https://www.haproxy.org/download/2.9/doc/proxy-protocol.txt>, section 2.2.

use std::net::{IpAddr, SocketAddr};

const SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
const VERSION_2_PROXY: u8 = 0x21;
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;
/// The first TLV type that is reserved for applications. It holds the caller's SPIFFE ID.
const CALLER_TLV: u8 = 0xE0;

/// Builds the header for a connection of `caller` from `source` to `destination`.
pub(super) fn header(source: SocketAddr, destination: SocketAddr, caller: &str) -> Vec<u8> {
    let as_v6 = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let (family, mut payload) = match (source.ip().to_canonical(), destination.ip().to_canonical())
    {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            (TCP_OVER_IPV4, [from.octets(), to.octets()].concat())
        }
        (from, to) => (TCP_OVER_IPV6, [as_v6(from), as_v6(to)].concat()),
    };
    // A SPIFFE ID has at most 2048 bytes.
    let length = |bytes: &[u8]| u16::try_from(bytes.len()).unwrap_or(u16::MAX).to_be_bytes();
    payload.extend(source.port().to_be_bytes());
    payload.extend(destination.port().to_be_bytes());
    payload.push(CALLER_TLV);
    payload.extend(length(caller.as_bytes()));
    payload.extend(caller.as_bytes());
    [SIGNATURE, &[VERSION_2_PROXY, family], &length(&payload), &payload].concat()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    #[test]
    fn the_header_has_the_layout_of_the_specification() {
        let to = "127.0.0.1:5432".parse().unwrap();
        let v4 = header("[::ffff:10.0.0.7]:258".parse().unwrap(), to, "id");
        let rest = b"\x21\x11\x00\x11\x0a\0\0\x07\x7f\0\0\x01\x01\x02\x15\x38\xe0\x00\x02id";
        assert_eq!(v4, [SIGNATURE, rest].concat());
        let mixed = header("[fd00::7]:258".parse().unwrap(), to, "id");
        assert_eq!(mixed[12..16], [0x21, 0x21, 0, 41]);
        assert_eq!(mixed[42..48], [0xff, 0xff, 127, 0, 0, 1]);
    }
}
