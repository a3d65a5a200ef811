//! The table as nftables reads it (`nft -f`).
//!
//! Only packets that open a connection are looked at: a connection that is older than the rules goes
//! on as it was, for connection tracking may see it only now and take it for new.

use std::fmt::Display;

use super::rules::{Rule, Who};
use super::{Door, Net, Plaintext, Ports, Table};
use crate::hash::fnv1a;
use crate::unit::UnitPath;

/// The one table that is ours.
pub const TABLE: &str = "inet mesh";

/// Who called a door, by family: bounded, and forgotten after a day.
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

/// What is a call of this host itself: on loopback, or from an outer address of its own. Who comes over
/// loopback from 127.0.0.1 to an outer address is held for another host, so that the agent can try
/// whether others are refused.
const OWN: [&str; 4] = [
    "iif lo ip daddr 127.0.0.0/8 accept",
    "iif lo ip saddr != 127.0.0.0/8 accept",
    "iif lo ip6 daddr ::1 accept",
    "iif lo ip6 saddr != ::1 accept",
];

/// Begins what the kernel's log says of a connection whose caller cannot be told.
const CHANGED: &str = "mesh: refused, as its source was changed: ";

const NOT_OPENING: &str = "tcp flags & (fin | syn | rst | ack) != syn";

impl Table {
    /// What replaces the table in one step, and touches no other. An empty one is only taken away.
    pub fn script(&self) -> String {
        let mut out = Self::removal();
        if self.is_empty() {
            return out;
        }
        out.push_str(&format!("table {TABLE} {{\n"));
        if self.takes() {
            self.units.iter().for_each(|unit| out.push_str(&set_of(unit)));
            let mut lines = vec![
                "type nat hook output priority -100; policy accept;".to_owned(),
                format!("{NOT_OPENING} return"),
            ];
            lines.extend(self.rules().iter().flat_map(|rule| lines_of(rule, self.agent_ports)));
            out.push_str(&chain("outbound", &lines));
            out.push_str(&chain("arriving", &self.arriving()));
        }
        if self.doors().next().is_some() {
            out.push_str(CALLERS);
            out.push_str(&chain("inbound", &self.inbound()));
        }
        out.push_str("}\n");
        out
    }

    /// What takes the table away, if it is there.
    pub fn removal() -> String {
        // it must be there to be deleted
        format!("table {TABLE}\ndelete table {TABLE}\n")
    }

    /// What stands before the agent: who calls is found by the port that the caller has. If the kernel
    /// gave the connection another one, somebody else may have that, and would be taken for the caller.
    fn arriving(&self) -> Vec<String> {
        let changed = format!("tcp dport {} ct status snat", self.agent_ports);
        vec![
            "type filter hook input priority 0; policy accept;".to_owned(),
            format!("{NOT_OPENING} accept"),
            format!("{changed} limit rate 10/minute log prefix \"{CHANGED}\""),
            format!("{changed} reject with tcp reset"),
        ]
    }

    fn inbound(&self) -> Vec<String> {
        let of = |mode: Option<Plaintext>| {
            let doors = self.doors().filter(|(_, door)| mode.is_none_or(|mode| mode == door.mode));
            set(doors.map(|(port, _)| port))
        };
        let mut lines = vec![
            "type filter hook input priority 0; policy accept;".to_owned(),
            format!("{NOT_OPENING} accept"),
        ];
        lines.extend(OWN.map(ToOwned::to_owned));
        if let Some(ports) = of(None) {
            let count = |of: &str, set: &str| {
                format!("tcp dport {ports} update @{set} {{ {of} saddr . tcp dport counter }}")
            };
            lines.extend([count("ip", "callers4"), count("ip6", "callers6")]);
        }
        lines.extend(
            by_family(&self.except_from)
                .map(|(of, nets)| format!("{of} saddr {nets} accept comment \"except_from\"")),
        );
        let audited = self.doors().filter(|(_, door)| door.mode == Plaintext::Audit);
        lines.extend(audited.map(|(port, Door { service, .. })| {
            let said = format!("mesh: {service} called in plain: ");
            format!("tcp dport {port} limit rate 10/minute log prefix \"{said}\"")
        }));
        if let Some(ports) = of(Some(Plaintext::Strict)) {
            lines.push(format!("tcp dport {ports} reject with tcp reset"));
        }
        lines
    }
}

/// What tells nftables that `unit` runs: the cgroup that systemd made for it now, at `path` below
/// /sys/fs/cgroup. A cgroup is known by its number, and each start of a unit makes another one.
pub fn join(unit: &UnitPath, path: &str) -> String {
    let set = unit_set(unit);
    format!("flush set {TABLE} {set}\nadd element {TABLE} {set} {{ \"{path}\" }}\n")
}

/// The name of the set that holds the cgroup of `unit`.
pub fn unit_set(unit: &UnitPath) -> String {
    format!("unit_{:016x}", fnv1a(unit.as_str().as_bytes()))
}

/// The units that `script` takes connections of: what was confirmed is kept as its text alone.
pub fn units_of(script: &str) -> Vec<UnitPath> {
    let comments = script.lines().filter_map(|line| line.strip_prefix("\t\tcomment \""));
    comments.filter_map(|text| text.strip_suffix('"')?.parse().ok()).collect()
}

fn set_of(unit: &UnitPath) -> String {
    format!("\tset {} {{\n\t\ttype cgroupsv2\n\t\tcomment \"{unit}\"\n\t}}\n", unit_set(unit))
}

fn chain(name: &str, lines: &[String]) -> String {
    let lines: String = lines.iter().map(|line| format!("\t\t{line}\n")).collect();
    format!("\tchain {name} {{\n{lines}\t}}\n")
}

/// A rule as nftables has it: one for each family of addresses that it names.
fn lines_of(rule: &Rule, to_agent: Ports) -> Vec<String> {
    let who = match &rule.who {
        Who::Everyone => String::new(),
        Who::Users(users) => format!("meta skuid {} ", set(users).unwrap_or_default()),
        Who::Unit(unit) => {
            let level = unit.as_str().matches('/').count();
            format!("socket cgroupv2 level {level} @{} ", unit_set(unit))
        }
    };
    let ports = match set(Ports::merged(&rule.ports)) {
        Some(ports) => format!("tcp dport {ports} "),
        // redirecting needs to know that there are ports
        None if rule.taken => "meta l4proto tcp ".to_owned(),
        None => String::new(),
    };
    let verdict = if rule.taken { format!("redirect to :{to_agent}") } else { "return".to_owned() };
    let line = |to: String| format!("{who}{to}{ports}{verdict} comment \"{}\"", short(&rule.why));
    if rule.to.is_empty() {
        return vec![line(String::new())];
    }
    by_family(&rule.to).map(|(of, nets)| line(format!("{of} daddr {nets} "))).collect()
}

/// Comments have 127 bytes at most.
fn short(text: &str) -> &str {
    text.get(..100).unwrap_or(text)
}

/// The networks of each family that has some, behind the name that nftables has for it.
fn by_family(nets: &[Net]) -> impl Iterator<Item = (&'static str, String)> {
    let all = Net::merged(nets);
    [("ip", true), ("ip6", false)].into_iter().filter_map(move |(of, is_ipv4)| {
        Some((of, set(all.iter().filter(|net| net.is_ipv4() == is_ipv4))?))
    })
}

/// `{ a, b }`; `None` of nothing.
fn set<T: Display>(items: impl IntoIterator<Item = T>) -> Option<String> {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    (!items.is_empty()).then(|| format!("{{ {} }}", items.join(", ")))
}
