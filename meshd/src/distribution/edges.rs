//! Builds the edge resource of a service, which holds its secrets in plaintext.
//!
//! It is sent with the service's access resource and shares its revision, so only the service's
//! hosts receive it. Either both are sent or neither, because the rules alone would be enforced
//! without authentication and without the authorization hook.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mesh_core::batch_plan::HeldRevisions;
use mesh_core::compile::{self, EdgeIndex};
use mesh_core::name::ServiceName;
use mesh_core::policy::UserSource;
use mesh_core::resource::{Resource, ResourceKey, ServiceEdge};
use mesh_core::revision::Revision;
use mesh_core::secret::{Secret, SecretId, SecretStore};
use mesh_core::state::{ClusterState, MeshState};
use mesh_core::stream::ToAgent;

use super::ResourceCache;
use super::stream::lock;
use crate::ca::Kek;
use crate::secrets;

/// The feature level from which agents understand `Resource::Edge`.
const EDGE_LEVEL: u32 = 4;

/// Encoded edge resources, and the index that they are compiled from. Derived state.
#[derive(Default)]
pub(crate) struct EdgeCache {
    /// The index, with the epoch and the policy version that it describes.
    index: Mutex<((u64, u64), Arc<EdgeIndex>)>,
    frames: ResourceCache,
}

impl EdgeCache {
    /// Returns the index of the policy in `state`, which must be a committed state.
    pub(crate) fn index(&self, state: &MeshState) -> Arc<EdgeIndex> {
        let version = (state.revision.epoch, state.policy.version);
        let mut cached = lock(&self.index);
        if cached.0 != version {
            *cached = (version, Arc::new(EdgeIndex::new(state)));
        }
        Arc::clone(&cached.1)
    }

    /// Returns the frame that accompanies the resource `key` to an agent at `level`, which is empty
    /// if there is none. Logs an error and returns `None` if it cannot be encoded.
    pub(super) fn frame(
        &self, state: &ClusterState, kek: &Kek, key: &ResourceKey, level: u32,
    ) -> Option<Bytes> {
        let service = match key {
            ResourceKey::Access(service) if level >= EDGE_LEVEL => service,
            _ => return Some(Bytes::new()),
        };
        self.frames.get_or_build(key, (compile::modified(state, key), Revision::ZERO), || {
            let edge = self.build(state, kek, service);
            if edge.is_empty() {
                return Some(Bytes::new());
            }
            mesh_net::stream::encode(&ToAgent::Resource(Resource::Edge(Box::new(edge))))
                .map_err(|error| tracing::error!(%service, %error, "a service's rules, sites and secrets cannot be sent to its hosts"))
                .ok()
        })
    }

    /// Makes a new stream resend the services that have sites or secrets. The agent may have
    /// received their current revision before it was upgraded, without the edge resource.
    pub(super) fn resend(&self, state: &ClusterState, held: &mut HeldRevisions) {
        let index = self.index(state);
        for (key, revision) in held {
            if index.metering.of(key).is_some() {
                *revision = Revision::ZERO;
            }
            if let ResourceKey::Access(service) = key
                && (state.secrets().of(service).is_some()
                    || index.sites().any(|site| site.gateway == *service))
            {
                *revision = Revision::ZERO;
            }
        }
    }

    fn build(&self, state: &ClusterState, kek: &Kek, service: &ServiceName) -> ServiceEdge {
        let index = self.index(state);
        let mut edge =
            index.edge(state, service).unwrap_or_else(|| ServiceEdge::empty(service.clone()));
        add_own_secrets(&mut edge, state.secrets(), kek);
        add_accepted_sites(&mut edge, state.secrets(), &index);
        edge
    }
}

fn add_own_secrets(edge: &mut ServiceEdge, store: &SecretStore, kek: &Kek) {
    let Some(entry) = store.of(&edge.service) else { return };
    for (id, stored) in entry.secrets.iter().filter(|(_, stored)| stored.unused_since.is_none()) {
        match secrets::open(kek, &edge.service, id, &stored.sealed) {
            Ok(value) => {
                let secret = Secret { version: stored.version, value, meta: stored.meta.clone() };
                edge.secrets.insert(id.clone(), secret);
            }
            // Only what needs this secret fails. Rules and revocations must still arrive.
            Err(error) => tracing::error!(%error, "a secret cannot be sent to its hosts"),
        }
    }
    edge.api_keys = entry.api_keys.values().cloned().collect();
    edge.renewals.clone_from(&entry.renewals);
    for site in edge.sites.iter().map(|compiled| &compiled.site.name) {
        edge.revoked_users
            .extend(entry.revoked_users.get(site).map(|users| (site.clone(), users.clone())));
    }
}

/// Adds the public key and the revoked users of each site whose users the service accepts.
fn add_accepted_sites(edge: &mut ServiceEdge, store: &SecretStore, index: &EdgeIndex) {
    for source in edge.users.values() {
        let UserSource::Site(name) = source else { continue };
        let site = index.site(name).filter(|site| site.login.is_some());
        let Some(gateway) = site.and_then(|site| store.of(&site.gateway)) else { continue };
        let keys = gateway.secrets.get(&SecretId::LoginKeys(name.clone()));
        let public_key = keys.and_then(|keys| keys.meta.public_key.clone());
        edge.assertion_keys.extend(public_key.map(|key| (name.clone(), key)));
        edge.revoked_users
            .extend(gateway.revoked_users.get(name).map(|users| (name.clone(), users.clone())));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;
    use crate::testing::{SITE_POLICY, World, name};

    #[test]
    fn edge_accompanies_only_access_and_only_from_level_4() {
        let mut world = World::new();
        world.level(EDGE_LEVEL);
        world.policy("shop.toml", SITE_POLICY);
        let (state, kek, cache) =
            (world.state.into(), Kek::generate().unwrap(), EdgeCache::default());
        let has_edge = |key, level| !cache.frame(&state, &kek, &key, level).unwrap().is_empty();
        assert!(has_edge(ResourceKey::Access(name("edge")), 4));
        assert!(!has_edge(ResourceKey::Access(name("edge")), 3));
        assert!(!has_edge(ResourceKey::Routes(name("edge")), 4));
        assert!(!has_edge(ResourceKey::Access(name("web")), 4));
    }
}
