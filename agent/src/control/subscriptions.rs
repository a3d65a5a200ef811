//! Computes the agent's subscriptions. Pure.

use std::collections::BTreeSet;

use mesh_core::limits::SUBSCRIPTIONS_MAX;
use mesh_core::name::ServiceName;
use mesh_core::resource::{Fallback, ResourceKey};
use mesh_core::snapshot::ProxySnapshot;
use mesh_core::stream::Subscribe1;
use mesh_proxy::state::config_store::Edges;

/// Returns all resources to subscribe to: those that the host declares, those that callers
/// requested on first use, and the targets of the routes already held.
///
/// The result has at most `SUBSCRIPTIONS_MAX` entries, and declared resources take priority.
pub fn wanted(
    declared: &[ResourceKey], first_use: &BTreeSet<ServiceName>, snapshot: &ProxySnapshot,
) -> BTreeSet<ResourceKey> {
    let mut keys: BTreeSet<ResourceKey> =
        declared.iter().take(SUBSCRIPTIONS_MAX).cloned().collect();
    let mut add = |key: ResourceKey| {
        if keys.len() < SUBSCRIPTIONS_MAX {
            keys.insert(key);
        }
    };
    add(ResourceKey::Bundle);
    for service in first_use {
        add(ResourceKey::Routes(service.clone()));
        add(ResourceKey::Endpoints(service.clone()));
    }
    let called: Vec<ServiceName> = keys
        .iter()
        .filter_map(|key| match key {
            ResourceKey::Routes(service) => Some(service.clone()),
            ResourceKey::Bundle | ResourceKey::Endpoints(_) | ResourceKey::Access(_) => None,
        })
        .collect();
    for routes in called.iter().filter_map(|service| snapshot.routes.get(service)) {
        let targets = routes.routes.iter().flat_map(|route| route.leads_to());
        let circuit = routes.resilience.circuit.as_ref();
        let fallback = match circuit.and_then(|circuit| circuit.fallback.as_ref()) {
            Some(Fallback::Service(other)) => Some(other),
            Some(Fallback::Answer(_)) | None => None,
        };
        for service in targets.chain(fallback) {
            // The target's own routes are not followed, but they carry its load balancing and
            // resilience settings.
            let both = [ResourceKey::Routes, ResourceKey::Endpoints];
            for key in both.map(|key| key(service.clone())) {
                if keys.len() < SUBSCRIPTIONS_MAX {
                    keys.insert(key);
                }
            }
        }
    }
    keys
}

/// Returns the resources of the services that sites and authorization hooks call.
pub(super) fn destinations(edges: &Edges) -> BTreeSet<ResourceKey> {
    let both = [ResourceKey::Routes, ResourceKey::Endpoints];
    let services = edges.all().flat_map(|edge| edge.destinations());
    services.flat_map(|service| both.map(|key| key(service.clone()))).collect()
}

/// Returns the message that changes the subscriptions from `current` to `wanted`, or `None` if they
/// are equal.
pub fn change(
    current: &BTreeSet<ResourceKey>, wanted: &BTreeSet<ResourceKey>,
) -> Option<Subscribe1> {
    let add: Vec<ResourceKey> = wanted.difference(current).cloned().collect();
    let remove: Vec<ResourceKey> = current.difference(wanted).cloned().collect();
    (!add.is_empty() || !remove.is_empty()).then_some(Subscribe1 { add, remove })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

    use std::sync::Arc;

    use mesh_core::policy::{Origin, RouteMatch};
    use mesh_core::resource::{Backend, Circuit, CompiledRoute, ServiceRoutes};
    use mesh_core::revision::Revision;
    use mesh_proxy::testing::empty;

    use super::*;

    fn name(text: &str) -> ServiceName {
        text.parse().unwrap()
    }

    fn routes_to(service: &str, backend: &str) -> ServiceRoutes {
        let host = empty().host;
        let backend = Backend {
            service: name(backend),
            id: host.service_id(&name(backend)),
            subset: None,
            weight: 1,
        };
        let route = CompiledRoute {
            index: 0,
            matches: RouteMatch::default(),
            backends: vec![backend],
            timeout_ms: 1,
            resilience: Default::default(),
            steering: Default::default(),
            origin: Origin::default(),
        };
        ServiceRoutes {
            service: name(service),
            id: host.service_id(&name(service)),
            revision: Revision::ZERO,
            protocol: None,
            timeout_ms: 1,
            connect_timeout_ms: 1,
            balance: Default::default(),
            resilience: Default::default(),
            fault: None,
            trace: None,
            path_allows: Default::default(),
            origin: None,
            version: 0,
            routes: vec![route],
            outside: None,
        }
    }

    #[test]
    fn route_targets_are_subscribed() {
        let declared = [ResourceKey::Bundle, ResourceKey::Routes(name("orders"))];
        let mut snapshot = empty();
        let first_use = BTreeSet::from([name("mail")]);
        let before = wanted(&declared, &first_use, &snapshot);
        assert!(before.contains(&ResourceKey::Endpoints(name("mail"))));
        assert!(!before.contains(&ResourceKey::Endpoints(name("legacy"))));
        snapshot.routes.insert(name("orders"), Arc::new(routes_to("orders", "legacy")));
        let circuit =
            Circuit { fallback: Some(Fallback::Service(name("spare"))), ..Circuit::default() };
        let mut mail = routes_to("mail", "mail");
        mail.resilience.circuit = Some(Box::new(circuit));
        snapshot.routes.insert(name("mail"), Arc::new(mail));
        let after = wanted(&declared, &first_use, &snapshot);
        assert!(after.contains(&ResourceKey::Endpoints(name("spare"))));
        snapshot.routes.remove(&name("mail"));
        let after = wanted(&declared, &first_use, &snapshot);
        assert!(after.contains(&ResourceKey::Endpoints(name("legacy"))));
        let current = change(&before, &after).unwrap();
        let legacy = [ResourceKey::Routes, ResourceKey::Endpoints].map(|key| key(name("legacy")));
        assert_eq!(current.add, legacy);
        assert_eq!(current.remove, []);
        assert_eq!(change(&after, &after), None);
    }

    #[test]
    fn subscriptions_are_limited() {
        let declared: Vec<ResourceKey> =
            (0..9_000).map(|n| ResourceKey::Routes(name(&format!("s{n}")))).collect();
        let found = wanted(&declared, &BTreeSet::from([name("x")]), &empty());
        assert_eq!(found.len(), SUBSCRIPTIONS_MAX);
    }
}
