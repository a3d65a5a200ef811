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
    /// The active version.
    pub version: u64,
    /// The objects, sorted by ID.
    pub objects: Vec<PolicyEntry>,
}

/// A policy object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "PolicyEntry"))]
pub struct PolicyEntry {
    /// The object's ID, such as `service.orders` or `allow.orders/readers`.
    pub id: String,
    /// Where the object is defined.
    pub origin: Origin,
    /// The version of its file.
    pub version: u64,
    /// A one-line summary.
    pub summary: String,
}

/// `GET /v1/policy/object`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "PolicyText"))]
pub struct PolicyText {
    /// The requested object ID.
    pub id: String,
    /// The object as TOML.
    pub text: String,
    /// The active version.
    pub version: u64,
}

/// `POST /v1/policy/apply`, without the options that [`ScopedApplyRequest`] adds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ApplyRequest"))]
pub struct ApplyRequest {
    /// If set, the request is rejected unless this is the active version.
    #[cfg_attr(feature = "schema", schemars(default))]
    pub expected: Option<u64>,
    /// The files, as pairs of name and contents.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<crate::schema::PolicyFilePair>"))]
    pub files: Vec<(String, String)>,
    /// Removes the caller's active files that have no source and are not in this request.
    pub prune: bool,
    /// Validates the files and reports the changes without applying them.
    pub dry_run: bool,
    /// A description of the change, up to 1,024 bytes.
    pub message: String,
    /// Rolls the version back after this many seconds (1 to 86,400) unless it is confirmed.
    #[serde(default)]
    pub confirm_seconds: Option<u64>,
}

/// Separates the source from the relative path in the name of an active file, as in
/// `shop//main.toml`. A relative path never contains it.
pub const SOURCE_SEPARATOR: &str = "//";

/// The name of an active file, which is stored as `SOURCE//PATH` if it has a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredFileName<'a> {
    /// The team or repository that the file comes from.
    pub source: Option<&'a str>,
    /// The relative path that the file was applied with.
    pub path: &'a str,
}

impl<'a> StoredFileName<'a> {
    /// Splits a stored name.
    pub fn parse(name: &'a str) -> Self {
        match name.split_once(SOURCE_SEPARATOR) {
            Some((source, path)) => Self { source: Some(source), path },
            None => Self { source: None, path: name },
        }
    }

    /// Returns what the stored names of all files of `source` start with.
    pub fn prefix(source: Option<&str>) -> String {
        source.map_or_else(String::new, |source| format!("{source}{SOURCE_SEPARATOR}"))
    }
}

/// `POST /v1/policy/apply`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ApplyRequest"))]
#[non_exhaustive]
pub struct ScopedApplyRequest {
    /// If set, the request is rejected unless this is the active version.
    #[cfg_attr(feature = "schema", schemars(default))]
    pub expected: Option<u64>,
    /// The files, as pairs of name and contents.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<crate::schema::PolicyFilePair>"))]
    pub files: Vec<(String, String)>,
    /// Removes the active files of the same source that are not in this request, if the caller may
    /// write them.
    pub prune: bool,
    /// Validates the files and reports the changes without applying them.
    pub dry_run: bool,
    /// A description of the change, up to 1,024 bytes.
    pub message: String,
    /// Rolls the version back after this many seconds (1 to 86,400) unless it is confirmed.
    #[serde(default)]
    pub confirm_seconds: Option<u64>,
    /// The team or repository that the files come from. They are stored as `SOURCE//NAME`. Requires
    /// feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// Allows replacing a file with an empty one, or with one about other services. For an admin,
    /// it also rolls back an operator's version that is pending confirmation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

impl ScopedApplyRequest {
    /// Adds `source` and `force` to `request`.
    pub fn new(request: ApplyRequest, source: Option<String>, force: bool) -> Self {
        let ApplyRequest { expected, files, prune, dry_run, message, confirm_seconds } = request;
        Self { expected, files, prune, dry_run, message, confirm_seconds, source, force }
    }

