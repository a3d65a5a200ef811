//! The agent's copy of the catalog, and the indexes of blocking queries. Pure.
//!
//! State kind: derived. An index follows the servers' revision, but never decreases, and that of a
//! service changes only when its instances do.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use mesh_core::api::{CatalogInstance, CatalogPage, CatalogSummary};
use mesh_core::name::ServiceName;
use mesh_core::revision::Revision;
use mesh_proxy::listener::instance_address::InstanceTarget;
use serde::{Deserialize, Serialize};

use super::addresses::AddressTable;

/// Everything that any service on this host may see.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Catalog {
    pub(super) revision: Revision,
    pub(super) summary: CatalogSummary,
    pub(super) services: BTreeMap<ServiceName, Arc<ListedService>>,
    /// The highest index so far.
    index: u64,
    /// The index of the last change to this node, or to what its services may see.
    pub(super) access_index: u64,
    /// The index at which a service was last removed.
    pub(super) removal_index: u64,
    /// Whether the last request to the servers succeeded.
    #[serde(skip)]
    pub(super) is_current: bool,
    /// Stored in a file of its own.
    #[serde(skip)]
    pub(super) addresses: Arc<AddressTable>,
}

/// A service with at least one instance.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ListedService {
    pub(super) index: u64,
    pub(super) instances: Vec<(Ipv4Addr, CatalogInstance)>,
}

impl Catalog {
    /// Returns the instance that has the loopback address `address`.
    pub(crate) fn target(&self, address: Ipv4Addr) -> Option<Arc<InstanceTarget>> {
        self.addresses.target(address)
    }

    /// Returns the services of `summary` that have changed since `held`.
    pub(super) fn outdated(held: Option<&Self>, summary: &CatalogSummary) -> BTreeSet<ServiceName> {
        let changed = summary.services.iter().filter(|(name, revision)| {
            held.and_then(|held| held.summary.services.get(*name)) != Some(*revision)
        });
        changed.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the successor of `held`, given the instances of its outdated services. An instance
    /// without an address is left out, and its service stays outdated.
    pub(super) fn updated(
        held: Option<&Self>, (revision, mut summary): (Revision, CatalogSummary),
        changed: CatalogPage, addresses: &Arc<AddressTable>,
    ) -> Self {
        let index = revision.index.max(held.map_or(0, |held| held.index) + 1);
        let mut services = held.map(|held| held.services.clone()).unwrap_or_default();
        services.retain(|name, _| summary.services.contains_key(name));
        let assigned = addresses.by_target(|service| changed.services.contains_key(service));
        for (name, found) in changed.services {
            let count = found.len();
            let with_address = |one| Some((*assigned.get(&target_of(&one))?, one));
            let instances: Vec<_> = found.into_iter().filter_map(with_address).collect();
            if instances.len() < count {
                summary.services.insert(name.clone(), Revision::ZERO);
            }
            if instances.is_empty() {
                services.remove(&name);
            } else if services.get(&name).is_none_or(|old| old.instances != instances) {
                services.insert(name, Arc::new(ListedService { index, instances }));
            }
        }
        let same_access = held.filter(|held| {
            held.summary.readers == summary.readers && held.summary.node == summary.node
        });
        let none_removed =
            held.filter(|held| held.services.keys().all(|name| services.contains_key(name)));
        Self {
            revision,
            summary,
            services,
            index,
            access_index: same_access.map_or(index, |held| held.access_index),
            removal_index: none_removed.map_or(index, |held| held.removal_index),
            is_current: true,
            addresses: Arc::clone(addresses),
        }
    }
}

pub(super) fn target_of(CatalogInstance { node, spec }: &CatalogInstance) -> InstanceTarget {
    InstanceTarget {
        service: spec.service.clone(),
        node: node.name.clone(),
        instance: spec.id.clone(),
    }
}
