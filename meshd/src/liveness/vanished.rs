//! Decides when the vanished hosts of groups are forgotten.
//!
//! Time counts on the leader's monotonic clock, and starts again with a new leader and after a mass
//! failure. An outage of the servers therefore makes nobody forgotten.

use std::collections::BTreeMap;

use mesh_core::catalog::Liveness;
use mesh_core::command::{CommandKind, GroupChange1};
use mesh_core::group::ADMISSION_MS;
use mesh_core::name::NodeName;
use mesh_core::state::ClusterState;

use super::Tick;

const BATCH_MAX: usize = 100;

/// Since when each absent host has been so. State kind: *ephemeral*.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct VanishedHosts(BTreeMap<NodeName, Tick>);

impl VanishedHosts {
    /// Returns the removals that are due. If one fails, its hosts wait for another full period.
    pub(super) fn take_due(&mut self, state: &ClusterState, now: Tick) -> Vec<CommandKind> {
        let (known, mut removals) = (std::mem::take(&mut self.0), Vec::new());
        if state.groups().is_empty()
            || state.nodes.values().any(|node| node.liveness == Liveness::Suspect)
        {
            return removals;
        }
        for (name, group) in &state.groups().0 {
            let mut due = Vec::new();
            for host in group.members.keys() {
                let wait_ms = match state.nodes.get(host).map(|node| node.liveness) {
                    Some(Liveness::Alive | Liveness::Suspect) => continue,
                    Some(Liveness::Gone) => {
                        group.settings.forget_after_seconds.saturating_mul(1000)
                    }
                    None => ADMISSION_MS,
                };
                let since = known.get(host).copied().unwrap_or(now);
                if now.since(since) >= wait_ms && due.len() < BATCH_MAX {
                    due.push(host.clone());
                } else {
                    self.0.insert(host.clone(), since);
                }
            }
            if !due.is_empty() {
                removals.push(GroupChange1::Forget(due).of(name.clone()));
            }
        }
        removals
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::testing::groups::GroupWorld;
    use mesh_core::testing::{name, server, set_liveness};

    use super::*;
    use crate::liveness::leases::{Leases, Moment, Rules, liveness_changes};

    #[test]
    fn a_mass_failure_restarts_the_wait() {
        let (mut world, mut vanished) = (GroupWorld::new(9), VanishedHosts::default());
        let [lost, other] = [1, 2].map(|number| world.join_machine(number));
        world.apply(server(), set_liveness(lost.as_str(), Liveness::Gone)).unwrap();
        let mut due_at = |seconds: u64, liveness| {
            world.apply(server(), set_liveness(other.as_str(), liveness)).unwrap();
            vanished.take_due(&world.state, Tick(seconds * 1000))
        };
        assert_eq!(due_at(0, Liveness::Alive), []);
        assert_eq!(due_at(99, Liveness::Suspect), []);
        assert_eq!(due_at(100, Liveness::Alive), []);
        assert_eq!(due_at(159, Liveness::Alive), []);
        assert_eq!(
            due_at(160, Liveness::Alive),
            [GroupChange1::Forget(vec![lost]).of(name("web"))]
        );
    }

    #[test]
    fn only_the_silence_of_a_whole_group_trips_the_guard() {
        let mut world = GroupWorld::new(20);
        let nodes: Vec<_> = (0..20).map(|number| world.join_machine(number)).collect();
        let now = Moment { tick: Tick(60_000), wall: world.now.plus(600_000) };
        for (heard, expected) in [(10, Liveness::Gone), (1, Liveness::Gone), (0, Liveness::Suspect)]
        {
            let mut leases = Leases::new(Tick(0));
            leases.groups = world.state.groups().clone();
            leases
                .last_heartbeats
                .extend(nodes[..heard].iter().map(|node| (node.clone(), now.tick)));
            let rules = Rules { heartbeat: 3_000, ttl: 10_000 };
            let changes = liveness_changes(rules, now, &leases, &world.state).unwrap();
            assert_eq!(Vec::from_iter(changes.nodes.into_values()), vec![expected; 20 - heard]);
        }
    }
}
