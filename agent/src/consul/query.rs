//! Evaluates the queries of `/v1/catalog` and `/v1/health` against the catalog. Pure.

mod agentless;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use mesh_core::api::{CatalogInstance, CatalogNode, CatalogScope};
use mesh_core::catalog::{ConsulService, InstanceSpec};
use mesh_core::name::ServiceName;
use serde::Serializer;
use serde_json::{Value, json};

use super::agentless::listing::services as agentless_services;
use super::catalog::{Catalog, ListedService, NO_ADDRESS};
use super::checks::{CheckView, PASSING, node_checks, service_checks};
use super::filter::{Filter, Shape};
use super::json;
use super::listed::Listed;
use super::request::{ConsulError, Params};

/// The shape of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Listing {
    Services,
    Nodes,
    Node,
    NodeServices,
    Instances { is_connect: bool },
    Health { is_connect: bool },
    ServiceChecks,
    NodeChecks,
    ChecksInState,
}

impl Listing {
    fn shape(self) -> Shape {
        match self {
            Self::Services | Self::Instances { .. } => Shape::CatalogEntry,
            Self::Nodes => Shape::Node,
            Self::Node | Self::NodeServices => Shape::Service,
            Self::Health { .. } => Shape::HealthEntry,
            Self::ServiceChecks | Self::NodeChecks | Self::ChecksInState => Shape::Check,
        }
    }

    fn has_health(self) -> bool {
        matches!(self.shape(), Shape::HealthEntry | Shape::Check)
    }
}

/// Everything in a request that affects the response body.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CatalogQuery {
    listing: Listing,
    /// The service, node or state in the path.
    name: String,
    /// The service that `name` is a spelling of.
    service: Option<ServiceName>,
    /// The peer that `?dc` or `?peer` names.
    peer: Option<String>,
    /// A valid filter expression, or empty.
    filter: String,
    tags: Vec<String>,
    node_meta: Vec<String>,
    only_passing: bool,
    /// Whether the client is on another machine, where the loopback addresses mean nothing.
    pub(super) is_remote: bool,
}

impl CatalogQuery {
    pub(super) fn new(
        listing: Listing, name: &str, (params, datacenter): (&Params, &str),
    ) -> Result<Self, ConsulError> {
        let has_tags = matches!(listing, Listing::Instances { .. } | Listing::Health { .. });
        let filter = params.get("filter").unwrap_or_default();
        Filter::parse(filter, listing.shape())?;
        Ok(Self {
            listing,
            is_remote: false,
            service: ConsulService::mesh_name(name),
            peer: params.peer(datacenter).map(str::to_owned),
            filter: filter.to_owned(),
            // Consul compares names and tags without regard to case.
            name: name.to_lowercase(),
            tags: params.all("tag").filter(|_| has_tags).map(str::to_lowercase).collect(),
            node_meta: params.all("node-meta").map(str::to_owned).collect(),
            only_passing: params.flag("passing")?,
        })
    }

    /// Returns the approximate size of the query in memory, in bytes.
    pub(super) fn size(&self) -> usize {
        let texts = self.tags.iter().chain(&self.node_meta).chain([&self.name, &self.filter]);
        size_of::<Self>() + texts.map(|text| size_of::<String>() + text.len()).sum::<usize>()
    }

    /// Returns the mesh's name of the service, if the query is for one.
    fn service(&self) -> Option<&str> {
        use Listing::{Health, Instances, ServiceChecks};
        matches!(self.listing, Instances { .. } | Health { .. } | ServiceChecks)
            .then(|| self.service.as_ref().map_or("", ServiceName::as_str))
    }

    fn matches_node(&self, node: &CatalogNode) -> bool {
        self.selects_node(node.name.as_str(), |key| json::node_meta(node).get(key).copied())
    }

