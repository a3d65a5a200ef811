//! Generates the nftables script (`nft -f`).
//!
//! The rules examine only SYN packets. A connection that predates the rules is left alone, because
//! connection tracking may see it for the first time mid-stream and treat it as new.

use std::fmt::Display;

use super::forwarding::{BEFORE_NAT, with_forwarding_rules};
use super::rules::{CallerMatch, Rule};
use super::{Net, Plaintext, Ports, SSH_PORT, Table};
use crate::hash::fnv1a;
use crate::unit::UnitPath;

/// The nftables table that `mesh agent intercept` manages.
pub const TABLE: &str = "inet mesh";

/// The table that redirects virtual IPs. It is separate, because it is installed by default and
/// must not depend on `intercept.toml` or on a confirmation.
const VIRTUAL_IP_TABLE: &str = "ip mesh_virtual_ips";

/// Sets that record the plaintext callers of service ports, one per address family. They are
/// limited in size, and entries expire after a day.
const CALLERS: &str = "\
\tset callers4 {
\t\ttype ipv4_addr . inet_service
\t\tsize 16384
\t\tflags dynamic,timeout
\t\ttimeout 1d
\t}
\tset callers6 {
\t\ttype ipv6_addr . inet_service
\t\tsize 16384
\t\tflags dynamic,timeout
\t\ttimeout 1d
\t}
";

/// Rules that accept connections from this host, whether to a loopback address or from one of its
/// external addresses. A connection from 127.0.0.1 to an external address is treated as remote, so
/// that the agent can test whether other hosts are rejected.
const LOCAL_ACCEPT_RULES: [&str; 4] = [
    "iif lo ip daddr 127.0.0.0/8 accept",
    "iif lo ip saddr != 127.0.0.0/8 accept",
    "iif lo ip6 daddr ::1 accept",
    "iif lo ip6 saddr != ::1 accept",
];

/// The kernel log prefix for a connection whose caller cannot be identified.
const SNAT_LOG_PREFIX: &str = "mesh: refused, as its source was changed: ";

pub(super) const NOT_SYN: &str = "tcp flags & (fin | syn | rst | ack) != syn";

impl Table {
    /// Returns a script that replaces the table atomically and touches no other table. For an empty
    /// table, the script only deletes it.
    pub fn script(&self) -> String {
        let mut out = Self::removal();
        if self.is_empty() {
            return out;
        }
        out.push_str(&format!("table {TABLE} {{\n"));
        if self.takes() {
            self.units.iter().for_each(|unit| out.push_str(&unit_set_definition(unit)));
            let mut lines = vec![
                format!("type nat hook output priority {BEFORE_NAT}; policy accept;"),
                format!("{NOT_SYN} return"),
            ];
            lines.extend(self.rules().iter().flat_map(|rule| render_rule(rule, self.agent_ports)));
            out.push_str(&chain("outbound", &lines));
            out.push_str(&chain("arriving", &agent_input_chain(self.agent_ports)));
        }
        if self.doors().next().is_some() {
            out.push_str(CALLERS);
            out.push_str(&chain("inbound", &self.inbound_chain()));
        }
        out.push_str("}\n");
        with_forwarding_rules(&out)
    }

    /// Returns a script that deletes the table if it exists.
    pub fn removal() -> String {
        // Declare the table first, because deleting a missing table fails.
        format!("table {TABLE}\ndelete table {TABLE}\n")
    }

    fn inbound_chain(&self) -> Vec<String> {
        let ports_with_mode = |mode: Option<Plaintext>| {
            let service_ports = self
                .doors()
                .filter(|(_, service_port)| mode.is_none_or(|mode| mode == service_port.mode));
            set(Ports::merged(&Vec::from_iter(
                service_ports.filter_map(|(port, _)| Ports::one(port)),
            )))
        };
        let mut lines = vec![
            "type filter hook input priority 0; policy accept;".to_owned(),
            format!("{NOT_SYN} accept"),
        ];
        lines.extend(LOCAL_ACCEPT_RULES.map(ToOwned::to_owned));
        if let Some(ports) = ports_with_mode(None) {
            let count = |ports_with_mode: &str, set: &str| {
                format!(
                    "tcp dport {ports} update @{set} {{ {ports_with_mode} saddr . tcp dport counter }}"
                )
            };
            lines.extend([count("ip", "callers4"), count("ip6", "callers6")]);
        }
        lines.extend(by_family(&self.except_from).map(|(ports_with_mode, nets)| {
            format!("{ports_with_mode} saddr {nets} accept comment \"except_from\"")
        }));
        let audited =
            self.doors().filter(|(_, service_port)| service_port.mode == Plaintext::Audit);
        let audited = Vec::from_iter(audited);
        for run in audited.chunk_by(|a, b| a.0 + 1 == b.0 && a.1 == b.1) {
            let (Some((first, door)), Some((last, _))) = (run.first(), run.last()) else {
                continue;
            };
            let log_prefix = format!("mesh: {} called in plain: ", door.service);
            lines.extend(Ports::range(*first, *last).map(|ports| {
                format!("tcp dport {ports} limit rate 10/minute log prefix \"{log_prefix}\"")
            }));
        }
        if let Some(ports) = ports_with_mode(Some(Plaintext::Strict)) {
            lines.push(format!("tcp dport {ports} reject with tcp reset"));
        }
        lines
    }
}

