//! Bodies about the CA.

use serde::{Deserialize, Serialize};

use crate::name::NodeName;
use crate::revision::Revision;
use crate::rotation::{Missing, Scope};
use crate::time::UnixMillis;

/// `GET /v1/ca`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "CaStatus"))]
pub struct CaStatus {
    /// The trust anchor below which leaves are issued.
    pub anchor: CertInfo,
    /// The intermediates in force, one per role.
    pub intermediates: Vec<CertInfo>,
    /// How many rotations have begun.
    pub rotations: u64,
    /// The one under way.
    pub rotation: Option<RotationInfo>,
    /// Anchors that are trusted no more, but that servers still show to hosts that were off.
    pub former: Vec<FormerInfo>,
    /// The request that waits for somebody else's signature.
    pub request: Option<RequestInfo>,
    /// Nodes whose lease is alive: those that a rotation of the anchor waits for.
    pub live: u64,
    /// Nodes that are away: it does not wait for them.
    pub away: Missing,
    /// What ends soon, for people.
    pub warnings: Vec<String>,
    /// The longest life of a leaf, in seconds.
    pub leaf_seconds: u64,
    /// The life of those of agents and their services, in seconds; `None` is as long.
    #[serde(default)]
    pub agent_leaf_seconds: Option<u64>,
    /// How long a host may be off and come back, in seconds.
    pub grace_seconds: u64,
}

/// A certificate of the CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "CertInfo"))]
pub struct CertInfo {
    /// `root`, or the role of an intermediate.
    pub what: String,
    /// SHA-256 of it in DER, as hex.
    pub fingerprint: String,
    /// SHA-256 of its public key (SPKI), as hex: what `mesh revoke --key` takes.
    pub key: String,
    /// Its serial, as hex.
    pub serial: String,
    /// Whom it names.
    pub subject: String,
    /// Who signed it; the same as `subject` if that was itself.
    pub issuer: String,
    /// When it begins.
    pub not_before: UnixMillis,
    /// When it ends.
    pub not_after: UnixMillis,
}

/// A rotation under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RotationInfo"))]
pub struct RotationInfo {
    /// Its number.
    pub number: u64,
    /// What it replaces.
    pub scope: Scope,
    /// `staged`, `acknowledged` or `active`.
    pub phase: String,
    /// Who began it.
    pub by: String,
    /// When it was staged.
    pub staged_at: UnixMillis,
    /// When it got as far as it is.
    pub since: UnixMillis,
    /// The anchor to come, or once it is in force the one before.
    pub other: CertInfo,
    /// The first nodes that it waits for.
    pub waiting: Vec<WaitingNode>,
    /// How many it waits for.
    pub waiting_count: u64,
    /// Until when it waits at least.
    pub until: Option<UnixMillis>,
    /// Nodes that had not acknowledged when it went on.
    pub missing: Missing,
}

/// A node that a rotation waits for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "WaitingNode"))]
pub struct WaitingNode {
    /// The node.
    pub node: NodeName,
    /// Why, for people.
    pub why: String,
}

/// An anchor that is trusted no more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "FormerInfo"))]
pub struct FormerInfo {
    /// The anchor.
    pub anchor: CertInfo,
    /// The rotation that retired it.
    pub number: u64,
    /// When that was.
    pub retired_at: UnixMillis,
    /// Until when a host that knows it alone may come back.
    pub until: UnixMillis,
}

/// An anchor that waits for somebody else's signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RequestInfo"))]
pub struct RequestInfo {
    /// The request (PKCS#10 in PEM).
    pub csr_pem: String,
    /// When it was made.
    pub at: UnixMillis,
}

/// `POST /v1/ca/rotate`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RotateRequest"))]
pub struct RotateRequest {
    /// What to replace.
    pub scope: Scope,
    /// Whether somebody else may have the CA's keys: nobody is waited for, and what its issuers
    /// signed is refused at once. With the anchor only.
    #[serde(default)]
    pub compromised: bool,
}

/// `POST /v1/ca/step`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "CaStepRequest"))]
pub struct CaStepRequest {
    /// The rotation it is about.
    pub number: u64,
    /// What to do with it.
    pub step: CaStepAsked,
}

/// What an operator may do with a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "CaStepAsked"))]
pub enum CaStepAsked {
    /// Not to wait any longer.
    Force,
    /// To undo it; only until the new CA signs.
    Abort,
}

/// What began, or was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "CaWritten"))]
pub struct CaWritten {
    /// The rotation.
    pub number: u64,
    /// The state afterwards.
    pub revision: Revision,
}

/// The answer to `POST /v1/ca/csr`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "CsrAnswer"))]
pub struct CsrAnswer {
    /// The request (PKCS#10 in PEM).
    pub csr_pem: String,
    /// The state afterwards.
    pub revision: Revision,
}

/// `POST /v1/ca/import`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ImportRequest"))]
pub struct ImportRequest {
    /// The certificate made from the request, in PEM; those above it may come along.
    pub cert_pem: String,
}
