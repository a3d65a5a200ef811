//! The catalog: nodes, the services that they may host, and their registered instances.
//!
//! State kind: *replicated*. Heartbeats are *ephemeral*: only changes of `Liveness` are written to
//! the log.

mod addresses;
mod attributes;
mod consul;
mod maintenance;
mod pool;

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

pub use addresses::{HostAddresses, RemovedHost};
pub use attributes::{ContainerPlatform, InstanceAttributes};
pub use consul::ConsulService;
pub use maintenance::{DRAINED, MAINTENANCE, OutOfServiceReason};
pub(crate) use pool::pool_name;
pub use pool::{CONTAINER_STOPPING, POOL_KEY, SCALING_DOWN, WAKE_KEY};
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use crate::compat::catalog_aliases::*;
use crate::feature::Feature;
use crate::limits;
use crate::name::{InstanceId, NodeName, ServiceName, ZoneName};
use crate::revision::Revision;
use crate::time::UnixMillis;
use crate::tomltext::Meta;

/// A host with an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Node"))]
pub struct Node {
    /// Its name.
    pub name: NodeName,
    /// The address at which other agents reach this node's agent.
    pub address: IpAddr,
    /// The agent's inbound mTLS port, 7443 by default.
    pub port: u16,
    /// The zone that the agent reports, if any.
    pub zone: Option<ZoneName>,
    /// The services that the node may host.
    pub policy: NodePolicy,
    /// The SHA-256 of the public key (SPKI, DER) that the node enrolled with. That key is the
    /// node's credential.
    pub key: KeyHash,
    /// When it enrolled.
    pub enrolled_at: UnixMillis,
    /// The state of the node's lease.
    pub liveness: Liveness,
    /// When it was last seen, to the nearest ten seconds.
    pub last_seen: UnixMillis,
    /// The revision of the last change to the node or its instances, not counting `last_seen`.
    pub modified: Revision,
    /// The reason, if an operator drained the node. Its instances then receive no new requests.
    /// Requires feature level 2, so it is omitted when unset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drained: Option<String>,
}

/// The SHA-256 of a public key (SPKI in DER), written as 64 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(try_from = "String")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline, with = "String"))]
pub struct KeyHash(pub [u8; 32]);

/// The error for a string that is not 64 lowercase hex digits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("hash has {0} characters, expected 64 hex digits (0-9, a-f)")]
pub struct InvalidHash(usize);

impl FromStr for KeyHash {
    type Err = InvalidHash;

    fn from_str(text: &str) -> Result<Self, InvalidHash> {
        let invalid = || InvalidHash(text.chars().count());
        let digit = |b: u8| match b {
            b'0'..=b'9' => Some(b - b'0'),
            b'a'..=b'f' => Some(b - b'a' + 10),
            _ => None,
        };
        let mut out = [0; 32];
        if text.len() != 64 {
            return Err(invalid());
        }
        for (byte, pair) in out.iter_mut().zip(text.as_bytes().as_chunks::<2>().0) {
            let [high, low] = pair.map(digit);
            *byte = high.zip(low).map(|(h, l)| h << 4 | l).ok_or_else(invalid)?;
        }
        Ok(Self(out))
    }
}

impl TryFrom<String> for KeyHash {
    type Error = InvalidHash;

    fn try_from(text: String) -> Result<Self, InvalidHash> {
        text.parse()
    }
}

impl KeyHash {
    /// Calls `f` with the hex form. This avoids allocating, because hashes are serialized on every
    /// change.
    fn with_hex<T>(&self, f: impl FnOnce(&str) -> T) -> T {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        let mut text = [0; 64];
        for (pair, byte) in text.as_chunks_mut::<2>().0.iter_mut().zip(self.0) {
            *pair = [byte >> 4, byte & 15].map(|digit| DIGITS[usize::from(digit)]);
        }
        f(str::from_utf8(&text).unwrap_or_default())
    }
}

impl Serialize for KeyHash {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.with_hex(|text| serializer.serialize_str(text))
    }
}

impl fmt::Display for KeyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.with_hex(|text| f.write_str(text))
    }
}

impl fmt::Debug for KeyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// The state of a node's lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Liveness"))]
pub enum Liveness {
    /// The node is sending heartbeats.
    #[default]
    Alive,
    /// The lease expired together with many others. Until that is resolved, the node's instances
    /// are used only after healthy ones.
    Suspect,
    /// The lease expired, and the node's instances receive no traffic.
    Gone,
}

