//! Recognizes the replies to a container's UDP clients that conntrack does not. Pure.
//!
//! A reply may come from another port (TFTP), after a long pause (a CoAP subscription), or from
//! another address (a multicast request, or a server with several). The clients' ports are kept in
//! a table of its own, which is never replaced.

use std::collections::BTreeSet;

pub(super) const TABLE: &str = "inet mesh_container_udp";
/// The mark of a packet that is such a reply.
const MARK: u32 = 0x6d65_0005;
/// Linux gives clients their ports from here on.
pub(super) const EPHEMERAL_PORTS_START: u16 = 32_768;

/// Returns the rule that admits replies. The ports of `servers` stay closed even if they send
/// requests too, as WireGuard's does.
pub(super) fn admission(servers: impl Iterator<Item = u16>) -> String {
    let servers = BTreeSet::from_iter(servers.filter(|port| *port >= EPHEMERAL_PORTS_START));
    let ports = Vec::from_iter(servers.iter().map(u16::to_string));
    match ports.is_empty() {
        true => format!("meta mark {MARK} accept"),
        false => format!("meta mark {MARK} udp dport != {{ {} }} accept", ports.join(", ")),
    }
}

/// Returns a script that loads the table, and keeps the ports that it has.
///
/// A server's port is not among those, because its packets are not `new`. Resolvers need none.
pub(super) fn script() -> String {
    let request = format!("oif != lo udp sport >= {EPHEMERAL_PORTS_START} udp dport != 53");
    format!(
        "table {TABLE}
flush table {TABLE}
table {TABLE} {{
\tset clients {{ type inet_service; size 65536; flags dynamic, timeout; timeout 30d; }}
\tchain requests {{
\t\ttype filter hook output priority 0; policy accept;
\t\t{request} ct state new update @clients {{ udp sport }}
\t}}
\tchain replies {{
\t\ttype filter hook input priority -20; policy accept;
\t\tudp dport @clients update @clients {{ udp dport }} meta mark set {MARK}
\t}}
}}
"
    )
}