    /// Returns the name under which this request stores the file `name`.
    pub fn stored_name(&self, name: &str) -> String {
        StoredFileName::prefix(self.source.as_deref()) + name
    }
}

/// `POST /v1/policy/delete`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "DeleteRequest"))]
pub struct DeleteRequest {
    /// If set, the request is rejected unless this is the active version.
    #[cfg_attr(feature = "schema", schemars(default))]
    pub expected: Option<u64>,
    /// Object IDs, file names, or `SOURCE//` for all files of a source.
    pub ids: Vec<String>,
}

/// The result of a policy change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ApplyAnswer"))]
pub struct ApplyResponse {
    /// The active version.
    pub version: u64,
    /// The revision at which the change is visible.
    pub revision: Revision,
    /// IDs of added objects.
    pub added: Vec<String>,
    /// IDs of changed objects.
    pub changed: Vec<String>,
    /// IDs of removed objects.
    pub removed: Vec<String>,
    /// Warnings about settings that are valid but may be unintended.
    pub warnings: Vec<String>,
    /// The time at which the version is rolled back unless it has been confirmed.
    #[serde(default)]
    pub confirm_until: Option<UnixMillis>,
}

/// `POST /v1/policy/confirm`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ConfirmRequest"))]
pub struct ConfirmRequest {
    /// The version that is pending confirmation. Defaults to the active version.
    #[serde(default)]
    pub version: Option<u64>,
    /// Whether to keep the version. If false, it is rolled back immediately.
    pub keep: bool,
}

/// `POST /v1/policy/rollback`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RollbackRequest"))]
pub struct RollbackRequest {
    /// The version whose files are restored, as a new version.
    pub version: u64,
    /// If set, the request is rejected unless this is the active version.
    #[serde(default)]
    pub expected: Option<u64>,
    /// Reports the changes without applying them.
    pub dry_run: bool,
    /// A description of the change, up to 1,024 bytes.
    pub message: String,
    /// Reverts the rollback after this many seconds (1 to 86,400) unless it is confirmed.
    #[serde(default)]
    pub confirm_seconds: Option<u64>,
}

/// `GET /v1/policy/versions`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "PolicyHistory"))]
pub struct PolicyHistory {
    /// The active version.
    pub version: u64,
    /// The confirmation deadline, if a version is pending confirmation.
    pub confirm_until: Option<UnixMillis>,
    /// Up to 100 retained versions, newest first.
    pub versions: Vec<VersionInfo>,
}

/// A policy version and how it differs from the previous one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "VersionInfo"))]
pub struct VersionInfo {
    /// The version number.
    pub version: u64,
    /// The previous version. It is more than one lower if this entry merges several versions, all
    /// made by operators.
    pub since: u64,
    /// When the version became active.
    pub at: UnixMillis,
    /// The revision that the change produced.
    pub revision: Revision,
    /// Who made the change.
    pub by: String,
    /// The description of the change.
    pub message: String,
    /// Added files.
    pub added: Vec<String>,
    /// Changed files.
    pub changed: Vec<String>,
    /// Removed files.
    pub removed: Vec<String>,
}

/// `GET /v1/policy/versions/{version}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "VersionTexts"))]
pub struct VersionTexts {
    /// The version number.
    pub version: u64,
    /// All files of this version, as pairs of name and contents.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<crate::schema::PolicyFilePair>"))]
    pub files: Vec<(String, String)>,
}

/// `PUT /v1/access`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "SetAccessRequest"))]
pub struct SetAccessRequest {
    /// How to handle requests that no rule allows, unless a service overrides it.
    pub mode: AccessMode,
    /// Reports the current state without changing anything.
    pub dry_run: bool,
}

/// The response to `PUT /v1/access`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "SetAccessAnswer"))]
pub struct SetAccessResponse {
    /// The active mode.
    pub mode: AccessMode,
    /// Services that use the mesh-wide mode and have no enforced allow rule, sorted by name. All
    /// requests to them are denied while the mode is `enforce`.
    pub without_allow: Vec<ServiceName>,
    /// The revision at which the mode is visible.
    pub revision: Revision,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_file_name_round_trips() {
        for (name, source, path) in [("shop//a/b", Some("shop"), "a/b"), ("a/b", None, "a/b")] {
            assert_eq!(StoredFileName::parse(name), StoredFileName { source, path });
            assert_eq!(StoredFileName::prefix(source) + path, name);
        }
    }
}
