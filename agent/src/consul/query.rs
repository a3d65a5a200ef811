//! Evaluates the queries of `/v1/catalog` and `/v1/health` against the catalog. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};

use mesh_core::api::{CatalogInstance, CatalogNode, CatalogScope};
use serde::Serializer;
use serde_json::{Value, json};

use super::catalog::{Catalog, ListedService};
use super::checks::{CheckView, PASSING, node_checks, service_checks, service_id};
use super::json;
use super::request::{ConsulError, Params};

/// The shape of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Listing {
    Services,
    Nodes,
    Node,
    Instances { is_connect: bool },
    Health { is_connect: bool },
    ServiceChecks,
    NodeChecks,
    ChecksInState,
}

/// Everything in a request that affects the response body.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CatalogQuery {
    listing: Listing,
    /// The service, node or state in the path.
    name: String,
    tags: Vec<String>,
    node_meta: Vec<String>,
    only_passing: bool,
}

impl CatalogQuery {
    pub(super) fn new(listing: Listing, name: &str, params: &Params) -> Result<Self, ConsulError> {
        let has_tags = matches!(listing, Listing::Instances { .. } | Listing::Health { .. });
        Ok(Self {
            listing,
            // Consul compares names and tags without regard to case.
            name: name.to_lowercase(),
            tags: params.all("tag").filter(|_| has_tags).map(str::to_lowercase).collect(),
            node_meta: params.all("node-meta").map(str::to_owned).collect(),
            only_passing: params.flag("passing")?,
        })
    }

    /// Returns the approximate size of the query in memory, in bytes.
    pub(super) fn size(&self) -> usize {
        let texts = self.tags.iter().chain(&self.node_meta).chain([&self.name]);
        size_of::<Self>() + texts.map(|text| size_of::<String>() + text.len()).sum::<usize>()
    }

    fn service(&self) -> Option<&str> {
        use Listing::{Health, Instances, ServiceChecks};
        matches!(self.listing, Instances { .. } | Health { .. } | ServiceChecks)
            .then_some(&self.name)
    }

    fn matches_node(&self, node: &CatalogNode) -> bool {
        let is_by_name = matches!(self.listing, Listing::Node | Listing::NodeChecks);
        let has_meta = |pair: &String| {
            let (key, value) = pair.split_once(':').unwrap_or((pair, ""));
            json::node_meta(node).get(key) == Some(&value)
        };
        (!is_by_name || node.name.as_str() == self.name) && self.node_meta.iter().all(has_meta)
    }

    fn matches(&self, CatalogInstance { node, spec }: &CatalogInstance) -> bool {
        let tags = spec.tags();
        let has_tag = |wanted: &String| tags.iter().any(|tag| tag.to_lowercase() == *wanted);
        self.matches_node(node) && self.tags.iter().all(has_tag)
    }
}

/// A query over the part of the catalog that one client may see.
pub(super) struct ScopedQuery<'a> {
    pub(super) query: &'a CatalogQuery,
    pub(super) catalog: &'a Catalog,
    pub(super) scope: &'a CatalogScope,
    pub(super) datacenter: &'a str,
    pub(super) instance_port: u16,
}

/// An instance with the index of its service and its loopback address.
type ListedInstance<'a> = (u64, Ipv4Addr, &'a CatalogInstance);

