//! Recognizes the replies to a container's UDP clients that conntrack does not. Pure.
//!
//! A reply may come from another port (TFTP), after a long pause (a CoAP subscription), or from any
//! host (a multicast request). What the clients have sent is kept in a table of its own, which is
//! never replaced.

pub(super) const TABLE: &str = "inet mesh_container_udp";
/// The mark of a packet that is such a reply.
pub(super) const MARK: u32 = 0x6d65_0005;
/// Linux gives clients their ports from here on.
pub(super) const EPHEMERAL_PORTS_START: u16 = 32_768;

/// Returns a script that loads the table, and keeps what its sets have.
///
/// Addresses and ports are separate sets, so that short-lived sockets cannot fill them. A server's
/// port is in none, because its packets are not `new`.
pub(super) fn script() -> String {
    let lasting = "size 65536; flags dynamic, timeout; timeout 30d;";
    let request = format!("oif != lo udp sport >= {EPHEMERAL_PORTS_START} ct state new");
    let reply = format!("update @ports {{ udp dport }} meta mark set {MARK}");
    format!(
        "table {TABLE}
flush table {TABLE}
table {TABLE} {{
\tset servers4 {{ type ipv4_addr; {lasting} }}
\tset servers6 {{ type ipv6_addr; {lasting} }}
\tset ports {{ type inet_service; {lasting} }}
\tset seeking {{ type inet_service; size 65536; flags dynamic, timeout; timeout 2m; }}
\tchain requests {{
\t\ttype filter hook output priority 0; policy accept;
\t\t{request} fib daddr type {{ broadcast, multicast }} update @seeking {{ udp sport }} return
\t\t{request} udp dport != 53 update @ports {{ udp sport }} update @servers4 {{ ip daddr }}
\t\t{request} udp dport != 53 update @ports {{ udp sport }} update @servers6 {{ ip6 daddr }}
\t}}
\tchain replies {{
\t\ttype filter hook input priority -20; policy accept;
\t\tct state != new return
\t\tudp dport @seeking meta mark set {MARK}
\t\tudp dport @ports ip saddr @servers4 update @servers4 {{ ip saddr }} {reply}
\t\tudp dport @ports ip6 saddr @servers6 update @servers6 {{ ip6 saddr }} {reply}
\t}}
}}
"
    )
}
