//! CIDR networks and port ranges for policy, host files and the interception settings.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

use crate::tomltext::{Table, TomlReader, Value};

/// The maximum number of networks in one list.
const NETWORKS_MAX: usize = 4096;

/// A network such as `10.0.0.0/8`, or a single address. Its host bits are always zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Net(IpNet);

/// Why a string is not a valid network.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidNet {
    /// The syntax is invalid.
    #[error("network is {0:?}, expected one such as \"10.0.0.0/8\", or an address")]
    Text(String),
    /// Host bits are set, which suggests a typo or an unintended network.
    #[error("network {found:?} has host bits set, expected \"{meant}\"")]
    Bits {
        /// The input.
        found: String,
        /// The network that contains the address.
        meant: Net,
    },
}

impl Net {
    /// The loopback networks: 127.0.0.0/8 and ::1.
    pub const LOOPBACK: [Self; 2] = [
        Self(IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8))),
        Self(IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::LOCALHOST, 128))),
    ];

    /// The range of service virtual IPs: 127.64.0.0/10. Its last address is never assigned.
    pub const NAMES: Self = Self(IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(127, 64, 0, 0), 10)));

    /// The aliases of virtual IPs, which differ only in the first byte. Unlike a loopback address, an
    /// alias leaves a container that is not in the mesh.
    pub const ALIASES: Self =
        Self(IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(240, 64, 0, 0), 10)));

    /// Returns whether the network has only one address.
    pub fn is_one_address(&self) -> bool {
        self.0.prefix_len() == self.0.max_prefix_len()
    }

    /// Returns whether the network contains `address`. An IPv6 network never contains an IPv4
    /// address.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address)
    }

    /// Returns whether the network contains all of `other`.
    pub fn covers(&self, other: &Self) -> bool {
        self.0.contains(&other.0)
    }

    /// Returns whether this is a public address, or a network of at most one organization.
    pub(crate) fn is_small_and_public(&self) -> bool {
        match self.0.addr() {
            IpAddr::V4(at) => {
                let is_shared = matches!(at.octets(), [100, 64..128, ..]);
                self.0.prefix_len() >= 24
                    && !(at.is_private() || at.is_loopback() || at.is_link_local() || is_shared)
            }
            IpAddr::V6(at) => self.0.prefix_len() >= 48 && at.segments()[0] >> 13 == 1,
        }
    }

    /// Returns whether the network consists of IPv4-mapped IPv6 addresses.
    fn is_ipv4_mapped(&self) -> bool {
        self.0.addr().to_canonical() != self.0.addr()
    }

    /// Sorts `nets` and removes those that are contained in another.
    pub(super) fn merged(nets: &[Self]) -> Vec<Self> {
        let mut all = nets.to_vec();
        all.sort();
        all.dedup();
        let within = |one: &Self, other: &Self| one != other && other.covers(one);
        let outermost = all.iter().filter(|one| !all.iter().any(|other| within(one, other)));
        outermost.copied().collect()
    }

    /// Returns whether this is an IPv4 network.
    pub fn is_ipv4(&self) -> bool {
        self.0.addr().is_ipv4()
    }
}

impl FromStr for Net {
    type Err = InvalidNet;

    fn from_str(text: &str) -> Result<Self, InvalidNet> {
        let invalid = || InvalidNet::Text(text.to_owned());
        // The parser of `IpNet` accepts octets with leading zeros, which other tools read as octal.
        let (address, prefix) = match text.split_once('/') {
            Some((address, prefix)) => (address, Some(prefix)),
            None => (text, None),
        };
        let address: IpAddr = address.parse().map_err(|_| invalid())?;
        let net = match prefix {
            None => Some(IpNet::from(address)),
            Some(digits) if digits.bytes().all(|b| b.is_ascii_digit()) => {
                digits.parse().ok().and_then(|prefix| IpNet::new(address, prefix).ok())
            }
            Some(_) => None,
        };
        let net = Self(net.ok_or_else(invalid)?.trunc());
        if net.0.addr() == address {
            return Ok(net);
        }
        Err(InvalidNet::Bits { found: text.to_owned(), meant: net })
    }
}