/// The services that a node may host and obtain certificates for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "NodePolicy"))]
pub struct NodePolicy {
    /// The allowed service patterns. An empty list allows none.
    pub services: Vec<ServiceGlob>,
}

impl NodePolicy {
    /// Returns whether a node with this policy may host `service`.
    pub fn allows(&self, service: &ServiceName) -> bool {
        self.services.iter().any(|glob| glob.matches(service))
    }
}

/// `web`, `batch-*` or `*`: a service name, or a prefix of one followed by `*`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline, with = "String"))]
pub struct ServiceGlob(String);

/// The error for an invalid service pattern.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "service pattern is {0:?}, expected a service name, a prefix such as \"batch-*\", or \"*\""
)]
pub struct InvalidGlob(String);

impl ServiceGlob {
    /// Returns whether the pattern matches `service`.
    pub fn matches(&self, service: &ServiceName) -> bool {
        match self.0.strip_suffix('*') {
            Some(prefix) => service.as_str().starts_with(prefix),
            None => service.as_str() == self.0,
        }
    }

    /// Returns whether the pattern matches every service that `other` matches.
    pub fn covers(&self, other: &Self) -> bool {
        self.0.strip_suffix('*').map_or(self == other, |prefix| other.0.starts_with(prefix))
    }

    /// Returns the pattern without its `*`.
    pub fn prefix(&self) -> &str {
        self.0.trim_end_matches('*')
    }

    /// Returns the service name, unless the pattern ends with `*`.
    pub(crate) fn exact_name(&self) -> Option<&str> {
        (!self.0.ends_with('*')).then_some(&self.0)
    }
}

impl FromStr for ServiceGlob {
    type Err = InvalidGlob;

    fn from_str(text: &str) -> Result<Self, InvalidGlob> {
        let prefix = text.strip_suffix('*');
        let ok = match prefix {
            Some("") => true,
            // A prefix may end with '-' but a name may not, so append a letter before validating.
            Some(prefix) => format!("{prefix}x").parse::<ServiceName>().is_ok(),
            None => text.parse::<ServiceName>().is_ok(),
        };
        if ok { Ok(Self(text.to_owned())) } else { Err(InvalidGlob(text.to_owned())) }
    }
}

impl TryFrom<String> for ServiceGlob {
    type Error = InvalidGlob;

    fn try_from(text: String) -> Result<Self, InvalidGlob> {
        text.parse()
    }
}

impl From<ServiceGlob> for String {
    fn from(glob: ServiceGlob) -> Self {
        glob.0
    }
}

impl fmt::Display for ServiceGlob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// An agent's registration of one local instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "InstanceSpec"))]
pub struct InstanceSpec {
    /// The instance ID, unique on its node.
    pub id: InstanceId,
    /// The service that it belongs to.
    pub service: ServiceName,
    /// The port that it listens on locally, or 0 if it only calls other services. Callers never
    /// connect to it directly.
    pub port: u16,
    /// Its load balancing weight, from 1 to 1000. One from Consul may be higher.
    pub weight: u32,
    /// Metadata that subsets select on.
    pub meta: Meta,
    /// The services that it calls.
    pub upstreams: Vec<ServiceName>,
    /// The combined result of its checks.
    pub health: Health,
    /// The result of each check, by name.
    pub checks: BTreeMap<String, CheckStatus>,
}

/// A registered instance.
#[derive(Clone, Debug, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Instance"))]
pub struct Instance {
    /// The node that runs it.
    pub node: NodeName,
    /// The registration from its agent.
    pub spec: InstanceSpec,
    /// The revision of the last change.
    pub modified: Revision,
}

impl PartialEq for Instance {
    /// Compares the revision first. States are compared on every change, and instances that differ
    /// usually differ there.
    fn eq(&self, other: &Self) -> bool {
        let Self { node, spec, modified } = self;
        *modified == other.modified && *node == other.node && *spec == other.spec
    }
}

/// The health of an instance, combined from its checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Health"))]
pub enum Health {
    /// All checks pass, or there are none.
    Passing,
    /// A check is failing, or no check has completed yet.
    #[default]
    Critical,
    /// The instance is being taken out of service and receives no new requests.
    Draining,
}

impl Health {
    /// Returns the display name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Critical => "critical",
            Self::Draining => "draining",
        }
    }
}

/// The latest result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "CheckStatus"))]
pub struct CheckStatus {
    /// Whether it passes.
    pub passing: bool,
    /// The check's output when its status last changed, up to 256 bytes.
    pub output: String,
}

