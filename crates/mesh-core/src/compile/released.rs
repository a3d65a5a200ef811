//! Released types that compile parts of an agent's configuration from a bare `MeshState`.
//! `ClusterState::agent_config` compiles all of it.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::edge::edge;
use super::parts::{add_metering, metering};
use crate::feature::Feature;
use crate::name::{ServiceName, SiteName};
use crate::policy::{Issuer, Meter, Metering, ServiceOptions, Site, UsageQuota};
use crate::resource::{Resource, ResourceKey, ServiceEdge};
use crate::state::{ClusterState, MeshState, PolicyView};

/// The sites, issuers and ACME providers of one policy version, by name.
///
/// State kind: *derived*. Building it scans the whole policy.
#[derive(Clone, Debug, Default)]
pub struct EdgeIndex {
    /// The meters and quotas.
    pub metering: MeteringIndex,
    indexed: ClusterState,
}

impl EdgeIndex {
    /// Indexes the active policy of `state`.
    pub fn new(state: &MeshState) -> Self {
        let indexed = ClusterState::from(state.clone());
        Self { metering: MeteringIndex::of_view(indexed.view()), indexed }
    }

    /// Returns all sites, sorted by name.
    pub fn sites(&self) -> impl Iterator<Item = &Site> {
        let by_name = self.indexed.sites().map(|site| (&site.name, site));
        by_name.collect::<BTreeMap<_, _>>().into_values()
    }

    /// Returns the site `name`.
    pub fn site(&self, name: &SiteName) -> Option<&Site> {
        self.indexed.view().site(name)
    }

    /// Returns the issuer `name`.
    pub fn issuer(&self, name: &ServiceName) -> Option<&Issuer> {
        self.indexed.view().issuer(name)
    }

    /// Compiles the part of the resource that policy determines, which excludes secrets and keys.
    /// Returns `None` if `service` has no sites, users or authorization hook.
    pub fn edge(&self, state: &MeshState, service: &ServiceName) -> Option<ServiceEdge> {
        edge(PolicyView::new(state, &self.indexed.extensions.policy_index), service)
    }
}

/// The meters and quotas of one policy version, by service. State kind: *derived*.
#[derive(Clone, Debug, Default)]
pub struct MeteringIndex(BTreeMap<ServiceName, Arc<Metering>>);

impl MeteringIndex {
    /// Indexes the active policy of `state`.
    pub fn new(state: &MeshState) -> Self {
        EdgeIndex::new(state).metering
    }

    fn of_view(view: PolicyView<'_>) -> Self {
        let metered = view.tables::<Meter>(None).map(|meter| &meter.service);
        let services = metered.chain(view.tables::<UsageQuota>(None).map(|quota| &quota.service));
        Self(services.filter_map(|name| Some((name.clone(), metering(view, name)?))).collect())
    }

    /// Returns the meters and quotas that the resource `key` depends on.
    pub fn of(&self, key: &ResourceKey) -> Option<&Arc<Metering>> {
        match key {
            ResourceKey::Routes(service) | ResourceKey::Access(service) => self.0.get(service),
            ResourceKey::Bundle | ResourceKey::Endpoints(_) => None,
        }
    }

    /// Adds meters and quotas to the `options` that accompany `key` to an agent at `level`.
    pub fn extend(
        &self, key: &ResourceKey, level: u32, mut options: Option<ServiceOptions>,
    ) -> Option<ServiceOptions> {
        if let ResourceKey::Routes(service) = key
            && Feature::Metering.is_supported_at(level)
        {
            add_metering(self.of(key), service, &mut options);
        }
        options
    }

    /// Returns a resource that denies all callers, if an agent at `level` would ignore a quota.
    pub fn substitute(&self, state: &MeshState, key: &ResourceKey, level: u32) -> Option<Resource> {
        self.of(key)
            .filter(|metering| Feature::Quotas.denies_at(level) && metering.is_enforced())?;
        match ClusterState::from(state.clone()).agent_config(key, level, &|_, _, _| None)?.resource
        {
            Resource::Routes(routes) if routes.outside.is_none() => None,
            denying => Some(denying),
        }
    }
}
