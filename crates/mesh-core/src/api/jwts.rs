//! JWT-SVIDs, and the keys that sign them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub use crate::jwt_issuer::JwtKeyState;
use crate::name::ServiceName;
use crate::time::UnixMillis;

/// The body of `POST /v1/node/jwts`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct JwtRequest {
    /// A service that the calling node hosts.
    pub service: ServiceName,
    /// The audiences that one token is to have together. Without any, each listed one gets its own.
    #[serde(default)]
    pub audiences: BTreeSet<String>,
}

impl JwtRequest {
    /// Creates a request.
    pub fn new(service: ServiceName, audiences: BTreeSet<String>) -> Self {
        Self { service, audiences }
    }
}

/// The tokens of one service. It does not implement `Debug`, because they are credentials.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct IssuedJwts {
    /// The tokens, by audience.
    pub tokens: BTreeMap<String, String>,
    /// Their `iss`.
    pub issuer: String,
    /// The ID of the key that has signed them.
    pub key_id: String,
    /// When they were issued.
    pub issued_at: UnixMillis,
    /// When they expire.
    pub expires_at: UnixMillis,
}

/// The response of `GET /v1/ca/jwt`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct JwtIssuerInfo {
    /// The issuer's URL.
    pub issuer: String,
    /// The site that serves it.
    pub site: Option<String>,
    /// The published keys.
    pub keys: Vec<JwtKeyInfo>,
    /// The public documents as JSON text, by their paths below the issuer's URL.
    pub documents: BTreeMap<String, String>,
}

/// A key that signs JWT-SVIDs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct JwtKeyInfo {
    /// Its `kid`.
    pub id: String,
    /// Its state.
    pub state: JwtKeyState,
    /// When it entered that state.
    pub since: UnixMillis,
}

impl JwtKeyInfo {
    /// Describes `key`.
    pub fn new(id: &str, key: &crate::jwt_issuer::JwtKey) -> Self {
        Self { id: id.to_owned(), state: key.state, since: key.since }
    }
}

/// The body of `POST /v1/ca/jwt/rotate`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RotateJwtKeyRequest {
    /// Whether the new key, or the one that is staged, signs at once.
    pub immediate: bool,
    /// Whether all other keys are withdrawn too.
    pub compromised: bool,
}
