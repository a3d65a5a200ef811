//! API types for the trust bundle, node enrollment, and certificate issuance and revocation.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::identity::{SpiffeId, TrustDomain};
use crate::name::{Datacenter, NodeName, ServiceName, TokenId};
use crate::revision::Revision;
use crate::time::UnixMillis;
use crate::trust::Revoked;

/// `GET /v1/bundle`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "BundleAnswer"))]
pub struct BundleResponse {
    /// The trust domain.
    pub trust_domain: TrustDomain,
    /// The datacenter of the server.
    pub datacenter: Datacenter,
    /// The root CA certificates, in PEM.
    pub roots_pem: String,
    /// The SHA-256 of each DER root certificate, in hex and in the same order.
    pub fingerprints: Vec<String>,
    /// The revision that was read.
    pub revision: Revision,
}

/// `POST /v1/enrol/check`: sent over TLS pinned to the CA named in the token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "EnrolCheckRequest")
)]
pub struct EnrolCheckRequest {
    /// The join token's id.
    pub token: TokenId,
    /// The join token's secret, as hex.
    pub secret: String,
    /// The requested node name.
    pub node: NodeName,
}

/// `POST /v1/enrol`: sent over TLS pinned to the CA named in the token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "EnrolRequest"))]
pub struct EnrolRequest {
    /// The join token's id.
    pub token: TokenId,
    /// The join token's secret, as hex.
    pub secret: String,
    /// The requested node name.
    pub node: NodeName,
    /// The address at which other agents reach this agent.
    pub address: IpAddr,
    /// The agent's inbound port.
    pub port: u16,
    /// A CSR (PKCS#10 in PEM) for the node's new key.
    pub csr_pem: String,
}

/// The response to an enrollment: the node's certificate and the trust bundle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "EnrolAnswer"))]
pub struct EnrolResponse {
    /// Certificate and intermediate, as PEM.
    pub chain_pem: String,
    /// The trust bundle, in PEM.
    pub roots_pem: String,
    /// The trust domain.
    pub trust_domain: TrustDomain,
    /// The datacenter.
    pub datacenter: Datacenter,
    /// API addresses of the servers, as `host:port`.
    pub servers: Vec<String>,
    /// The revision after the write.
    pub revision: Revision,
}

/// `POST /v1/renew`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RenewRequest"))]
pub struct RenewRequest {
    /// A CSR (PKCS#10 in PEM) for the node's enrolled key.
    pub csr_pem: String,
}

/// `POST /v1/issue`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "IssueRequest"))]
pub struct IssueRequest {
    /// A service that the calling node hosts.
    pub service: ServiceName,
    /// A CSR (PKCS#10 in PEM) for a key generated for this service.
    pub csr_pem: String,
}

/// A newly issued leaf certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "LeafAnswer"))]
pub struct LeafResponse {
    /// The certificate's SPIFFE ID.
    pub id: SpiffeId,
    /// Certificate and intermediate, as PEM.
    pub chain_pem: String,
    /// The trust bundle, in PEM.
    pub roots_pem: String,
    /// When it expires.
    pub expires_at: UnixMillis,
}

/// `POST /v1/revocations`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RevokeRequest"))]
pub struct RevokeRequest {
    /// What to revoke.
    pub what: Revoked,
    /// A human-readable reason.
    pub reason: String,
}
