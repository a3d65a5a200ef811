//! The nodes that `catalog/register` lists: databases and appliances without an agent.
//!
//! Only Consul's API and names show them, at their own addresses. They get no traffic of the mesh.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::catalog::ConsulService;
use crate::name::ServiceName;

/// A node without an agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AgentlessNode {
    /// Its name. Case does not matter.
    pub name: String,
    /// An IP address or a host name.
    pub address: String,
    /// Its metadata.
    pub meta: BTreeMap<String, String>,
    /// Its services, by ID.
    pub services: BTreeMap<String, AgentlessService>,
    /// Its checks, by ID.
    pub checks: BTreeMap<String, AgentlessCheck>,
    /// The service that changed it last.
    pub registrar: Option<ServiceName>,
}

/// A service of a node without an agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AgentlessService {
    /// Its name, as it was registered.
    pub name: String,
    /// Its address. Empty means the node's.
    pub address: String,
    /// Its port, or 0.
    pub port: u16,
    /// Its tags.
    pub tags: Vec<String>,
    /// Its metadata.
    pub meta: BTreeMap<String, String>,
    /// Its weights while its checks pass, and while one warns.
    pub weights: (u32, u32),
}

/// A check whose status only its registrar changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AgentlessCheck {
    /// Its name.
    pub name: String,
    /// The service that it belongs to. Empty means the whole node.
    pub service_id: String,
    /// `passing`, `warning` or `critical`.
    pub status: String,
    /// Its notes.
    pub notes: String,
    /// Its output.
    pub output: String,
}

/// A call of `catalog/register` or `catalog/deregister`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AgentlessChange {
    /// The node, with the services and checks to add or replace. Its registrar is the caller.
    pub node: AgentlessNode,
    /// Whether an existing node keeps its address and metadata.
    pub keeps_node: bool,
    /// Whether the services and checks of `node` are removed instead, or without any the node.
    pub is_removal: bool,
}

impl AgentlessService {
    /// Returns its name in the mesh, by which it is granted and seen.
    pub fn mesh_name(&self) -> Option<ServiceName> {
        ConsulService::mesh_name(&self.name)
    }
}

impl AgentlessNode {
    /// Returns the checks that decide about the service `id`: the node's and its own.
    pub fn checks_for(&self, id: &str) -> impl Iterator<Item = (&String, &AgentlessCheck)> {
        self.checks.iter().filter(move |(_, check)| ["", id].contains(&check.service_id.as_str()))
    }

    /// Returns the part that belongs to the visible services, if there is any.
    pub fn restricted(&self, is_visible: impl Fn(&ServiceName) -> bool) -> Option<Self> {
        let is_kept =
            |service: &AgentlessService| service.mesh_name().is_some_and(|name| is_visible(&name));
        let mut node = self.services.values().any(is_kept).then(|| self.clone())?;
        node.services.retain(|_, service| is_kept(service));
        node.checks.retain(|_, check| {
            check.service_id.is_empty() || node.services.contains_key(&check.service_id)
        });
        Some(node)
    }

    /// Returns the instances of `service` that DNS lists, each with an address.
    pub(crate) fn healthy(&self, service: &ServiceName) -> Vec<AgentlessService> {
        let listed = self.services.iter().filter(|(id, own)| {
            own.mesh_name().as_ref() == Some(service)
                && self.checks_for(id).all(|(_, check)| check.status != "critical")
        });
        Vec::from_iter(listed.map(|(_, own)| AgentlessService {
            address: if own.address.is_empty() { &self.address } else { &own.address }.clone(),
            meta: BTreeMap::new(),
            ..own.clone()
        }))
    }

    /// Returns about how many bytes it takes in a message.
    pub(crate) fn bytes(&self) -> usize {
        const FIELD_BYTES: usize = 16;
        let pairs = self.services.values().flat_map(|service| &service.meta).chain(&self.meta);
        let of_services = (self.services.iter())
            .flat_map(|(id, own)| [id, &own.name, &own.address].into_iter().chain(&own.tags));
        let of_checks = self.checks.iter().flat_map(|(id, check)| {
            [id, &check.name, &check.service_id, &check.status, &check.notes, &check.output]
        });
        let texts = pairs.flat_map(|(key, value)| [key, value]).chain(of_services).chain(of_checks);
        texts.chain([&self.name, &self.address]).map(|text| FIELD_BYTES + text.len()).sum()
    }
}

impl AgentlessChange {
    /// Returns what the change makes of `old`.
    pub(crate) fn applied_to(&self, old: Option<&AgentlessNode>) -> Option<AgentlessNode> {
        let given = self.node.clone();
        if self.is_removal {
            let is_partial = !(given.services.is_empty() && given.checks.is_empty());
            let mut node = old.filter(|_| is_partial)?.clone();
            node.services.retain(|id, _| !given.services.contains_key(id));
            node.checks.retain(|id, check| {
                !given.checks.contains_key(id) && !given.services.contains_key(&check.service_id)
            });
            return Some(node);
        }
        let Some(mut node) = old.cloned() else { return Some(given) };
        if !self.keeps_node {
            node.address = given.address;
            node.meta = given.meta;
        }
        node.services.extend(given.services);
        node.checks.extend(given.checks);
        Some(AgentlessNode { registrar: given.registrar, ..node })
    }
}
