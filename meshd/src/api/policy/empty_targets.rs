//! Warns about routes that would send requests to a subset or service without a usable instance.

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::api::ApplyResponse;
use mesh_core::catalog::{Health, Liveness};
use mesh_core::name::ServiceName;
use mesh_core::policy::{Meta, PolicyFile, PolicyObject, Route, ServicePolicy, Target};
use mesh_core::state::MeshState;

/// Returns a warning for each weighted route target that `files` define or affect, and that has no
/// usable instance. Policy for services that are not running yet causes none.
pub(super) fn warnings(state: &MeshState, files: &[PolicyFile]) -> Vec<String> {
    let proposed = ProposedPolicy::new(state, files);
    let stored = state.policy.services.values().filter_map(|entry| entry.service.as_ref());
    let stored = stored.filter(|policy| !proposed.services.contains_key(&policy.service));
    let mut warnings = Vec::new();
    for policy in proposed.services.values().copied().chain(stored) {
        let is_affected = |target: &&Target| {
            let mut services = target.service.iter().chain([&policy.service]);
            services.any(|service| proposed.services.contains_key(service))
        };
        for route in &policy.routes {
            let check = |target| proposed.check_target(&policy.service, route, target);
            warnings.extend(route.to.iter().filter(is_affected).filter_map(check));
        }
    }
    for object in files.iter().flat_map(|file| &file.objects) {
        let PolicyObject::Site(site) = object else { continue };
        let default = site.to.as_ref().unwrap_or(&site.gateway);
        for route in &site.routes {
            warnings
                .extend(route.to.iter().filter_map(|to| proposed.check_target(default, route, to)));
        }
    }
    warnings
}

/// The objects of an apply, on top of the active policy.
struct ProposedPolicy<'a> {
    state: &'a MeshState,
    services: BTreeMap<&'a ServiceName, &'a ServicePolicy>,
    /// The external services and the imports, which have no instances here.
    external: BTreeSet<&'a ServiceName>,
}

impl<'a> ProposedPolicy<'a> {
    fn new(state: &'a MeshState, files: &'a [PolicyFile]) -> Self {
        let (mut services, mut external) = (BTreeMap::new(), BTreeSet::new());
        for object in files.iter().flat_map(|file| &file.objects) {
            if let PolicyObject::Service(policy) = object {
                services.insert(&policy.service, policy);
            } else if let PolicyObject::External(one) = object {
                external.insert(&one.service);
            } else if let Some(table) = object.service_options() {
                external.extend(table.options.import.as_ref().map(|_| &table.service));
            }
        }
        Self { state, services, external }
    }

    /// Returns the warning for `target`, which belongs to `route` of the service `source`.
    fn check_target(&self, source: &ServiceName, route: &Route, target: &Target) -> Option<String> {
        let service = target.service.as_ref().unwrap_or(source);
        if target.weight == 0 {
            return None;
        }
        let stored = self.state.policy.services.get(service);
        if self.external.contains(service) || stored.is_some_and(|entry| entry.external.is_some()) {
            return None;
        }
        let is_shared = self.state.sameness_group().is_some_and(|group| group.shares(service));
        if self.state.import(service).is_some() && !self.services.contains_key(service)
            || is_shared && self.state.instances(service).next().is_none()
        {
            return None;
        }
        let policy = self.services.get(service).copied();
        let policy = policy.or_else(|| stored.and_then(|entry| entry.service.as_ref()));
        let any = Meta::new();
        let (what, meta) = match &target.subset {
            Some(name) => (format!("subset {name} of {service}"), &policy?.subsets.get(name)?.meta),
            None => (format!("service {service}"), &any),
        };
        let is_running = self.has_usable(source, &any) || self.has_usable(service, &any);
        if !is_running || self.has_usable(service, meta) {
            return None;
        }
        let total: u64 = route.to.iter().map(|one| u64::from(one.weight)).sum();
        let percent = (u64::from(target.weight) * 100).div_ceil(total);
        Some(ApplyResponse::empty_target_warning(&route.origin, &what, service, percent))
    }

    /// Returns whether an instance of `service` that has all of `meta` can receive traffic.
    fn has_usable(&self, service: &ServiceName, meta: &Meta) -> bool {
        self.state.instances(service).any(|instance| {
            let node = self.state.nodes.get(&instance.node);
            node.is_some_and(|node| node.drained.is_none() && node.liveness != Liveness::Gone)
                && (!instance.spec.is_client_only() || instance.spec.is_pool())
                && instance.spec.health == Health::Passing
                && mesh_core::consul::labels::selects(meta, &instance.spec.meta)
        })
    }
}

#[cfg(test)]
mod tests {
    use mesh_core::catalog::InstanceSpec;

    use super::*;
    use crate::testing::{World, agent, file, spec, sync};

    fn canary(v1_weight: u32) -> [PolicyFile; 1] {
        let source = format!(
            r#"[service.orders]
protocol = "http"
subset.v1.meta = {{ version = "1" }}
subset.v2.meta = {{ version = "2" }}
[[service.orders.route]]
to = [{{ subset = "v1", weight = {v1_weight} }}, {{ subset = "v2", weight = 10 }}]
"#
        );
        [file("a.toml", &source)]
    }

    #[test]
    fn weighted_subset_without_instances_causes_a_warning() {
        let mut world = World::new();
        world.node("n-1", &["*"], 1);
        assert!(warnings(&world.state, &canary(90)).is_empty(), "nothing is running yet");
        world.host("n-1", "b", "orders", &[("version", "2")]);
        let found = warnings(&world.state, &canary(90));
        let want = "subset v1 of orders has no usable instance, so 90% of";
        assert!(found.len() == 1 && found[0].contains(want), "{found:?}");
        assert!(warnings(&world.state, &canary(0)).is_empty(), "v1 gets no requests");
        world.host("n-1", "a", "orders", &[("version", "1")]);
        assert!(warnings(&world.state, &canary(90)).is_empty(), "both have instances");
    }

    #[test]
    fn client_only_instance_does_not_fill_a_subset() {
        let mut world = World::new();
        world.node("n-1", &["*"], 1);
        world.level(InstanceSpec::CLIENT_ONLY_LEVEL);
        world.host("n-1", "b", "orders", &[("version", "2")]);
        let job = InstanceSpec { port: 0, ..spec("job", "orders", &[("version", "1")]) };
        world.apply_ok(&agent("n-1"), sync("n-1", vec![job], &[]));
        assert_eq!(warnings(&world.state, &canary(90)).len(), 1);
    }
}
