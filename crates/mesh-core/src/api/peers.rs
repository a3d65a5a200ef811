//! The bodies with which admins manage peers, and those that the servers of two meshes exchange.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::identity::TrustDomain;
use crate::name::{Datacenter, NodeName, ServiceName};
use crate::peering::{ExportedService, PeerMesh, UserPartId, UserUpdate};
use crate::rollout::{GateReport, OutcomeReport};
use crate::time::UnixMillis;
use crate::usage::QuotaReply;

/// An item of `GET /v1/peers`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct PeerInfo {
    /// What this mesh calls it.
    pub name: Datacenter,
    /// `active`, `stale`, or `invited` while its token is unused.
    pub state: String,
    /// When the peering began, or when it became stale. For a token, when that expires.
    pub at: UnixMillis,
    /// Why it is stale.
    pub error: Option<String>,
    /// Its trust domain.
    pub trust_domain: Option<TrustDomain>,
    /// The API addresses of its servers.
    pub addresses: Vec<String>,
    /// The services that this mesh exports to it.
    pub exports: Vec<ServiceName>,
    /// The services that it exports to this mesh.
    pub offers: Vec<ServiceName>,
    /// The services that this mesh imports from it.
    pub imports: Vec<ImportInfo>,
}

/// An imported service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ImportInfo {
    /// Its name in this mesh.
    pub name: ServiceName,
    /// Its name in the peer.
    pub service: ServiceName,
    /// The number of its endpoints.
    pub endpoints: u64,
    /// The number of those that can take traffic, as far as the peer knows.
    pub usable: u64,
    /// The services that fail over to it.
    pub standby_for: Vec<ServiceName>,
    /// Why calls to it would fail.
    pub problem: Option<String>,
}

/// `POST /v1/peers/{peer}/token` and `POST /v1/peers/{peer}/join`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AddPeerRequest {
    /// For a join, the token from the other mesh.
    pub token: Option<String>,
    /// For a new token, its lifetime in seconds.
    pub ttl_seconds: Option<u64>,
    /// Where the peer reaches this mesh's servers, as `host:port`. By default, at their API addresses.
    pub addresses: Vec<String>,
    /// The grants that the admin has seen, as an earlier response listed them.
    pub confirmed: Vec<String>,
}

impl std::fmt::Debug for AddPeerRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AddPeerRequest").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}

/// The response to an [`AddPeerRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AddPeerResponse {
    /// The stored grants that would admit the peer. If there are any, nothing was changed.
    pub unconfirmed: Vec<String>,
    /// The new token, which appears only in this response.
    pub token: Option<String>,
    /// When that expires.
    pub expires_at: Option<UnixMillis>,
}

/// `POST /v1/peering/accept`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AcceptPeerRequest {
    /// The secret of the token, in hex.
    pub secret: String,
    /// The mesh that joins.
    pub mesh: PeerMesh,
}

impl AcceptPeerRequest {
    /// Creates a request.
    pub fn new(secret: String, mesh: PeerMesh) -> Self {
        Self { secret, mesh }
    }
}

/// `POST /v1/peers/{peer}/move`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct MovePeerRequest {
    /// The API addresses of the peer's servers.
    pub addresses: Vec<String>,
}

/// `POST /v1/peering/fetch`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct PeerFetchRequest {
    /// The certificate chain of the calling server, as PEM.
    pub chain_pem: String,
    /// When it signed.
    pub at: UnixMillis,
    /// The API addresses of its mesh.
    pub addresses: Vec<String>,
    /// The TLS signature scheme.
    pub scheme: u16,
    /// Its signature of the recipient, `at` and `addresses`, in hex.
    pub signature: String,
    /// Its feature level. The response has no newer field.
    pub level: u32,
    /// Whether to wait a few seconds for a change.
    pub waits: bool,
    /// The digest of the `mesh` that it has.
    pub mesh: u64,
    /// The services that it imports, each with the digest that it has, or 0.
    pub services: BTreeMap<ServiceName, u64>,
    /// If it trusts this mesh's users, the parts that it has of them, each with its digest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<Vec<serde_json::Value>>"))]
    pub users: Option<Vec<(UserPartId, u64)>>,
    /// With this, it fetches nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<BTreeMap<String, serde_json::Value>>"))]
    pub report: Option<PeerReport>,
}

/// What a mesh has counted that concerns a peer. Services have the names that the peer gives them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PeerReport {
    /// By calling node, the attempts on services that have a rollout.
    pub counts: Vec<(NodeName, ServiceName, GateReport)>,
    /// By calling node, their outcomes.
    pub outcomes: Vec<(NodeName, OutcomeReport)>,
    /// What the mesh has used of shared quotas in their current periods.
    pub quotas: QuotaReply,
}

/// What differs from the digests of a [`PeerFetchRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct PeerFetchResponse {
    /// The responding server's time.
    pub now: UnixMillis,
    /// The responding mesh.
    pub mesh: Option<PeerMesh>,
    /// Some or all of the services. `null` means that one is no longer exported.
    pub services: BTreeMap<ServiceName, Option<ExportedService>>,
    /// Some or all of the parts of its users.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "schema", schemars(with = "Vec<serde_json::Value>"))]
    pub users: Vec<UserUpdate>,
}