/// An instance's new health.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HealthChange {
    /// The combined result of the checks.
    pub health: Health,
    /// The result of each check.
    pub checks: BTreeMap<String, CheckStatus>,
}

/// Why an instance cannot be registered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum InvalidInstance {
    /// The port is 0, and the mesh does not support client-only instances yet.
    #[error(
        "instance {0}: port is 0, expected 1 to 65535; upgrade all servers to register an \
         instance without a port"
    )]
    Port(InstanceId),
    /// The weight is out of range.
    #[error("instance {0}: weight is {1}, expected 1 to {max}", max = limits::INSTANCE_WEIGHT_MAX)]
    Weight(InstanceId, u32),
    /// A size or count exceeds its limit.
    #[error("instance {instance}: {what} is {found}, expected at most {max}")]
    TooLarge {
        /// The instance.
        instance: InstanceId,
        /// What is too large.
        what: String,
        /// The actual size.
        found: usize,
        /// The maximum size.
        max: usize,
    },
}

impl InstanceSpec {
    /// The default weight.
    pub const WEIGHT: u32 = 100;

    /// The feature level that introduced instances without a port.
    pub const CLIENT_ONLY_LEVEL: u32 = Feature::ClientOnlyInstances.level();

    /// Returns whether the instance has no port and only calls other services. It entitles its node
    /// to the service's certificate, but is never an endpoint.
    pub fn is_client_only(&self) -> bool {
        self.port == 0
    }

    /// Validates the spec of an instance with a port against all limits.
    ///
    /// # Errors
    /// Returns the first violation found.
    pub fn check(&self) -> Result<(), InvalidInstance> {
        self.check_at_level(1)
    }

    /// Like `check`, for a mesh at `feature_level`, which may allow an instance without a port.
    pub(crate) fn check_at_level(&self, feature_level: u32) -> Result<(), InvalidInstance> {
        if self.is_client_only() && !Feature::ClientOnlyInstances.is_supported_at(feature_level) {
            return Err(InvalidInstance::Port(self.id.clone()));
        }
        let weight_max = match Feature::ConsulRegistrations.is_supported_at(feature_level) {
            true => ConsulService::WEIGHT_MAX,
            false => limits::INSTANCE_WEIGHT_MAX,
        };
        if !(1..=weight_max).contains(&self.weight) {
            return Err(InvalidInstance::Weight(self.id.clone(), self.weight));
        }
        let longest = self.meta.iter().map(|(k, v)| k.len().max(v.len())).max().unwrap_or(0);
        let output = self.checks.iter().map(|(k, v)| k.len().max(v.output.len())).max();
        let bounds = [
            ("number of meta keys", self.meta.len(), limits::META_KEYS_MAX),
            ("length of meta", longest, limits::META_BYTES_MAX),
            ("number of upstreams", self.upstreams.len(), limits::UPSTREAMS_MAX),
            ("number of checks", self.checks.len(), limits::META_KEYS_MAX),
            ("length of a check's output", output.unwrap_or(0), limits::CHECK_OUTPUT_BYTES_MAX),
        ];
        for (what, found, max) in bounds {
            if found > max {
                let (instance, what) = (self.id.clone(), what.to_owned());
                return Err(InvalidInstance::TooLarge { instance, what, found, max });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn globs_match_names_and_prefixes() {
        let cases = [
            ("web", "web", true),
            ("web", "web-2", false),
            ("batch-*", "batch-7", true),
            ("batch-*", "batch", false),
            ("batch*", "batch", true),
            ("*", "anything", true),
        ];
        for (glob, service, want) in cases {
            let glob: ServiceGlob = glob.parse().unwrap();
            assert_eq!(glob.matches(&service.parse().unwrap()), want, "{glob} on {service}");
        }
        for bad in ["", "**", "*web", "we*b", "Web", "web.*", "-*"] {
            assert!(bad.parse::<ServiceGlob>().is_err(), "accepted {bad:?}");
        }
    }

    #[test]
    fn key_hash_round_trips() {
        let hash = KeyHash([0xa5; 32]);
        assert_eq!(hash.to_string().parse(), Ok(hash));
        let text = hash.to_string();
        for bad in [&text[1..], "", &text.to_uppercase(), &format!("{text}0")] {
            assert!(bad.parse::<KeyHash>().is_err(), "accepted {bad:?}");
        }
    }
}
