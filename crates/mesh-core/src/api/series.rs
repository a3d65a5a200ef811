//! API types for charts and the service graph: traffic with its percentiles already computed.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{PolicyChangeInfo, Window};
use crate::flow::{Latency, Traffic, Wire};
use crate::name::{NodeName, ServerName};
use crate::time::UnixMillis;

/// Request and connection counts with latency percentiles.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TrafficStats {
    /// The total number of requests and connections.
    pub calls: u64,
    /// Those that got no response, an aborted response or a server error.
    pub failed: u64,
    /// Those that authorization denied. By subset or instance, this includes rate limits.
    pub denied: u64,
    /// Those that exceeded a rate limit.
    pub limited: u64,
    /// The median latency in microseconds, if there are samples.
    pub p50_us: Option<u64>,
    /// The 90th percentile of the latency in microseconds, if there are samples.
    pub p90_us: Option<u64>,
    /// The 99th percentile of the latency in microseconds, if there are samples.
    pub p99_us: Option<u64>,
}

impl From<&Traffic> for TrafficStats {
    fn from(traffic: &Traffic) -> Self {
        let [p50_us, p90_us, p99_us] = [50, 90, 99].map(|at| traffic.latency.percentile(at));
        let Traffic { calls, failed, denied, limited, .. } = *traffic;
        Self { calls, failed, denied, limited, p50_us, p90_us, p99_us }
    }
}

/// How a service's traffic is divided into series.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GroupBy {
    /// One series per subset. An instance counts in every subset that it belongs to.
    Subset,
    /// One series per instance.
    Instance,
}

impl GroupBy {
    /// Returns the value of the `by` query parameter.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Subset => "subset",
            Self::Instance => "instance",
        }
    }

    /// Parses the value of the `by` query parameter.
    pub fn parse(text: &str) -> Option<Self> {
        [Self::Subset, Self::Instance].into_iter().find(|by| by.as_str() == text)
    }
}

/// The response to `GET /v1/series`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SeriesResponse {
    /// The time range covered.
    pub window: Window,
    /// The interval between the points of a series, in milliseconds.
    pub step_ms: u64,
    /// The series, sorted by name. Without `by` there is exactly one.
    pub series: Vec<Series>,
    /// The policy changes within the range, oldest first. For a service, only those to its files.
    pub changes: Vec<PolicyChangeInfo>,
    /// With `by`: hosts whose requests are not counted, because their agents are too old.
    pub older_agents: Vec<NodeName>,
    /// With `by`: servers that did not respond. The requests of their agents are not counted.
    pub missing_servers: Vec<ServerName>,
    /// At least this many further series exceeded the size limit of the response.
    pub omitted: u64,
}

/// The traffic of the mesh, or to a service, subset or instance, over time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Series {
    /// The service, the subset or `NODE/INSTANCE`. It is empty for the whole mesh, and for the
    /// instances that are in no subset.
    pub name: String,
    /// Totals for the whole time range.
    pub total: TrafficStats,
    /// The latency histogram for the whole time range.
    pub latency: Latency,
    /// Every interval, oldest first. Only the first 100 series have points.
    pub points: Vec<SeriesPoint>,
}

/// One interval of a series.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SeriesPoint {
    /// The start of the interval.
    pub at: UnixMillis,
    /// How much of the interval has data, in milliseconds. Divide by this to get a rate.
    pub duration_ms: u64,
    /// The traffic in the interval.
    pub stats: TrafficStats,
}

/// The response to `GET /v1/topology`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TopologyResponse {
    /// The time range covered.
    pub window: Window,
    /// The destinations of the edges, sorted by name.
    pub services: Vec<TopologyService>,
    /// The edges, sorted by caller and destination.
    pub edges: Vec<TopologyEdge>,
}

/// A destination in the service graph.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TopologyService {
    /// The service, `unknown` or `other`.
    pub name: String,
    /// The sum of the listed edges that lead to it.
    pub stats: TrafficStats,
}

/// The traffic from one caller to one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TopologyEdge {
    /// The caller: a service, `node:NAME`, `unknown` or `other`.
    pub src: String,
    /// The destination.
    pub dst: String,
    /// Totals for the whole time range.
    pub stats: TrafficStats,
    /// The number of requests and connections that reached the service, by transport.
    pub wires: BTreeMap<Wire, u64>,
    /// The percentage that used mTLS or stayed within one agent, rounded down. The rest was
    /// plaintext. Absent if nothing reached a service in the mesh.
    pub mtls_percent: Option<u64>,
}
