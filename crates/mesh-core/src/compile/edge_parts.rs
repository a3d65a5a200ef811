//! Sends a large edge in parts, and afterwards only the sites, secrets and API keys that change.

use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::{AgentConfig, OpenSecret};
use crate::catalog::KeyHash;
use crate::feature::Feature;
use crate::name::{ServiceName, SiteName};
use crate::policy::{EdgeChange, Origin, ProxyOptions, ServiceOptions};
use crate::resource::{CompiledSite, Resource, ResourceKey, ServiceEdge};
use crate::revision::Revision;
use crate::secret::size::{key_bytes, secret_bytes};
use crate::secret::{ApiKey, Secret, SecretId, SecretItems, ServiceSecrets, StoredSecret};
use crate::state::ClusterState;

/// The number of sites and their routes from which an edge is large.
const LARGE_ROUTES_MIN: usize = 64;
/// The size of the API keys of peers from which an edge is large.
const LARGE_PEER_KEY_BYTES_MIN: usize = 64 << 10;
/// The size at which a part is closed. With one more item it still fits into a message.
const PART_BYTES: usize = 1 << 20;
/// All removals are in one message. With more of them, the whole edge is sent again.
const REMOVED_MAX: usize = 10_000;

/// The sites, sealed secrets and API keys of a large edge at one revision. State kind: *derived*.
#[derive(Clone, Debug, Default)]
pub struct EdgeItems {
    sites: OrdMap<SiteName, Arc<CompiledSite>>,
    stored: SecretItems,
    /// Their names may equal those of this mesh's keys.
    peer_keys: OrdMap<KeyHash, Arc<ApiKey>>,
}

/// The messages that bring an agent from one [`EdgeItems`] to another.
#[derive(Debug)]
pub struct EdgeUpdate {
    service: ServiceName,
    change: EdgeChange,
    parts: Vec<Vec<Item>>,
}

#[derive(Debug)]
enum Item {
    Site(Arc<CompiledSite>),
    Secret(SecretId, Arc<StoredSecret>),
    Key(Arc<ApiKey>),
}

impl ClusterState {
    /// Returns whether the edge of `service` is sent in parts, to agents that support that.
    pub fn has_large_edge(&self, service: &ServiceName) -> bool {
        let sites = self.view().sites(Some(service)).take(LARGE_ROUTES_MIN);
        self.secrets().of(service).is_some_and(|entry| entry.items.is_some())
            || sites.map(|site| 1 + site.routes.len()).sum::<usize>() >= LARGE_ROUTES_MIN
            || self.peer_keys(service).into_iter().map(key_bytes).sum::<usize>()
                >= LARGE_PEER_KEY_BYTES_MIN
    }

    /// Like [`Self::agent_config`], but returns the sites, secrets and API keys of a large edge
    /// separately, if an agent at `level` accepts them that way.
    pub fn agent_config_in_parts(
        &self, key: &ResourceKey, level: u32, open: OpenSecret<'_>,
    ) -> Option<(AgentConfig, Option<EdgeItems>)> {
        let service = match key {
            ResourceKey::Access(service)
                if Feature::LargeEdges.is_supported_at(level) && self.has_large_edge(service) =>
            {
                service
            }
            _ => return Some((self.agent_config(key, level, open)?, None)),
        };
        let mut config = self.compile_config(key, level, None)?;
        let edge = config.edge.get_or_insert_with(|| Box::new(ServiceEdge::empty(service.clone())));
        let sites = std::mem::take(&mut edge.sites).into_iter().map(|mut compiled| {
            // Otherwise every site would differ after each change. The agent sets it again.
            Arc::make_mut(&mut compiled.routes).revision = Revision::ZERO;
            (compiled.site.name.clone(), Arc::new(compiled))
        });
        let stored = self.secrets().of(service).map(ServiceSecrets::to_items).unwrap_or_default();
        let peer_keys = self.peer_keys(service).into_iter();
        let peer_keys = peer_keys.map(|key| (key.hash, Arc::new(key.clone()))).collect();
        let items = EdgeItems { sites: sites.collect(), stored, peer_keys };
        Some((config, Some(items)))
    }
}

