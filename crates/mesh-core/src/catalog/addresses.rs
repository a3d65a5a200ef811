//! The addresses at which callers reach a host's instances without the mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::name::InstanceId;
use crate::time::UnixMillis;

/// The addresses that a host claims. A caller uses one only after the agent at that address has
/// presented the service's certificate, so a false claim captures nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct HostAddresses {
    /// The advertised address, and those of all interfaces.
    pub host: BTreeSet<IpAddr>,
    /// Those that the host has just lost, and claims only until another host does.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub former: BTreeSet<IpAddr>,
    /// The instances that have only some of these addresses.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub instances: BTreeMap<InstanceId, BTreeSet<IpAddr>>,
}

impl HostAddresses {
    /// Maximum number of addresses in `host`.
    pub const HOST_MAX: usize = 256;
    /// Maximum of [`Self::size`].
    pub const SIZE_MAX: usize = 4_096;

    /// Returns the addresses of `instance`.
    pub fn of(&self, instance: &InstanceId) -> &BTreeSet<IpAddr> {
        self.instances.get(instance).unwrap_or(&self.host)
    }

    /// Returns the number of addresses and instances that are listed.
    pub fn size(&self) -> usize {
        self.host.len() + self.instances.values().map(|all| 1 + all.len()).sum::<usize>()
    }

    /// Returns whether other hosts can dial `address`.
    pub fn is_claimable(address: IpAddr) -> bool {
        let is_link_local = match address {
            IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        };
        let is_special =
            address.is_loopback() || address.is_unspecified() || address.is_multicast();
        !is_link_local && !is_special && address == address.to_canonical()
    }
}

/// Where a service listened on a host that an admin has removed. Callers refuse to connect there,
/// because the host may be compromised.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RemovedHost {
    /// When the host was removed.
    pub at: UnixMillis,
    /// Its addresses that no other host has claimed since.
    pub addresses: BTreeSet<IpAddr>,
    /// The service's ports there, as ranges with their first and last port.
    pub ports: BTreeSet<(u16, u16)>,
    /// Whether the service was transparent, so that callers still redirect these addresses.
    pub was_transparent: bool,
}
