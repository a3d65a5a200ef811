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
    /// Enrolls one node.
    Node {
        /// The only node that may use the token. If absent, any unused name is accepted.
        #[cfg_attr(feature = "schema", schemars(default))]
        name: Option<NodeName>,
        /// The node policy that the node gets.
        policy: NodePolicy,
    },
    /// Adds one server.
    Server {
        /// The only server that may use the token. If absent, any unused name is accepted.
        #[cfg_attr(feature = "schema", schemars(default))]
        name: Option<ServerName>,
    },
    /// Authenticates API requests.
    Api {
        /// The role that the token grants.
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
    /// What the token is for.
    pub purpose: TokenPurpose,
    /// The token's lifetime in seconds (1 to 31,536,000).
    pub ttl_seconds: u64,
    /// A description, up to 256 bytes.
    pub note: String,
}

/// The response to `POST /v1/tokens`. This is the only place where the secret is ever shown.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "CreateTokenAnswer")
)]
pub struct CreateTokenResponse {
    /// The token's public id.
    pub id: TokenId,
    /// The complete token, including its secret.
    pub token: String,
    /// When the token expires.
    pub expires_at: UnixMillis,
    /// The revision after the write.
    pub revision: Revision,
}

/// An item of `GET /v1/tokens`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "TokenInfo"))]
pub struct TokenInfo {
    /// Its public id.
    pub id: TokenId,
    /// What it is for.
    pub purpose: TokenPurpose,
    /// When it was created.
    pub made_at: UnixMillis,
    /// When it expires.
    pub expires_at: UnixMillis,
    /// When it was used, if it was.
    pub used_at: Option<UnixMillis>,
    /// The description given at creation.
    pub note: String,
}

/// `POST /v1/login`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "LoginRequest"))]
pub struct LoginRequest {
    /// The requested operator name. A name belongs to one token at a time.
    pub operator: OperatorName,
    /// The certificate's lifetime in seconds (60 to 86,400). The certificate never outlives its
    /// token.
    pub ttl_seconds: u64,
    /// A CSR (PKCS#10 in PEM) for a key generated for this login.
    pub csr_pem: String,
}

/// An item of `GET /v1/logins`: a valid operator certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "LoginInfo"))]
pub struct LoginInfo {
    /// The operator's name.
    pub operator: OperatorName,
    /// The role that the certificate grants.
    pub role: Role,
    /// The token that was used to obtain the certificate.
    pub token: TokenId,
    /// The serial number in hex, as accepted by `mesh revoke --serial`.
    pub serial: String,
    /// When it was issued.
    pub at: UnixMillis,
    /// When it expires.
    pub expires_at: UnixMillis,
}
