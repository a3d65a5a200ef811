//! Tells apart clients that have not authenticated, so that limits can apply to each of them.

use std::net::{IpAddr, Ipv6Addr};

use mesh_sys::sock_diag::Diag;
use tokio::net::TcpStream;

/// Returns the network that stands for a remote client: its IPv4 address, or the /64 of its IPv6
/// address, because one host can own all of it.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(v4) => v4.into(),
        IpAddr::V6(v6) => {
            let [a, b, c, d, ..] = v6.segments();
            Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into()
        }
    }
}

/// Returns the ID of the local user at the other end of `accepted`, if the kernel knows one.
///
/// This takes microseconds. It does not rule out port reuse, so never use it for authorization.
pub fn local_user(accepted: &TcpStream) -> Option<u32> {
    let (client, server) = (accepted.peer_addr().ok()?, accepted.local_addr().ok()?);
    let socket = Diag::open().ok()?.lookup(client, server).ok()??;
    (socket.inode != 0).then_some(socket.uid)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn addresses_are_reduced_to_their_network() {
        for (address, want) in [
            ("10.0.0.1", "10.0.0.1"),
            ("::ffff:10.0.0.1", "10.0.0.1"),
            ("2001:db8::7", "2001:db8::"),
        ] {
            assert_eq!(network(address.parse().unwrap()).to_string(), want);
        }
    }

    #[tokio::test]
    async fn local_client_is_known_by_its_user() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        assert_eq!(local_user(&accepted), Some(rustix::process::geteuid().as_raw()));
    }
}
