//! [`Fold`]: the hash of a state, kept up to date in the time of what changes.
//!
//! State kind: *derived* from the replicated state. Each object is hashed by itself and the hashes
//! are added up, so that one that changes is taken out and put in again. It finds replicas that
//! parted; it does not hold against somebody who makes states to collide.

use std::collections::VecDeque;

use mesh_core::audit::AuditEntry;
use mesh_core::state::{Changes, MeshState};
use serde::Serialize;

use crate::codec;

/// Hashes of the state kept, one per batch: as far as a server may be behind and be compared.
const HASHES_KEPT: usize = 4096;

/// The sum of a state's objects, each hashed with its map and key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fold([u64; 4]);

impl Fold {
    /// Of `state`, from nothing: a pass over all of it.
    pub(crate) fn of(state: &MeshState) -> Self {
        let mut fold = Self::default();
        fold.advance(&MeshState::default(), state);
        fold
    }

    /// From `before`, of which this is, to `after`.
    pub(crate) fn advance(&mut self, before: &MeshState, after: &MeshState) {
        after.changes(before, &mut Folding { fold: self, buffer: Vec::with_capacity(BUFFER_SIZE) });
    }

    /// The hash of `state`, of which this is.
    pub(crate) fn hash(&self, state: &MeshState) -> [u8; 32] {
        let lanes: Vec<u8> = self.0.iter().flat_map(|lane| lane.to_be_bytes()).collect();
        codec::sha256(&[encoded(&mut Vec::with_capacity(BUFFER_SIZE), &state.husk()), &lanes])
    }

    fn add(&mut self, hash: [u8; 32], sign: fn(u64, u64) -> u64) {
        let (lanes, _) = hash.as_chunks::<8>();
        for (sum, lane) in self.0.iter_mut().zip(lanes) {
            *sum = sign(*sum, u64::from_be_bytes(*lane));
        }
    }
}

/// A fold that takes changes in, with room to write each object.
struct Folding<'a> {
    fold: &'a mut Fold,
    buffer: Vec<u8>,
}

/// Most objects fit.
const BUFFER_SIZE: usize = 1 << 10;

impl Changes for Folding<'_> {
    fn object<K: Serialize, V: Serialize>(
        &mut self, map: &'static str, key: K, before: Option<V>, after: Option<V>,
    ) {
        let mut hash = |value: &V| codec::sha256(&[encoded(&mut self.buffer, &(map, &key, value))]);
        if let Some(before) = &before {
            self.fold.add(hash(before), u64::wrapping_sub);
        }
        if let Some(after) = &after {
            self.fold.add(hash(after), u64::wrapping_add);
        }
    }

    /// An entry's own hash stands for it: `apply` made it of all that it says. That it still says so is
    /// for `mesh audit verify` to find.
    fn audited(
        &mut self, _: &'static str, _: u64, before: Option<&AuditEntry>, after: Option<&AuditEntry>,
    ) {
        if let Some(before) = before {
            self.fold.add(before.hash.0, u64::wrapping_sub);
        }
        if let Some(after) = after {
            self.fold.add(after.hash.0, u64::wrapping_add);
        }
    }
}

#[expect(clippy::expect_used, reason = "what commands bring into the state was serialised there")]
fn encoded<'a>(buffer: &'a mut Vec<u8>, value: &impl Serialize) -> &'a [u8] {
    mesh_net::msgpack::to_buffer(buffer, value).expect("a state serialises")
}

/// The hashes of the states that were in force last, to compare with those of servers that are a little
/// ahead or behind.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hashes(VecDeque<(u64, [u8; 32])>);

impl Hashes {
    /// After the entry `index` the state's hash is `hash`. An index that does not rise begins anew.
    pub(crate) fn push(&mut self, index: u64, hash: [u8; 32]) {
        if self.0.back().is_some_and(|(last, _)| *last >= index) {
            self.0.clear();
        }
        if self.0.len() == HASHES_KEPT {
            self.0.pop_front();
        }
        self.0.push_back((index, hash));
    }

    /// The hash after the entry `index`, if it is known.
    pub(crate) fn at(&self, index: u64) -> Option<[u8; 32]> {
        let found = self.0.binary_search_by_key(&index, |(index, _)| *index);
        found.ok().and_then(|at| self.0.get(at)).map(|(_, hash)| *hash)
    }
}

#[cfg(test)]
mod tests;
