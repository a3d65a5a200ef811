//! Secrets and API keys, each of which belongs to one service.

mod store;

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
pub use store::{SecretStore, ServiceSecrets, StoredSecret};

use crate::catalog::KeyHash;
use crate::name::{KeyName, KeySetName, SecretName, ServiceName, SiteName};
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

/// Identifies a secret within its service. It is a name such as `mail-key`, or a kind and a name
/// such as `certificate/shop` for the managed secrets that gateway agents write.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub enum SecretId {
    /// Set by `mesh secret set`.
    Named(SecretName),
    /// The account at `[acme.NAME]`.
    AcmeAccount(ServiceName),
    /// The PEM chain and key that ACME issued for the site.
    Certificate(SiteName),
    /// The lease, progress and backoff of the site's ACME order.
    Order(SiteName),
    /// The keys of the site's session cookies and user assertions.
    LoginKeys(SiteName),
}

/// The error for text that is not a `SecretId`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "secret id is {0:?}, expected NAME, acme-account/NAME, certificate/SITE, order/SITE or login-keys/SITE"
)]
pub struct InvalidSecretId(String);

impl SecretId {
    /// Returns whether gateway agents write the secret, rather than users.
    pub fn is_managed(&self) -> bool {
        !matches!(self, Self::Named(_))
    }
}

/// This text is stored, and is authenticated with the sealed value, so it must never change.
impl fmt::Display for SecretId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Named(name) => write!(f, "{name}"),
            Self::AcmeAccount(provider) => write!(f, "acme-account/{provider}"),
            Self::Certificate(site) => write!(f, "certificate/{site}"),
            Self::Order(site) => write!(f, "order/{site}"),
            Self::LoginKeys(site) => write!(f, "login-keys/{site}"),
        }
    }
}

impl FromStr for SecretId {
    type Err = InvalidSecretId;

    fn from_str(text: &str) -> Result<Self, InvalidSecretId> {
        let id = match text.split_once('/') {
            None => text.parse().ok().map(Self::Named),
            Some(("acme-account", provider)) => provider.parse().ok().map(Self::AcmeAccount),
            Some(("certificate", site)) => site.parse().ok().map(Self::Certificate),
            Some(("order", site)) => site.parse().ok().map(Self::Order),
            Some(("login-keys", site)) => site.parse().ok().map(Self::LoginKeys),
            Some(_) => None,
        };
        id.ok_or_else(|| InvalidSecretId(text.to_owned()))
    }
}

impl TryFrom<String> for SecretId {
    type Error = InvalidSecretId;

    fn try_from(text: String) -> Result<Self, InvalidSecretId> {
        text.parse()
    }
}

impl From<SecretId> for String {
    fn from(id: SecretId) -> Self {
        id.to_string()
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
