//! The part of the catalog that an agent copies in order to serve Consul's HTTP API.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::Companion;
use crate::catalog::{ConsulService, InstanceSpec, KeyHash, Liveness, ServiceGlob};
pub use crate::consul::agentless::AgentlessChange;
use crate::consul::agentless::AgentlessNode;
use crate::feature::Feature;
use crate::intercept::Net;
use crate::name::{Datacenter, InstanceId, NodeName, ServerName, ServiceName, ZoneName};
use crate::policy::DiscoveredEndpoint;
use crate::revision::Revision;

/// What the services on a node may see of the catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CatalogSummary {
    /// The calling node.
    pub node: CatalogNode,
    /// What each service on the node may see.
    pub readers: BTreeMap<ServiceName, CatalogScope>,
    /// The revision of the last change to each service that any of them may see.
    pub services: BTreeMap<ServiceName, Revision>,
    /// The Raft address of the leader.
    pub leader: Option<String>,
    /// The Raft addresses of all servers.
    pub servers: Vec<String>,
    /// The SHA-256 of the active root certificate.
    pub active_root: Option<KeyHash>,
}

/// The services that a reader may see.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum CatalogScope {
    /// Every service.
    All,
    /// The reader and its upstreams.
    Only(BTreeSet<ServiceName>),
}

impl CatalogScope {
    /// Returns whether `service` is visible.
    pub fn contains(&self, service: &str) -> bool {
        match self {
            Self::All => true,
            Self::Only(services) => services.contains(service),
        }
    }
}

/// A node, as readers of the catalog see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CatalogNode {
    /// Its name.
    pub name: NodeName,
    /// The inbound mTLS port of its agent.
    pub address: SocketAddr,
    /// Its zone.
    pub zone: Option<ZoneName>,
    /// The state of its lease.
    pub liveness: Liveness,
    /// The reason, if it is drained.
    pub drained: Option<String>,
}

/// An instance that has a port. Extended responses also have those without one that Consul lists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CatalogInstance {
    /// Its node.
    pub node: CatalogNode,
    /// Its registration, without upstreams.
    pub spec: InstanceSpec,
}

/// Asks for the instances of services.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CatalogRequest {
    /// The services.
    pub services: BTreeSet<ServiceName>,
}

/// The instances of the first of the requested services. Ask again for the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CatalogPage {
    /// The instances, sorted by node and name. A service that the node may not see has none.
    pub services: BTreeMap<ServiceName, Vec<CatalogInstance>>,
}

/// The further fields of [`CatalogSummary`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct CatalogSummaryExtras {
    /// The services that the node may host, or null from a server that sends no further fields.
    pub node_policy: Option<Vec<ServiceGlob>>,
    /// The `[[consul.register]]` grants of the services that the node may host.
    pub registrars: BTreeMap<ServiceName, RegistrarScope>,
    /// The Raft address of each server.
    pub members: BTreeMap<ServerName, String>,
    /// The names of the peers.
    pub peers: Vec<Datacenter>,
    /// The peer of each visible import, and its name there.
    pub imports: BTreeMap<ServiceName, (Datacenter, ServiceName)>,
    /// The nodes without an agent, with the services that the node's readers may see.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub agentless: Vec<AgentlessNode>,
}

impl Companion for CatalogSummaryExtras {
    const FEATURE: Feature = Feature::ConsulRegistrations;
}

/// What a service may register besides its own instances.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RegistrarScope {
    /// The names that it may register.
    pub services: Vec<ServiceGlob>,
    /// The networks that its registrations may point to besides the host.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
    pub networks: Vec<Net>,
    /// Whether it may register node checks and set node maintenance.
    pub node: bool,
}

/// The further fields of [`CatalogPage`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct CatalogPageExtras {
    /// What only Consul's API shows of the page's instances, by node and instance.
    pub consul: BTreeMap<NodeName, BTreeMap<InstanceId, ConsulService>>,
    /// Those of the page's services that a registry source lists.
    pub external: BTreeMap<ServiceName, ExternalListing>,
}

impl Companion for CatalogPageExtras {
    const FEATURE: Feature = Feature::ConsulRegistrations;
}

/// An external service, as its registry lists it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ExternalListing {
    /// Its name in the registry.
    pub name: Option<String>,
    /// The tags that all of its endpoints have.
    pub tags: Vec<String>,
    /// Its endpoints.
    pub endpoints: Vec<DiscoveredEndpoint>,
}