impl TryFrom<String> for Net {
    type Error = InvalidNet;

    fn try_from(text: String) -> Result<Self, InvalidNet> {
        text.parse()
    }
}

impl From<IpAddr> for Net {
    fn from(address: IpAddr) -> Self {
        Self(address.into())
    }
}

impl From<Net> for String {
    fn from(net: Net) -> Self {
        net.to_string()
    }
}

impl fmt::Display for Net {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.prefix_len() == self.0.max_prefix_len() {
            write!(f, "{}", self.0.addr())
        } else {
            write!(f, "{}", self.0)
        }
    }
}

/// Reads the optional `key` as a list of networks that client addresses are compared with.
pub(crate) fn read_client_networks(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>, key: &str,
) -> Vec<Net> {
    reader.list_of(table, key, "10.0.0.0/8", NETWORKS_MAX, |reader, item| {
        client_network(reader, key, item)
    })
}

/// Like `read_client_networks`, for the `value` of `key`.
pub(crate) fn client_networks(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<Vec<Net>> {
    let items = reader.array(key, value, "a list such as [\"10.0.0.0/8\"]", NETWORKS_MAX)?;
    Some(items.iter().filter_map(|item| client_network(reader, key, item)).collect())
}

fn client_network(reader: &mut TomlReader<'_>, key: &str, item: &Value<'_>) -> Option<Net> {
    let net: Net = reader.parsed(key, item, "a network such as \"10.0.0.0/8\"")?;
    // Client addresses are converted to IPv4 first, so such a network would never match.
    if net.is_ipv4_mapped() {
        return reader.mismatch(key, item, "its IPv4 form, without ::ffff:");
    }
    Some(net)
}

/// A single port or an inclusive port range. It never includes 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ports {
    first: u16,
    last: u16,
}

/// The error for a string that is not a port or port range.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("ports are {0:?}, expected a port such as 5432, or a range such as \"8000-8099\"")]
pub struct InvalidPorts(String);

impl Ports {
    /// The default ports on which the agent accepts redirected connections.
    pub const USUAL: Self = Self { first: super::PORT, last: super::PORT + super::PORTS - 1 };

    /// Creates a range of one port, or returns `None` for 0.
    pub fn one(port: u16) -> Option<Self> {
        (port != 0).then_some(Self { first: port, last: port })
    }

    /// Creates an inclusive range, or returns `None` if it is empty or starts at 0.
    pub(crate) fn range(first: u16, last: u16) -> Option<Self> {
        (first != 0 && first <= last).then_some(Self { first, last })
    }

    /// Returns the first port.
    pub fn first(&self) -> u16 {
        self.first
    }

    /// Returns the last port.
    pub fn last(&self) -> u16 {
        self.last
    }

    /// Iterates over the ports.
    pub fn iter(&self) -> impl Iterator<Item = u16> + use<> {
        self.first..=self.last
    }

    /// Sorts `ports` and merges overlapping and adjacent ranges.
    pub(crate) fn merged(ports: &[Self]) -> Vec<Self> {
        let mut all = ports.to_vec();
        all.sort();
        let mut merged: Vec<Self> = Vec::new();
        for next in all {
            match merged.last_mut() {
                Some(previous) if next.first <= previous.last.saturating_add(1) => {
                    previous.last = previous.last.max(next.last);
                }
                Some(_) | None => merged.push(next),
            }
        }
        merged
    }

    /// Returns whether the range contains `port`.
    pub fn contains(&self, port: u16) -> bool {
        (self.first..=self.last).contains(&port)
    }
}

impl FromStr for Ports {
    type Err = InvalidPorts;

    fn from_str(text: &str) -> Result<Self, InvalidPorts> {
        let port = |text: &str| {
            let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
            digits.then(|| text.parse::<u16>().ok()).flatten().filter(|port| *port != 0)
        };
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        match (port(first), port(last)) {
            (Some(first), Some(last)) if first <= last => Ok(Self { first, last }),
            (_, _) => Err(InvalidPorts(text.to_owned())),
        }
    }
}

impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            write!(f, "{}", self.first)
        } else {
            write!(f, "{}-{}", self.first, self.last)
        }
    }
}
