//! The further replicated fields of an instance, whose own type is released and cannot gain one.
//!
//! Pools and tags are older than this, and stay in the instance's metadata, where `pool` and
//! `consul::labels` decode them. Nothing else may be put there.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::feature::Feature;

/// The further fields of an instance. Each is omitted while it is unset, and an instance that sets
/// none is registered without attributes, so that earlier releases never see either.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct InstanceAttributes {
    /// Further ports that speak the service's protocol, for every caller that its rules allow.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub ports: BTreeSet<u16>,
    /// Further TCP ports that only the service itself may call.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub member_ports: BTreeSet<u16>,
    /// The ranges in `ports`, each with its first and last port.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub port_ranges: BTreeSet<(u16, u16)>,
    /// The ranges in `member_ports`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub member_port_ranges: BTreeSet<(u16, u16)>,
    /// Whether the application listens on a Unix socket, so that its port exists only on the
    /// service's name.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unix_socket: bool,
    /// What only Consul's API and its DNS names show.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consul: Option<Box<super::ConsulService>>,
    /// Whether the instance is an egress gateway. Nothing listens on its registered port.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub egress_gateway: bool,
    /// The platform of the container whose network the instance is in, such as `docker`. Its ports
    /// then exist only on the service's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container: Option<ContainerPlatform>,
    /// Whether the instance makes its service transparent, unless policy sets that key.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub transparent: bool,
}

/// What runs a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub enum ContainerPlatform {
    /// Docker, with or without Compose.
    Docker,
    /// Podman as root.
    Podman,
    /// A kubelet.
    Kubernetes,
    /// A Nomad client.
    Nomad,
}

impl ContainerPlatform {
    /// Every platform.
    pub const ALL: &[Self] = &[Self::Docker, Self::Podman, Self::Kubernetes, Self::Nomad];

    /// Returns its name in commands and files.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Docker => "docker",
            Self::Podman => "podman",
            Self::Kubernetes => "kubernetes",
            Self::Nomad => "nomad",
        }
    }

    /// Returns whether its containers are attached by the CNI plugin instead of a runtime wrapper.
    pub fn uses_cni(self) -> bool {
        matches!(self, Self::Kubernetes | Self::Nomad)
    }
}

impl std::fmt::Display for ContainerPlatform {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

impl InstanceAttributes {
    /// Maximum number of ports in `ports` and `member_ports` together.
    pub const PORTS_MAX: usize = 256;

    /// Maximum number of ports in all ranges together.
    pub const RANGE_PORTS_MAX: usize = 16_384;

    /// The port with which an egress gateway is registered, which makes it an endpoint.
    pub const EGRESS_GATEWAY_PORT: u16 = 1;

    /// Returns `ports` and `member_ports`, without their ranges.
    pub fn further_ports(&self) -> impl Iterator<Item = u16> {
        self.ports.iter().chain(&self.member_ports).copied()
    }

    /// Returns the ranges in `ports` and `member_ports`.
    pub fn ranges(&self) -> impl Iterator<Item = RangeInclusive<u16>> {
        self.port_ranges.iter().chain(&self.member_port_ranges).map(|(first, last)| *first..=*last)
    }

    /// Returns every port in `ports` and `member_ports`, including those of their ranges.
    pub fn all_ports(&self) -> impl Iterator<Item = u16> {
        self.further_ports().chain(self.ranges().flatten())
    }

    /// Returns whether `port` is in `ports` or `member_ports`.
    pub fn has_port(&self, port: u16) -> bool {
        self.ports.contains(&port)
            || self.member_ports.contains(&port)
            || self.ranges().any(|range| range.contains(&port))
    }

    /// Returns whether `port` is in `member_ports`.
    pub fn has_member_port(&self, port: u16) -> bool {
        self.member_ports.contains(&port)
            || self.member_port_ranges.iter().any(|(first, last)| (*first..=*last).contains(&port))
    }

    /// Returns whether no field is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the newest feature among the fields that are set.
    pub(crate) fn feature(&self) -> Feature {
        if self.transparent {
            return Feature::Transparency;
        }
        if self.container.is_some() {
            return Feature::Containers;
        }
        if self.ranges().next().is_some() {
            return Feature::PortRanges;
        }
        self.consul.as_ref().map_or(Feature::InstanceAttributes, |_| Feature::ConsulRegistrations)
    }
}
