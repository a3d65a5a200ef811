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
                    Some(Liveness::Gone) => group.settings.forget_after_seconds.saturating_mul(1000),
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
