//! The nftables table that redirects the addresses of transparent services to the agent.
//!
//! It selects connections by their destination alone, so it covers every process, and nothing else
//! reaches the agent. While the agent does not listen, the kernel's resets are dropped: callers
//! repeat their SYN, and so wait.
//!
//! The request is typed, and SSH, local and link-local addresses are exempt whatever it says.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};

use super::forwarding::BEFORE_NAT;
use super::helper::elements;
use super::nftables::{NOT_SYN, agent_input_chain, by_family, chain, set};
use super::{Destinations, Net, Ports, SSH_PORT, alias_of, bound_sockets, with_stale_entry_rules};
use crate::catalog::HostAddresses;
use crate::hash::fnv1a;

/// The name of the table.
pub const REDIRECT_TABLE: &str = "inet mesh_redirects";

/// The file in which the firewall helper keeps the table for the next boot.
pub const REDIRECT_FILE: &str = "/var/lib/mesh-firewall/redirects.nft";

/// Marks the routes to virtual IPs as the mesh's. `packaging/remove-rules` has this number too.
const ROUTE_PROTOCOL: u8 = 213;

/// The contents of the table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Redirects {
    /// The first of the agent's ports.
    first_port: u16,
    /// Each address with the first and last port of a range.
    addresses: BTreeSet<(IpAddr, u16, u16)>,
    /// By virtual IP, the source address that a connection to its service would have without the
    /// mesh.
    sources: BTreeMap<Ipv4Addr, Ipv4Addr>,
    except: Vec<Net>,
    except_ports: Vec<(u16, u16)>,
}

impl Redirects {
    /// Maximum number of addresses.
    pub const ADDRESSES_MAX: usize = 65_536;

    /// Redirects `addresses` to the agent's ports from `first_port` on, apart from the
    /// `exceptions`.
    pub fn new(
        first_port: u16, addresses: BTreeSet<(IpAddr, u16, u16)>, exceptions: &Destinations,
    ) -> Self {
        let ports = exceptions.except_ports.iter().map(|ports| (ports.first(), ports.last()));
        let except = exceptions.except.clone();
        Self {
            first_port,
            addresses,
            sources: BTreeMap::new(),
            except,
            except_ports: ports.collect(),
        }
    }

    /// Makes connections to the virtual IP `name` start at `source`. An application that takes its
    /// own address from such a connection would otherwise announce 127.0.0.1.
    pub fn set_source(&mut self, name: Ipv4Addr, source: Ipv4Addr) {
        self.sources.insert(name, source);
    }

    /// Returns the commands for `ip -batch` that replace the routes which choose those sources.
    pub fn route_commands(&self) -> String {
        let sources = self.sources.iter().filter(|(name, _)| Net::NAMES.contains((**name).into()));
        let routes = sources.take(Self::ADDRESSES_MAX).flat_map(|(name, source)| {
            [*name, alias_of(*name)].map(|to| {
                format!("route replace local {to} dev lo src {source} proto {ROUTE_PROTOCOL}\n")
            })
        });
        format!("route flush table local proto {ROUTE_PROTOCOL}\n") + &routes.collect::<String>()
    }

    /// Returns whether nothing is redirected.
    pub fn is_empty(&self) -> bool {
        self.addresses.is_empty()
    }

    /// Returns the comment by which a listing of the chain `after_nat` shows that the table is
    /// this.
    pub fn fingerprint(&self, agent: u32) -> String {
        format!("contents {:016x}", fnv1a(format!("{agent} {self:?}").as_bytes()))
    }