    fn selects_node<'a>(&self, name: &str, meta: impl Fn(&str) -> Option<&'a str>) -> bool {
        let is_by_name =
            matches!(self.listing, Listing::Node | Listing::NodeServices | Listing::NodeChecks);
        let has_meta = |pair: &String| {
            let (key, value) = pair.split_once(':').unwrap_or((pair, ""));
            meta(key) == Some(value)
        };
        (!is_by_name || name == self.name) && self.node_meta.iter().all(has_meta)
    }

    fn matches(&self, ListedInstance { node, listed, .. }: &ListedInstance<'_>) -> bool {
        self.matches_node(node) && self.has_tags(&listed.tags())
    }

    fn has_tags(&self, tags: &[String]) -> bool {
        let has_tag = |wanted: &String| tags.iter().any(|tag| tag.to_lowercase() == *wanted);
        self.tags.iter().all(has_tag)
    }
}

/// A query over the part of the catalog that one client may see.
pub(super) struct ScopedQuery<'a> {
    pub(super) query: &'a CatalogQuery,
    pub(super) catalog: &'a Catalog,
    pub(super) caller: &'a ServiceName,
    pub(super) scope: &'a CatalogScope,
    pub(super) datacenter: &'a str,
    pub(super) instance_port: u16,
}

#[derive(Clone, Copy)]
struct ListedInstance<'a> {
    /// The index of its service.
    index: u64,
    loopback: Ipv4Addr,
    node: &'a CatalogNode,
    listed: Listed<'a>,
}

