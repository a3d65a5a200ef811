//! Interception: which connections the agent takes though nobody sent them to it, and who may still
//! call the services of a host around it. Pure: from settings to one table of nftables.
//!
//! [`Settings`] is `intercept.toml` as written; [`Table`] has all names resolved, and says both what
//! nftables is told ([`Table::script`]) and what becomes of one connection ([`Table::taken`]).

mod cidr;
mod nftables;
mod rules;
mod text;

use std::collections::{BTreeMap, BTreeSet};

pub use cidr::{InvalidNet, InvalidPorts, Net, Ports};
pub use nftables::{TABLE, join, unit_set, units_of};
pub use rules::{Caller, Verdict};
pub use text::parse;

use crate::name::ServiceName;
use crate::unit::UnitPath;

/// The user whom `mesh-agent.service` runs as.
pub const AGENT_USER: &str = "mesh-agent";

/// The first port on which the agent takes connections, unless its settings say otherwise.
pub const PORT: u16 = 15_001;

/// How many ports it takes them on, from the first.
///
/// An application may call many addresses from one port of its own. Redirected to one port alone, these
/// connections would have the same two ends, and the kernel would give them other ports to come from,
/// by which their caller cannot be told. So each goes to another port of the agent.
pub const PORTS: u16 = 32;

/// The ports on which the agent takes connections if `first` is the first; `None` if there are not as
/// many from there on.
pub fn ports_from(first: u16) -> Option<Ports> {
    Ports::range(first, first.checked_add(PORTS - 1)?)
}

/// SSH: never taken and never closed, whatever the settings are.
pub const SSH_PORT: u16 = 22;

/// `/etc/mesh/intercept.toml`: whose connections are taken, and which of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The users whose connections are taken, by name or number.
    pub users: Vec<String>,
    /// The systemd units whose connections are taken.
    pub units: Vec<UnitPath>,
    /// Which of them are, and which never.
    pub reach: Reach,
    /// Whether all connections to names of services are taken, whoever makes them.
    pub names: bool,
    /// Who may call a strict service around the mesh all the same.
    pub except_from: Vec<Net>,
    /// The user whom the agent runs as, if not [`AGENT_USER`].
    pub agent: Option<String>,
}

/// Which connections are taken, by where they go.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// Only those to these networks; empty is all.
    pub to: Vec<Net>,
    /// Only those to these ports; empty is all.
    pub ports: Vec<Ports>,
    /// None to these networks.
    pub except: Vec<Net>,
    /// None to these ports.
    pub except_ports: Vec<Ports>,
}

/// How a host takes calls that come to a service's own port, around its agent.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Plaintext {
    /// They pass, and are counted by where they come from.
    Permissive,
    /// The same, and the kernel's log has a line of them.
    Audit,
    /// They are refused, but for those of this host itself.
    Strict,
}

impl Plaintext {
    /// Every mode, as written.
    pub const ALL: [(&str, Self); 3] =
        [("permissive", Self::Permissive), ("audit", Self::Audit), ("strict", Self::Strict)];

    /// The mode as written.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Permissive => "permissive",
            Self::Audit => "audit",
            Self::Strict => "strict",
        }
    }
}

/// A service's own port on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Door {
    /// The service behind it.
    pub service: ServiceName,
    /// How calls around the agent are taken.
    pub mode: Plaintext,
}

/// What the one table of nftables is made of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    /// The number of the agent's own user, whose connections are never taken.
    pub agent: u32,
    /// Where the agent takes connections, on 127.0.0.1 and ::1.
    pub agent_ports: Ports,
    /// Ports of the mesh itself, on this host and on others: never taken.
    pub own: BTreeSet<u16>,
    /// Those of them that are this host's own: never closed.
    pub open: BTreeSet<u16>,
    /// The users whose connections are taken.
    pub users: BTreeSet<u32>,
    /// The units whose connections are taken.
    pub units: BTreeSet<UnitPath>,
    /// Which of them.
    pub reach: Reach,
    /// Whether connections to names of services are taken.
    pub names: bool,
    /// The ports of services that say how they are called around the mesh.
    pub doors: BTreeMap<u16, Door>,
    /// Who may call strict ones all the same.
    pub except_from: Vec<Net>,
}

impl Table {
    /// Whether there is nothing to take and nothing to watch.
    pub fn is_empty(&self) -> bool {
        !self.takes() && self.doors().next().is_none()
    }

    /// Whether any connection is taken.
    pub fn takes(&self) -> bool {
        self.names || !self.users.is_empty() || !self.units.is_empty()
    }

    /// Whether connections to this host's `port` are left alone, whatever else is said.
    pub fn spares(&self, port: u16) -> bool {
        port == SSH_PORT || self.agent_ports.contains(port) || self.open.contains(&port)
    }

    /// How calls to this host's `port` are taken; `None` if nobody looks at them.
    pub fn door(&self, port: u16) -> Option<&Door> {
        self.doors.get(&port).filter(|_| !self.spares(port))
    }

    /// The doors that are watched: none of SSH or of the mesh itself.
    fn doors(&self) -> impl Iterator<Item = (u16, &Door)> {
        self.doors.keys().filter_map(|port| Some((*port, self.door(*port)?)))
    }
}

#[cfg(test)]
mod tests;
