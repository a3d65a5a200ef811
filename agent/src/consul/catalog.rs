//! The agent's copy of the catalog, and the indexes of blocking queries. Pure.
//!
//! State kind: derived. An index follows the servers' revision, but never decreases, and that of a
//! service changes only when its instances do.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use mesh_core::api::{
    CatalogInstance, CatalogNode, CatalogPage, CatalogPageExtras, CatalogSummary,
    CatalogSummaryExtras, ExternalListing,
};
use mesh_core::catalog::{ConsulService, Health, InstanceSpec, Liveness};
use mesh_core::consul::labels;
use mesh_core::hash::fnv1a;
use mesh_core::name::{InstanceId, NodeName, ServiceName};
use mesh_core::policy::DiscoveredEndpoint;
use mesh_core::revision::Revision;
use mesh_core::time::UnixMillis;
use mesh_proxy::listener::instance_address::InstanceTarget;
use serde::{Deserialize, Serialize};

use super::addresses::AddressTable;
use super::checks::is_own_check;
use super::listed::Listed;
use crate::health::WARNING_MARK;

/// Stands for the loopback address of an instance that has none, and is listed at its own.
pub(super) const NO_ADDRESS: Ipv4Addr = Ipv4Addr::UNSPECIFIED;

/// Everything that any service on this host may see.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Catalog {
    pub(super) revision: Revision,
    pub(super) summary: CatalogSummary,
    #[serde(default)]
    pub(super) extras: CatalogSummaryExtras,
    pub(super) services: BTreeMap<ServiceName, Arc<ListedService>>,
    /// The highest index so far.
    index: u64,
    /// The index of the last change to this node, or to what its services may see.
    pub(super) access_index: u64,
    /// The index at which a service was last removed.
    pub(super) removal_index: u64,
    /// Since when requests to the servers have failed, if the last one has.
    #[serde(skip)]
    pub(super) stale_since: Option<UnixMillis>,
    /// Stored in a file of its own.
    #[serde(skip)]
    pub(super) addresses: Arc<AddressTable>,
}

/// A service with at least one instance.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ListedService {
    /// The index of the last change, not counting one that only changed a check's output.
    pub(super) index: u64,
    /// The same without changes of health.
    #[serde(default)]
    pub(super) registration_index: u64,
    pub(super) instances: Vec<(Ipv4Addr, CatalogInstance)>,
    #[serde(default)]
    consul: BTreeMap<(NodeName, InstanceId), ConsulService>,
    /// The names that the service had in Consul.
    #[serde(default)]
    pub(super) aliases: BTreeSet<String>,
    #[serde(default)]
    is_scaled: bool,
}

/// What the servers have sent since a copy was last updated.
pub(super) struct CatalogUpdate {
    pub(super) revision: Revision,
    pub(super) summary: CatalogSummary,
    pub(super) extras: CatalogSummaryExtras,
    /// The instances of the outdated services.
    pub(super) changed: CatalogPage,
    pub(super) details: CatalogPageExtras,
}

impl Catalog {
    /// Returns the instance that has the loopback address `address`.
    pub(crate) fn target(&self, address: Ipv4Addr) -> Option<Arc<InstanceTarget>> {
        self.addresses.target(address)
    }