impl ScopedQuery<'_> {
    /// Returns an index that increases whenever the response changes.
    pub(super) fn index(&self) -> u64 {
        let Catalog { access_index, removal_index, .. } = *self.catalog;
        match (self.query.service(), self.services().iter().map(|service| service.index).max()) {
            (Some(_), Some(index)) => index.max(access_index),
            (_, index) => index.unwrap_or(0).max(access_index).max(removal_index),
        }
    }

    /// Returns whether the scope may hide results.
    pub(super) fn is_filtered(&self) -> bool {
        self.query
            .service()
            .map_or(*self.scope != CatalogScope::All, |name| !self.scope.contains(name))
    }

    pub(super) fn render(&self) -> serde_json::Result<Vec<u8>> {
        let index = self.index();
        let mut nodes = std::iter::once_with(|| self.nodes())
            .flatten()
            .map(|node| json::node(node, self.datacenter, index));
        match self.query.listing {
            Listing::Services => serde_json::to_vec(&self.tags_by_service()),
            Listing::Nodes => array(nodes),
            Listing::Node => {
                let entry =
                    |one: ListedInstance<'_>| (service_id(&one.2.spec), self.service(one, false));
                let services: BTreeMap<_, _> = self.instances().map(entry).collect();
                serde_json::to_vec(
                    &nodes.next().map(|node| json!({ "Node": node, "Services": services })),
                )
            }
            Listing::Instances { is_connect } => array(self.instances().map(|one| {
                let node = json::node(&one.2.node, self.datacenter, one.0);
                json::catalog_entry(node, self.service(one, is_connect))
            })),
            Listing::Health { is_connect } => {
                array(self.instances().filter_map(|one| self.health_entry(one, is_connect)))
            }
            Listing::ServiceChecks => array(self.instances().flat_map(instance_checks)),
            Listing::NodeChecks => array(self.all_checks(index)),
            Listing::ChecksInState => {
                let state = self.query.name.as_str();
                array(
                    self.all_checks(index)
                        .filter(|check| state == "any" || check["Status"] == state),
                )
            }
        }
    }

    fn services(&self) -> Vec<&ListedService> {
        let all = &self.catalog.services;
        let named: &mut dyn Iterator<Item = _> = match self.query.service() {
            Some(name) => &mut all.get_key_value(name).into_iter(),
            None => &mut all.iter(),
        };
        named
            .filter(|(name, _)| self.scope.contains(name.as_str()))
            .map(|(_, one)| &**one)
            .collect()
    }

    fn instances(&self) -> impl Iterator<Item = ListedInstance<'_>> {
        self.services()
            .into_iter()
            .flat_map(|of| of.instances.iter().map(|(address, one)| (of.index, *address, one)))
            .filter(|(_, _, instance)| self.query.matches(instance))
    }

    /// Returns this node and those of the visible instances.
    fn nodes(&self) -> impl Iterator<Item = &CatalogNode> {
        let own = Some(&self.catalog.summary.node).filter(|node| self.query.matches_node(node));
        let all = self.instances().map(|(_, _, instance)| &instance.node).chain(own);
        all.map(|node| (&node.name, node)).collect::<BTreeMap<_, _>>().into_values()
    }

    fn tags_by_service(&self) -> BTreeMap<&str, BTreeSet<String>> {
        let mut tags = BTreeMap::<_, BTreeSet<_>>::new();
        for (_, _, CatalogInstance { spec, .. }) in self.instances() {
            tags.entry(spec.service.as_str()).or_default().extend(spec.tags());
        }
        tags
    }

    fn service(&self, (index, ip, instance): ListedInstance<'_>, is_connect: bool) -> Value {
        let loopback = SocketAddr::from((ip, self.instance_port));
        let address = if is_connect { instance.node.address } else { loopback };
        json::service(&instance.spec, address, is_connect, index)
    }

    fn health_entry(&self, listed: ListedInstance<'_>, is_connect: bool) -> Option<Value> {
        let (index, _, CatalogInstance { node, .. }) = listed;
        let checks: Vec<_> = checks_of_node(node, index).chain(instance_checks(listed)).collect();
        if self.query.only_passing && checks.iter().any(|check| check["Status"] != PASSING) {
            return None;
        }
        Some(Value::from_iter([
            ("Node", json::node(node, self.datacenter, index)),
            ("Service", self.service(listed, is_connect)),
            ("Checks", checks.into()),
        ]))
    }

    fn all_checks(&self, index: u64) -> impl Iterator<Item = Value> {
        let of_nodes = self.nodes().flat_map(move |node| checks_of_node(node, index));
        of_nodes.chain(self.instances().flat_map(instance_checks))
    }
}

fn checks_of_node(node: &CatalogNode, index: u64) -> impl Iterator<Item = Value> {
    node_checks(node).into_iter().map(move |check| json::check(&check, &node.name, None, index))
}

fn instance_checks((index, _, CatalogInstance { node, spec }): ListedInstance<'_>) -> Vec<Value> {
    let render = |check: &CheckView<'_>| json::check(check, &node.name, Some(spec), index);
    service_checks(spec).iter().map(render).collect()
}

/// Serializes one item at a time, because a `Value` is many times larger than its text.
fn array(items: impl Iterator<Item = Value>) -> serde_json::Result<Vec<u8>> {
    let mut body = Vec::new();
    serde_json::Serializer::new(&mut body).collect_seq(items)?;
    body.shrink_to_fit();
    Ok(body)
}
