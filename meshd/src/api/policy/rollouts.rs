//! Warns when removing a rollout can send traffic to a version that it was holding back.

use std::collections::BTreeSet;

use mesh_core::policy::Rollout;
use mesh_core::state::MeshState;

/// Returns a warning for each rollout that `next` lacks, and whose subsets both still run.
pub(super) fn warnings(state: &MeshState, next: &MeshState) -> Vec<String> {
    let kept: BTreeSet<_> = next.tables::<Rollout>().map(|table| &table.service).collect();
    let removed = state.tables::<Rollout>().filter(|table| !kept.contains(&table.service));
    let warning = |Rollout { service, from, to, .. }: &Rollout| {
        [from, to].iter().all(|subset| state.usable_instances(service, subset) > 0).then(|| {
            format!(
                "without rollout.{service}, both {from} and {to} can get traffic, even after a rollback or promotion; stop the version that you do not want"
            )
        })
    };
    removed.filter_map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;

    #[test]
    fn removal_warns_only_while_both_subsets_run() {
        let mut world = World::new();
        world.level(4);
        world.node("a", &["*"], 1);
        let without = world.state.clone();
        world.policy(
            "p",
            "service.orders.subset = { v1.meta.version = '1', v2.meta.version = '2' }\n\
             rollout.orders = { from = 'v1', to = 'v2' }",
        );
        world.host("a", "one", "orders", &[("version", "1")]);
        assert!(warnings(&world.state, &without).is_empty());
        world.host("a", "two", "orders", &[("version", "2")]);
        assert_eq!(warnings(&world.state, &without).len(), 1);
        assert!(warnings(&world.state, &world.state).is_empty());
    }
}
