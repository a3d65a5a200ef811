//! What agents tell servers of flows. Messages of [`crate::stream`].

use serde::{Deserialize, Serialize};

use super::{FlowKey, Sums};
use crate::limits::{FLOW_GAPS_MAX, FLOWS_PER_REPORT_MAX};
use crate::time::UnixMillis;

/// What an agent counted since its last report.
///
/// `process` and `number`, with the node, name a report for good: whoever has one knows it when it
/// comes again, by any way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FlowReport1 {
    /// The process of the agent that counted: its generation.
    pub process: u64,
    /// Rises by one with each report of that process, from 1 on.
    pub number: u64,
    /// When it was counted.
    pub at: UnixMillis,
    /// Each flow once; at most [`FLOWS_PER_REPORT_MAX`].
    pub flows: Vec<(FlowKey, Sums)>,
    /// Times of which less is known than happened; at most [`FLOW_GAPS_MAX`].
    pub gaps: Vec<Gap>,
}

/// A time in which a host counted calls that it then lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Gap"))]
pub struct Gap {
    /// What was counted before is known.
    pub from: UnixMillis,
    /// As is what was counted from here on.
    pub to: UnixMillis,
}

impl FlowReport1 {
    /// Whether it keeps to the bounds.
    pub fn is_sound(&self) -> bool {
        self.flows.len() <= FLOWS_PER_REPORT_MAX
            && self.gaps.len() <= FLOW_GAPS_MAX
            && self.flows.iter().all(|(key, sums)| key.is_sound() && sums.latency.is_sound())
    }
}

/// A report is kept by servers, also if the one that says so is lost: the agent may forget it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FlowsTaken1 {
    /// As in the report.
    pub process: u64,
    /// As in the report.
    pub number: u64,
}