    /// Returns the script that replaces the table's contents, for the agent with the user ID
    /// `agent`.
    ///
    /// It deletes no chain, even if nothing is redirected. That would drop held handshakes, and
    /// without its last NAT chain Linux resets the connections that are still redirected.
    pub fn script(&self, agent: u32) -> String {
        let ports = super::ports_from(self.first_port).unwrap_or(Ports::USUAL);
        let is_reset = "iif lo tcp flags & rst == rst tcp sequence 0 ct status dnat";
        let waiting = [
            "type filter hook input priority -170; policy accept;".to_owned(),
            format!("{is_reset} ip saddr . tcp sport @to4 drop"),
            format!("{is_reset} ip6 saddr . tcp sport @to6 drop"),
        ];
        let chains = [
            chain("outbound", &self.outbound_chain(agent, ports)),
            chain("arriving", &agent_input_chain(ports)),
            chain("waiting", &waiting),
            bound_sockets::sets_and_chains(ports),
        ];
        let table = with_stale_entry_rules(format!(
            "table {REDIRECT_TABLE} {{
\tset to4 {{ type ipv4_addr . inet_service; flags interval; }}
\tset to6 {{ type ipv6_addr . inet_service; flags interval; }}
{}}}
",
            chains.concat()
        ));
        let is_allowed = |(ip, ..): &&(IpAddr, u16, u16)| {
            HostAddresses::is_claimable(*ip) || Net::NAMES.contains(*ip)
        };
        let elements = elements(self.addresses.iter().filter(is_allowed), REDIRECT_TABLE, "to", "");
        format!(
            "table {REDIRECT_TABLE}\nflush table {REDIRECT_TABLE}\n{table}\
             flush set {REDIRECT_TABLE} to4\nflush set {REDIRECT_TABLE} to6\n{elements}"
        )
    }

    /// Its rules are repeated after NAT, where they also see connections that another table has
    /// translated or that conntrack does not track.
    fn outbound_chain(&self, agent: u32, agent_ports: Ports) -> Vec<String> {
        let ports =
            self.except_ports.iter().filter_map(|(first, last)| Ports::range(*first, *last));
        let ports = Vec::from_iter(ports.chain(Ports::one(SSH_PORT)).chain([agent_ports]));
        let mut lines = vec![
            format!("type nat hook output priority {BEFORE_NAT}; policy accept;"),
            format!("{NOT_SYN} return"),
            format!("meta skuid {agent} return comment \"{}\"", self.fingerprint(agent)),
            "ct status dnat return".to_owned(),
            "fib daddr type local return".to_owned(),
        ];
        lines.extend(set(Ports::merged(&ports)).map(|ports| format!("tcp dport {ports} return")));
        lines.extend(
            by_family(&self.except).map(|(family, nets)| format!("{family} daddr {nets} return")),
        );
        lines.extend(bound_sockets::outbound_rules());
        for is_listed in ["ip daddr . tcp dport @to4", "ip6 daddr . tcp dport @to6"] {
            lines.push(format!("{is_listed} ct state untracked counter return"));
            lines.push(format!("{is_listed} redirect to :{agent_ports}"));
        }
        lines
    }

    /// Returns how many SYNs went directly, from a listing of the chain `after_nat`: those that
    /// conntrack does not track, and those of sockets that are bound to an interface.
    pub fn untracked_in(listing: &str) -> u64 {
        let count = |rest: &str| rest.split(' ').next()?.parse::<u64>().ok();
        listing.split("counter packets ").skip(1).filter_map(count).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_lists_only_addresses_of_other_hosts() {
        let address = |ip: &str, first, last| (ip.parse().unwrap(), first, last);
        let addresses = [
            address("10.0.0.5", 80, 80),
            address("10.0.0.5", 81, 90),
            address("fd00::5", 5432, 5432),
            address("169.254.169.254", 80, 80),
            address("127.0.0.1", 80, 80),
        ];
        let script = Redirects::new(15_001, addresses.into(), &Destinations::default()).script(7);
        let added: Vec<_> = script.lines().filter(|line| line.starts_with("add element")).collect();
        assert_eq!(
            added,
            [
                "add element inet mesh_redirects to4 { 10.0.0.5 . 80-90 }",
                "add element inet mesh_redirects to6 { fd00::5 . 5432 }",
            ]
        );
        assert!(script.contains("tcp dport { 22, 15001-15032 } return"), "{script}");
        assert!(!script.contains("delete table"), "{script}");
    }

    #[test]
    fn untracked_packets_of_both_families_are_added() {
        let listing = "a counter packets 3 bytes 180 return\nb counter packets 4 bytes 320 return";
        assert_eq!(Redirects::untracked_in(listing), 7);
    }
}
