//! The nftables table for clustered services, whose contents the agent keeps up to date.
//!
//! **Source addresses.** The agent cannot bind a caller's address. Instead it dials a port of its
//! own, on which nothing listens, and the table rewrites both ends of that connection. Without the
//! table, the connection is refused, so an application never sees a wrong address.
//!
//! **Refused addresses.** Only the processes of earlier releases use these sets, while they outlive an
//! upgrade. Entries expire unless they are renewed.
//!
//! The requests are typed, and the rules affect only the agent's own connections and those that end
//! on loopback, so the privileged helper need not trust the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};

/// The name of the table.
pub const MEMBER_TABLE: &str = "inet mesh_members";

/// A change to the table. Each part that is present replaces its previous contents.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct MemberRules {
    /// By the port that the agent dials, the source address and the destination that the connection
    /// gets. Both are of one family.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sources: Option<BTreeMap<u16, (IpAddr, SocketAddr)>>,
    /// The addresses to which connections are refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub down: Option<BTreeSet<SocketAddr>>,
}

impl MemberRules {
    /// Maximum number of entries in each part.
    pub const ENTRIES_MAX: usize = 8_192;
    /// How long an entry of `down` lasts, in seconds.
    pub const DOWN_SECONDS: u64 = 15;

    /// Returns the address that the agent dials, at a port in `sources`, to get the address `source`.
    pub fn dialed_address(source: IpAddr) -> IpAddr {
        if source.is_ipv4() { DIALED_IPV4.into() } else { Ipv6Addr::LOCALHOST.into() }
    }

    /// Adds the parts of `later`, which replace those that are present here.
    pub fn merge(&mut self, later: Self) {
        self.sources = later.sources.or(self.sources.take());
        self.down = later.down.or(self.down.take());
    }

    /// Returns a script that creates the table if necessary and applies the change atomically, for
    /// the agent with the user ID `agent`. Open connections are not affected.
    pub fn script(&self, agent: u32) -> String {
        let mut script = table(agent);
        for (version, is_ipv4) in [(4, true), (6, false)] {
            let is_of_family = |ip: IpAddr| ip.is_ipv4() == is_ipv4;
            if let Some(sources) = &self.sources {
                let all = sources.iter().take(Self::ENTRIES_MAX);
                let all =
                    all.filter(|(_, (from, to))| is_of_family(*from) && is_of_family(to.ip()));
                let to =
                    all.clone().map(|(port, (_, to))| format!("{port} : {}", concatenation(to)));
                script += &replace("map", &format!("to{version}"), to);
                let from = all.map(|(port, (from, _))| format!("{port} : {from}"));
                script += &replace("map", &format!("from{version}"), from);
            }
            if let Some(down) = &self.down {
                let down = down.iter().take(Self::ENTRIES_MAX).filter(|one| is_of_family(one.ip()));
                let seconds = Self::DOWN_SECONDS;
                let down = down.map(|one| format!("{} timeout {seconds}s", concatenation(one)));
                script += &replace("set", &format!("down{version}"), down);
            }
        }
        script
    }
}

/// Outside the ranges of virtual IPs and of Consul's instance addresses.
const DIALED_IPV4: Ipv4Addr = Ipv4Addr::new(127, 255, 0, 1);

/// Declares the table, and replaces its rules but not its entries. The NAT chains come just before
/// those at the standard priorities, and `refuse` comes after the redirect to the agent.
fn table(agent: u32) -> String {
    format!(
        "table {MEMBER_TABLE} {{
\tmap to4 {{ type inet_service : ipv4_addr . inet_service; }}
\tmap to6 {{ type inet_service : ipv6_addr . inet_service; }}
\tmap from4 {{ type inet_service : ipv4_addr; }}
\tmap from6 {{ type inet_service : ipv6_addr; }}
\tset down4 {{ type ipv4_addr . inet_service; flags timeout; }}
\tset down6 {{ type ipv6_addr . inet_service; flags timeout; }}
\tchain dial {{ type nat hook output priority -101; }}
\tchain source {{ type nat hook postrouting priority 99; }}
\tchain refuse {{ type filter hook output priority 0; }}
}}
flush table {MEMBER_TABLE}
table {MEMBER_TABLE} {{
\tchain dial {{
\t\tmeta skuid {agent} ip daddr {DIALED_IPV4} dnat ip to tcp dport map @to4
\t\tmeta skuid {agent} ip6 daddr ::1 dnat ip6 to tcp dport map @to6
\t}}
\tchain source {{
\t\toif lo meta skuid {agent} meta l4proto tcp ct status dnat ct original ip daddr {DIALED_IPV4} snat ip to ct original proto-dst map @from4
\t\toif lo meta skuid {agent} meta l4proto tcp ct status dnat ct original ip6 daddr ::1 snat ip6 to ct original proto-dst map @from6
\t}}
\tchain refuse {{
\t\ttcp flags & (fin | syn | rst | ack) != syn return
\t\tmeta l4proto tcp ip daddr 127.0.0.0/8 ct original ip daddr . ct original proto-dst @down4 reject with tcp reset
\t\tmeta l4proto tcp ip6 daddr ::1 ct original ip6 daddr . ct original proto-dst @down6 reject with tcp reset
\t}}
}}
"
    )
}

fn concatenation(address: &SocketAddr) -> String {
    format!("{} . {}", address.ip(), address.port())
}

fn replace(kind: &str, name: &str, elements: impl Iterator<Item = String>) -> String {
    let flush = format!("flush {kind} {MEMBER_TABLE} {name}\n");
    match elements.collect::<Vec<_>>().join(", ") {
        none if none.is_empty() => flush,
        all => format!("{flush}add element {MEMBER_TABLE} {name} {{ {all} }}\n"),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    fn changes(rules: &MemberRules) -> Vec<String> {
        let script =
            rules.script(7).strip_prefix(&table(7)).unwrap().replace(" inet mesh_members", "");
        script.lines().map(str::to_owned).collect()
    }

    #[test]
    fn script_replaces_only_the_parts_that_are_present() {
        let entry = |from: &str, to: &str| (from.parse().unwrap(), to.parse().unwrap());
        let sources = [(1, entry("10.0.0.2", "10.0.0.1:80")), (2, entry("fd00::2", "10.0.0.1:80"))];
        let mut rules = MemberRules { sources: Some(sources.into()), down: None };
        let want = [
            "flush map to4",
            "add element to4 { 1 : 10.0.0.1 . 80 }",
            "flush map from4",
            "add element from4 { 1 : 10.0.0.2 }",
            "flush map to6",
            "flush map from6",
        ];
        assert_eq!(changes(&rules), want, "an entry of two families is left out");
        let down =
            MemberRules { sources: None, down: Some(["[fd00::3]:5432".parse().unwrap()].into()) };
        let want = [
            "flush set down4",
            "flush set down6",
            "add element down6 { fd00::3 . 5432 timeout 15s }",
        ];
        assert_eq!(changes(&down), want);
        rules.merge(down);
        assert_eq!(changes(&rules).len(), 9);
    }
}
