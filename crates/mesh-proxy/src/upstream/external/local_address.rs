//! Recognizes the addresses of this host, which a remote-only external host must not lead to.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};

use mesh_core::resource::is_host_local;

/// Returns whether `address` is loopback, link-local or assigned to this host. No packet is sent.
///
/// # Errors
/// Fails if no socket can be opened.
pub(crate) fn is_local_address(address: SocketAddr) -> io::Result<bool> {
    let ip = address.ip().to_canonical();
    if is_host_local(ip) {
        return Ok(true);
    }
    // A successful bind proves nothing where `ip_nonlocal_bind` is set, so ask for a route as well.
    // IPv4 routes only from an assigned address, and IPv6 selects the destination as the source if
    // it is assigned (RFC 6724 §5, rule 1).
    let source = if ip.is_ipv4() { ip } else { IpAddr::V6(Ipv6Addr::UNSPECIFIED) };
    let socket = match UdpSocket::bind((source, 0)) {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => return Ok(false),
        bound => bound?,
    };
    Ok(socket.connect((ip, address.port())).is_ok() && socket.local_addr()?.ip() == ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_local_and_an_unassigned_address_is_not() {
        let cases =
            [("127.0.0.9:80", true), ("[::ffff:127.0.0.1]:80", true), ("203.0.113.77:80", false)];
        for (address, want) in cases {
            assert_eq!(is_local_address(address.parse().unwrap()).unwrap(), want, "{address}");
        }
    }
}
