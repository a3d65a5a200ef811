//! The sites, secrets and end-user settings of the services on this host.
//!
//! A service's edge is replaced and removed together with its access rules, so the rules never
//! apply without it.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_core::name::{ServiceName, SiteName};
use mesh_core::policy::EdgeChange;
use mesh_core::resource::{CompiledSite, Resource, ServiceEdge};
use mesh_core::revision::Revision;
use mesh_core::secret::{ApiKeyIndex, PendingChallenge, Secret, SecretId};
use mesh_core::snapshot::ProxySnapshot;
use serde::{Deserialize, Serialize};

use super::{MeshBatch, Options};

/// The edge of each hosted service that has one. The serialized form contains secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "EdgeMap", into = "EdgeMap")]
pub struct Edges {
    by_service: EdgeMap,
    /// The API keys of the services that have many, which are then not in their edges. An edge is
    /// replaced whenever these change, because verified credentials are cached by its address.
    api_keys: BTreeMap<ServiceName, ApiKeyIndex>,
}

type EdgeMap = BTreeMap<ServiceName, Arc<ServiceEdge>>;

/// The number of API keys from which an edge on disk gets an index when it is loaded.
const INDEXED_KEYS_MIN: usize = 256;

impl Edges {
    /// Returns the edge of `service`. It is the same `Arc` for as long as it is unchanged.
    pub fn of(&self, service: &ServiceName) -> Option<&Arc<ServiceEdge>> {
        self.by_service.get(service)
    }

    /// Returns the API keys of `service` that are not in its edge.
    pub(in crate::state) fn api_keys(&self, service: &ServiceName) -> ApiKeyIndex {
        self.api_keys.get(service).cloned().unwrap_or_default()
    }

    /// Returns all edges.
    pub fn all(&self) -> impl Iterator<Item = &Arc<ServiceEdge>> {
        self.by_service.values()
    }

    pub fn is_empty(&self) -> bool {
        self.by_service.is_empty()
    }

    /// Returns the pending ACME challenge for the lowercase `host`. Only the order of the site that
    /// has this host name counts.
    pub fn challenge(&self, host: &str) -> Option<&PendingChallenge> {
        self.all().find_map(|edge| {
            let mut sites = edge.sites.iter().map(|compiled| &compiled.site);
            let site = sites.find(|site| site.hosts.iter().any(|name| name == host))?;
            let order = edge.secrets.get(&SecretId::Order(site.name.clone()))?;
            order.meta.challenges.iter().find(|challenge| challenge.host == host)
        })
    }

    /// Gives a new address to each edge whose sites or issuers have other further keys in `new`,
    /// because what is derived from both is cached by that address.
    pub(super) fn for_new_options(self: &Arc<Self>, old: &Options, new: &Options) -> Arc<Self> {
        let mut next = Arc::clone(self);
        for (service, edge) in &self.by_service {
            let (old, new) = (old.of(service), new.of(service));
            if (&old.sites, &old.issuers) != (&new.sites, &new.issuers) {
                let copy = Arc::new(ServiceEdge::clone(edge));
                Arc::make_mut(&mut next).by_service.insert(service.clone(), copy);
            }
        }
        next
    }

    /// Returns the edges after applying `batch`, which produced `snapshot`.
    pub(super) fn with_batch_applied(
        self: &Arc<Self>, batch: &MeshBatch, snapshot: &ProxySnapshot,
    ) -> Arc<Self> {
        let mut next = Self::clone(self);
        let mut received: BTreeMap<&ServiceName, Vec<&ServiceEdge>> = BTreeMap::new();
        for resource in &batch.resources {
            match resource {
                Resource::Access(access) => {
                    next.by_service.remove(&access.service);
                }
                Resource::Edge(edge) => received.entry(&edge.service).or_default().push(edge),
                _ => {}
            }
        }
        let changes: BTreeMap<_, _> = edge_changes(batch).collect();
        for (service, parts) in received {
            let (edge, keys) = match (changes.get(service), parts.split_first()) {
                (Some(change), Some((head, parts))) => {
                    self.combine(head, parts, change, batch.revision)
                }
                (None, Some((whole, _))) => (ServiceEdge::clone(whole), ApiKeyIndex::default()),
                (_, None) => continue,
            };
            let unchanged =
                self.of(service).filter(|held| ***held == edge && self.api_keys(service) == keys);
            next.by_service
                .insert(service.clone(), unchanged.map_or_else(|| Arc::new(edge), Arc::clone));
            next.api_keys.insert(service.clone(), keys);
        }
        next.by_service.retain(|service, _| snapshot.access.contains_key(service));
        next.api_keys.retain(|service, keys| {
            next.by_service.contains_key(service) && keys.iter().next().is_some()
        });
        if next == **self { Arc::clone(self) } else { Arc::new(next) }
    }

