//! API types for nodes: registration, agent status, draining, pruning and scrape targets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::catalog::{Instance, InstanceAttributes, InstanceSpec, Node};
use crate::name::{InstanceId, NodeName, ServerName, ZoneName};
use crate::revision::Revision;
use crate::stream::Heartbeat1;
use crate::time::UnixMillis;

/// `PUT /v1/node/instances`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "SyncRequest"))]
pub struct SyncRequest {
    /// Instances to add or update.
    pub upsert: Vec<InstanceSpec>,
    /// Instances to remove.
    pub remove: Vec<InstanceId>,
}

/// `PUT /v1/node/attributes`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AttributeSyncRequest {
    /// The instances to add, update or remove.
    pub instances: SyncRequest,
    /// The attributes of those in `instances.upsert` that have any, by instance.
    pub attributes: BTreeMap<InstanceId, InstanceAttributes>,
}

impl AttributeSyncRequest {
    /// Creates the request.
    pub fn new(
        instances: SyncRequest, attributes: BTreeMap<InstanceId, InstanceAttributes>,
    ) -> Self {
        Self { instances, attributes }
    }
}

/// `GET /v1/node/attributes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct NodeAttributes {
    /// The attributes of the node's instances that have any, by instance.
    pub attributes: BTreeMap<InstanceId, RegisteredAttributes>,
    /// Whether the node is drained.
    #[serde(default)]
    pub drained: bool,
    /// The services that the node may host. Servers before 0.1.3 do not say.
    #[serde(default)]
    pub services: Option<Vec<crate::catalog::ServiceGlob>>,
    /// The addresses that the node has reported. It is absent while the servers cannot store any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addresses: Option<crate::catalog::HostAddresses>,
    /// The transparent services that have a rule for `node:NAME`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub callees: BTreeSet<crate::name::ServiceName>,
    /// What the node is to adopt. It is absent while the servers cannot store a plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adoption: Option<crate::adoption::HostAdoption>,
}

/// The attributes of an instance in a response, which may have fields of a later release.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RegisteredAttributes {
    /// Further ports for every caller that the service's rules allow.
    pub ports: BTreeSet<u16>,
    /// Further ports that only the service itself may call.
    pub member_ports: BTreeSet<u16>,
    /// The ranges in `ports`, each with its first and last port.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub port_ranges: BTreeSet<(u16, u16)>,
    /// The ranges in `member_ports`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub member_port_ranges: BTreeSet<(u16, u16)>,
    /// Whether the application listens on a Unix socket.
    pub unix_socket: bool,
    /// What only Consul's API and its DNS names show.
    pub consul: Option<Box<crate::catalog::ConsulService>>,
    /// Whether the instance is an egress gateway.
    pub egress_gateway: bool,
    /// The platform of the container whose network the instance is in.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container: Option<crate::catalog::ContainerPlatform>,
    /// Whether the instance makes its service transparent.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub transparent: bool,
}

impl From<InstanceAttributes> for RegisteredAttributes {
    fn from(
        InstanceAttributes {
            ports,
            member_ports,
            port_ranges,
            member_port_ranges,
            unix_socket,
            consul,
            egress_gateway,
            container,
            transparent,
        }: InstanceAttributes,
    ) -> Self {
        Self {
            ports,
            member_ports,
            port_ranges,
            member_port_ranges,
            unix_socket,
            consul,
            egress_gateway,
            container,
            transparent,
        }
    }
}

impl From<RegisteredAttributes> for InstanceAttributes {
    fn from(
        RegisteredAttributes {
            ports,
            member_ports,
            port_ranges,
            member_port_ranges,
            unix_socket,
            consul,
            egress_gateway,
            container,
            transparent,
        }: RegisteredAttributes,
    ) -> Self {
        Self {
            ports,
            member_ports,
            port_ranges,
            member_port_ranges,
            unix_socket,
            consul,
            egress_gateway,
            container,
            transparent,
        }
    }
}

/// `PUT /v1/node/address`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "AddressRequest"))]
pub struct AddressRequest {
    /// The address at which other agents reach this agent.
    pub address: IpAddr,
    /// The agent's inbound port.
    pub port: u16,
    /// The node's zone, if it has one.
    #[cfg_attr(feature = "schema", schemars(default))]
    pub zone: Option<ZoneName>,
}

/// `GET /v1/nodes/{node}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "NodeAnswer"))]
pub struct NodeResponse {
    /// The node.
    pub node: Node,
    /// The instances that the node registered.
    pub instances: Vec<Instance>,
}

/// An item of `GET /v1/agents`: an agent's latest report, as known to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "AgentStatus"))]
pub struct AgentStatus {
    /// The node.
    pub node: NodeName,
    /// Whether a stream is open now.
    pub connected: bool,
    /// The server that the agent is, or last was, connected to.
    pub server: Option<ServerName>,
    /// The process generation.
    pub generation: u64,
    /// Software version.
    pub version: String,
    /// When the agent was last heard from.
    pub seen: UnixMillis,
    /// The agent's latest heartbeat.
    pub report: Heartbeat1,
    /// The error, if the agent has rejected a config batch since its last acknowledgement.
    pub error: Option<String>,
    /// The latest revision that affects a resource that this agent subscribes to.
    pub wanted: Revision,
}

/// `PUT /v1/nodes/{node}/drain`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "DrainRequest"))]
pub struct DrainRequest {
    /// Whether the node is out of service.
    pub drained: bool,
    /// A human-readable reason, up to 256 bytes.
    pub reason: String,
}

/// `PUT /v1/nodes/{node}/maintenance`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MaintenanceRequest {
    /// The instance on that node.
    pub instance: InstanceId,
    /// Why the instance is taken out of service. Null ends the maintenance.
    #[serde(deserialize_with = "Option::deserialize")]
    pub reason: Option<String>,
}

/// `POST /v1/prune`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "PruneRequest"))]
pub struct PruneRequest {
    /// How long a node must have been unreachable to be pruned. The minimum is 25 hours.
    pub silent_seconds: u64,
    /// Lists the nodes without removing them.
    pub dry_run: bool,
}

/// The nodes affected by a write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "NodesWritten"))]
pub struct NodesWriteResponse {
    /// The nodes, sorted by name.
    pub nodes: Vec<NodeName>,
    /// The revision at which the write is visible.
    pub revision: Revision,
}

/// An item of `GET /v1/scrape`: one Prometheus target, in the `http_sd_configs` format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ScrapeGroup"))]
pub struct ScrapeGroup {
    /// A single target, as `host:port`.
    pub targets: Vec<String>,
    /// `__metrics_path__`, plus either `node` and `zone`, or `server`.
    pub labels: BTreeMap<String, String>,
}
