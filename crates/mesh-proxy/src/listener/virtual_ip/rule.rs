//! Detects the nftables rule that redirects connections to virtual IPs, which makes per-service
//! listeners unnecessary (`names` in intercept.toml). The agent is not allowed to query nftables,
//! so it probes with a connection instead.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

/// The timeout for testing whether nftables redirects virtual IP traffic to the agent.
const REDIRECT_PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The last address of the virtual IP range, which is never assigned to a service.
const PROBE_IP: Ipv4Addr = Ipv4Addr::new(127, 127, 255, 254);

/// Returns an address that is only reachable through the rule. It uses the transparent listener's
/// first port, because no other program can listen there on all addresses.
pub(crate) fn rule_probe_address(first_port: u16) -> SocketAddrV4 {
    SocketAddrV4::new(PROBE_IP, first_port)
}

/// Returns whether the rule is active.
pub(super) async fn is_rule_active(probe_address: SocketAddrV4) -> bool {
    let result =
        timeout(REDIRECT_PROBE_TIMEOUT, TcpStream::connect(SocketAddr::V4(probe_address))).await;
    result.is_ok_and(|connected| connected.is_ok())
}
