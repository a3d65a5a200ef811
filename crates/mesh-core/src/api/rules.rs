//! API types that locate policy in its files: a service's routes and rules, and lint results.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::name::{ServiceName, SubsetName};
use crate::policy::Origin;
use crate::time::UnixMillis;

/// The response to `GET /v1/services/{service}/rules`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceRules {
    /// The service.
    pub service: ServiceName,
    /// The active policy version.
    pub version: u64,
    /// Where its `service` or `external` table is defined, if it has one.
    pub definition: Option<Definition>,
    /// Its subsets, sorted by name.
    pub subsets: Vec<SubsetInfo>,
    /// Its routes, in the order in which they are tried.
    pub routes: Vec<RouteInfo>,
    /// Its access rules sorted by ID, and then its rate limits.
    pub rules: Vec<RuleInfo>,
}

/// Where a piece of policy is defined, and who last changed that file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Definition {
    /// The file and the line.
    pub origin: Origin,
    /// The policy version that last changed the file.
    pub version: u64,
    /// That change, if the history still has it.
    pub change: Option<PolicyChangeInfo>,
}

/// Who made a policy version, when and why.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PolicyChangeInfo {
    /// The version.
    pub version: u64,
    /// When it became active.
    pub at: UnixMillis,
    /// Who made the change, as in the audit log.
    pub by: String,
    /// The note or else the role of the token in `by`, if that token still exists.
    pub author: Option<String>,
    /// The description of the change.
    pub message: String,
}

/// A named group of a service's instances.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SubsetInfo {
    /// The subset.
    pub name: SubsetName,
    /// The pairs that an instance must have in its `meta`.
    pub meta: BTreeMap<String, String>,
}

/// One route of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RouteInfo {
    /// The ID in taps and access logs, such as `service.orders/route[0]`.
    pub id: String,
    /// The conditions, as an inline TOML table.
    pub matches: String,
    /// The weighted destinations. Empty if the route responds directly.
    pub targets: Vec<RouteTargetInfo>,
    /// Where it is defined.
    pub definition: Definition,
}

/// One destination of a route.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RouteTargetInfo {
    /// The destination service.
    pub service: ServiceName,
    /// The subset, or null for all instances.
    pub subset: Option<SubsetName>,
    /// The weight, relative to the route's other destinations.
    pub weight: u32,
}

/// An access rule or a rate limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RuleInfo {
    /// The ID in flows, such as `deny.orders/batch`.
    pub id: String,
    /// `allow`, `deny` or `limit`.
    pub kind: String,
    /// The callers that it applies to, as written in `from`.
    pub from: Vec<String>,
    /// Its `user`, `claims` and `client` conditions, such as `user: staff, api`. All must hold.
    #[serde(default)]
    pub conditions: Vec<String>,
    /// Whether its matches are only counted, and not enforced.
    pub audit: bool,
    /// The whole rule as TOML.
    pub text: String,
    /// Where it is defined.
    pub definition: Definition,
}

/// `POST /v1/policy/lint`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct LintRequest {
    /// Files that replace or join the active ones, as pairs of name and contents. The name of a
    /// file with a source is `SOURCE//NAME`.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<crate::schema::PolicyFilePair>"))]
    pub files: Vec<(String, String)>,
    /// The names of active files to leave out.
    #[serde(default)]
    pub remove: Vec<String>,
}

/// The response to `POST /v1/policy/lint`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LintResponse {
    /// The active version, against which the files were checked.
    pub version: u64,
    /// The errors, and then the warnings. There are no warnings while a file does not parse.
    pub diagnostics: Vec<LintDiagnostic>,
    /// IDs of the objects that the files would add.
    pub added: Vec<String>,
    /// IDs of the objects that they would change.
    pub changed: Vec<String>,
    /// IDs of the objects that they would remove.
    pub removed: Vec<String>,
}

/// An error or a warning about policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LintDiagnostic {
    /// Whether it prevents an apply.
    pub severity: LintSeverity,
    /// The file, which may be an active one that the request does not contain.
    pub file: Option<String>,
    /// The line, starting at 1. It is 0 if there is no file.
    pub line: u32,
    /// The column in characters, starting at 1.
    pub column: u32,
    /// The number of characters concerned, or 0 for the whole line.
    pub width: u32,
    /// What was found and what is expected.
    pub message: String,
    /// A suggested fix.
    pub hint: Option<String>,
}

/// How serious a diagnostic is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum LintSeverity {
    /// The policy cannot be applied.
    Error,
    /// The policy is valid, but probably not what its author meant.
    Warning,
}
