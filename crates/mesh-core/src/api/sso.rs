//! Auth methods, and signing in through them. Types that hold a credential do not implement `Debug`.

use serde::{Deserialize, Serialize};

use super::Companion;
use crate::feature::Feature;
use crate::name::{AuthMethodName, TokenId};
use crate::sso::{Credential, CredentialOwner, SsoSession};
use crate::time::UnixMillis;
use crate::trust::Role;

/// An item of `GET /v1/auth/methods`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AuthMethodInfo {
    /// Its name.
    pub name: AuthMethodName,
    /// Its file.
    pub text: String,
    /// Whether it has a client secret.
    pub has_secret: bool,
    /// The number of its current sessions.
    pub sessions: u64,
}

impl AuthMethodInfo {
    /// Creates the item.
    pub fn new(name: AuthMethodName, text: String, has_secret: bool, sessions: u64) -> Self {
        Self { name, text, has_secret, sessions }
    }
}

/// An item of `GET /v1/auth/sessions`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct SsoSessionInfo {
    /// The ID of its token.
    pub id: TokenId,
    /// The method that started it.
    pub method: AuthMethodName,
    /// The name of the person or job.
    pub name: String,
    /// Its `sub` claim.
    pub subject: String,
    /// Its `email` claim, if that is not its name. It may be unverified.
    #[serde(default)]
    pub email: Option<String>,
    /// What it may do.
    pub role: Role,
    /// When it ends.
    pub expires_at: UnixMillis,
}

impl From<&SsoSession> for SsoSessionInfo {
    fn from(session: &SsoSession) -> Self {
        let SsoSession { id, secret: _, method, name, subject, email, role, expires_at } =
            session.clone();
        Self { id, method, name, subject, email, role, expires_at }
    }
}

/// An item of `GET /v1/auth/credentials`: a credential that descends from a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct OwnedCredential {
    /// The credential.
    pub credential: Credential,
    /// The person or job, as the audit log names them.
    pub owner: String,
    /// Whether it outlasts its owner's session and revocation.
    pub is_lasting: bool,
    /// When it expires.
    pub expires_at: UnixMillis,
}

impl OwnedCredential {
    /// Creates the item.
    pub fn new(credential: Credential, owner: &CredentialOwner, expires_at: UnixMillis) -> Self {
        let is_lasting = owner.bound_until.is_none();
        Self { credential, owner: owner.to_string(), is_lasting, expires_at }
    }
}

/// The newer fields of the response to `POST /v1/auth/revoke`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RevokeSessionsExtras {
    /// The credentials that descend from the sessions. All but the lasting ones have ended. Null if
    /// the mesh's feature level is too low to record owners.
    pub credentials: Option<Vec<OwnedCredential>>,
}

impl Companion for RevokeSessionsExtras {
    const FEATURE: Feature = Feature::CredentialOwners;
}

/// `PUT /v1/auth/methods/{method}`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct SetAuthMethodRequest {
    /// The method's file, in TOML.
    pub text: String,
    /// The client secret. The stored one stays if this is null, and the provider and client do.
    pub secret: Option<String>,
    /// Whether to store the method without fetching the provider's keys first.
    pub skip_check: bool,
}

/// The response to `PUT /v1/auth/methods/{method}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct SetAuthMethodResponse {
    /// Whether anything changed. The method's sessions have then ended.
    pub changed: bool,
    /// Whether the method has a client secret.
    pub has_secret: bool,
}

/// `POST /v1/auth/revoke`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RevokeSessionsRequest {
    /// The name, email address, subject or token ID whose sessions end.
    pub name: String,
}

/// `POST /v1/auth/methods/{method}/begin`. Without `redirect_uri`, it asks for a device code.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct BeginSignInRequest {
    /// Where the provider sends the browser afterwards.
    pub redirect_uri: Option<String>,
    /// A random value that the provider returns with the code.
    pub state: String,
    /// The PKCE code verifier (RFC 7636): 43 to 128 random characters.
    pub verifier: String,
}

/// The response to `POST /v1/auth/methods/{method}/begin`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct SignInPrompt {
    /// The page that the person opens.
    pub url: String,
    /// The code that the person enters there, for a device.
    pub user_code: Option<String>,
    /// The code with which a device asks for the result.
    pub device_code: Option<String>,
    /// The seconds that a device waits between its requests.
    pub interval_seconds: u64,
    /// The seconds for which the device code is valid.
    pub expires_seconds: u64,
}

/// `POST /v1/auth/methods/{method}/sign-in`, with one of `jwt`, `code` and `device_code`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct SignInRequest {
    /// The token that a job got from its platform.
    pub jwt: Option<String>,
    /// The authorization code that the provider returned.
    pub code: Option<String>,
    /// The `redirect_uri` that the code was requested with.
    pub redirect_uri: String,
    /// The `verifier` that the code was requested with.
    pub verifier: String,
    /// A device code.
    pub device_code: Option<String>,
}

/// The response to `POST /v1/auth/methods/{method}/sign-in`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct SignInResponse {
    /// The API token, which appears only here. Null while the person has not approved a device.
    pub token: Option<String>,
    /// The token's session.
    pub session: Option<SsoSessionInfo>,
    /// Whether a device must wait five seconds longer between its requests.
    pub slow_down: bool,
}
