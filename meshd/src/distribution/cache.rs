//! A cache that compiles and serializes each resource once, however many agents subscribe to it.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use mesh_core::batch_plan::Piece;
use mesh_core::compile;
use mesh_core::resource::{EndpointsDelta, ResourceKey};
use mesh_core::revision::Revision;
use mesh_core::state::MeshState;
use mesh_core::stream::ToAgent;
use mesh_net::{msgpack, stream};

use super::history::StateHistory;

const CACHE_FRAMES_MAX: usize = 16_384;
const CACHE_BYTES_MAX: usize = 64 << 20;

/// Encoded frames by resource key, for the latest requested revision of each. Derived state.
#[derive(Debug, Default)]
pub(crate) struct ResourceCache(Mutex<CachedFrames>);

#[derive(Debug, Default)]
struct CachedFrames {
    entries: HashMap<ResourceKey, RevisionFrames>,
    bytes: usize,
}

/// The frames that bring an agent to one revision of a resource: a delta from each base, and the
/// full resource from `Revision::ZERO`. `None` means that the frame cannot be built or is not
/// worthwhile.
#[derive(Debug, Default)]
struct RevisionFrames {
    modified: Revision,
    by_base: Vec<(Revision, Option<Bytes>)>,
}

impl RevisionFrames {
    fn bytes(&self) -> usize {
        self.by_base.iter().filter_map(|(_, frame)| Some(frame.as_ref()?.len())).sum()
    }
}

impl ResourceCache {
    /// Returns the full frame for `key`, which last changed at `modified`. Logs an error and
    /// returns `None` if it cannot be built.
    ///
    /// Concurrent callers wait for each other, so that the frame is built only once.
    pub(crate) fn frame(
        &self, state: &MeshState, key: &ResourceKey, modified: Revision,
    ) -> Option<Bytes> {
        self.get_or_build(key, (modified, Revision::ZERO), || build_frame(state, key))
    }

    /// Like `frame`, but returns a delta if the agent has an earlier revision and a delta is
    /// available.
    pub(super) fn delta_or_full_frame(
        &self, state: &MeshState, history: &StateHistory, update: &Piece,
    ) -> Option<Bytes> {
        let Piece { key, modified, base } = update;
        let before = Some(*base).filter(|base| *base != Revision::ZERO && base < modified);
        let before = before.and_then(|base| history.state_at(key, base));
        let delta = before.and_then(|before| {
            self.get_or_build(key, (*modified, *base), || build_delta_frame(&before, state, key))
        });
        delta.or_else(|| self.frame(state, key, *modified))
    }

    pub(super) fn get_or_build(
        &self, key: &ResourceKey, (modified, base): (Revision, Revision),
        build: impl FnOnce() -> Option<Bytes>,
    ) -> Option<Bytes> {
        let mut cached = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let existing = cached.entries.get(key);
        if existing.is_some_and(|frames| frames.modified > modified) {
            // This agent is behind the others, so bypass the cache.
            drop(cached);
            return build();
        }
        let same = existing.filter(|frames| frames.modified == modified);
        let found = same.and_then(|frames| frames.by_base.iter().find(|(from, _)| *from == base));
        if let Some((_, frame)) = found {
            return frame.clone();
        }
        let is_current = same.is_some();
        let frame = build();
        let size = frame.as_ref().map_or(0, Bytes::len);
        if cached.entries.len() >= CACHE_FRAMES_MAX || cached.bytes + size > CACHE_BYTES_MAX {
            // This is rare, and entries in use are rebuilt on the next change.
            *cached = CachedFrames::default();
        }
        let CachedFrames { entries: frames, bytes } = &mut *cached;
        let entry = frames.entry(key.clone()).or_default();
        if !is_current {
            *bytes -= entry.bytes();
            *entry = RevisionFrames { modified, by_base: Vec::new() };
        }
        entry.modified = modified;
        entry.by_base.push((base, frame.clone()));
        *bytes += size;
        frame
    }
}

fn build_frame(state: &MeshState, key: &ResourceKey) -> Option<Bytes> {
    let resource = compile::resource(state, key)?;
    let frame = msgpack::to_vec(&resource)
        .map_err(|error| error.to_string())
        .and_then(|body| stream::encode_resource_frame(&body).map_err(|error| error.to_string()));
    frame
        .map_err(|cause| tracing::error!(?key, why = cause, "a resource cannot be sent to agents"))
        .ok()
}

/// Builds a delta frame. Only endpoints have deltas, because only they are numerous and change
/// individually.
fn build_delta_frame(before: &MeshState, state: &MeshState, key: &ResourceKey) -> Option<Bytes> {
    let ResourceKey::Endpoints(service) = key else { return None };
    let (old, new) = (compile::endpoints(before, service), compile::endpoints(state, service));
    let delta = EndpointsDelta::between(&old, &new)?;
    stream::encode(&ToAgent::Delta(delta)).ok()
}
