//! API types for nodes: registration, agent status, draining, pruning and scrape targets.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::catalog::{Instance, InstanceSpec, Node};
use crate::name::{InstanceId, NodeName, ServerName, ZoneName};
use crate::revision::Revision;
use crate::stream::Heartbeat1;
use crate::time::UnixMillis;

/// `PUT /v1/node/instances`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "SyncRequest"))]
pub struct SyncRequest {
    /// New or changed.
    pub upsert: Vec<InstanceSpec>,
    /// Gone.
    pub remove: Vec<InstanceId>,
}

/// `PUT /v1/node/address`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "AddressRequest"))]
pub struct AddressRequest {
    /// Where the agent is dialled by other agents.
    pub address: IpAddr,
    /// The agent's inbound port.
    pub port: u16,
    /// Where the node stands, if it says.
    #[cfg_attr(feature = "schema", schemars(default))]
    pub zone: Option<ZoneName>,
}

/// `GET /v1/nodes/{node}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "NodeAnswer"))]
pub struct NodeAnswer {
    /// The node.
    pub node: Node,
    /// What it registered.
    pub instances: Vec<Instance>,
}

/// One of `GET /v1/agents`: what an agent last reported, as the leader knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "AgentStatus"))]
pub struct AgentStatus {
    /// The node.
    pub node: NodeName,
    /// Whether a stream is open now.
    pub connected: bool,
    /// The server it is connected to, or was last.
    pub server: Option<ServerName>,
    /// The process generation.
    pub generation: u64,
    /// Software version.
    pub version: String,
    /// When it was last heard of.
    pub seen: UnixMillis,
    /// What it reported.
    pub report: Heartbeat1,
    /// The last refusal of a batch, if the agent refused one since its last acknowledgement.
    pub error: Option<String>,
    /// The newest revision that touches something this agent holds.
    pub wanted: Revision,
}

/// `PUT /v1/nodes/{node}/drain`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "DrainRequest"))]
pub struct DrainRequest {
    /// Whether it is out of service.
    pub drained: bool,
    /// Why, for people; at most 256 bytes.
    pub reason: String,
}

/// `POST /v1/prune`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "PruneRequest"))]
pub struct PruneRequest {
    /// For how long they were silent: at least 25 hours.
    pub silent_seconds: u64,
    /// Only says which these are.
    pub dry_run: bool,
}

/// The nodes that a write was about.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "NodesWritten"))]
pub struct NodesWritten {
    /// In order.
    pub nodes: Vec<NodeName>,
    /// The state from which the write can be read.
    pub revision: Revision,
}

/// `GET /v1/scrape`: one target of Prometheus, in the form of its `http_sd_configs`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ScrapeGroup"))]
pub struct ScrapeGroup {
    /// One, as `host:port`.
    pub targets: Vec<String>,
    /// `__metrics_path__`, and `node` with its `zone`, or `server`.
    pub labels: BTreeMap<String, String>,
}
