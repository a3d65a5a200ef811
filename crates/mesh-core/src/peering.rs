//! Peers, which are other meshes: what this mesh knows of each, and the changes to that.
//!
//! State kind: *replicated*. Each side fetches what it imports from the other, so a peer never
//! writes here, and everything that it sends is bounded.

mod details;
mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use details::ExportDetails;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
pub use users::{
    SealedUserUpdate, UserPart, UserPartId, UserUpdate, peer_login_name, peer_login_prefix,
};

use crate::access::AccessSummary;
use crate::catalog::{KeyHash, ServiceGlob};
use crate::feature::Feature;
use crate::limits::REVOCATIONS_MAX;
use crate::name::{Datacenter, ServiceName};
use crate::peer_trust::PeerTrust;
use crate::policy::{PeerService, Protocol};
use crate::resource::Endpoint;
use crate::time::UnixMillis;

/// The peers, their imported services, and the tokens that add one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PeerStore {
    pub(crate) peers: OrdMap<Datacenter, Arc<Peering>>,
    pub(crate) services: OrdMap<PeerService, Arc<ExportedService>>,
    pub(crate) invitations: OrdMap<Datacenter, Arc<Invitation>>,
    /// What `[sameness_group]` calls this mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) own_name: Option<Datacenter>,
    /// The end users of the peers that may vouch for any.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) users: OrdMap<(Datacenter, UserPartId), Arc<UserPart>>,
    /// The API keys of peers that were revoked here, with the time.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) revoked_keys: OrdMap<(ServiceName, KeyHash), UnixMillis>,
}

impl PeerStore {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the newest feature that a release needs in order to read the store.
    pub(crate) fn feature(&self) -> Feature {
        let has_users = !(self.users.is_empty() && self.revoked_keys.is_empty());
        let features = (self.peers.values().map(|peer| peer.mesh.feature()))
            .chain([feature_of(self.services.values().map(Arc::as_ref))])
            .chain(self.own_name.as_ref().map(|_| Feature::SamenessGroups))
            .chain(has_users.then_some(Feature::PeerUsers));
        Feature::newest(features).unwrap_or(Feature::Peers)
    }

    /// Returns the peer `name`.
    pub fn get(&self, name: &Datacenter) -> Option<&Peering> {
        self.peers.get(name).map(Arc::as_ref)
    }

    /// Returns all peers, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&Datacenter, &Peering)> {
        self.peers.iter().map(|(name, peer)| (name, &**peer))
    }

    /// Returns what its peer last said of the imported service `name`.
    pub fn service(&self, name: &PeerService) -> Option<&ExportedService> {
        self.services.get(name).map(Arc::as_ref)
    }

    /// Returns the services of which anything is stored.
    pub fn imported(&self) -> impl Iterator<Item = &PeerService> {
        self.services.keys()
    }

    /// Returns the latest token for each name, which may be used or expired.
    pub fn invitations(&self) -> impl Iterator<Item = (&Datacenter, &Invitation)> {
        self.invitations.iter().map(|(name, invitation)| (name, &**invitation))
    }
}

/// One peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Peering {
    /// What it last said of itself.
    pub mesh: Arc<PeerMesh>,
    /// Where it reaches this mesh. Empty for the servers' own API addresses.
    pub advertise: Vec<String>,
    /// When the peering began.
    pub since: UnixMillis,
    /// When its servers last announced that they have moved.
    pub moved_at: UnixMillis,
    /// How fetching from it goes.
    pub health: PeerHealth,
}

/// How fetching from a peer goes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PeerHealth {
    /// Since when it fails, and why.
    pub fault: Option<(UnixMillis, String)>,
    /// Whether the peer's clock is too far from this mesh's.
    pub is_clock_off: bool,
}

impl PeerHealth {
    /// The answer of a mesh to one that is not its peer.
    pub const REMOVED: &str = "it does not have this mesh as a peer";

    /// Its answer to a request that was signed at another time than its own.
    pub const CLOCKS_DIFFER: &str = "the clocks of the two meshes differ by more than 10 minutes";

