//! Transparent interception: which outbound connections are redirected to the agent, and who may
//! connect to a host's services without going through it. This module does no I/O.
//!
//! `Settings` is the parsed `intercept.toml`. `Table` has all names resolved, and provides both the
//! nftables script (`Table::script`) and the verdict for a single connection (`Table::taken`).

mod bound_sockets;
mod cidr;
mod closed_ports;
mod forwarding;
mod helper;
mod host_firewall;
mod members;
mod nftables;
mod observer;
mod redirects;
mod rules;
mod stale_entries;
mod text;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

pub use cidr::{InvalidNet, InvalidPorts, Net, Ports};
pub(crate) use cidr::{client_networks, read_client_networks};
pub use closed_ports::ClosedPorts;
pub use forwarding::with_forwarding_rules;
pub use helper::{
    HOLD_QUEUES, HOLD_SECONDS, HOLD_TTL, Handshake, HelperEvent, HelperRequest, hold_script,
    stamp_script, stamped_user,
};
pub use host_firewall::{CarriedCall, HostFirewall, LegacyRules, RuleConflict, RuleEffect};
pub use members::{MEMBER_TABLE, MemberRules};
pub use nftables::{
    TABLE, bridge_port, register_unit_script, unit_set, units_of, virtual_ip_script,
};
pub use observer::{SynCount, SynCounts, SynSource, SynTable};
pub use redirects::{REDIRECT_FILE, REDIRECT_TABLE, Redirects};
pub use rules::{Caller, Verdict};
pub use stale_entries::with_stale_entry_rules;
pub use text::parse;
pub(crate) use text::ports as read_ports;

#[doc(hidden)]
pub use crate::compat::intercept_aliases::*;
use crate::name::ServiceName;
use crate::unit::UnitPath;

/// Returns the alias of a virtual IP, in [`Net::ALIASES`].
pub fn alias_of(virtual_ip: Ipv4Addr) -> Ipv4Addr {
    let [_, second, third, fourth] = virtual_ip.octets();
    Ipv4Addr::new(240, second, third, fourth)
}

/// Returns the virtual IP of which `address` is the alias, or else `address`.
pub fn without_alias(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(alias) if Net::ALIASES.contains(address) => {
            let [_, second, third, fourth] = alias.octets();
            Ipv4Addr::new(127, second, third, fourth).into()
        }
        other => other,
    }
}

/// The user that `mesh-agent.service` runs as.
pub const AGENT_USER: &str = "mesh-agent";

/// The default first port on which the agent accepts redirected connections.
pub const PORT: u16 = 15_001;

/// The number of consecutive ports on which the agent accepts redirected connections.
///
/// An application can connect to many addresses from one source port. If those connections were all
/// redirected to one port, they would have the same 4-tuple and the kernel would rewrite their
/// source ports, which the agent needs to identify the caller. Each one is therefore redirected to
/// a different port.
pub const PORTS: u16 = 32;

/// Returns the agent's port range that starts at `first`, or `None` if it would overflow.
pub fn ports_from(first: u16) -> Option<Ports> {
    Ports::range(first, first.checked_add(PORTS - 1)?)
}

/// The SSH port, which is never redirected or blocked, regardless of the settings.
pub const SSH_PORT: u16 = 22;

/// The contents of `/etc/mesh/intercept.toml`, which selects the connections to intercept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The users whose connections are intercepted, by name or uid.
    pub users: Vec<String>,
    /// The systemd units whose connections are intercepted.
    pub units: Vec<UnitPath>,
    /// The destinations to include and exclude.
    pub reach: Destinations,
    /// Whether to intercept all connections to service virtual IPs, from any process.
    pub names: bool,
    /// The source networks that may still reach a strict service in plaintext.
    pub except_from: Vec<Net>,
    /// The user that the agent runs as, if not `AGENT_USER`.
    pub agent: Option<String>,
}

/// Selects the connections to intercept by destination.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Destinations {
    /// The networks to include. Empty means all.
    pub to: Vec<Net>,
    /// The ports to include. Empty means all.
    pub ports: Vec<Ports>,
    /// The networks to exclude.
    pub except: Vec<Net>,
    /// The ports to exclude.
    pub except_ports: Vec<Ports>,
}

/// How a host handles connections to a service's own port that bypass the agent.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Plaintext {
    /// They are allowed, and counted by source.
    Permissive,
    /// They are allowed, counted, and written to the kernel log.
    Audit,
    /// They are rejected, unless they come from the same host.
    Strict,
}

impl Plaintext {
    /// All modes, with their names in config files.
    pub const ALL: [(&str, Self); 3] =
        [("permissive", Self::Permissive), ("audit", Self::Audit), ("strict", Self::Strict)];

    /// Returns the mode's name in config files.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Permissive => "permissive",
            Self::Audit => "audit",
            Self::Strict => "strict",
        }
    }
}

/// A service's own port on this host, with its plaintext mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePort {
    /// The service that listens on the port.
    pub service: ServiceName,
    /// How to handle connections that bypass the agent.
    pub mode: Plaintext,
}

/// The resolved inputs of the mesh's nftables table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    /// The agent's uid. Its connections are never intercepted.
    pub agent: u32,
    /// The ports on which the agent accepts redirected connections, on 127.0.0.1 and ::1.
    pub agent_ports: Ports,
    /// The mesh's own ports, on this host and on others. They are never intercepted.
    pub own: BTreeSet<u16>,
    /// The mesh's own ports on this host. They are never blocked.
    pub open: BTreeSet<u16>,
    /// The uids whose connections are intercepted.
    pub users: BTreeSet<u32>,
    /// The units whose connections are intercepted.
    pub units: BTreeSet<UnitPath>,
    /// The destinations to include and exclude.
    pub reach: Destinations,
    /// Whether connections to service virtual IPs are intercepted.
    pub names: bool,
    /// The ports of services that set a plaintext mode.
    pub doors: BTreeMap<u16, ServicePort>,
    /// The source networks that may still reach a strict service in plaintext.
    pub except_from: Vec<Net>,
}

impl Table {
    /// Returns whether there is nothing to intercept and no service port to monitor.
    pub fn is_empty(&self) -> bool {
        !self.takes() && self.doors().next().is_none()
    }

    /// Returns whether any connection is intercepted.
    pub fn takes(&self) -> bool {
        self.names || !self.users.is_empty() || !self.units.is_empty()
    }

    /// Returns whether connections to this host's `port` are always exempt.
    pub fn spares(&self, port: u16) -> bool {
        port == SSH_PORT || self.agent_ports.contains(port) || self.open.contains(&port)
    }

    /// Returns the plaintext handling for this host's `port`, or `None` if the port is not
    /// monitored.
    pub fn door(&self, port: u16) -> Option<&ServicePort> {
        self.doors.get(&port).filter(|_| !self.spares(port))
    }

    /// Returns the monitored service ports, which exclude SSH and the mesh's own ports.
    fn doors(&self) -> impl Iterator<Item = (u16, &ServicePort)> {
        self.doors.keys().filter_map(|port| Some((*port, self.door(*port)?)))
    }
}

#[cfg(test)]
mod tests;
