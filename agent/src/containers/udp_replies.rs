//! Recognizes the replies to a container's UDP clients that conntrack does not. Pure.
//!
//! A reply may come from another port (TFTP), after a long pause (a CoAP subscription), or from
//! another address (a multicast request, or a server with several). The clients' ports are kept in
//! a table of its own, which is never replaced.

use std::collections::BTreeSet;

pub(super) const TABLE: &str = "inet mesh_container_udp";
/// The mark of a packet that is such a reply.
const MARK: u32 = 0x6d65_0005;
/// By default, Linux gives clients their ports from here on.
pub(super) const EPHEMERAL_PORTS_START: u16 = 32_768;

/// Returns the rule that admits replies.
pub(super) fn admission() -> String {
    format!("meta mark {MARK} accept")
}

/// Returns a script that loads the table, and keeps the ports that it has.
///
/// A port from `first_ephemeral` on that sends a request is a client's, unless it is one of
/// `servers`, which may send too. Any port gets the reply of the container's own host, which
/// sends that from the address of the gateway. Resolvers need neither.
pub(super) fn script(first_ephemeral: u16, servers: impl Iterator<Item = u16>) -> String {
    let servers = BTreeSet::from_iter(servers.filter(|port| *port >= first_ephemeral).chain([0]));
    let servers = Vec::from_iter(servers.iter().map(u16::to_string)).join(", ");
    let request = "oif != lo udp dport != 53 ct state new";
    let dynamic = "size 65536; flags dynamic, timeout; timeout";
    let known = "udp dport @clients update @clients { udp dport }";
    let [gateway4, gateway6] = [(4, "ip"), (6, "ip6")].map(|(version, ip)| {
        let hop = format!("rt {ip} nexthop . udp dport . udp sport");
        format!(
            "\tset hops{version} {{ type ipv{version}_addr . inet_service . inet_service; \
             {dynamic} 2m; }}
\tchain requests {{ {request} update @hops{version} {{ {hop} }}; }}
\tchain replies {{ {ip} saddr . udp sport . udp dport @hops{version} meta mark set {MARK}; }}"
        )
    });
    format!(
        "table {TABLE}
flush table {TABLE}
table {TABLE} {{
\tset clients {{ type inet_service; {dynamic} 30d; }}
\tchain requests {{
\t\ttype filter hook output priority 0; policy accept;
\t\t{request} udp sport >= {first_ephemeral} update @clients {{ udp sport }}
\t}}
\tchain replies {{
\t\ttype filter hook input priority -20; policy accept;
\t\tudp dport != {{ {servers} }} {known} meta mark set {MARK}
\t}}
}}
table {TABLE} {{\n{gateway4}\n}}
table {TABLE} {{\n{gateway6}\n}}
"
    )
}
