//! The proxy options of the services known to this agent.

use std::collections::BTreeMap;

use mesh_core::name::ServiceName;
use mesh_core::resource::{ProxyOptions, Resource};
use mesh_core::snapshot::ProxySnapshot;
use serde::{Deserialize, Serialize};

use super::MeshBatch;

/// The options of each service that sets any.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Options(BTreeMap<ServiceName, ProxyOptions>);

impl Options {
    /// Returns the options of `service`, or the defaults if it sets none.
    pub fn of(&self, service: &ServiceName) -> &ProxyOptions {
        static DEFAULT: ProxyOptions = ProxyOptions::DEFAULT;
        self.0.get(service).unwrap_or(&DEFAULT)
    }

    /// Returns the options of every service that sets any.
    pub fn all(&self) -> impl Iterator<Item = &ProxyOptions> {
        self.0.values()
    }

    pub(super) fn by_service(&self) -> impl Iterator<Item = (&ServiceName, &ProxyOptions)> {
        self.0.iter()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the options after applying `batch`, which produced `snapshot`. A service's options
    /// are added and removed together with its routes.
    pub(super) fn with_batch_applied(&self, batch: &MeshBatch, snapshot: &ProxySnapshot) -> Self {
        let mut next = self.0.clone();
        for resource in &batch.resources {
            if let Resource::Routes(routes) = resource {
                next.remove(&routes.service);
            }
        }
        for resource in &batch.resources {
            if let Resource::Options(one) = resource {
                next.insert(one.service.clone(), one.options.clone());
            }
        }
        next.retain(|service, _| snapshot.routes.contains_key(service));
        Self(next)
    }
}

#[cfg(test)]
impl<const N: usize> From<[(ServiceName, ProxyOptions); N]> for Options {
    fn from(all: [(ServiceName, ProxyOptions); N]) -> Self {
        Self(all.into())
    }
}
