//! The part of a query's result that comes from nodes without an agent, and from the servers. Pure.

use mesh_core::api::CatalogScope;
use mesh_core::consul::agentless::{AgentlessNode, AgentlessService};
use serde_json::{Value, json};

use super::{Listing, ScopedQuery};
use crate::consul::agentless::listing;
use crate::consul::checks::PASSING;
use crate::consul::json;

const SERVERS: &str = "consul";

impl ScopedQuery<'_> {
    /// Returns the nodes that the client asks for and may see, with only such services.
    pub(super) fn agentless_nodes(&self) -> Vec<AgentlessNode> {
        let query = self.query;
        let is_connect = matches!(
            query.listing,
            Listing::Instances { is_connect: true } | Listing::Health { is_connect: true }
        );
        if is_connect || query.peer.is_some() {
            return Vec::new();
        }
        let visible = self.catalog.extras.agentless.iter().filter_map(|node| {
            match node.registrar.as_ref() == Some(self.caller) || *self.scope == CatalogScope::All {
                true => Some(node.clone()),
                false => node.restricted(|service| self.scope.contains(service.as_str())),
            }
        });
        let mut nodes = Vec::from_iter(visible.chain(self.servers()));
        nodes.retain_mut(|node| {
            node.services.retain(|_, service| {
                (query.service().is_none() || service.name.to_lowercase() == query.name)
                    && query.has_tags(&service.tags)
            });
            query.selects_node(&node.name.to_lowercase(), |key| {
                node.meta.get(key).map(String::as_str)
            })
        });
        nodes
    }

    /// Lists the servers as the service `consul`, to a client that asks for it by name.
    fn servers(&self) -> impl Iterator<Item = AgentlessNode> {
        let members = self.catalog.extras.members.iter();
        members.filter(|_| self.query.service() == Some(SERVERS)).filter_map(|(name, address)| {
            let (host, port) = address.rsplit_once(':')?;
            let mut service = AgentlessService::default();
            service.name = SERVERS.to_owned();
            service.port = port.parse().ok()?;
            service.weights = (1, 1);
            let mut node = AgentlessNode::default();
            node.name = name.to_string();
            node.address = host.trim_matches(['[', ']']).to_owned();
            node.services.insert(SERVERS.to_owned(), service);
            Some(node)
        })
    }

    /// Returns what `node` adds to the query's list, before its filter.
    pub(super) fn agentless_items(&self, node: &AgentlessNode) -> Vec<Value> {
        let described = || listing::node(node, self.datacenter);
        let render = |(id, check): (&String, _)| listing::check(node, id, check);
        match self.query.listing {
            Listing::Nodes | Listing::Node | Listing::NodeServices => vec![described()],
            Listing::Services | Listing::Instances { .. } => listing::services(node)
                .map(|(_, service)| json::catalog_entry(described(), service))
                .collect(),
            Listing::Health { .. } => {
                Vec::from_iter(listing::services(node).filter_map(|(id, service)| {
                    let checks = Vec::from_iter(
                        node.checks_for(&id).map(|(id, check)| listing::check(node, id, check)),
                    );
                    (!self.query.only_passing
                        || checks.iter().all(|check| check["Status"] == PASSING))
                    .then(|| json!({ "Node": described(), "Service": service, "Checks": checks }))
                }))
            }
            Listing::ServiceChecks => {
                let checks = node.checks.iter();
                checks
                    .filter(|(_, check)| node.services.contains_key(&check.service_id))
                    .map(render)
                    .collect()
            }
            Listing::NodeChecks | Listing::ChecksInState => {
                node.checks.iter().map(render).collect()
            }
        }
    }
}
