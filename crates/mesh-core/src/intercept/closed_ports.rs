//! The nftables table that closes adopted ports to direct connections from other hosts.
//!
//! It refuses only SYNs, so open connections go on. It runs after the observer's table, which
//! therefore records whom it refuses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::Net;
use super::nftables::{NOT_SYN, by_family, chain};
use crate::hash::fnv1a;

/// The contents of the table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosedPorts(Vec<ClosedPort>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ClosedPort {
    port: u16,
    address: Option<IpAddr>,
    except_from: Vec<Net>,
}

impl ClosedPorts {
    /// The name of the table.
    pub const TABLE: &str = "inet mesh_closed";
    /// The file in which the firewall helper keeps the table for the next boot.
    pub const FILE: &str = "/var/lib/mesh-firewall/closed.nft";

    /// Closes `port` at `address`, or at all addresses, to all clients but those `except_from`.
    pub fn insert(&mut self, port: u16, address: Option<IpAddr>, except_from: &BTreeSet<Net>) {
        self.0.push(ClosedPort { port, address, except_from: Vec::from_iter(except_from.clone()) });
    }

    /// Returns the ports.
    pub fn ports(&self) -> impl Iterator<Item = u16> {
        self.0.iter().map(|closed| closed.port)
    }

    /// Returns the script that replaces the table, and the comment by which a listing shows that
    /// the table is this one. No port is closed to the clients `except_from`.
    pub fn script(&self, except_from: &[Net]) -> (String, String) {
        let comment =
            format!("contents {:016x}", fnv1a(format!("{self:?} {except_from:?}").as_bytes()));
        let removal = format!("table {0}\ndelete table {0}\n", Self::TABLE);
        if self.0.is_empty() {
            return (removal, comment);
        }
        let mut rules = vec![
            "type filter hook input priority 1001; policy accept;".to_owned(),
            format!("{NOT_SYN} return comment \"{comment}\""),
            // The agent tests a port by connecting from loopback to another address of the host.
            "iif lo ip saddr != 127.0.0.1 return".to_owned(),
            "iif lo ip6 saddr != ::1 return".to_owned(),
            "iif lo ip daddr 127.0.0.0/8 return".to_owned(),
            "iif lo ip6 daddr ::1 return".to_owned(),
        ];
        rules.extend(by_family(except_from).map(|(ip, nets)| format!("{ip} saddr {nets} return")));
        for ClosedPort { port, address, except_from } in &self.0 {
            let family = address.map(|address| if address.is_ipv4() { "ip" } else { "ip6" });
            let at = family.zip(*address).map(|(ip, address)| format!(" {ip} daddr {address}"));
            let server = format!("tcp dport {port}{}", at.unwrap_or_default());
            let clients =
                by_family(except_from).filter(|(ip, _)| family.is_none_or(|own| own == *ip));
            rules.extend(clients.map(|(ip, nets)| format!("{server} {ip} saddr {nets} return")));
            rules.push(format!("{server} reject with tcp reset"));
        }
        (format!("{removal}table {} {{\n{}}}\n", Self::TABLE, chain("closed", &rules)), comment)
    }
}