    pub(crate) fn is_removed(&self) -> bool {
        self.fault.as_ref().is_some_and(|(_, error)| error == Self::REMOVED)
    }
}

/// What a mesh tells one peer about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct PeerMesh {
    /// Identifies this content. Only the sender computes it.
    pub digest: u64,
    /// Its identity, roots and deny list.
    pub trust: Arc<PeerTrust>,
    /// The API addresses of its servers.
    pub addresses: Vec<String>,
    /// The keys of its servers.
    pub servers: Vec<KeyHash>,
    /// The first services that it exports to the peer.
    pub exports: Vec<ServiceName>,
    /// Whether its own fetching from the peer fails.
    pub is_stale: bool,
    /// Its feature level. Omitted if either mesh is below level 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub level: Option<u32>,
}

impl PeerMesh {
    /// The maximum number of imported services of a peer, and of names in `exports`.
    pub const SERVICES_MAX: usize = 4096;
    /// The maximum number of addresses or of servers.
    pub const SERVERS_MAX: usize = 32;

    /// Creates a value that exports nothing.
    pub fn new(trust: PeerTrust, addresses: Vec<String>, servers: Vec<KeyHash>) -> Self {
        Self {
            digest: 0,
            trust: Arc::new(trust),
            addresses,
            servers,
            exports: Vec::new(),
            is_stale: false,
            level: None,
        }
    }

    /// Returns whether it has `feature`, which is newer than level 5.
    pub fn supports(&self, feature: Feature) -> bool {
        self.level.is_some_and(|level| feature.is_supported_at(level))
    }

    fn feature(&self) -> Feature {
        self.level.map_or(Feature::Peers, |_| Feature::ExportDetails)
    }

    /// Returns each size with its name and its limit.
    pub(crate) fn sizes(&self) -> [(&'static str, usize, usize); 7] {
        let PeerTrust { roots_pem, identities, keys, serials, .. } = &*self.trust;
        let longest = self.addresses.iter().chain(serials).map(String::len).max();
        let id_bytes = identities.iter().map(|id| id.to_string().len()).sum();
        [
            ("bytes of a peer's roots", roots_pem.len(), 128 << 10),
            (
                "number of a peer's revocations",
                identities.len() + keys.len() + serials.len(),
                REVOCATIONS_MAX,
            ),
            ("bytes of a peer's revoked identities", id_bytes, 1 << 20),
            ("bytes of a peer's address or serial", longest.unwrap_or(0), 260),
            ("number of a peer's addresses", self.addresses.len(), Self::SERVERS_MAX),
            ("number of a peer's servers", self.servers.len(), Self::SERVERS_MAX),
            ("number of a peer's exports", self.exports.len(), Self::SERVICES_MAX),
        ]
    }
}

/// What a mesh tells one peer about a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ExportedService {
    /// Identifies this content. Only the sender computes it.
    pub digest: u64,
    /// Its protocol.
    pub protocol: Option<Protocol>,
    /// The endpoints that the peer may use.
    pub endpoints: Vec<Endpoint>,
    /// The peer's services that a rule allows some request.
    pub allowed: Vec<ServiceGlob>,
    /// The peer's services that a rule denies every request.
    pub denied: Vec<ServiceGlob>,
    /// Whether it has users from API keys or a site, whose credentials work only in one mesh.
    pub has_local_users: bool,
    /// What its rules admit of the peer's services. Omitted below feature level 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<BTreeMap<String, serde_json::Value>>"))]
    pub access: Option<Arc<AccessSummary>>,
    /// Its subsets, rollout and further ports. Omitted below feature level 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<BTreeMap<String, serde_json::Value>>"))]
    pub details: Option<Arc<ExportDetails>>,
}

impl ExportedService {
    /// The maximum number of endpoints. Usable ones come first.
    pub const ENDPOINTS_MAX: usize = 2048;
    /// The most ports that the name of a service gets from one standby.
    const PORTS_MAX: usize = 16;
    /// The maximum length of `allowed` and of `denied`.
    pub(crate) const CALLERS_MAX: usize = 1024;

