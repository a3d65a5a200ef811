//! An incremental hash of the state, updated in time proportional to what changed.
//!
//! State kind: *derived* from the replicated state. Each object is hashed separately and the hashes
//! are summed, so a changed object is subtracted and added again. The hash detects replicas that
//! have diverged. It does not resist deliberately constructed collisions.

use std::collections::VecDeque;

use mesh_core::audit::AuditEntry;
use mesh_core::feature::Feature;
use mesh_core::state::{ChangeVisitor, ClusterState};
use serde::Serialize;

use crate::codec;

/// The number of state hashes retained, one per batch. A server that is further behind cannot be
/// compared.
const HASHES_KEPT: usize = 4096;

/// The hashes of a state's objects, each hashed together with its map and key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StateHash {
    revised: HashSum,
    private: HashSum,
}

impl StateHash {
    /// Computes the sums from scratch, with a pass over all of `state`.
    pub(crate) fn of(state: &ClusterState) -> Self {
        let mut state_hash = Self::default();
        state_hash.advance(&ClusterState::default(), state);
        state_hash
    }

    /// Updates the sums from `before`, which they must describe, to `after`.
    pub(crate) fn advance(&mut self, before: &ClusterState, after: &ClusterState) {
        let mut updater =
            HashUpdater { sum: self.revised, buffer: Vec::with_capacity(BUFFER_SIZE) };
        after.revised_changes(before, &mut updater);
        self.revised = std::mem::replace(&mut updater.sum, self.private);
        after.private_changes(before, &mut updater);
        self.private = updater.sum;
    }

    /// Returns the hash of all of `state`, which these sums must describe.
    pub(crate) fn hash(&self, state: &ClusterState) -> [u8; 32] {
        let mut whole = self.revised;
        whole.add(self.private.to_bytes(), u64::wrapping_add);
        whole.finish(state)
    }

    /// Returns the hash that users see. Clients compare it at equal revisions, so it leaves out the
    /// private tables, unless a server of an earlier release may report the other hash.
    pub(crate) fn reported_hash(&self, state: &ClusterState) -> [u8; 32] {
        if state.supports(Feature::RevisionHash) {
            self.revised.finish(state)
        } else {
            self.hash(state)
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct HashSum([u64; 4]);

impl HashSum {
    fn finish(self, state: &ClusterState) -> [u8; 32] {
        codec::sha256(&[
            encoded(&mut Vec::with_capacity(BUFFER_SIZE), &state.husk()),
            &self.to_bytes(),
        ])
    }

    fn to_bytes(self) -> [u8; 32] {
        let mut bytes = [0; 32];
        bytes.as_chunks_mut().0.copy_from_slice(&self.0.map(u64::to_be_bytes));
        bytes
    }

    fn add(&mut self, hash: [u8; 32], op: fn(u64, u64) -> u64) {
        let (lanes, _) = hash.as_chunks::<8>();
        for (sum, lane) in self.0.iter_mut().zip(lanes) {
            *sum = op(*sum, u64::from_be_bytes(*lane));
        }
    }
}

/// Applies changes to a sum, with a buffer for encoding each object.
struct HashUpdater {
    sum: HashSum,
    buffer: Vec<u8>,
}

/// Large enough for most objects.
const BUFFER_SIZE: usize = 1 << 10;

impl ChangeVisitor for HashUpdater {
    fn object<K: Serialize, V: Serialize>(
        &mut self, map: &'static str, key: K, before: Option<V>, after: Option<V>,
    ) {
        let mut hash = |value: &V| codec::sha256(&[encoded(&mut self.buffer, &(map, &key, value))]);
        if let Some(before) = &before {
            self.sum.add(hash(before), u64::wrapping_sub);
        }
        if let Some(after) = &after {
            self.sum.add(hash(after), u64::wrapping_add);
        }
    }

    /// Uses the entry's own hash, which `apply` computed over its whole content. Checking that the
    /// content still matches is left to `mesh auth audit verify`.
    fn audited(
        &mut self, _: &'static str, _: u64, before: Option<&AuditEntry>, after: Option<&AuditEntry>,
    ) {
        if let Some(before) = before {
            self.sum.add(before.hash.0, u64::wrapping_sub);
        }
        if let Some(after) = after {
            self.sum.add(after.hash.0, u64::wrapping_add);
        }
    }
}

#[expect(
    clippy::expect_used,
    reason = "everything in the state came from a command, which was serialized"
)]
fn encoded<'a>(buffer: &'a mut Vec<u8>, value: &impl Serialize) -> &'a [u8] {
    mesh_net::msgpack::to_buffer(buffer, value).expect("a state serialises")
}

/// The hashes of the most recent states, for comparison with servers that are slightly ahead or
/// behind.
#[derive(Clone, Debug, Default)]
pub(crate) struct HashHistory(VecDeque<(u64, [u8; 32])>);

impl HashHistory {
    /// Records the state hash after entry `index`. An index that does not increase clears the
    /// history.
    pub(crate) fn push(&mut self, index: u64, hash: [u8; 32]) {
        if self.0.back().is_some_and(|(last, _)| *last >= index) {
            self.0.clear();
        }
        if self.0.len() == HASHES_KEPT {
            self.0.pop_front();
        }
        self.0.push_back((index, hash));
    }

    /// Returns the hash after entry `index`, if it is known.
    pub(crate) fn at(&self, index: u64) -> Option<[u8; 32]> {
        let found = self.0.binary_search_by_key(&index, |(index, _)| *index);
        found.ok().and_then(|at| self.0.get(at)).map(|(_, hash)| *hash)
    }
}

#[cfg(test)]
mod tests;
