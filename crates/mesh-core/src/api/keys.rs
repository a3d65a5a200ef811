//! API types for the API keys of end users.

use serde::{Deserialize, Serialize};

use crate::name::{KeyName, KeySetName, ServiceName};
use crate::policy::Claims;
use crate::revision::Revision;
use crate::time::UnixMillis;

/// `POST /v1/keys`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateKeyRequest {
    /// The key's set.
    pub set: KeySetName,
    /// The key's name, which applications receive as the user.
    pub name: KeyName,
    /// The services for which the key is valid. If empty, those of the caller's services whose
    /// policy accepts the set now.
    #[serde(default)]
    pub services: Vec<ServiceName>,
    /// The user's claims, each with its values.
    #[serde(default)]
    pub claims: Claims,
    /// The key's lifetime in seconds. If absent, the key does not expire.
    #[serde(default)]
    pub ttl_seconds: Option<u64>,
}

/// The response to `POST /v1/keys`. This is the only place where the key is ever shown.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CreateKeyResponse {
    /// The key.
    pub key: String,
    /// The services for which it is valid.
    pub services: Vec<ServiceName>,
    /// When it expires, if it does.
    pub expires_at: Option<UnixMillis>,
    /// Why the key will not work everywhere yet.
    pub warnings: Vec<String>,
    /// The revision after the write.
    pub revision: Revision,
}

/// `POST /v1/keys/revoke`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RevokeKeyRequest {
    /// The key's set.
    pub set: KeySetName,
    /// The key's name.
    pub name: KeyName,
    /// The services that lose the key. If empty, all of the caller's services that have it.
    #[serde(default)]
    pub services: Vec<ServiceName>,
}

/// The response to `POST /v1/keys/revoke`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RevokeKeyResponse {
    /// The services that lost the key.
    pub services: Vec<ServiceName>,
    /// The services for which the same key is still valid.
    pub remaining: Vec<ServiceName>,
    /// The revision after the write.
    pub revision: Revision,
}

/// An item of `GET /v1/keys`. A key has one item for each of its services.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ApiKeyInfo {
    /// The service for which the key is valid.
    pub service: ServiceName,
    /// The key's set.
    pub set: KeySetName,
    /// The key's name.
    pub name: KeyName,
    /// The user's claims.
    pub claims: Claims,
    /// When it was created.
    pub created_at: UnixMillis,
    /// When it expires, if it does.
    pub expires_at: Option<UnixMillis>,
}

/// The newer fields of a key in `GET /v1/keys`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ApiKeyExtras {
    /// The peer in which it was created. It is valid only while that is a peer.
    pub peer: Option<crate::name::Datacenter>,
}

impl super::Companion for ApiKeyExtras {
    const FEATURE: crate::feature::Feature = crate::feature::Feature::Origins;
}