    /// Returns the services of `update` that have changed since `held`. All have, if that came from
    /// an earlier release.
    pub(super) fn outdated(held: Option<&Self>, update: &CatalogUpdate) -> BTreeSet<ServiceName> {
        let is_extended = |extras: &CatalogSummaryExtras| extras.node_policy.is_some();
        let held = held.filter(|held| is_extended(&held.extras) == is_extended(&update.extras));
        let changed = update.summary.services.iter().filter(|(name, revision)| {
            held.and_then(|held| held.summary.services.get(*name)) != Some(*revision)
        });
        changed.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the successor of `held`. An instance that needs an address and has none is left out,
    /// and its service stays outdated.
    pub(super) fn updated(
        held: Option<&Self>, update: CatalogUpdate, addresses: &Arc<AddressTable>,
    ) -> Self {
        let CatalogUpdate { revision, mut summary, extras, changed, mut details } = update;
        let index = revision.index.max(held.map_or(0, |held| held.index) + 1);
        let mut services = held.map(|held| held.services.clone()).unwrap_or_default();
        services.retain(|name, _| summary.services.contains_key(name));
        let assigned = addresses.by_target(|service| changed.services.contains_key(service));
        for (name, found) in changed.services {
            let (mut new, count) = (ListedService::default(), found.len());
            for one in found {
                let needs_address = !one.spec.is_client_only();
                let address = needs_address.then(|| assigned.get(&target_of(&one)).copied());
                let Some(address) = address.unwrap_or(Some(NO_ADDRESS)) else { continue };
                let of_node = details.consul.get_mut(&one.node.name);
                let consul = of_node.and_then(|all| all.remove(&one.spec.id));
                new.push(address, one, consul);
            }
            if new.instances.len() < count {
                summary.services.insert(name.clone(), Revision::ZERO);
            }
            details.external.get(&name).into_iter().for_each(|it| new.push_external(&name, it));
            new.set_indexes(services.remove(&name).as_deref(), index);
            services.extend((!new.instances.is_empty()).then(|| (name, Arc::new(new))));
        }
        let same_access = held.filter(|held| {
            held.summary.readers == summary.readers
                && held.summary.node == summary.node
                && held.extras.imports == extras.imports
                && held.extras.agentless == extras.agentless
                && held.extras.members == extras.members
        });
        let none_removed =
            held.filter(|held| held.services.keys().all(|name| services.contains_key(name)));
        Self {
            revision,
            summary,
            extras,
            services,
            index,
            access_index: same_access.map_or(index, |held| held.access_index),
            removal_index: none_removed.map_or(index, |held| held.removal_index),
            stale_since: None,
            addresses: Arc::clone(addresses),
        }
    }
}

impl ListedService {
    pub(super) fn listed<'a>(
        &'a self, CatalogInstance { node, spec }: &'a CatalogInstance,
    ) -> Listed<'a> {
        let consul = self.consul.get(&(node.name.clone(), spec.id.clone()));
        let alias = self.aliases.first().map(String::as_str);
        Listed { spec, consul, alias, is_scaled: self.is_scaled }
    }

    fn push(
        &mut self, address: Ipv4Addr, instance: CatalogInstance, consul: Option<ConsulService>,
    ) {
        if let Some(consul) = consul {
            self.aliases.extend(consul.alias_of(&instance.spec.service).map(str::to_owned));
            self.is_scaled |= consul.weights.is_some();
            self.consul.insert((instance.node.name.clone(), instance.spec.id.clone()), consul);
        }
        self.instances.push((address, instance));
    }

    /// Adds the endpoints that a registry source lists, each on a node of its own.
    fn push_external(&mut self, service: &ServiceName, listing: &ExternalListing) {
        let has_primary = listing.endpoints.iter().any(|one| !one.backup);
        for endpoint in listing.endpoints.iter().filter(|one| one.backup != has_primary) {
            let Some(mut instance) = external_instance(service, endpoint) else { continue };
            labels::put(&mut instance.spec.meta, labels::TAGS, &listing.tags);
            let mut consul = ConsulService::default();
            consul.id = Some(endpoint.host.to_string());
            consul.name = listing.name.clone().filter(|name| name != service.as_str());
            consul.address = Some(endpoint.host.name().to_owned());
            self.push(NO_ADDRESS, instance, Some(consul));
        }
    }

    fn set_indexes(&mut self, old: Option<&Self>, index: u64) {
        let is_same = |old: &&Self, part: fn(&CatalogInstance) -> CatalogInstance| {
            let [old_parts, parts] =
                [*old, self].map(|of| of.instances.iter().map(move |(ip, one)| (*ip, part(one))));
            old.consul == self.consul && old_parts.eq(parts)
        };
        let same_health = old.filter(|old| is_same(old, without_outputs));
        let same_registration = old.filter(|old| is_same(old, without_health));
        (self.index, self.registration_index) = (
            same_health.map_or(index, |old| old.index),
            same_registration.map_or(index, |old| old.registration_index),
        );
    }
}

pub(super) fn target_of(CatalogInstance { node, spec }: &CatalogInstance) -> InstanceTarget {
    InstanceTarget {
        service: spec.service.clone(),
        node: node.name.clone(),
        instance: spec.id.clone(),
    }
}

fn without_outputs(instance: &CatalogInstance) -> CatalogInstance {
    let mut instance = instance.clone();
    for (_, check) in instance.spec.checks.iter_mut().filter(|(name, _)| is_own_check(name)) {
        check.output.truncate(if check.output.starts_with(WARNING_MARK) { 1 } else { 0 });
    }
    instance
}

fn without_health(CatalogInstance { node, spec }: &CatalogInstance) -> CatalogInstance {
    CatalogInstance {
        node: CatalogNode { liveness: Liveness::Alive, drained: None, ..node.clone() },
        spec: InstanceSpec { health: Health::Passing, checks: BTreeMap::new(), ..spec.clone() },
    }
}

fn external_instance(
    service: &ServiceName, endpoint: &DiscoveredEndpoint,
) -> Option<CatalogInstance> {
    let host = &endpoint.host;
    let ip: IpAddr = host.name().parse().unwrap_or(NO_ADDRESS.into());
    let node = CatalogNode {
        name: format!("external-{:08x}", fnv1a(host.name().as_bytes()) as u32).parse().ok()?,
        address: SocketAddr::new(ip, host.port()),
        zone: endpoint.zone.clone(),
        liveness: Liveness::Alive,
        drained: None,
    };
    let spec = InstanceSpec {
        id: format!("port-{}", host.port()).parse().ok()?,
        service: service.clone(),
        port: host.port(),
        weight: endpoint.weight,
        meta: BTreeMap::new(),
        upstreams: Vec::new(),
        health: Health::Passing,
        checks: BTreeMap::new(),
    };
    Some(CatalogInstance { node, spec })
}
