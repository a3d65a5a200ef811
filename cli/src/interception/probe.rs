//! Checks that this host can still reach its neighbors after a rule change. Targets that were
//! already unreachable are not blamed on the rules.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::intercept::SSH_PORT;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::DesiredRules;
use crate::util::subprocess;

/// Timeout for a probed target to respond.
const PROBE: Duration = Duration::from_secs(5);
/// How long a probe connection must stay open.
const PROBE_HOLD: Duration = Duration::from_millis(500);
/// Maximum number of users as which addresses are probed.
const PROBED_USERS_MAX: usize = 8;

/// The result of probing one target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProbeResult {
    /// A description of the target.
    pub(crate) target: String,
    /// Whether it responded.
    pub(crate) reachable: bool,
    /// Whether the user requested this target, so that it must be reachable even if it was not
    /// before.
    pub(crate) requested: bool,
}

/// Returns the unreachable targets in `after` that were reachable `before` or were requested by the
/// user.
pub(crate) fn lost_targets(before: &[ProbeResult], after: &[ProbeResult]) -> Vec<String> {
    let was_reachable = |one: &ProbeResult| {
        before.iter().any(|earlier| earlier.target == one.target && earlier.reachable)
    };
    let lost = after.iter().filter(|one| !one.reachable && (one.requested || was_reachable(one)));
    lost.map(|one| one.target.clone()).collect()
}

/// Concurrently probes the servers, the default gateway and this host's SSH server. The requested
/// addresses in `extra_probes` are probed as the users whose connections are redirected.
pub(crate) async fn probe_all(
    desired: &DesiredRules, extra_probes: &[SocketAddr],
) -> Vec<ProbeResult> {
    let DesiredRules { table, agent, .. } = desired;
    let servers = agent.servers.iter().map(|server| async move {
        ProbeResult {
            target: format!("control server {server}"),
            reachable: stays_connected(server).await,
            requested: false,
        }
    });
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    let gateway = async {
        let gateway = gateway(&routes)?.to_string();
        let output = subprocess::run("ping", &["-n", "-c", "1", "-W", "2", &gateway], None).await;
        let reachable = output.is_ok_and(|output| output.success);
        Some(ProbeResult { target: format!("gateway {gateway}"), reachable, requested: false })
    };
    let session = std::env::var("SSH_CONNECTION").unwrap_or_default();
    let ssh = async {
        let address = ssh_server(&session);
        let reachable = sends_ssh_banner(address).await;
        ProbeResult { target: format!("SSH server on {address}"), reachable, requested: false }
    };
    let users = table.users.iter().take(PROBED_USERS_MAX);
    let requested =
        users.flat_map(|uid| extra_probes.iter().map(|address| probe_as_user(*uid, *address)));
    let (mut results, gateway, ssh, requested) =
        tokio::join!(join_all(servers), gateway, ssh, join_all(requested));
    results.extend(gateway);
    results.extend(requested);
    results.push(ssh);
    results
}

/// Returns whether the agent is listening for redirected connections on `port`. It closes
/// connections that were not redirected, which also proves that it is there.
pub(crate) async fn agent_is_listening(port: u16) -> bool {
    let connect = async {
        let socket = TcpSocket::new_v4()?;
        // From 127.0.0.1, the probe can collide with the conntrack entry of a redirected
        // connection. The kernel then changes its source port, and our rules reject it.
        socket.bind((Ipv4Addr::new(127, 0, 0, 2), 0).into())?;
        socket.connect((Ipv4Addr::LOCALHOST, port).into()).await
    };
    match timeout(PROBE, connect).await {
        Ok(Ok(_)) => true,
        // The agent may close the connection before `connect` returns.
        Ok(Err(reason)) => reason.kind() == ErrorKind::ConnectionReset,
        Err(_) => false,
    }
}

/// Returns whether a connection to `server` can be opened and stays open. A connection that is
/// redirected and then denied is closed immediately.
pub(crate) async fn stays_connected(server: &str) -> bool {
    let Ok(Ok(mut stream)) = timeout(PROBE, TcpStream::connect(server)).await else { return false };
    // It does not matter whether the server speaks first or waits for the client.
    !matches!(timeout(PROBE_HOLD, stream.read_u8()).await, Ok(Err(_)))
}

/// Probes `address` as the user `uid`.
async fn probe_as_user(uid: u32, address: SocketAddr) -> ProbeResult {
    let address = address.to_string();
    let reached = async {
        let program = std::env::current_exe().ok()?;
        let args = ["net", "knock", &address];
        subprocess::run_as(Some(uid), program.to_str()?, &args, None).await.ok()
    };
    let reachable = reached.await.is_some_and(|output| output.success);
    ProbeResult { target: format!("{address}, as user {uid}"), reachable, requested: true }
}

async fn sends_ssh_banner(address: SocketAddr) -> bool {
    let greeting = async {
        let mut start = [0; 4];
        TcpStream::connect(address).await?.read_exact(&mut start).await?;
        Ok::<bool, std::io::Error>(&start == b"SSH-")
    };
    matches!(timeout(PROBE, greeting).await, Ok(Ok(true)))
}

/// Returns the address of this host's SSH server, from `SSH_CONNECTION` or else the default.
fn ssh_server(session: &str) -> SocketAddr {
    let words: Vec<&str> = session.split(' ').collect();
    let named = match words[..] {
        [_, _, ip, port] => ip.parse::<IpAddr>().ok().zip(port.parse::<u16>().ok()),
        _ => None,
    };
    named.map_or((Ipv4Addr::LOCALHOST, SSH_PORT).into(), SocketAddr::from)
}

/// Parses the default gateway from the contents of /proc/net/route, if there is one.
fn gateway(routes: &str) -> Option<Ipv4Addr> {
    let default = routes.lines().skip(1).find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        (fields.get(1) == Some(&"00000000")).then(|| fields.get(2).copied())?
    });
    // The address is printed in native byte order.
    let bits = u32::from_str_radix(default?, 16).ok().filter(|bits| *bits != 0)?;
    Some(Ipv4Addr::from(bits.to_ne_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previously_unreachable_target_is_lost_only_if_requested() {
        let results = |target: &str, reachable, requested| ProbeResult {
            target: target.to_owned(),
            reachable,
            requested,
        };
        let before =
            [results("a", true, false), results("b", false, false), results("c", false, true)];
        assert_eq!(lost_targets(&before, &before), ["c"]);
        let after =
            [results("a", false, false), results("b", false, false), results("c", true, true)];
        assert_eq!(lost_targets(&before, &after), ["a"]);
    }

    #[test]
    fn gateway_and_ssh_session_are_parsed() {
        let routes = "Iface\tDestination\tGateway \tFlags\n\
                      eth0\t0000A8C0\t00000000\t0001\neth0\t00000000\t0100A8C0\t0003\n";
        let want = if cfg!(target_endian = "little") { [192, 168, 0, 1] } else { [1, 0, 168, 192] };
        assert_eq!(gateway(routes), Some(want.into()));
        assert_eq!(gateway("Iface\tDestination\tGateway\n"), None);
        assert_eq!(ssh_server("10.0.0.9 50000 10.0.0.5 2222"), ([10, 0, 0, 5], 2222).into());
        assert_eq!(ssh_server(""), ([127, 0, 0, 1], 22).into());
    }
}
