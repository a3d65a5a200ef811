//! API types for traffic between services, aggregated from agent reports.

use serde::{Deserialize, Serialize};

use crate::flow::{FlowKey, Gap, Sums, Traffic};
use crate::name::NodeName;
use crate::time::UnixMillis;

/// The time range that a response covers, and any gaps in its data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Window"))]
pub struct Window {
    /// The start of the range.
    pub from: UnixMillis,
    /// The end of the range.
    pub to: UnixMillis,
    /// The time from which the responding server has any flow data.
    pub known_since: UnixMillis,
    /// Periods within the range for which hosts lost data.
    pub gaps: Vec<NodeGap>,
}

impl Window {
    /// Returns the length of the part of the range that has data, in milliseconds.
    pub fn known_ms(&self) -> u64 {
        self.to.since(self.from.max(self.known_since))
    }
}

/// A period for which a host's traffic data is incomplete.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "NodeGap"))]
pub struct NodeGap {
    /// The host that lost data.
    pub node: NodeName,
    /// The affected period.
    pub gap: Gap,
}

/// The response to `GET /v1/flows`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "FlowsAnswer"))]
pub struct FlowsResponse {
    /// The time range covered.
    pub window: Window,
    /// The flows, busiest first, up to `FLOWS_PER_ANSWER_MAX`.
    pub flows: Vec<FlowSums>,
}

/// One flow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "FlowSums"))]
pub struct FlowSums {
    /// The attributes that identify the flow.
    pub flow: FlowKey,
    /// The flow's counters.
    pub sums: Sums,
}

/// The response to `GET /v1/edges`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "EdgesAnswer"))]
pub struct EdgesResponse {
    /// The time range covered.
    pub window: Window,
    /// The interval between the points of a series, in milliseconds.
    pub step_ms: u64,
    /// The edges of the service graph, sorted by name.
    pub edges: Vec<Edge>,
}

/// The traffic from one caller to one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Edge"))]
pub struct Edge {
    /// The caller.
    pub src: String,
    /// The destination service.
    pub dst: String,
    /// Totals for the whole time range.
    pub traffic: Traffic,
    /// A time series of the intervals that had traffic. Empty unless requested.
    pub series: Vec<Point>,
}

/// One interval of a time series.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Point"))]
pub struct Point {
    /// The start of the interval.
    pub at: UnixMillis,
    /// The traffic in the interval.
    pub traffic: Traffic,
}
