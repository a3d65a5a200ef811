//! The sites, secrets and end-user settings of the services on this host.
//!
//! A service's edge is replaced and removed together with its access rules, so the rules never
//! apply without it.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_core::name::ServiceName;
use mesh_core::resource::{Resource, ServiceEdge};
use mesh_core::secret::{PendingChallenge, SecretId};
use mesh_core::snapshot::ProxySnapshot;
use serde::{Deserialize, Serialize};

use super::MeshBatch;

/// The edge of each hosted service that has one. The serialized form contains secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Edges(BTreeMap<ServiceName, Arc<ServiceEdge>>);

impl Edges {
    /// Returns the edge of `service`. It is the same `Arc` for as long as it is unchanged.
    pub fn of(&self, service: &ServiceName) -> Option<&Arc<ServiceEdge>> {
        self.0.get(service)
    }

    /// Returns all edges.
    pub fn all(&self) -> impl Iterator<Item = &Arc<ServiceEdge>> {
        self.0.values()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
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

    /// Returns the edges after applying `batch`, which produced `snapshot`.
    pub(super) fn with_batch_applied(
        self: &Arc<Self>, batch: &MeshBatch, snapshot: &ProxySnapshot,
    ) -> Arc<Self> {
        let mut next = self.0.clone();
        for resource in &batch.resources {
            if let Resource::Access(access) = resource {
                next.remove(&access.service);
            }
        }
        for resource in &batch.resources {
            if let Resource::Edge(edge) = resource {
                let unchanged =
                    self.of(&edge.service).filter(|held| held.as_ref() == edge.as_ref());
                let shared = unchanged.map_or_else(|| Arc::from(edge.clone()), Arc::clone);
                next.insert(edge.service.clone(), shared);
            }
        }
        next.retain(|service, _| snapshot.access.contains_key(service));
        if next == self.0 { Arc::clone(self) } else { Arc::new(Self(next)) }
    }
}

impl FromIterator<ServiceEdge> for Edges {
    fn from_iter<I: IntoIterator<Item = ServiceEdge>>(edges: I) -> Self {
        Self(edges.into_iter().map(|edge| (edge.service.clone(), Arc::new(edge))).collect())
    }
}
