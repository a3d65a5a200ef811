//! API types for policy: reading it, changing it, its history, and the mesh-wide access mode.

use serde::{Deserialize, Serialize};

use crate::name::ServiceName;
use crate::policy::{AccessMode, Origin};
use crate::revision::Revision;
use crate::time::UnixMillis;

/// `GET /v1/policy`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "PolicyList"))]
pub struct PolicyList {
    /// The version in force.
    pub version: u64,
    /// The objects, in id order.
    pub objects: Vec<PolicyEntry>,
}

/// One object of policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "PolicyEntry"))]
pub struct PolicyEntry {
    /// `service.orders`, `allow.orders/readers`.
    pub id: String,
    /// Where it stands.
    pub origin: Origin,
    /// The version of its file.
    pub version: u64,
    /// In one line.
    pub summary: String,
}

/// `GET /v1/policy/object`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "PolicyText"))]
pub struct PolicyText {
    /// What was asked.
    pub id: String,
    /// As TOML.
    pub text: String,
    /// The version in force.
    pub version: u64,
}

/// `POST /v1/policy/apply`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ApplyRequest"))]
pub struct ApplyRequest {
    /// Refuse unless this is the version in force.
    #[cfg_attr(feature = "schema", schemars(default))]
    pub expected: Option<u64>,
    /// The files: name and text.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<crate::schema::PolicyFilePair>"))]
    pub files: Vec<(String, String)>,
    /// Remove files that are in force and not given here.
    pub prune: bool,
    /// Only check and say what would change.
    pub dry_run: bool,
    /// For people, at most 1,024 bytes.
    pub message: String,
    /// Take the version back after so many seconds (1 to 86,400) unless it is confirmed.
    #[serde(default)]
    pub confirm_seconds: Option<u64>,
}

/// `POST /v1/policy/delete`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "DeleteRequest"))]
pub struct DeleteRequest {
    /// Refuse unless this is the version in force.
    #[cfg_attr(feature = "schema", schemars(default))]
    pub expected: Option<u64>,
    /// Object ids, or names of files.
    pub ids: Vec<String>,
}

/// What an apply did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ApplyAnswer"))]
pub struct ApplyAnswer {
    /// The version in force.
    pub version: u64,
    /// The state from which it can be read.
    pub revision: Revision,
    /// Ids that are new.
    pub added: Vec<String>,
    /// Ids whose content changed.
    pub changed: Vec<String>,
    /// Ids that are gone.
    pub removed: Vec<String>,
    /// Allowed, but perhaps not meant.
    pub warnings: Vec<String>,
    /// From then on the version is taken back unless it is confirmed.
    #[serde(default)]
    pub confirm_until: Option<UnixMillis>,
}

/// `POST /v1/policy/confirm`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ConfirmRequest"))]
pub struct ConfirmRequest {
    /// The version on trial; without, the one in force.
    #[serde(default)]
    pub version: Option<u64>,
    /// Whether it stays; if not, what it replaced comes back at once.
    pub keep: bool,
}

/// `POST /v1/policy/rollback`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RollbackRequest"))]
pub struct RollbackRequest {
    /// The version whose files come back, as a new version.
    pub version: u64,
    /// Refuse unless this is the version in force.
    #[serde(default)]
    pub expected: Option<u64>,
    /// Only say what would change.
    pub dry_run: bool,
    /// For people, at most 1,024 bytes.
    pub message: String,
    /// As of an apply.
    #[serde(default)]
    pub confirm_seconds: Option<u64>,
}

/// `GET /v1/policy/versions`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "PolicyHistory"))]
pub struct PolicyHistory {
    /// The version in force.
    pub version: u64,
    /// Until when it may be confirmed, if it is on trial.
    pub confirm_until: Option<UnixMillis>,
    /// What is known of versions, the newest first, at most a hundred.
    pub versions: Vec<VersionInfo>,
}

/// One version of policy, and how it differs from the one before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "VersionInfo"))]
pub struct VersionInfo {
    /// Its number.
    pub version: u64,
    /// The version before it: further back than by one if it stands for several, all of operators.
    pub since: u64,
    /// When it came into force.
    pub at: UnixMillis,
    /// The state that it made.
    pub revision: Revision,
    /// Who made it.
    pub by: String,
    /// Why, for people.
    pub message: String,
    /// Files that were new.
    pub added: Vec<String>,
    /// Files whose text changed.
    pub changed: Vec<String>,
    /// Files that went.
    pub removed: Vec<String>,
}

/// `GET /v1/policy/versions/{version}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "VersionTexts"))]
pub struct VersionTexts {
    /// Its number.
    pub version: u64,
    /// All files that were in force: name and text.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<crate::schema::PolicyFilePair>"))]
    pub files: Vec<(String, String)>,
}

/// `PUT /v1/access`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "SetAccessRequest"))]
pub struct SetAccessRequest {
    /// What happens to calls that no rule allows, unless a service says otherwise.
    pub mode: AccessMode,
    /// Changes nothing, and only says how it is.
    pub dry_run: bool,
}

/// The answer to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "SetAccessAnswer"))]
pub struct SetAccessAnswer {
    /// The mode in force.
    pub mode: AccessMode,
    /// The services that go by it and have no allow in force, in order: nobody may call them while
    /// the mesh enforces.
    pub without_allow: Vec<ServiceName>,
    /// The state from which the mode can be read.
    pub revision: Revision,
}
