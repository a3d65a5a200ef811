//! Secrets and API keys, each of which belongs to one service.

mod items;
pub(crate) mod size;
mod store;

use std::fmt;

pub use items::ApiKeyIndex;
pub(crate) use items::SecretItems;
use serde::{Deserialize, Serialize};
pub use store::{SecretStore, ServiceSecrets, StoredSecret};

use crate::catalog::KeyHash;
pub use crate::name::secret_id::{InvalidSecretId, SecretId};
use crate::name::{KeyName, KeySetName, ServiceName, SiteName};
use crate::policy::Claims;
use crate::time::UnixMillis;

/// The start of every API key, which tells it apart from a JWT.
pub const API_KEY_PREFIX: &str = "mesh_key_";
/// The maximum size of a secret's value.
pub const SECRET_BYTES_MAX: usize = 64 << 10;

/// The plaintext of a secret.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline, with = "Vec<u8>"))]
pub struct SecretValue(#[serde(with = "crate::trust::bytes")] pub Vec<u8>);

impl fmt::Debug for SecretValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretValue({} bytes)", self.0.len())
    }
}

/// A secret as the hosts of its service receive it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Secret {
    /// Increases with each write, and is never 0.
    pub version: u64,
    /// The value.
    pub value: SecretValue,
    /// What is stored without encryption.
    pub meta: SecretMeta,
}

/// The part of a secret that is not confidential.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "SecretMeta"))]
pub struct SecretMeta {
    /// The services whose header rules may use the secret.
    pub send_to: Vec<ServiceName>,
    /// The leaf certificate, if the value is a PEM chain with its key.
    pub certificate: Option<CertificateSummary>,
    /// For `LoginKeys`, the key that verifies assertions.
    pub public_key: Option<String>,
    /// For `Order`, the challenges that every gateway answers.
    pub challenges: Vec<PendingChallenge>,
    /// For `Order`, why the last attempt failed.
    pub last_error: Option<String>,
    /// For `Order`, when the backoff ends.
    pub retry_at: Option<UnixMillis>,
}

/// The public facts of a site's certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "CertificateSummary")
)]
pub struct CertificateSummary {
    /// Its DNS names.
    pub names: Vec<String>,
    /// The issuer's distinguished name.
    pub issuer: String,
    /// The serial number in hex.
    pub serial: String,
    /// The start of its validity.
    pub not_before: UnixMillis,
    /// The end of its validity.
    pub not_after: UnixMillis,
}

impl CertificateSummary {
    /// Returns whether one of its names is valid for `host`. A wildcard matches one label.
    pub fn covers(&self, host: &str) -> bool {
        let parent = host.split_once('.').map(|(_, parent)| parent);
        let covers =
            |name: &String| name == host || parent.is_some() && name.strip_prefix("*.") == parent;
        self.names.iter().any(covers)
    }

    /// Returns whether `now` is within its validity.
    pub fn is_valid_at(&self, now: UnixMillis) -> bool {
        (self.not_before..=self.not_after).contains(&now)
    }
}

/// An ACME challenge that is waiting for validation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "PendingChallenge"))]
pub struct PendingChallenge {
    /// The host name to validate.
    pub host: String,
    /// The challenge's token.
    pub token: String,
    /// The expected response (RFC 8555 §8.1).
    pub key_authorization: String,
}

/// An API key, of which only the hash is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApiKey {
    /// Its set.
    pub set: KeySetName,
    /// Its name, which is the user's subject.
    pub name: KeyName,
    /// SHA-256 of the whole key.
    pub hash: KeyHash,
    /// The user's claims.
    pub claims: Claims,
    /// When it was created.
    pub created_at: UnixMillis,
    /// When it expires.
    pub expires_at: Option<UnixMillis>,
}

/// A logout that the identity provider did not confirm.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Logout {
    /// The site.
    pub site: SiteName,
    /// The user's `sub` claim.
    pub subject: String,
    /// When the session began. The user's sessions that began no later end.
    pub session_start: UnixMillis,
}

impl Logout {
    /// Creates the logout of one session.
    pub fn new(site: SiteName, subject: String, session_start: UnixMillis) -> Self {
        Self { site, subject, session_start }
    }
}
