//! Removes long-unreachable nodes: first their instances, and eventually the nodes themselves.

use std::collections::BTreeSet;

use mesh_core::catalog::{Liveness, Node};
use mesh_core::command::{CommandKind, ForgetNodes1};
use mesh_core::feature::Feature;
use mesh_core::limits::FORGET_LEAST_MS;
use mesh_core::state::MeshState;
use mesh_core::time::UnixMillis;
use mesh_core::trust::Principal;
use mesh_net::tls::OFFLINE_GRACE_MS;

use super::LivenessTracker;
use super::leases::{Leases, Moment};
use super::task::PROPOSE_MAX;

/// How often the leader checks for nodes to remove, and how many it removes per command.
const FORGET_EVERY_MS: u64 = 60_000;
pub(crate) const FORGET_BATCH: usize = 1_000;

/// Periodically proposes the removals that are due.
pub(super) async fn reap_nodes(tracker: &LivenessTracker, leases: &mut Leases, now: Moment) {
    if !tracker.clock_skew.is_verified() {
        return; // With a clock that is ahead, every node would look long gone.
    }
    let is_recent = |at| now.tick.since(at) < FORGET_EVERY_MS;
    if leases.reap_checked_at.is_some_and(is_recent) {
        return;
    }
    leases.reap_checked_at = Some(now.tick);
    let state = tracker.node.cluster_state();
    for removal in due_removals(&state, state.certain_time(now.wall), tracker.forget_after) {
        let (count, enrolment) = (removal.nodes.len(), removal.enrolment);
        tracing::info!(
            count,
            enrolment,
            "removing nodes that have been unreachable for a long time"
        );
        let by = Principal::Server(tracker.node.name().clone());
        let kind = CommandKind::ForgetNodes1(removal);
        if let Err(error) = tracker.node.propose_as_leader(by, kind, PROPOSE_MAX).await {
            tracing::warn!(%error, "cannot remove unreachable nodes; will retry");
        }
    }
}

/// Removes the hosts of groups that have been absent for long enough.
pub(super) async fn forget_vanished(tracker: &LivenessTracker, leases: &mut Leases, now: Moment) {
    for removal in leases.vanished.take_due(&tracker.node.cluster_state(), now.tick) {
        let by = Principal::Server(tracker.node.name().clone());
        if let Err(error) = tracker.node.propose_as_leader(by, removal, PROPOSE_MAX).await {
            return tracing::warn!(%error, "cannot forget the vanished hosts of a group; will retry");
        }
    }
}

/// Returns the removals that are due at `now`. A node's instances are removed after `after` and
/// return with the node. The node itself is removed once its certificate can no longer be renewed.
fn due_removals(state: &MeshState, now: UnixMillis, after: Option<u64>) -> Vec<ForgetNodes1> {
    let (Some(after), true) = (after, state.supports(Feature::NodeLifecycle)) else {
        return Vec::new();
    };
    let hosting: BTreeSet<_> =
        state.services.values().flat_map(|entry| entry.instances.keys()).collect();
    let old = |silent_ms: u64, filter: &dyn Fn(&Node) -> bool, enrolment: bool| {
        let seen_until = UnixMillis(now.0.saturating_sub(silent_ms));
        let old = state.nodes.values().filter(|node| {
            node.liveness == Liveness::Gone && node.last_seen <= seen_until && filter(node)
        });
        let nodes: Vec<_> = old.map(|node| node.name.clone()).take(FORGET_BATCH).collect();
        (!nodes.is_empty()).then_some(ForgetNodes1 { nodes, seen_until, enrolment })
    };
    let instance_removal = old(after, &|node| hosting.contains(&node.name), false);
    let node_removal = old(OFFLINE_GRACE_MS + FORGET_LEAST_MS, &|_| true, true);
    instance_removal.into_iter().chain(node_removal).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::liveness::tests::{WALL, name, state, with};

    const DAY: u64 = 86_400_000;

    #[test]
    fn instances_are_removed_first_and_nodes_after_grace() {
        let mut state = with(state(3), 1, Liveness::Gone);
        state.feature_level = Feature::NodeLifecycle.level();
        let hosts = mesh_core::state::ServiceInstances {
            instances: [0, 1].map(|index| (name(index), imbl::OrdMap::new())).into_iter().collect(),
            ..Default::default()
        };
        state.services.insert("web".parse().unwrap(), std::sync::Arc::new(hosts));
        let at = |state: &MeshState, days: u64, after: Option<u64>| {
            let found = due_removals(state, UnixMillis(WALL + days * DAY), after);
            let shown = found.into_iter().map(|removal| (removal.nodes, removal.enrolment));
            shown.collect::<Vec<_>>()
        };
        assert_eq!(at(&state, 2, Some(3 * DAY)), []);
        let one = vec![name(1)];
        assert_eq!(at(&state, 3, Some(3 * DAY)), [(one.clone(), false)]);
        assert_eq!(at(&state, 3, None), [], "off");
        assert_eq!(at(&state, 92, Some(3 * DAY)), [(one.clone(), false), (one, true)]);
        state.services.clear();
        assert_eq!(at(&state, 3, Some(3 * DAY)), [], "it hosts nothing");
        state.feature_level = 1;
        assert_eq!(at(&state, 92, Some(3 * DAY)), [], "not every server can read it");
    }
}
