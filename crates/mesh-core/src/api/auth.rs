//! API types for tokens and operator logins.

use serde::{Deserialize, Serialize};

use crate::catalog::NodePolicy;
use crate::name::{NodeName, OperatorName, ServerName, TokenId};
use crate::revision::Revision;
use crate::time::UnixMillis;
use crate::trust::Role;

/// What a new token is for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "TokenPurpose"))]
pub enum TokenPurpose {
    /// Enrols one node.
    Node {
        /// The only node that may use it; `None`: any name not taken.
        #[cfg_attr(feature = "schema", schemars(default))]
        name: Option<NodeName>,
        /// The node policy that the node gets.
        policy: NodePolicy,
    },
    /// Adds one server.
    Server {
        /// The only server that may use it; `None`: any name not taken.
        #[cfg_attr(feature = "schema", schemars(default))]
        name: Option<ServerName>,
    },
    /// Uses the API.
    Api {
        /// With these rights.
        role: Role,
    },
}

/// `POST /v1/tokens`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "CreateTokenRequest")
)]
pub struct CreateTokenRequest {
    /// What it is for.
    pub purpose: TokenPurpose,
    /// Its life, in seconds (1 to 31,536,000).
    pub ttl_seconds: u64,
    /// For people, at most 256 bytes.
    pub note: String,
}

/// The answer: the only place where the secret is ever shown.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "CreateTokenAnswer")
)]
pub struct CreateTokenAnswer {
    /// The token's public id.
    pub id: TokenId,
    /// The whole token, to hand to its bearer.
    pub token: String,
    /// When it ends.
    pub expires_at: UnixMillis,
    /// The state afterwards.
    pub revision: Revision,
}

/// One of `GET /v1/tokens`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "TokenInfo"))]
pub struct TokenInfo {
    /// Its public id.
    pub id: TokenId,
    /// What it is for.
    pub purpose: TokenPurpose,
    /// When it was made.
    pub made_at: UnixMillis,
    /// When it ends.
    pub expires_at: UnixMillis,
    /// When it was used, if it was.
    pub used_at: Option<UnixMillis>,
    /// For people.
    pub note: String,
}

/// `POST /v1/login`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "LoginRequest"))]
pub struct LoginRequest {
    /// The name wanted; it belongs to one token at a time.
    pub operator: OperatorName,
    /// The certificate's life, in seconds (60 to 86,400); it ends with its token at the latest.
    pub ttl_seconds: u64,
    /// A certificate request (PKCS#10 in PEM) by a key made for it.
    pub csr_pem: String,
}

/// One of `GET /v1/logins`: a certificate of an operator that counts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "LoginInfo"))]
pub struct LoginInfo {
    /// Whom it names.
    pub operator: OperatorName,
    /// What its holder may do.
    pub role: Role,
    /// The token that it was got for.
    pub token: TokenId,
    /// Its serial, as hex: what `mesh revoke --serial` takes.
    pub serial: String,
    /// When it was issued.
    pub at: UnixMillis,
    /// When it ends.
    pub expires_at: UnixMillis,
}
