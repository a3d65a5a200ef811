//! Decides whose counts are believed: only those of a node that may call the service.

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::access::is_caller;
use mesh_core::compile;
use mesh_core::identity::SpiffeId;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::policy::{AccessMode, Mode, RuleKind};
use mesh_core::resource::{CompiledRule, ServiceAccess};
use mesh_core::state::MeshState;

/// Returns the identities with which `node` sends requests.
pub(super) fn identities(state: &MeshState, node: &NodeName) -> Vec<SpiffeId> {
    let services: BTreeSet<_> = state.instances_on(node).map(|one| &one.spec.service).collect();
    let ids = services.into_iter().filter_map(|service| state.service_id(service));
    ids.chain(state.node_id(node)).collect()
}

/// Compiled access rules, so that they are not compiled for each report.
#[derive(Default)]
pub(super) struct CallerCache(BTreeMap<ServiceName, Option<ServiceAccess>>);

impl CallerCache {
    /// Returns whether the rules of `service` allow some request from one of `ids`.
    pub(super) fn may_call(
        &mut self, state: &MeshState, ids: &[SpiffeId], service: &ServiceName,
    ) -> bool {
        let access =
            self.0.entry(service.clone()).or_insert_with(|| compile::access(state, service));
        access.as_ref().is_some_and(|access| ids.iter().any(|id| admits(access, id)))
    }
}

fn admits(access: &ServiceAccess, id: &SpiffeId) -> bool {
    let names_caller = |rule: &&CompiledRule| {
        let from = rule.conditions().map_or(&rule.from, |conditions| &conditions.from);
        rule.mode == Mode::Enforce && is_caller(from, &access.id.trust_domain, id)
    };
    let rules = |kind| access.rules.iter().filter(names_caller).filter(move |r| r.id.kind == kind);
    let denies_all = |rule: &CompiledRule| rule.http.is_empty() && rule.conditions().is_none();
    access.mode == AccessMode::Audit
        || (rules(RuleKind::Allow).next().is_some() && !rules(RuleKind::Deny).any(denies_all))
}

#[cfg(test)]
mod tests {
    use mesh_core::testing::{World, name};

    use super::*;

    #[test]
    fn only_hosts_of_allowed_callers_are_believed() {
        let mut world = World::new();
        for (node, service, key) in [("a", "web", 1), ("b", "batch", 2), ("c", "other", 3)] {
            world.node(node, &["*"], key);
            world.host(node, service, service, &[]);
        }
        world.policy(
            "p",
            "allow.orders = [{ from = ['web', 'batch'] }]\ndeny.orders = [{ from = ['batch'] }]",
        );
        let believed = ["a", "b", "c"].map(|node| {
            let ids = identities(&world.state, &name(node));
            CallerCache::default().may_call(&world.state, &ids, &name("orders"))
        });
        assert_eq!(believed, [true, false, false]);
    }
}
