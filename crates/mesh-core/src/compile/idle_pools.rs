//! The endpoints of a service that is scaled to zero.
//!
//! While a pool's subsets have no usable instance, the pool itself is an endpoint, with port 0. Its
//! agent starts an instance and holds the requests. All callers get the same pool, so that only one
//! instance starts, and a second one in the lower priority tier for when that host fails. Callers
//! need no support for this.

use std::collections::BTreeMap;

use super::to_endpoint;
use crate::name::{ServiceName, SubsetName};
use crate::resource::{Endpoint, EndpointState};
use crate::state::MeshState;

impl Endpoint {
    /// Returns whether this endpoint of a mesh service is a pool that starts an instance on demand.
    pub fn is_idle_pool(&self) -> bool {
        self.port == 0
    }

    /// Returns a human-readable description of the endpoint's state.
    pub fn state_reason(&self) -> &'static str {
        match (self.is_idle_pool(), self.state) {
            (true, EndpointState::Healthy) => "scaled to zero: the next request starts an instance",
            (true, EndpointState::Suspect) => "scaled to zero: standby for the other host",
            (_, state) => state.reason(),
        }
    }
}

/// Adds the pools that callers of `service` need to its sorted `endpoints`.
pub(super) fn add(state: &MeshState, service: &ServiceName, endpoints: &mut Vec<Endpoint>) {
    let policy = state.service_policy(service);
    let pools = state.instances(service).filter(|instance| instance.spec.wakes_on_request());
    let mut by_subsets: BTreeMap<Vec<SubsetName>, Vec<Endpoint>> = BTreeMap::new();
    for pool in pools.filter_map(|instance| to_endpoint(state, policy, instance)) {
        if pool.state.usable() {
            by_subsets.entry(pool.subsets.clone()).or_default().push(pool);
        }
    }
    by_subsets.retain(|subsets, _| {
        !endpoints.iter().any(|one| one.state.usable() && one.subsets == *subsets)
    });
    for mut pools in by_subsets.into_values() {
        pools.sort_by_cached_key(|pool| (pool.state, rank(service, pool)));
        let Some((first, others)) = pools.split_first() else { continue };
        let standby =
            others.iter().min_by_key(|one| (one.zone == first.zone, one.node == first.node));
        endpoints.push(Endpoint { state: EndpointState::Healthy, ..first.clone() });
        endpoints
            .extend(standby.map(|one| Endpoint { state: EndpointState::Suspect, ..one.clone() }));
        endpoints.sort_by(|a, b| (&a.node, &a.instance).cmp(&(&b.node, &b.instance)));
    }
}

/// Rendezvous hashing, so that different services wake on different hosts.
fn rank(service: &ServiceName, pool: &Endpoint) -> u64 {
    let bytes = service.as_str().bytes().chain(pool.node.as_str().bytes());
    bytes.fold(0, |hash, byte| crate::hash::split_mix(hash ^ u64::from(byte)))
}
