//! API types for tokens and operator logins.

use serde::{Deserialize, Serialize};

use crate::catalog::NodePolicy;
use crate::name::{NodeName, OperatorName, ServerName, TokenId};
use crate::revision::Revision;
use crate::time::UnixMillis;
use crate::trust::{Permission, Principal, Role, permits};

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
    /// The serial number in hex, as accepted by `mesh ca revoke --serial`.
    pub serial: String,
    /// When it was issued.
    pub at: UnixMillis,
    /// When it expires.
    pub expires_at: UnixMillis,
}

/// The caller of a request, and what it may do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Identity {
    /// The caller as the audit log names it, such as `token:hxaas25cbw2n`.
    pub name: String,
    /// The note of the caller's token, which may be empty.
    pub note: String,
    /// The caller's role: `admin`, `operator`, `viewer`, `metrics` or `server`.
    pub role: String,
    /// The patterns of the services whose policy the caller may write, and which it may tap.
    pub services: Vec<String>,
    /// Whether the caller can change nothing, because of its role or a read-only dashboard.
    pub read_only: bool,
    /// Which of the permissions `read`, `write_policy`, `tap` and `admin` the caller has.
    pub permissions: Vec<String>,
    /// When the caller's token expires. Null for a caller without a token.
    pub expires_at: Option<UnixMillis>,
}

impl Identity {
    /// Describes a `principal` that has the read permission. `note` and `expires_at` are those of
    /// its token.
    pub fn new(principal: &Principal, note: String, expires_at: Option<UnixMillis>) -> Self {
        let (role, services) = match principal.role() {
            Some(Role::Admin) => ("admin", vec!["*".to_owned()]),
            Some(Role::Operator { services }) => {
                ("operator", services.iter().map(ToString::to_string).collect())
            }
            Some(Role::Viewer) => ("viewer", Vec::new()),
            Some(Role::Metrics) => ("metrics", Vec::new()),
            None => ("server", Vec::new()),
        };
        let permissions = [
            (Permission::Read, "read"),
            (Permission::WritePolicy, "write_policy"),
            (Permission::Tap, "tap"),
            (Permission::Admin, "admin"),
        ];
        let held =
            permissions.into_iter().filter(|(permission, _)| permits(principal, *permission));
        Self {
            name: principal.to_string(),
            note,
            role: role.to_owned(),
            services,
            read_only: !permits(principal, Permission::WritePolicy),
            permissions: held.map(|(_, name)| name.to_owned()).collect(),
            expires_at,
        }
    }

    /// Removes every permission except reading.
    #[must_use]
    pub fn into_read_only(mut self) -> Self {
        self.permissions.retain(|permission| permission == "read");
        Self { services: Vec::new(), read_only: true, ..self }
    }
}

/// The newer fields of a token in `GET /v1/tokens`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct TokenExtras {
    /// Who created it, such as `token:k3v9`, while the audit log has that entry.
    pub created_by: Option<String>,
}

impl super::Companion for TokenExtras {
    const FEATURE: crate::feature::Feature = crate::feature::Feature::Origins;
}