    /// Returns whether its rules allow some request from `caller`.
    pub fn admits(&self, caller: &ServiceName) -> bool {
        let lists = |all: &[ServiceGlob]| all.iter().any(|glob| glob.matches(caller));
        lists(&self.allowed) && !lists(&self.denied)
    }

    /// Returns the number of its endpoints and callers, which is a measure of its size.
    pub fn items(&self) -> usize {
        let clauses = self.access.as_ref().map_or(0, |access| access.clauses());
        let details = self.details.as_ref().map_or(0, |details| details.items());
        self.endpoints.len() + self.allowed.len() + self.denied.len() + clauses + details
    }

    /// Returns the lowest of the ports that its instances listen on.
    pub(crate) fn ports(&self) -> Vec<u16> {
        let listening = self.endpoints.iter().filter(|one| !one.is_idle_pool());
        let ports = BTreeSet::from_iter(listening.map(|one| one.port));
        ports.into_iter().take(Self::PORTS_MAX).collect()
    }

    /// Returns the number of endpoints that can take traffic.
    pub fn usable(&self) -> usize {
        self.endpoints.iter().filter(|one| one.state.usable()).count()
    }
}

/// The record of a token that adds a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Invitation {
    /// SHA-256 of its secret.
    pub secret: KeyHash,
    /// When it expires.
    pub expires_at: UnixMillis,
    /// When it was used.
    pub used_at: Option<UnixMillis>,
    /// See [`Peering::advertise`].
    pub advertise: Vec<String>,
}

impl Invitation {
    /// Creates the record of an unused token.
    pub fn new(secret: KeyHash, expires_at: UnixMillis, advertise: Vec<String>) -> Self {
        Self { secret, expires_at, used_at: None, advertise }
    }
}

/// A change to one peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub enum PeerChange {
    /// Stores a token, and withdraws any earlier one for the name.
    Invite(Invitation),
    /// Adds the mesh that has presented the token with this hash.
    Accept(KeyHash, Arc<PeerMesh>),
    /// Adds the mesh that has accepted this one, which advertises these addresses.
    Join(Arc<PeerMesh>, Vec<String>),
    /// Removes the peer and its token.
    Remove,
    /// Replaces what the peer says of itself.
    SetMesh(Arc<PeerMesh>),
    /// Replaces imported services of the peering that began at this time. `None` means not exported.
    SetServices(UnixMillis, BTreeMap<ServiceName, Option<ExportedService>>),
    /// Records how fetching goes.
    SetHealth(PeerHealth),
    /// Replaces the addresses of a peer, in the name of a server.
    Move(Vec<String>),
    /// The same, in the name of an admin.
    MoveByAdmin(Vec<String>),
    /// Replaces parts of the end users of the peering that began at this time.
    SetUsers(UnixMillis, Vec<SealedUserUpdate>),
}

impl PeerChange {
    /// Returns whether an admin makes this change, rather than a server.
    pub(crate) fn is_by_admin(&self) -> bool {
        matches!(self, Self::Invite(_) | Self::Join(..) | Self::Remove | Self::MoveByAdmin(_))
    }

    pub(crate) fn feature(&self) -> Feature {
        match self {
            Self::MoveByAdmin(_) => Feature::PeerMoves,
            Self::SetServices(_, services) => feature_of(services.values().flatten()),
            Self::SetUsers(..) => Feature::PeerUsers,
            Self::Accept(_, mesh) | Self::Join(mesh, _) | Self::SetMesh(mesh) => mesh.feature(),
            Self::Invite(_) | Self::Remove | Self::SetHealth(_) | Self::Move(_) => Feature::Peers,
        }
    }
}

fn feature_of<'a>(services: impl Iterator<Item = &'a ExportedService>) -> Feature {
    let features = services.flat_map(|service| {
        let details = service.details.as_ref().map(|_| Feature::ExportDetails);
        details.or(service.access.as_ref().map(|_| Feature::StandbyRules))
    });
    Feature::newest(features).unwrap_or(Feature::Peers)
}