impl EdgeItems {
    /// Returns the update for an agent that has the items `held` with their revision, or none.
    /// `site_bytes` returns the encoded size of a site.
    pub fn update(
        &self, service: &ServiceName, held: Option<(Revision, &Self)>,
        site_bytes: fn(&CompiledSite) -> usize,
    ) -> EdgeUpdate {
        let none = Self::default();
        let before = held.map_or(&none, |(_, items)| items);
        let mut change = EdgeChange { base: held.map(|(base, _)| base), ..EdgeChange::default() };
        let mut items = Vec::new();
        // What has changed is removed too, so that a secret that cannot be opened is not kept.
        for (old, new) in before.sites.diff(&self.sites).map(old_and_new) {
            change.removed_sites.extend(old.map(|(name, _)| name.clone()));
            items.extend(new.map(|(_, site)| Item::Site(Arc::clone(site))));
        }
        for (old, new) in before.stored.secrets.diff(&self.stored.secrets).map(old_and_new) {
            change.removed_secrets.extend(old.map(|(id, _)| id.clone()));
            let used = new.filter(|(id, secret)| secret.is_sent(id));
            items.extend(used.map(|(id, secret)| Item::Secret(id.clone(), Arc::clone(secret))));
        }
        let own = before.stored.api_keys.diff(&self.stored.api_keys).map(old_and_new);
        let of_peers = before.peer_keys.diff(&self.peer_keys).map(old_and_new);
        let own = own.map(|(old, new)| (old.map(|(_, key)| key), new.map(|(_, key)| key)));
        let of_peers =
            of_peers.map(|(old, new)| (old.map(|(_, key)| key), new.map(|(_, key)| key)));
        for (old, new) in own.chain(of_peers) {
            change.removed_keys.extend(old.map(|key| key.hash));
            items.extend(new.map(|key| Item::Key(Arc::clone(key))));
        }
        let EdgeChange { base: _, removed_sites, removed_secrets, removed_keys } = &change;
        if removed_sites.len() + removed_secrets.len() + removed_keys.len() > REMOVED_MAX {
            return self.update(service, None, site_bytes);
        }
        EdgeUpdate { service: service.clone(), change, parts: split(items, site_bytes) }
    }
}

impl EdgeUpdate {
    /// Returns the number of messages.
    pub fn count(&self) -> usize {
        self.parts.len() + 1
    }

    /// Returns the messages, which follow the edge of the configuration. Each is built on demand.
    pub fn into_resources(
        self, open: impl Fn(&ServiceName, &SecretId, &StoredSecret) -> Option<Secret>,
    ) -> impl Iterator<Item = Resource> {
        let Self { service, change, parts } = self;
        let mut last =
            ServiceOptions::new(service.clone(), ProxyOptions::DEFAULT, Origin::default());
        (last.follows_access, last.edge_change) = (true, Some(Box::new(change)));
        let parts = parts.into_iter().map(move |items| {
            let mut part = ServiceEdge::empty(service.clone());
            for item in items {
                match item {
                    Item::Site(site) => part.sites.push(Arc::unwrap_or_clone(site)),
                    Item::Key(key) => part.api_keys.push(Arc::unwrap_or_clone(key)),
                    Item::Secret(id, stored) => {
                        part.secrets
                            .extend(open(&service, &id, &stored).map(|secret| (id, secret)));
                    }
                }
            }
            Resource::Edge(Box::new(part))
        });
        parts.chain([Resource::Options(Box::new(last))])
    }
}

fn split(items: Vec<Item>, site_bytes: fn(&CompiledSite) -> usize) -> Vec<Vec<Item>> {
    let (mut parts, mut part, mut bytes) = (Vec::new(), Vec::new(), 0);
    for item in items {
        bytes += match &item {
            Item::Site(site) => site_bytes(site),
            Item::Secret(_, secret) => secret_bytes(secret),
            Item::Key(key) => key_bytes(key),
        };
        part.push(item);
        if bytes >= PART_BYTES {
            parts.push(std::mem::take(&mut part));
            bytes = 0;
        }
    }
    parts.extend(Some(part).filter(|part| !part.is_empty()));
    parts
}

type Entry<'a, K, V> = Option<(&'a K, &'a V)>;

fn old_and_new<'a, K, V>(item: DiffItem<'a, 'a, K, V>) -> (Entry<'a, K, V>, Entry<'a, K, V>) {
    match item {
        DiffItem::Add(key, new) => (None, Some((key, new))),
        DiffItem::Update { old, new } => (Some(old), Some(new)),
        DiffItem::Remove(key, old) => (Some((key, old)), None),
    }
}
