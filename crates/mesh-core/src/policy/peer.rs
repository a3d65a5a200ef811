//! `[peer.NAME]`, and the keys `import` and `failover` of `[service.NAME]`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Origin, Source};
use crate::catalog::ServiceGlob;
use crate::feature::Feature;
use crate::identity::SpiffeId;
use crate::name::{Datacenter, NodeName, ServiceName};

/// `[peer.NAME]`: what another mesh may see and call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PeerPolicy {
    /// The peer.
    pub name: Datacenter,
    /// The services whose endpoints it gets. Their rules decide who may call them.
    pub export: Vec<ServiceGlob>,
    /// Whether its logins and API keys are valid here.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trust_users: bool,
    /// Where it is defined.
    pub origin: Origin,
}

impl PeerPolicy {
    pub(super) fn feature(&self) -> Feature {
        match self {
            Self { trust_users: true, .. } => Feature::PeerUsers,
            Self { export, .. } if export.is_empty() => Feature::SamenessGroups,
            _ => Feature::Peers,
        }
    }

    pub(crate) fn exports(&self, service: &ServiceName) -> bool {
        self.export.iter().any(|glob| glob.matches(service))
    }
}

/// A service of a peer, written `orders@east`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PeerService {
    /// The peer.
    pub peer: Datacenter,
    /// Its name there.
    pub service: ServiceName,
}

impl PeerService {
    /// Creates the name of `service` in `peer`.
    pub fn new(peer: Datacenter, service: ServiceName) -> Self {
        Self { peer, service }
    }
}

impl FromStr for PeerService {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split_once('@');
        let parsed = parts
            .and_then(|(service, peer)| Some(Self::new(peer.parse().ok()?, service.parse().ok()?)));
        parsed.ok_or_else(|| format!("{text:?} is no service of a peer, expected SERVICE@PEER"))
    }
}

impl fmt::Display for PeerService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.service, self.peer)
    }
}

/// `failover`: where callers go while a service cannot take their traffic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Failover {
    /// The standbys, in order. `failover = false` has none.
    pub to: Vec<ServiceName>,
    /// Part of the traffic leaves once fewer than this share of the endpoints are usable. Without
    /// it, traffic leaves only when none is.
    pub spill_percent: Option<u32>,
    /// How long the service must have worked again before traffic returns, in milliseconds.
    pub return_after_ms: u64,
}

impl Failover {
    /// The default `return_after`, in milliseconds.
    pub const RETURN_AFTER_MS: u64 = 10_000;
}

/// Callers of this mesh.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub(crate) enum Callers {
    Services(ServiceGlob),
    /// One node, or all of them.
    Node(Option<NodeName>),
}

impl Callers {
    pub(crate) fn contains(&self, caller: &SpiffeId) -> bool {
        match self {
            Self::Services(glob) => caller.as_service().is_some_and(|(_, name)| glob.matches(name)),
            Self::Node(wanted) => {
                caller.as_node().is_some_and(|node| wanted.as_ref().is_none_or(|one| one == node))
            }
        }
    }

    pub(crate) fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Services(one), Self::Services(other)) => one.covers(other),
            (Self::Node(one), Self::Node(other)) => one.is_none() || one == other,
            (Self::Services(_), Self::Node(_)) | (Self::Node(_), Self::Services(_)) => false,
        }
    }
}

impl fmt::Display for Callers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Services(glob) => glob.fmt(f),
            Self::Node(Some(node)) => write!(f, "node:{node}"),
            Self::Node(None) => f.write_str("nodes"),
        }
    }
}

/// The callers that do not fail over to a standby, because it would admit requests of theirs that
/// the service refuses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FailoverBar {
    pub(crate) standby: ServiceName,
    pub(crate) callers: Vec<Callers>,
    pub(crate) except: Vec<Callers>,
    /// Whether the service admits some request of a barred caller, which thus loses its standby.
    pub(crate) is_loss: bool,
}

impl FailoverBar {
    /// Returns whether it keeps `caller` from failing over to `standby`.
    pub fn applies_to(&self, caller: &SpiffeId, standby: &ServiceName) -> bool {
        let lists = |all: &[Callers]| all.iter().any(|one| one.contains(caller));
        self.standby == *standby && lists(&self.callers) && !lists(&self.except)
    }

    /// Returns whether it takes `standby` from a caller that the service admits.
    pub fn takes_away(&self, standby: &ServiceName) -> bool {
        self.is_loss && self.standby == *standby
    }
}

impl Source {
    /// Returns the peer that this source names. `home` is this mesh's datacenter.
    pub(crate) fn peer(&self, home: &Datacenter) -> Option<&Datacenter> {
        let dc = match self {
            Self::Service { dc, .. } | Self::Pattern { dc, .. } => dc.as_ref(),
            Self::Spiffe(id) => id.datacenter(),
            Self::Any | Self::Node(_) | Self::Conditional(_) => None,
        };
        dc.filter(|dc| *dc != home)
    }

    /// Returns the part of this source that matches services of `peer`. Only a `deny` rule matches
    /// them without naming the peer.
    pub(crate) fn within(&self, peer: &Datacenter, deny: bool) -> Option<Self> {
        let applies = |dc: Option<&Datacenter>| dc.map_or(deny, |dc| dc == peer);
        let own = Some(peer.clone());
        match self {
            Self::Any => deny.then_some(Self::Pattern { services: "*".parse().ok()?, dc: own }),
            Self::Service { service, dc } => {
                applies(dc.as_ref()).then(|| Self::Service { service: service.clone(), dc: own })
            }
            Self::Pattern { services, dc } => {
                applies(dc.as_ref()).then(|| Self::Pattern { services: services.clone(), dc: own })
            }
            Self::Spiffe(id) => (id.datacenter() == Some(peer)).then(|| self.clone()),
            Self::Node(_) => None,
            Self::Conditional(conditions) => {
                let mut narrowed = conditions.clone();
                narrowed.from =
                    conditions.from.iter().filter_map(|one| one.within(peer, deny)).collect();
                (!narrowed.from.is_empty()).then_some(Self::Conditional(narrowed))
            }
        }
    }
}
