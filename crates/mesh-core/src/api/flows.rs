//! Who calls whom: sums of what agents reported.

use serde::{Deserialize, Serialize};

use crate::flow::{FlowKey, Gap, Sums, Traffic};
use crate::name::NodeName;
use crate::time::UnixMillis;

/// Of which time an answer is, and what is missing from it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Window"))]
pub struct Window {
    /// It holds what was counted from here ...
    pub from: UnixMillis,
    /// ... up to here.
    pub to: UnixMillis,
    /// Since when the server that answers knows of flows at all.
    pub known_since: UnixMillis,
    /// What hosts counted in that time and lost.
    pub gaps: Vec<NodeGap>,
}

impl Window {
    /// How long a time it holds what was counted in, in milliseconds.
    pub fn known_ms(&self) -> u64 {
        self.to.since(self.from.max(self.known_since))
    }
}

/// A time in which more was called than is known.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "NodeGap"))]
pub struct NodeGap {
    /// The host that counted.
    pub node: NodeName,
    /// When.
    pub gap: Gap,
}

/// The answer to `GET /v1/flows`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "FlowsAnswer"))]
pub struct FlowsAnswer {
    /// Of which time.
    pub window: Window,
    /// The flows, those with most calls first; at most
    /// [`FLOWS_PER_ANSWER_MAX`](crate::limits::FLOWS_PER_ANSWER_MAX).
    pub flows: Vec<FlowSums>,
}

/// One flow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "FlowSums"))]
pub struct FlowSums {
    /// What its calls have in common.
    pub flow: FlowKey,
    /// What was counted of them.
    pub sums: Sums,
}

/// The answer to `GET /v1/edges`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "EdgesAnswer"))]
pub struct EdgesAnswer {
    /// Of which time.
    pub window: Window,
    /// How far apart the points of a series are, in milliseconds.
    pub step_ms: u64,
    /// Who calls whom, in name order.
    pub edges: Vec<Edge>,
}

/// The calls of one caller to one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Edge"))]
pub struct Edge {
    /// Who calls.
    pub src: String,
    /// Whom.
    pub dst: String,
    /// All of that time together.
    pub traffic: Traffic,
    /// Step by step, where something was called; only if asked for.
    pub series: Vec<Point>,
}

/// One step of a series.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Point"))]
pub struct Point {
    /// When it begins.
    pub at: UnixMillis,
    /// What was counted in it.
    pub traffic: Traffic,
}