impl ScopedQuery<'_> {
    /// Returns an index that increases whenever the response changes.
    pub(super) fn index(&self) -> u64 {
        let Catalog { access_index, removal_index, .. } = *self.catalog;
        match (self.query.service(), self.services().iter().map(|(_, it)| self.index_of(it)).max())
        {
            (Some(_), Some(index)) => index.max(access_index),
            (_, index) => index.unwrap_or(0).max(access_index).max(removal_index),
        }
    }

    /// Returns whether the scope may hide results.
    pub(super) fn is_filtered(&self) -> bool {
        match self.query.service() {
            Some(name) if self.query.peer.is_none() => !self.scope.contains(name),
            Some(_) if !self.services().is_empty() => false,
            Some(_) | None => *self.scope != CatalogScope::All,
        }
    }

    pub(super) fn render(&self) -> serde_json::Result<Vec<u8>> {
        let (index, listing) = (self.index(), self.query.listing);
        let filter = Filter::parse(&self.query.filter, listing.shape());
        let filter = filter.map_err(serde::ser::Error::custom)?;
        let is_kept = |value: &Value| filter.matches(value);
        // Not `index`, so that the list stays the same while only instances change.
        let nodes = std::iter::once_with(|| self.nodes())
            .flatten()
            .map(|(node, _)| self.node(node, self.catalog.access_index));
        let agentless = self.agentless_nodes();
        let more = agentless.iter().flat_map(|node| self.agentless_items(node));
        match listing {
            Listing::Services => {
                let more = Vec::from_iter(more.filter(is_kept));
                let mut tags = self.tags_by_service(&filter);
                for entry in &more {
                    let own: Vec<String> = serde_json::from_value(entry["ServiceTags"].clone())?;
                    tags.entry(entry["ServiceName"].as_str().unwrap_or_default())
                        .or_default()
                        .extend(own);
                }
                serde_json::to_vec(&tags)
            }
            Listing::Nodes => array(nodes.chain(more).filter(is_kept)),
            Listing::Node | Listing::NodeServices => {
                let all = self.instances().map(|one| (one.listed.id(), self.service(one, false)));
                let all = all.chain(agentless.iter().flat_map(agentless_services));
                let services: BTreeMap<_, _> = all.filter(|(_, it)| is_kept(it)).collect();
                let node = nodes.chain(more).next();
                serde_json::to_vec(&if listing == Listing::Node {
                    node.map(|node| json!({ "Node": node, "Services": services }))
                } else {
                    let list = node.as_ref().map(|_| Vec::from_iter(services.into_values()));
                    Some(json!({ "Node": node, "Services": list }))
                })
            }
            Listing::Instances { is_connect } => {
                let all = self.reachable(is_connect).map(|one| self.catalog_entry(one, is_connect));
                array(all.chain(more).filter(is_kept))
            }
            Listing::Health { is_connect } => {
                let all = self.reachable(is_connect);
                array(
                    all.filter_map(|one| self.health_entry(one, is_connect))
                        .chain(more)
                        .filter(is_kept),
                )
            }
            Listing::ServiceChecks => {
                array(self.instances().flat_map(instance_checks).chain(more).filter(is_kept))
            }
            Listing::NodeChecks => array(self.all_checks(index).chain(more).filter(is_kept)),
            Listing::ChecksInState => {
                let state = self.query.name.as_str();
                let is_in_state = |check: &Value| state == "any" || check["Status"] == state;
                array(self.all_checks(index).chain(more).filter(is_in_state).filter(is_kept))
            }
        }
    }

    fn index_of(&self, service: &ListedService) -> u64 {
        if self.query.listing.has_health() { service.index } else { service.registration_index }
    }

    /// Returns the services of the datacenter that is asked for, each with its name there. An import also
    /// answers to its own name, but lists leave it out, because its nodes are another datacenter's.
    fn services(&self) -> Vec<(&str, &ListedService)> {
        let Catalog { services: all, extras, .. } = self.catalog;
        let named: BTreeMap<&str, &ServiceName> =
            match (self.query.peer.as_deref(), self.query.service()) {
                (None, Some(name)) => all
                    .get_key_value(name)
                    .map(|(name, _)| (name.as_str(), name))
                    .into_iter()
                    .collect(),
                (None, None) => all
                    .keys()
                    .filter(|name| !extras.imports.contains_key(*name))
                    .map(|name| (name.as_str(), name))
                    .collect(),
                (Some(peer), wanted) => {
                    let of_peer = extras.imports.iter().filter(|(local, (of, name))| {
                        of.as_str() == peer
                            && wanted.is_none_or(|wanted| wanted == name.as_str())
                            && self.scope.contains(local.as_str())
                    });
                    of_peer.map(|(local, (_, name))| (name.as_str(), local)).collect()
                }
            };
        let visible = named.into_iter().filter(|(_, local)| self.scope.contains(local.as_str()));
        visible.filter_map(|(name, local)| Some((name, &**all.get(local)?))).collect()
    }

    /// Returns the peer whose instances the response lists.
    fn peer(&self) -> Option<&str> {
        let imported = || Some(self.catalog.extras.imports.get(self.query.service()?)?.0.as_str());
        self.query.peer.as_deref().or_else(imported)
    }

    fn node(&self, node: &CatalogNode, index: u64) -> Value {
        json::node(node, self.peer().unwrap_or(self.datacenter), index)
    }

    fn instances(&self) -> impl Iterator<Item = ListedInstance<'_>> {
        // Another spelling could mean another service, unless this one has had it.
        let is_named = |(_, of): &(&str, &ListedService)| {
            let wanted = &self.query.name;
            self.query.service().is_none_or(|name| name == wanted)
                || of.aliases.iter().any(|alias| alias.eq_ignore_ascii_case(wanted))
        };
        let all = self.services().into_iter().filter(is_named).flat_map(|(name, of)| {
            let (index, remote_name) = (self.index_of(of), self.query.peer.as_ref().map(|_| name));
            of.instances.iter().map(move |(loopback, one @ CatalogInstance { node, .. })| {
                let listed = of.listed(one);
                let listed = Listed { alias: remote_name.or(listed.alias), ..listed };
                ListedInstance { index, loopback: *loopback, node, listed }
            })
        });
        all.filter(|one| self.query.matches(one))
    }

    /// Returns the instances, and for Connect only local ones that have an agent in front of a port.
    fn reachable(&self, is_connect: bool) -> impl Iterator<Item = ListedInstance<'_>> {
        let is_local = self.peer().is_none();
        self.instances().filter(move |one| !is_connect || is_local && one.loopback != NO_ADDRESS)
    }

    /// Returns this node and those of the visible instances, each with one of those.
    fn nodes(&self) -> impl Iterator<Item = (&CatalogNode, Option<&InstanceSpec>)> {
        let own = Some(&self.catalog.summary.node)
            .filter(|node| self.query.peer.is_none() && self.query.matches_node(node));
        let others = self.instances().map(|one| (one.node, Some(one.listed.spec)));
        let all = own.map(|node| (node, None)).into_iter().chain(others);
        all.map(|one| (&one.0.name, one)).collect::<BTreeMap<_, _>>().into_values()
    }

    fn tags_by_service(&self, filter: &Filter) -> BTreeMap<&str, BTreeSet<String>> {
        let mut tags = BTreeMap::<_, BTreeSet<_>>::new();
        for one in self.instances() {
            if self.query.filter.is_empty() || filter.matches(&self.catalog_entry(one, false)) {
                let name = one.listed.alias.unwrap_or(one.listed.spec.service.as_str());
                tags.entry(name).or_default().extend(one.listed.tags());
            }
        }
        tags
    }

    fn service(&self, one: ListedInstance<'_>, is_connect: bool) -> Value {
        let ListedInstance { index, loopback, node, listed } = one;
        let (host, port) = if is_connect {
            (node.address.ip().to_string(), node.address.port())
        } else if loopback == NO_ADDRESS || self.query.is_remote {
            (listed.consul.and_then(|it| it.address.clone()).unwrap_or_default(), listed.spec.port)
        } else {
            (loopback.to_string(), self.instance_port)
        };
        json::service(listed, (&host, port), is_connect, index)
    }

    fn catalog_entry(&self, one: ListedInstance<'_>, is_connect: bool) -> Value {
        let node = self.node(one.node, one.index);
        json::catalog_entry(node, self.service(one, is_connect))
    }

    fn health_entry(&self, one: ListedInstance<'_>, is_connect: bool) -> Option<Value> {
        let of_node = checks_of_node((one.node, Some(one.listed.spec)), one.index);
        let checks: Vec<_> = of_node.chain(instance_checks(one)).collect();
        if self.query.only_passing && checks.iter().any(|check| check["Status"] != PASSING) {
            return None;
        }
        Some(Value::from_iter([
            ("Node", self.node(one.node, one.index)),
            ("Service", self.service(one, is_connect)),
            ("Checks", checks.into()),
        ]))
    }

    fn all_checks(&self, index: u64) -> impl Iterator<Item = Value> {
        let of_nodes = self.nodes().flat_map(move |node| checks_of_node(node, index));
        of_nodes.chain(self.instances().flat_map(instance_checks))
    }
}

fn checks_of_node<'a>(
    (node, spec): (&'a CatalogNode, Option<&'a InstanceSpec>), index: u64,
) -> impl Iterator<Item = Value> + 'a {
    let all = node_checks(node, spec).into_iter();
    all.map(move |check| json::check(&check, &node.name, None, index))
}

fn instance_checks(ListedInstance { index, node, listed, .. }: ListedInstance<'_>) -> Vec<Value> {
    let render = |check: &CheckView<'_>| json::check(check, &node.name, Some(listed), index);
    service_checks(listed).iter().map(render).collect()
}

/// Serializes one item at a time, because a `Value` is many times larger than its text.
fn array(items: impl Iterator<Item = Value>) -> serde_json::Result<Vec<u8>> {
    let mut body = Vec::new();
    serde_json::Serializer::new(&mut body).collect_seq(items)?;
    body.shrink_to_fit();
    Ok(body)
}
