//! Recent states, which are the bases for deltas.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

use mesh_core::compile;
use mesh_core::resource::ResourceKey;
use mesh_core::revision::Revision;
use mesh_core::state::MeshState;
use mesh_sys::sync::Unpoisoned;

/// The number of states kept as bases for deltas. An agent that is further behind gets a full
/// update.
const HISTORY_MAX: usize = 32;

/// Recent states, oldest first. Ephemeral state.
#[derive(Debug, Default)]
pub(crate) struct StateHistory(Mutex<VecDeque<Arc<MeshState>>>);

impl StateHistory {
    /// Records a state that streams may be served from, and evicts outdated ones.
    pub(super) fn record(&self, state: &Arc<MeshState>) {
        let mut states = self.lock();
        if let Some(newest) = states.back() {
            if newest.revision >= state.revision {
                return;
            }
            // States share unchanged data, but each policy version is large, so keep only one of
            // them.
            let same_policy = newest.policy.version == state.policy.version;
            if !same_policy || newest.revision.epoch != state.revision.epoch {
                states.clear();
            }
        }
        if states.len() >= HISTORY_MAX {
            states.pop_front();
        }
        states.push_back(Arc::clone(state));
    }

    /// Returns a retained state in which `key` was last changed at `revision`.
    pub(super) fn state_at(&self, key: &ResourceKey, revision: Revision) -> Option<Arc<MeshState>> {
        let states = self.lock();
        states.iter().rev().find(|state| compile::modified(state, key) == revision).cloned()
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Arc<MeshState>>> {
        self.0.lock().unpoisoned()
    }
}
