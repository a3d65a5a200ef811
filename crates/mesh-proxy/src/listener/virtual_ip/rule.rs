//! The one rule of the packet filter that brings calls by name here without listeners of their own
//! (`names` in intercept.toml). This process may not ask the packet filter, so it tries.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

/// How long it may take to see whether the packet filter brings calls by name here.
const RULE_LOOK: Duration = Duration::from_secs(1);

/// The last address for names, which is no service's.
const NOBODYS: Ipv4Addr = Ipv4Addr::new(127, 127, 255, 254);

/// Where only that rule leads: on the first port that the agent takes redirected connections on, no other
/// program can listen on all addresses.
pub(crate) fn sign(first: u16) -> SocketAddrV4 {
    SocketAddrV4::new(NOBODYS, first)
}

/// Whether the rule is in force.
pub(super) async fn is_in_force(sign: SocketAddrV4) -> bool {
    let looked = timeout(RULE_LOOK, TcpStream::connect(SocketAddr::V4(sign))).await;
    looked.is_ok_and(|connected| connected.is_ok())
}
