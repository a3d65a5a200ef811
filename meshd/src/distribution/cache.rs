//! [`Cache`]: each resource compiled and serialised once, however many agents want it.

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

use super::history::History;

const CACHE_FRAMES_MAX: usize = 16_384;
const CACHE_BYTES_MAX: usize = 64 << 20;

/// Frames of resources, by key, each of the last revision asked for. State kind: *derived*.
#[derive(Debug, Default)]
pub(crate) struct Cache(Mutex<Frames>);

#[derive(Debug, Default)]
struct Frames {
    made: HashMap<ResourceKey, Made>,
    bytes: usize,
}

/// The frames that bring agents to one revision of a resource: from each base, and whole from
/// [`Revision::ZERO`]. `None` is one that cannot be made, or is no use.
#[derive(Debug, Default)]
struct Made {
    modified: Revision,
    from: Vec<(Revision, Option<Bytes>)>,
}

impl Made {
    fn bytes(&self) -> usize {
        self.from.iter().filter_map(|(_, frame)| Some(frame.as_ref()?.len())).sum()
    }
}

impl Cache {
    /// The frame of `key`, which `state` last changed at `modified`; `None` if it cannot be made,
    /// which is logged.
    ///
    /// Callers that want the same wait for one another, so that it is made once.
    pub(crate) fn frame(
        &self, state: &MeshState, key: &ResourceKey, modified: Revision,
    ) -> Option<Bytes> {
        self.get(key, (modified, Revision::ZERO), || make(state, key))
    }

    /// The same for an agent that may hold an earlier one, and then gets what changed since.
    pub(super) fn piece(
        &self, state: &MeshState, history: &History, piece: &Piece,
    ) -> Option<Bytes> {
        let Piece { key, modified, base } = piece;
        let before = Some(*base).filter(|base| *base != Revision::ZERO && base < modified);
        let before = before.and_then(|base| history.at(key, base));
        let delta = before.and_then(|before| {
            self.get(key, (*modified, *base), || make_delta(&before, state, key))
        });
        delta.or_else(|| self.frame(state, key, *modified))
    }

    fn get(
        &self, key: &ResourceKey, (modified, base): (Revision, Revision),
        make: impl FnOnce() -> Option<Bytes>,
    ) -> Option<Bytes> {
        let mut cached = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = cached.made.get(key);
        if known.is_some_and(|made| made.modified > modified) {
            // For an agent that reads slowly: the others are further.
            drop(cached);
            return make();
        }
        let same = known.filter(|made| made.modified == modified);
        let found = same.and_then(|made| made.from.iter().find(|(from, _)| *from == base));
        if let Some((_, frame)) = found {
            return frame.clone();
        }
        let is_known = same.is_some();
        let frame = make();
        let size = frame.as_ref().map_or(0, Bytes::len);
        if cached.made.len() >= CACHE_FRAMES_MAX || cached.bytes + size > CACHE_BYTES_MAX {
            // Rare, and what is in use comes back with the next change.
            *cached = Frames::default();
        }
        let Frames { made, bytes } = &mut *cached;
        let entry = made.entry(key.clone()).or_default();
        if !is_known {
            *bytes -= entry.bytes();
            *entry = Made { modified, from: Vec::new() };
        }
        entry.modified = modified;
        entry.from.push((base, frame.clone()));
        *bytes += size;
        frame
    }
}

fn make(state: &MeshState, key: &ResourceKey) -> Option<Bytes> {
    let resource = compile::resource(state, key)?;
    let frame = msgpack::to_vec(&resource)
        .map_err(|error| error.to_string())
        .and_then(|body| stream::encode_resource_frame(&body).map_err(|error| error.to_string()));
    frame.map_err(|why| tracing::error!(?key, why, "a resource cannot be sent to agents")).ok()
}

/// Only endpoints are many, and change one by one.
fn make_delta(before: &MeshState, state: &MeshState, key: &ResourceKey) -> Option<Bytes> {
    let ResourceKey::Endpoints(service) = key else { return None };
    let (old, new) = (compile::endpoints(before, service), compile::endpoints(state, service));
    let delta = EndpointsDelta::between(&old, &new)?;
    stream::encode(&ToAgent::Delta(delta)).ok()
}
