//! [`History`]: the states that agents were served from lately. They are what deltas begin at.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mesh_core::compile;
use mesh_core::resource::ResourceKey;
use mesh_core::revision::Revision;
use mesh_core::state::MeshState;

/// States kept for deltas to begin at: an agent that is further behind gets all.
const HISTORY_MAX: usize = 32;

/// States in order. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(crate) struct History(Mutex<VecDeque<Arc<MeshState>>>);

impl History {
    /// Takes note of a state that a stream is about to be served from.
    pub(super) fn note(&self, state: &Arc<MeshState>) {
        let mut kept = self.lock();
        if let Some(newest) = kept.back() {
            if newest.revision >= state.revision {
                return;
            }
            // States share what did not change, but for policy, which is large: one is kept.
            let same_policy = newest.policy.version == state.policy.version;
            if !same_policy || newest.revision.epoch != state.revision.epoch {
                kept.clear();
            }
        }
        if kept.len() >= HISTORY_MAX {
            kept.pop_front();
        }
        kept.push_back(Arc::clone(state));
    }

    /// The state in which `key` was last changed at `revision`, if it is kept.
    pub(super) fn at(&self, key: &ResourceKey, revision: Revision) -> Option<Arc<MeshState>> {
        let kept = self.lock();
        kept.iter().rev().find(|state| compile::modified(state, key) == revision).cloned()
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Arc<MeshState>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
