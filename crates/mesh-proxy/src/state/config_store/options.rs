//! The proxy options of the services known to this agent.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_core::name::ServiceName;
use mesh_core::resource::{ProxyOptions, Resource};
use mesh_core::snapshot::ProxySnapshot;
use serde::{Deserialize, Serialize};

use super::MeshBatch;

/// The options of each service that sets any.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Options(BTreeMap<ServiceName, Arc<ProxyOptions>>);

impl Options {
    /// Returns the options of `service`, or the defaults if it sets none.
    pub fn of(&self, service: &ServiceName) -> &ProxyOptions {
        static DEFAULT: ProxyOptions = ProxyOptions::DEFAULT;
        self.0.get(service).map_or(&DEFAULT, Arc::as_ref)
    }

    /// Returns the options of every service that sets any.
    pub fn all(&self) -> impl Iterator<Item = &ProxyOptions> {
        self.0.values().map(Arc::as_ref)
    }

    /// Returns the options of `service`, which are the same `Arc` for as long as they are unchanged.
    pub(in crate::state) fn shared(&self, service: &ServiceName) -> Option<&Arc<ProxyOptions>> {
        self.0.get(service)
    }

    pub(in crate::state) fn names(&self) -> impl Iterator<Item = &ServiceName> {
        self.0.keys()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the options after applying `batch`, which produced `snapshot`. A service's options
    /// are added and removed together with its routes, and those of its rules, sites and
    /// providers together with its access rules.
    pub(super) fn with_batch_applied(&self, batch: &MeshBatch, snapshot: &ProxySnapshot) -> Self {
        let copies =
            self.0.iter().map(|(name, options)| (name.clone(), ProxyOptions::clone(options)));
        let mut next = BTreeMap::from_iter(copies);
        for resource in &batch.resources {
            match resource {
                Resource::Routes(routes) => {
                    let mut old = next.remove(&routes.service).unwrap_or_default();
                    if routes.outside.is_none() {
                        old.move_access_part(next.entry(routes.service.clone()).or_default());
                    }
                }
                Resource::Access(access) => {
                    next.get_mut(&access.service).into_iter().for_each(clear_access_part);
                }
                _ => {}
            }
        }
        for resource in &batch.resources {
            let Resource::Options(one) = resource else { continue };
            let (entry, mut new) =
                (next.entry(one.service.clone()).or_default(), one.options.clone());
            if !one.follows_access {
                std::mem::swap(entry, &mut new);
            }
            new.move_access_part(entry);
        }
        next.retain(|service, options| {
            let (routes, has_access) =
                (snapshot.routes.get(service), snapshot.access.contains_key(service));
            if !has_access && routes.is_none_or(|routes| routes.outside.is_none()) {
                clear_access_part(options);
            }
            if routes.is_none() {
                std::mem::take(options).move_access_part(options);
            }
            *options != ProxyOptions::DEFAULT
        });
        let shared = next.into_iter().map(|(name, options)| {
            let unchanged = self.0.get(&name).filter(|old| ***old == options).cloned();
            (name, unchanged.unwrap_or_else(|| Arc::new(options)))
        });
        Self(shared.collect())
    }
}

fn clear_access_part(options: &mut ProxyOptions) {
    options.move_access_part(&mut ProxyOptions::default());
}

#[cfg(test)]
impl<const N: usize> From<[(ServiceName, ProxyOptions); N]> for Options {
    fn from(all: [(ServiceName, ProxyOptions); N]) -> Self {
        Self(all.map(|(name, options)| (name, Arc::new(options))).into())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::compile;
    use mesh_core::resource::{ResourceKey, ServiceOptions};
    use mesh_core::snapshot::HostIdentity;
    use mesh_core::testing::{World, name};

    use super::*;

    #[test]
    fn each_part_changes_only_with_the_resource_that_it_follows() {
        let (state, web) = (World::new().state, name::<ServiceName>("web"));
        let [routes, access] = [ResourceKey::Routes, ResourceKey::Access]
            .map(|key| compile::resource(&state, &key(web.clone())).unwrap());
        let [mut own, mut of_rules] = [(); 2]
            .map(|()| ServiceOptions::new(web.clone(), ProxyOptions::DEFAULT, Default::default()));
        own.options.proxy_protocol = true;
        of_rules.follows_access = true;
        of_rules.options.rules.insert(name("allow.web/a"), Default::default());
        let [own, of_rules] = [own, of_rules].map(|table| Resource::Options(Box::new(table)));

        let (trust_domain, datacenter) = (name("td.mesh.internal"), name("dc1"));
        let host = HostIdentity { trust_domain, datacenter, node: name("n-1") };
        let mut snapshot = ProxySnapshot::empty(host, state.bundle().unwrap());
        let mut options = Options::default();
        let steps = [
            (vec![&access, &of_rules], false, (false, 1)),
            (vec![&routes, &own], false, (true, 1)),
            (vec![&routes], false, (false, 1)),
            (vec![&routes, &access, &own], false, (true, 0)),
            (vec![&access, &of_rules], false, (true, 1)),
            (vec![&routes, &own], true, (true, 0)),
            (vec![], true, (false, 0)),
        ];
        for (step, (resources, full, expected)) in steps.into_iter().enumerate() {
            let resources: Vec<_> = resources.into_iter().cloned().collect();
            snapshot = snapshot.with_batch(state.revision, full, resources.clone()).unwrap();
            let batch = MeshBatch { revision: state.revision, full, resources, deltas: Vec::new() };
            options = options.with_batch_applied(&batch, &snapshot);
            let found = options.of(&web);
            assert_eq!((found.proxy_protocol, found.rules.len()), expected, "step {step}");
        }
        assert!(options.is_empty());
    }
}
