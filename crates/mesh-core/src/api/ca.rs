//! API types for the CA.

use serde::{Deserialize, Serialize};

use crate::name::NodeName;
use crate::revision::Revision;
use crate::rotation::{MissingNodes, Scope};
use crate::time::UnixMillis;

/// `GET /v1/ca`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "CaStatus"))]
pub struct CaStatus {
    /// The root CA under which leaf certificates are issued.
    pub anchor: CertInfo,
    /// The active intermediates, one per role.
    pub intermediates: Vec<CertInfo>,
    /// The number of rotations started so far.
    pub rotations: u64,
    /// The rotation in progress, if any.
    pub rotation: Option<RotationInfo>,
    /// Retired root CAs. They are no longer trusted, but servers still present them to hosts that
    /// were offline.
    pub former: Vec<RetiredRootInfo>,
    /// The pending CSR, if one is waiting to be signed by an external CA.
    pub request: Option<RequestInfo>,
    /// The number of nodes with a live lease. A root rotation waits for these.
    pub live: u64,
    /// Unreachable nodes. A rotation does not wait for these.
    pub away: MissingNodes,
    /// Human-readable warnings about upcoming expiry.
    pub warnings: Vec<String>,
    /// The maximum lifetime of a leaf certificate, in seconds.
    pub leaf_seconds: u64,
    /// The lifetime of agent and service certificates, in seconds. If absent, it equals
    /// `leaf_seconds`.
    #[serde(default)]
    pub agent_leaf_seconds: Option<u64>,
    /// How long a host can be offline and still rejoin, in seconds.
    pub grace_seconds: u64,
}

/// A certificate of the CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "CertInfo"))]
pub struct CertInfo {
    /// `root`, or the role of an intermediate.
    pub what: String,
    /// The SHA-256 of the DER certificate, in hex.
    pub fingerprint: String,
    /// The SHA-256 of the public key (SPKI), in hex, as accepted by `mesh ca revoke --public-key`.
    pub key: String,
    /// The serial number, in hex.
    pub serial: String,
    /// The subject name.
    pub subject: String,
    /// The issuer name. It equals `subject` if the certificate is self-signed.
    pub issuer: String,
    /// The start of the validity period.
    pub not_before: UnixMillis,
    /// The end of the validity period.
    pub not_after: UnixMillis,
}

/// A rotation in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RotationInfo"))]
pub struct RotationInfo {
    /// The rotation's sequence number.
    pub number: u64,
    /// What the rotation replaces.
    pub scope: Scope,
    /// `staged`, `acknowledged` or `active`.
    pub phase: String,
    /// Who started the rotation.
    pub by: String,
    /// When it was staged.
    pub staged_at: UnixMillis,
    /// When the rotation entered its current phase.
    pub since: UnixMillis,
    /// The new root CA or, once that is active, the previous one.
    pub other: CertInfo,
    /// The first few nodes that the rotation is waiting for.
    pub waiting: Vec<WaitingNode>,
    /// The total number of nodes that the rotation is waiting for.
    pub waiting_count: u64,
    /// The earliest time at which the rotation can proceed.
    pub until: Option<UnixMillis>,
    /// Nodes that had not acknowledged when the rotation proceeded.
    pub missing: MissingNodes,
}

/// A node that a rotation waits for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "WaitingNode"))]
pub struct WaitingNode {
    /// The node.
    pub node: NodeName,
    /// A human-readable reason.
    pub why: String,
}

/// A retired root CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "FormerInfo"))]
pub struct RetiredRootInfo {
    /// The root certificate.
    pub anchor: CertInfo,
    /// The rotation that retired it.
    pub number: u64,
    /// When it was retired.
    pub retired_at: UnixMillis,
    /// The deadline for a host that trusts only this root to rejoin.
    pub until: UnixMillis,
}

/// A CSR for a new root that is waiting to be signed by an external CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RequestInfo"))]
pub struct RequestInfo {
    /// The CSR (PKCS#10 in PEM).
    pub csr_pem: String,
    /// When the CSR was created.
    pub at: UnixMillis,
}

/// `POST /v1/ca/rotate`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RotateRequest"))]
pub struct RotateRequest {
    /// What to replace.
    pub scope: Scope,
    /// Whether the CA's keys may be compromised. If so, the rotation waits for no node, and
    /// certificates from the old issuers are rejected immediately. Valid only when rotating the
    /// root.
    #[serde(default)]
    pub compromised: bool,
}

/// `POST /v1/ca/step`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "CaStepRequest"))]
pub struct CaStepRequest {
    /// The number of the rotation.
    pub number: u64,
    /// The action to take.
    pub step: CaStepAction,
}

/// An operator's action on a rotation in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "CaStepAsked"))]
pub enum CaStepAction {
    /// Proceed without waiting any longer.
    Force,
    /// Cancel the rotation. This is possible only until the new CA starts signing.
    Abort,
}

/// The response to starting or changing a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "CaWritten"))]
pub struct CaWriteResponse {
    /// The number of the rotation.
    pub number: u64,
    /// The revision after the write.
    pub revision: Revision,
}

/// The response to `POST /v1/ca/csr`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "CsrAnswer"))]
pub struct CsrResponse {
    /// The CSR (PKCS#10 in PEM).
    pub csr_pem: String,
    /// The revision after the write.
    pub revision: Revision,
}

/// `POST /v1/ca/import`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ImportRequest"))]
pub struct ImportRequest {
    /// The certificate issued for the CSR, in PEM. Its issuer chain may be included.
    pub cert_pem: String,
}

/// The newer fields of the response to `GET /v1/ca`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct CaExtras {
    /// For an admin, how to replace the mesh's other secrets after a leak.
    pub after_leak: Option<Vec<String>>,
}

impl super::Companion for CaExtras {
    const FEATURE: crate::feature::Feature = crate::feature::Feature::Origins;
}
