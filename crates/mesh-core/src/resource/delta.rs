//! Incremental endpoint updates, for agents that hold the previous revision.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::{Endpoint, ServiceEndpoints};
use crate::name::{InstanceId, NodeName, ServiceName};
use crate::revision::Revision;

/// The changes that turn one specific revision of `ServiceEndpoints` into a later one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndpointsDelta {
    /// The service.
    pub service: ServiceName,
    /// The only revision that the delta applies to.
    pub base: Revision,
    /// The resulting revision.
    pub revision: Revision,
    /// Added and changed endpoints, sorted by node and instance.
    pub changed: Vec<Endpoint>,
    /// Removed endpoints.
    pub removed: Vec<(NodeName, InstanceId)>,
    /// The service's virtual IP, as in `ServiceEndpoints`.
    pub address: Option<Ipv4Addr>,
}

impl EndpointsDelta {
    /// Computes the delta from `base` to `next`, or returns `None` if it would be no smaller than
    /// `next`.
    pub fn between(base: &ServiceEndpoints, next: &ServiceEndpoints) -> Option<Self> {
        let (old, new) = (index_by_key(base), index_by_key(next));
        let is_new =
            |(key, endpoint): &(&EndpointKey<'_>, &&Endpoint)| old.get(*key) != Some(*endpoint);
        let changed: Vec<_> =
            new.iter().filter(is_new).map(|(_, one)| Endpoint::clone(one)).collect();
        let removed: Vec<_> = old
            .keys()
            .filter(|key| !new.contains_key(*key))
            .map(|(node, instance)| (NodeName::clone(node), InstanceId::clone(instance)))
            .collect();
        let smaller = changed.len() + removed.len() < next.endpoints.len();
        smaller.then(|| Self {
            service: next.service.clone(),
            base: base.revision,
            revision: next.revision,
            changed,
            removed,
            address: next.address,
        })
    }

    /// Applies the delta to `base`, or returns `None` if `base` is of another service or revision.
    pub fn apply(&self, base: &ServiceEndpoints) -> Option<ServiceEndpoints> {
        if base.service != self.service || base.revision != self.base {
            return None;
        }
        let mut all = index_by_key(base);
        for (node, instance) in &self.removed {
            all.remove(&(node, instance));
        }
        all.extend(self.changed.iter().map(|endpoint| (endpoint_key(endpoint), endpoint)));
        Some(ServiceEndpoints {
            service: self.service.clone(),
            revision: self.revision,
            endpoints: all.into_values().cloned().collect(),
            address: self.address,
        })
    }
}

/// The key that identifies and orders endpoints.
type EndpointKey<'a> = (&'a NodeName, &'a InstanceId);

fn endpoint_key(endpoint: &Endpoint) -> EndpointKey<'_> {
    (&endpoint.node, &endpoint.instance)
}

fn index_by_key(endpoints: &ServiceEndpoints) -> BTreeMap<EndpointKey<'_>, &Endpoint> {
    endpoints.endpoints.iter().map(|endpoint| (endpoint_key(endpoint), endpoint)).collect()
}

#[cfg(test)]
mod tests;
