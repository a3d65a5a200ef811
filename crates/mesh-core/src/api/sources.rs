//! Bodies of the routes for registry sources.

use serde::{Deserialize, Serialize};

use crate::command::SourceReport;
use crate::name::{NodeName, ServiceName};
use crate::policy::{DiscoveredEndpoint, SourceQuery, SyncStatus};

/// An external service whose endpoints come from a registry source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SourceInfo {
    /// The external service.
    pub service: ServiceName,
    /// What it looks up, and in which source.
    pub query: SourceQuery,
    /// Whether the endpoints follow the registry.
    pub state: SourceState,
    /// The source's type, such as `consul`.
    pub kind: Option<String>,
    /// The node that reported last.
    pub node: Option<NodeName>,
    /// The time since the endpoints were last known to match the registry, in milliseconds.
    pub age_ms: Option<u64>,
    /// The endpoints that callers use.
    pub endpoints: Vec<DiscoveredEndpoint>,
    /// Errors and warnings.
    pub problems: Vec<String>,
}

/// Whether the endpoints of an external service follow its registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum SourceState {
    /// They do.
    Synced,
    /// No node has run the query yet.
    Pending,
    /// The registry cannot be read.
    Failing,
    /// The node that ran the query has stopped reporting.
    Stale,
}

/// A query that the calling node may run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SourceAssignment {
    /// The external service.
    pub service: ServiceName,
    /// What to look up.
    pub query: SourceQuery,
    /// The latest report, if its node is still the reporter.
    pub current: Option<SyncStatus>,
}

/// What the calling node has read from its sources.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SourceReportRequest {
    /// One report for each external service.
    pub reports: Vec<SourceReport>,
}
