//! Detects the nftables rule that redirects connections to virtual IPs, which makes per-service
//! listeners unnecessary (`names` in intercept.toml). The agent is not allowed to query nftables,
//! so it probes with a connection instead.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, timeout};

/// The timeout for testing whether nftables redirects virtual IP traffic to the agent.
const REDIRECT_PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The last address of the virtual IP range, which is never assigned to a service.
pub(crate) const PROBE_IP: Ipv4Addr = Ipv4Addr::new(127, 127, 255, 254);

/// What the transparent listener sends to a probe, which thus knows whom it has reached.
pub(crate) const PROBE_REPLY: &[u8; 10] = b"mesh-agent";

/// How often the ports of names are probed, and how often while another program has one.
const PORTS_PROBED_EVERY: Duration = Duration::from_secs(30);
const TAKEN_PROBED_EVERY: Duration = Duration::from_secs(2);
const CONCURRENT_PROBES_MAX: usize = 8;

/// Finds the ports on which another program's address translation comes before the rule.
#[derive(Default)]
pub(super) struct PortProbes {
    probed: Option<(BTreeSet<u16>, Instant)>,
    pub(super) taken: BTreeSet<u16>,
}

impl PortProbes {
    /// Probes `ports` if they have changed or the last result is old.
    pub(super) async fn refresh(&mut self, ports: BTreeSet<u16>) {
        let every = if self.taken.is_empty() { PORTS_PROBED_EVERY } else { TAKEN_PROBED_EVERY };
        if self.probed.as_ref().is_some_and(|(old, at)| *old == ports && at.elapsed() < every) {
            return;
        }
        let probe = |port: u16| async move { (!reaches_agent(port).await).then_some(port) };
        let results =
            stream::iter(ports.clone()).map(probe).buffer_unordered(CONCURRENT_PROBES_MAX);
        self.taken = results.filter_map(std::future::ready).collect().await;
        self.probed = Some((ports, Instant::now()));
    }
}

async fn reaches_agent(port: u16) -> bool {
    let mut reply = [0; PROBE_REPLY.len()];
    let read =
        async { connect(SocketAddrV4::new(PROBE_IP, port)).await?.read_exact(&mut reply).await };
    matches!(timeout(REDIRECT_PROBE_TIMEOUT, read).await, Ok(Ok(_))) && reply == *PROBE_REPLY
}

/// Returns an address that is only reachable through the rule. It uses the transparent listener's
/// first port, because no other program can listen there on all addresses.
pub(super) fn rule_probe_address(first_port: u16) -> SocketAddrV4 {
    SocketAddrV4::new(PROBE_IP, first_port)
}

/// Returns whether the rule is active.
pub(super) async fn is_rule_active(probe_address: SocketAddrV4) -> bool {
    let result = timeout(REDIRECT_PROBE_TIMEOUT, connect(probe_address)).await;
    result.is_ok_and(|connected| connected.is_ok())
}

/// With the highest TTL, a probe also reaches a listener that is still silent.
async fn connect(address: SocketAddrV4) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    rustix::net::sockopt::set_ip_ttl(&socket, u8::MAX.into())?;
    socket.connect(address.into()).await
}