    /// Builds an edge that has arrived in parts. `head` has everything but its items.
    fn combine(
        &self, head: &ServiceEdge, parts: &[&ServiceEdge], change: &EdgeChange, revision: Revision,
    ) -> (ServiceEdge, ApiKeyIndex) {
        let mut items = match change.base {
            Some(_) => self.held_items(&head.service),
            None => HeldItems::default(),
        };
        items.remove(change);
        for part in parts {
            items.add(part, revision);
        }
        let sites = items.sites.into_values().collect();
        (ServiceEdge { sites, secrets: items.secrets, ..head.clone() }, items.api_keys)
    }

    fn held_items(&self, service: &ServiceName) -> HeldItems {
        let Some(edge) = self.of(service) else { return HeldItems::default() };
        let by_name = |compiled: &CompiledSite| (compiled.site.name.clone(), compiled.clone());
        HeldItems {
            sites: edge.sites.iter().map(by_name).collect(),
            secrets: edge.secrets.clone(),
            api_keys: self.api_keys(service),
        }
    }
}

/// The items of a large edge, of which servers send only those that change.
#[derive(Default)]
struct HeldItems {
    sites: BTreeMap<SiteName, CompiledSite>,
    secrets: BTreeMap<SecretId, Secret>,
    api_keys: ApiKeyIndex,
}

impl HeldItems {
    fn remove(&mut self, change: &EdgeChange) {
        for name in &change.removed_sites {
            self.sites.remove(name);
        }
        for id in &change.removed_secrets {
            self.secrets.remove(id);
        }
        for hash in &change.removed_keys {
            self.api_keys.remove(hash);
        }
    }

    /// Adds the items of `part`. Its sites are sent without a revision, and get `revision`.
    fn add(&mut self, part: &ServiceEdge, revision: Revision) {
        for mut compiled in part.sites.iter().cloned() {
            Arc::make_mut(&mut compiled.routes).revision = revision;
            self.sites.insert(compiled.site.name.clone(), compiled);
        }
        self.secrets.extend(part.secrets.clone());
        self.api_keys.extend(part.api_keys.iter().cloned());
    }
}

/// Returns the services whose edges arrive in parts in `batch`.
pub(super) fn edge_changes(batch: &MeshBatch) -> impl Iterator<Item = (&ServiceName, &EdgeChange)> {
    batch.resources.iter().filter_map(|resource| match resource {
        Resource::Options(table) => Some((&table.service, table.edge_change.as_deref()?)),
        _ => None,
    })
}

impl FromIterator<ServiceEdge> for Edges {
    fn from_iter<I: IntoIterator<Item = ServiceEdge>>(edges: I) -> Self {
        let by_service = edges.into_iter().map(|edge| (edge.service.clone(), Arc::new(edge)));
        Self { by_service: by_service.collect(), api_keys: BTreeMap::new() }
    }
}

impl From<EdgeMap> for Edges {
    fn from(mut by_service: EdgeMap) -> Self {
        let mut api_keys = BTreeMap::<_, ApiKeyIndex>::new();
        for (service, edge) in
            by_service.iter_mut().filter(|(_, edge)| edge.api_keys.len() >= INDEXED_KEYS_MIN)
        {
            let keys = std::mem::take(&mut Arc::make_mut(edge).api_keys);
            api_keys.entry(service.clone()).or_default().extend(keys);
        }
        Self { by_service, api_keys }
    }
}

/// On disk every edge has all its keys, so earlier releases read the same file.
impl From<Edges> for EdgeMap {
    fn from(Edges { mut by_service, api_keys }: Edges) -> Self {
        for (service, keys) in api_keys {
            if let Some(edge) = by_service.get_mut(&service) {
                Arc::make_mut(edge).api_keys.extend(keys.iter().cloned());
            }
        }
        by_service
    }
}

#[cfg(test)]
mod tests;
