//! Host names with a port, and wildcards for them.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::intercept::Net;
use crate::path::host_and_port;
use crate::policy::ExternalHost;

/// A host and port such as `api.example.com:443`, or a wildcard: `*.example.com:443` or `*:443`. The
/// asterisk stands for one or more labels. A network such as `198.51.100.0/24:5432` or
/// `[2001:db8::/32]:443` is a wildcard for its addresses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline, with = "String"))]
pub struct HostPattern {
    name: String,
    port: u16,
}

/// The error for an invalid host or wildcard.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "host is {0:?}, expected a name and a port such as \"api.example.com:443\", a wildcard such as \"*.example.com:443\", or a network without host bits such as \"198.51.100.0/24:5432\""
)]
pub struct InvalidHostPattern(String);

impl HostPattern {
    /// Returns the host that a client asks for. It is never a wildcard.
    ///
    /// # Errors
    /// Fails unless `name` is a host name or an address, and `port` is not 0.
    pub fn host(name: &str, port: u16) -> Result<Self, InvalidHostPattern> {
        let text = format!("{name}:{port}");
        let host = text.parse().ok().filter(|host: &Self| !host.is_wildcard());
        host.ok_or(InvalidHostPattern(text))
    }

    /// Returns the name, the wildcard or the address, without brackets.
    pub fn name(&self) -> &str {
        self.name.trim_start_matches('[').trim_end_matches(']')
    }

    /// Returns the port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns whether this is a wildcard.
    pub fn is_wildcard(&self) -> bool {
        self.name.starts_with('*') || self.name.contains('/')
    }

    /// Returns the network, if this is one.
    pub(crate) fn network(&self) -> Option<IpNet> {
        self.name().parse().ok()
    }

    fn of_network(network: IpNet, port: u16) -> Self {
        let name =
            if network.addr().is_ipv4() { network.to_string() } else { format!("[{network}]") };
        Self { name, port }
    }

    fn parse_network(text: &str) -> Option<Self> {
        let (name, port) = text.rsplit_once(':')?;
        let name = name.replace(['[', ']'], "");
        // It is stricter than `IpNet`.
        name.parse::<Net>().ok()?;
        let network =
            name.parse().ok().filter(|it: &IpNet| it.addr() == it.addr().to_canonical())?;
        Some(Self::of_network(network, port.parse().ok().filter(|port| *port != 0)?))
    }

    /// Returns the networks that have this address, the smallest first.
    fn networks(&self) -> impl Iterator<Item = Self> {
        let address = self.name().parse::<IpAddr>().ok();
        let smallest = address.map(|address| IpNet::from(address.to_canonical()));
        std::iter::successors(smallest, IpNet::supernet)
            .map(|network| Self::of_network(network, self.port))
    }

    /// Returns whether this is an address instead of a name.
    pub fn is_address(&self) -> bool {
        self.name().parse::<IpAddr>().is_ok()
    }

    /// Returns everything that matches this host, the most specific first.
    pub(super) fn patterns(&self) -> impl Iterator<Item = Self> {
        let dots = self.name.match_indices('.').filter(|_| !self.is_address());
        let suffixes = dots.filter_map(|(at, _)| self.name.get(at..)).chain([""]);
        let wildcards = suffixes.map(|suffix| Self { name: format!("*{suffix}"), port: self.port });
        [self.clone()].into_iter().chain(self.networks()).chain(wildcards)
    }
}

impl FromStr for HostPattern {
    type Err = InvalidHostPattern;

    fn from_str(text: &str) -> Result<Self, InvalidHostPattern> {
        let invalid = || InvalidHostPattern(text.to_owned());
        if text.contains('/') {
            return Self::parse_network(text).ok_or_else(invalid);
        }
        // A wildcard is valid if a name that it matches is.
        let rest = text.strip_prefix('*').filter(|rest| rest.starts_with(['.', ':']));
        let sample = rest.map_or_else(|| text.to_owned(), |rest| format!("a{rest}"));
        let (name, port) = host_and_port(&sample).map_err(|_| invalid())?;
        let port = port.ok_or_else(invalid)?.get();
        let name = match rest.and(name.strip_prefix('a')) {
            Some("") if !text.starts_with("*:") => return Err(invalid()),
            Some(suffix) if suffix.ends_with(|last: char| last.is_ascii_digit()) => {
                return Err(invalid());
            }
            Some(suffix) => format!("*{suffix}"),
            None => name.into_owned(),
        };
        Ok(Self { name, port })
    }
}

impl From<&ExternalHost> for HostPattern {
    fn from(host: &ExternalHost) -> Self {
        let name = host.name();
        let name = if name.contains(':') { format!("[{name}]") } else { name.to_owned() };
        Self { name, port: host.port() }
    }
}

impl TryFrom<String> for HostPattern {
    type Error = InvalidHostPattern;

    fn try_from(text: String) -> Result<Self, InvalidHostPattern> {
        text.parse()
    }
}

impl From<HostPattern> for String {
    fn from(pattern: HostPattern) -> Self {
        pattern.to_string()
    }
}

impl fmt::Display for HostPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.name, self.port)
    }
}
