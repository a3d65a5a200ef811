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
pub struct BundleAnswer {
    /// The trust domain.
    pub trust_domain: TrustDomain,
    /// The datacenter of the server.
    pub datacenter: Datacenter,
    /// The trust anchors as PEM.
    pub roots_pem: String,
    /// SHA-256 of each anchor in DER, as hex, in the same order.
    pub fingerprints: Vec<String>,
    /// The state it was read from.
    pub revision: Revision,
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
    /// The name wanted.
    pub node: NodeName,
    /// Where the agent is dialled by other agents.
    pub address: IpAddr,
    /// The agent's inbound port.
    pub port: u16,
    /// A certificate request (PKCS#10 in PEM) by the node's new key.
    pub csr_pem: String,
}

/// The answer: the node's certificate, and what it verifies others against.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "EnrolAnswer"))]
pub struct EnrolAnswer {
    /// Certificate and intermediate, as PEM.
    pub chain_pem: String,
    /// The bundle, as PEM.
    pub roots_pem: String,
    /// The trust domain.
    pub trust_domain: TrustDomain,
    /// The datacenter.
    pub datacenter: Datacenter,
    /// API addresses of the servers, as `host:port`.
    pub servers: Vec<String>,
    /// The state afterwards.
    pub revision: Revision,
}

/// `POST /v1/renew`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RenewRequest"))]
pub struct RenewRequest {
    /// A certificate request (PKCS#10 in PEM) by the node's enrolled key.
    pub csr_pem: String,
}

/// `POST /v1/issue`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "IssueRequest"))]
pub struct IssueRequest {
    /// A service that the calling node hosts.
    pub service: ServiceName,
    /// A certificate request (PKCS#10 in PEM) by a key made for it.
    pub csr_pem: String,
}

/// A new certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "LeafAnswer"))]
pub struct LeafAnswer {
    /// Whom it names.
    pub id: SpiffeId,
    /// Certificate and intermediate, as PEM.
    pub chain_pem: String,
    /// The bundle, as PEM.
    pub roots_pem: String,
    /// When it ends.
    pub expires_at: UnixMillis,
}

/// `POST /v1/revocations`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RevokeRequest"))]
pub struct RevokeRequest {
    /// What to refuse.
    pub what: Revoked,
    /// For people.
    pub reason: String,
}
