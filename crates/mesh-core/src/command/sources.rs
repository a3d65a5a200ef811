//! The command that stores what a node has read from registry sources.

use serde::{Deserialize, Serialize};

use crate::name::{NodeName, ServiceName};
use crate::policy::{DiscoveredEndpoint, SourceQuery};

/// See [`CommandKind::SyncSources1`](super::CommandKind::SyncSources1).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SyncSources1 {
    /// The node that runs the sources.
    pub node: NodeName,
    /// One report for each external service.
    pub reports: Vec<SourceReport>,
}

/// What a source currently says about one external service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SourceReport {
    /// The external service.
    pub service: ServiceName,
    /// The query that was run. The report has no effect if policy has another one by now.
    pub query: SourceQuery,
    /// The source's type, such as `consul`.
    pub kind: String,
    /// The result.
    pub result: SourceResult,
}

/// The result of reading a registry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum SourceResult {
    /// A complete listing, which replaces the stored one.
    Listed(Vec<DiscoveredEndpoint>),
    /// The listing equals the stored one.
    Unchanged,
    /// The registry cannot be read for this reason. The stored listing stays.
    Failed(String),
}

impl SourceReport {
    /// How often an unchanged result is reported again, in milliseconds.
    pub const REPEAT_MS: u64 = 20_000;
    /// The maximum number of reports in one request.
    pub const BATCH_MAX: usize = 256;
    /// The maximum length of an error.
    pub const ERROR_BYTES_MAX: usize = 2_048;
}
