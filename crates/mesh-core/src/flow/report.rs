//! The flow report messages of the agent stream.

use serde::{Deserialize, Serialize};

use super::{FlowKey, Sums};
use crate::limits::{FLOW_GAPS_MAX, FLOWS_PER_REPORT_MAX};
use crate::time::UnixMillis;

/// The flows that an agent counted since its previous report.
///
/// The node, `process` and `number` identify a report permanently, so a duplicate is recognized no
/// matter how it arrives.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FlowReport1 {
    /// The generation of the agent process that counted the flows.
    pub process: u64,
    /// The sequence number of the report within that process, starting at 1.
    pub number: u64,
    /// When the flows were counted.
    pub at: UnixMillis,
    /// Up to `FLOWS_PER_REPORT_MAX` distinct flows.
    pub flows: Vec<(FlowKey, Sums)>,
    /// Up to `FLOW_GAPS_MAX` periods with incomplete data.
    pub gaps: Vec<Gap>,
}

/// A period for which a host lost flow data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Gap"))]
pub struct Gap {
    /// The start of the gap.
    pub from: UnixMillis,
    /// The end of the gap.
    pub to: UnixMillis,
}

impl FlowReport1 {
    /// Returns whether the report is within all limits.
    pub fn is_sound(&self) -> bool {
        self.flows.len() <= FLOWS_PER_REPORT_MAX
            && self.gaps.len() <= FLOW_GAPS_MAX
            && self.flows.iter().all(|(key, sums)| key.is_sound() && sums.latency.is_sound())
    }
}

/// Acknowledges that servers have stored a report and will keep it even if the acknowledging server
/// is lost. The agent can discard it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FlowsTaken1 {
    /// The report's `process`.
    pub process: u64,
    /// The report's `number`.
    pub number: u64,
}