/// Returns a script that atomically replaces the table that redirects connections to virtual IPs to
/// `agent_ports`. With `None`, the script only deletes it.
///
/// The agent then needs no listeners on virtual IPs, which would conflict with programs that listen
/// on all addresses. An alias that comes from a container goes to the port after `agent_ports`, which is
/// open only on declared bridges, and it never reaches any other program.
pub fn virtual_ip_script(agent_ports: Option<Ports>) -> String {
    let removal = format!("table {VIRTUAL_IP_TABLE}\ndelete table {VIRTUAL_IP_TABLE}\n");
    let Some(agent_ports) = agent_ports else { return removal };
    let redirect = [
        format!("type nat hook output priority {BEFORE_NAT}; policy accept;"),
        format!("{NOT_SYN} return"),
        format!("ip daddr {} tcp dport != {SSH_PORT} redirect to :{agent_ports}", Net::NAMES),
        format!("ip daddr {} tcp dport != {SSH_PORT} redirect to :{agent_ports}", Net::ALIASES),
    ];
    let mut bridged =
        vec![format!("type nat hook prerouting priority {BEFORE_NAT}; policy accept;")];
    bridged.extend(
        bridge_port(agent_ports.first())
            .map(|port| format!("ip daddr {} meta l4proto tcp redirect to :{port}", Net::ALIASES)),
    );
    let mut arriving = agent_input_chain(agent_ports);
    arriving.insert(1, format!("ip daddr {} meta l4proto {{ tcp, udp }} reject", Net::ALIASES));
    let chains =
        [chain("outbound", &redirect), chain("bridged", &bridged), chain("arriving", &arriving)];
    format!("{removal}table {VIRTUAL_IP_TABLE} {{\n{}}}\n", chains.concat())
}

/// Returns the port on which the agent accepts redirected connections from bridges, if its `intercept`
/// port is `first`.
pub fn bridge_port(first: u16) -> Option<u16> {
    first.checked_add(super::PORTS)
}

/// Returns the chain that protects the agent's ports. The agent identifies a caller by its source
/// port. If the kernel rewrote that port, another process could own it and be mistaken for the
/// caller, so such connections are rejected.
pub(super) fn agent_input_chain(agent_ports: Ports) -> Vec<String> {
    let snat_match = format!("tcp dport {agent_ports} ct status snat");
    vec![
        "type filter hook input priority 0; policy accept;".to_owned(),
        format!("{NOT_SYN} accept"),
        format!("{snat_match} limit rate 10/minute log prefix \"{SNAT_LOG_PREFIX}\""),
        format!("{snat_match} reject with tcp reset"),
    ]
}

/// Returns a script that registers the current cgroup of `unit`, at `path` under /sys/fs/cgroup.
/// nftables identifies a cgroup by its ID, which changes each time the unit starts.
pub fn register_unit_script(unit: &UnitPath, path: &str) -> String {
    let set = unit_set(unit);
    format!("flush set {TABLE} {set}\nadd element {TABLE} {set} {{ \"{path}\" }}\n")
}

/// Returns the name of the set that holds the cgroup of `unit`.
pub fn unit_set(unit: &UnitPath) -> String {
    format!("unit_{:016x}", fnv1a(unit.as_str().as_bytes()))
}

/// Extracts the intercepted units from `script`. A confirmed table is stored only as its script.
pub fn units_of(script: &str) -> Vec<UnitPath> {
    let comments = script.lines().filter_map(|line| line.strip_prefix("\t\tcomment \""));
    comments.filter_map(|text| text.strip_suffix('"')?.parse().ok()).collect()
}

fn unit_set_definition(unit: &UnitPath) -> String {
    format!("\tset {} {{\n\t\ttype cgroupsv2\n\t\tcomment \"{unit}\"\n\t}}\n", unit_set(unit))
}

pub(super) fn chain(name: &str, lines: &[String]) -> String {
    let lines: String = lines.iter().map(|line| format!("\t\t{line}\n")).collect();
    format!("\tchain {name} {{\n{lines}\t}}\n")
}

/// Renders a rule as nftables lines, one for each address family that it names.
fn render_rule(rule: &Rule, agent_ports: Ports) -> Vec<String> {
    let caller_match = match &rule.caller {
        CallerMatch::Everyone => String::new(),
        CallerMatch::Users(users) => format!("meta skuid {} ", set(users).unwrap_or_default()),
        CallerMatch::Unit(unit) => {
            let level = unit.as_str().matches('/').count();
            format!("socket cgroupv2 level {level} @{} ", unit_set(unit))
        }
    };
    let ports = match set(Ports::merged(&rule.ports)) {
        Some(ports) => format!("tcp dport {ports} "),
        // A redirect to a port requires a protocol match.
        None if rule.redirect => "meta l4proto tcp ".to_owned(),
        None => String::new(),
    };
    let verdict =
        if rule.redirect { format!("redirect to :{agent_ports}") } else { "return".to_owned() };
    let line = |to: String| {
        format!("{caller_match}{to}{ports}{verdict} comment \"{}\"", truncate_comment(&rule.reason))
    };
    if rule.to.is_empty() {
        return vec![line(String::new())];
    }
    by_family(&rule.to).map(|(family, nets)| line(format!("{family} daddr {nets} "))).collect()
}

/// Truncates `text` to fit an nftables comment, which is limited to 127 bytes.
fn truncate_comment(text: &str) -> &str {
    text.get(..100).unwrap_or(text)
}

/// Groups networks by address family, as pairs of the nftables family name and a set. Empty
/// families are skipped.
pub(super) fn by_family(nets: &[Net]) -> impl Iterator<Item = (&'static str, String)> {
    let all = Net::merged(nets);
    [("ip", true), ("ip6", false)].into_iter().filter_map(move |(family, is_ipv4)| {
        Some((family, set(all.iter().filter(|net| net.is_ipv4() == is_ipv4))?))
    })
}

/// Formats items as `{ a, b }`, or returns `None` if there are none.
pub(super) fn set<T: Display>(items: impl IntoIterator<Item = T>) -> Option<String> {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    (!items.is_empty()).then(|| format!("{{ {} }}", items.join(", ")))
}
