//! API types for secrets. No response contains a secret's value.

use serde::{Deserialize, Serialize};

use crate::name::{SecretName, ServiceName};
use crate::secret::{CertificateSummary, SecretId, SecretMeta, SecretValue};
use crate::time::UnixMillis;

/// `PUT /v1/secrets`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetSecretRequest {
    /// The service whose hosts receive the secret.
    pub service: ServiceName,
    /// The name by which policy refers to it.
    pub name: SecretName,
    /// The value. For a site's certificate, the PEM chain and its private key.
    pub value: String,
    /// The services whose header rules may use the secret. If absent, the secret keeps its list.
    #[serde(default)]
    pub send_to: Option<Vec<ServiceName>>,
}

/// `POST /v1/secrets/delete`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct DeleteSecretRequest {
    /// The service that has the secret.
    pub service: ServiceName,
    /// The secret's name.
    pub name: SecretName,
    /// Delete it even if policy uses it.
    #[serde(default)]
    pub force: bool,
}

/// An item of `GET /v1/secrets`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SecretInfo {
    /// The service whose hosts receive the secret.
    pub service: ServiceName,
    /// The secret's name.
    pub name: SecretName,
    /// When it was last set.
    pub updated_at: UnixMillis,
    /// The services whose header rules may use it.
    pub send_to: Vec<ServiceName>,
    /// The leaf certificate, if the value is a PEM chain with its key.
    pub certificate: Option<CertificateSummary>,
}

/// `PUT /v1/node/secrets`: a gateway agent's compare-and-set of an ACME or login secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ManagedSecretRequest {
    /// The gateway service, which the node must host.
    pub service: ServiceName,
    /// The secret, which must belong to one of the gateway's sites.
    pub id: SecretId,
    /// The version to replace, or 0 if the secret must not exist.
    pub expected_version: u64,
    /// The new value.
    pub value: SecretValue,
    /// The part that is stored without encryption. The server derives `certificate`.
    pub meta: SecretMeta,
    /// Whether to wait until the service's hosts have applied the write.
    pub wait: bool,
}

/// The response to `PUT /v1/node/secrets`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ManagedSecretResponse {
    /// False if the secret did not have the expected version.
    pub written: bool,
    /// The secret's version after the request, or 0 if it does not exist.
    pub version: u64,
    /// With `wait`, whether every live host of the service applied the write in time.
    pub delivered: bool,
}
