//! A cache that compiles and serializes each resource once, however many agents subscribe to it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mesh_core::batch_plan::Piece;
use mesh_core::compile::{self, EdgeItems};
use mesh_core::name::ServiceName;
use mesh_core::resource::{EndpointsDelta, ResourceKey};
use mesh_core::revision::Revision;
use mesh_core::secret::SecretId;
use mesh_core::state::{ClusterState, MeshState};
use mesh_core::stream::ToAgent;
use mesh_core::trust::SealedKey;
use mesh_core::wording::words;
use mesh_net::stream;
use mesh_sys::sync::Unpoisoned;

use super::edges::{fit_into_message, open_secret};
use super::history::StateHistory;
use crate::ca::Kek;

const CACHE_FRAMES_MAX: usize = 16_384;
const CACHE_BYTES_MAX: usize = 64 << 20;

/// What an agent is sent for one key.
#[derive(Clone, Debug, Default)]
pub(super) struct Frames {
    pub(super) resource: Bytes,
    /// The edge resource, which holds secrets in plaintext. Empty if there is none.
    pub(super) edge: Bytes,
    /// The options. Empty if there are none.
    pub(super) options: Bytes,
    /// The sites, secrets and API keys of a large edge, which are then not in `edge`.
    pub(super) items: Option<Arc<EdgeItems>>,
}

impl Frames {
    fn len(&self) -> usize {
        self.resource.len() + self.edge.len() + self.options.len()
    }
}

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
    by_base: Vec<(Revision, Option<Frames>)>,
}

impl RevisionFrames {
    fn bytes(&self) -> usize {
        self.by_base.iter().filter_map(|(_, frame)| Some(frame.as_ref()?.len())).sum()
    }
}

impl ResourceCache {
    /// Returns the frames that bring an agent at `level` to `update`: a delta if it has an earlier
    /// revision and one is available. Logs an error and returns `None` if they cannot be built.
    ///
    /// Concurrent callers wait for each other, so that the frames are built only once.
    pub(super) fn frames(
        &self, state: &ClusterState, history: &StateHistory, kek: &Kek, update: &Piece, level: u32,
    ) -> Option<Frames> {
        let Piece { key, modified, base } = update;
        if state.needs_lowering(key, level) {
            // Older agents exist only during an upgrade, and their weights depend on the instances.
            return build_frames(state, kek, key, level);
        }
        let has_deltas = matches!(key, ResourceKey::Endpoints(_));
        let before =
            Some(*base).filter(|base| has_deltas && *base != Revision::ZERO && base < modified);
        let before = before.and_then(|base| history.state_at(key, base));
        let delta = before.and_then(|before| {
            self.get_or_build(key, (*modified, *base), || build_delta_frame(&before, state, key))
        });
        let full = (*modified, Revision::ZERO);
        delta.or_else(|| self.get_or_build(key, full, || build_frames(state, kek, key, level)))
    }

    fn get_or_build(
        &self, key: &ResourceKey, (modified, base): (Revision, Revision),
        build: impl FnOnce() -> Option<Frames>,
    ) -> Option<Frames> {
        let mut cached = self.0.lock().unpoisoned();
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
        let size = frame.as_ref().map_or(0, Frames::len);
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

fn build_frames(state: &ClusterState, kek: &Kek, key: &ResourceKey, level: u32) -> Option<Frames> {
    let open = |service: &ServiceName, id: &SecretId, sealed: &SealedKey| {
        open_secret(kek, service, id, sealed)
    };
    let (mut config, items) = state.agent_config_in_parts(key, level, &open)?;
    if let Some(edge) = config
        .edge
        .as_deref_mut()
        .filter(|edge| items.is_none() && state.has_large_edge(&edge.service))
    {
        fit_into_message(edge);
    }
    let [resource, edge, options] = config.into_resources().map(|part| {
        part.map_or(Ok(Bytes::new()), |part| stream::encode(&ToAgent::Resource(part)))
            .map_err(|why| tracing::error!(key = words(&key), %why, "a resource cannot be sent to agents"))
            .ok()
    });
    Some(Frames { resource: resource?, edge: edge?, options: options?, items: items.map(Arc::new) })
}

/// Builds a delta frame. Only endpoints have deltas, because only they are numerous and change
/// individually.
fn build_delta_frame(before: &MeshState, state: &MeshState, key: &ResourceKey) -> Option<Frames> {
    let ResourceKey::Endpoints(service) = key else { return None };
    // These states lack the endpoints of an import.
    before.import(service).or(state.import(service)).is_none().then_some(())?;
    // They also lack the address of a service that runs only in peers.
    let has_address = [before, state].iter().all(|it| it.address_of(service).is_some());
    (has_address || state.sameness_group().is_none()).then_some(())?;
    let (old, new) = (compile::endpoints(before, service), compile::endpoints(state, service));
    let delta = EndpointsDelta::between(&old, &new)?;
    Some(Frames { resource: stream::encode(&ToAgent::Delta(delta)).ok()?, ..Frames::default() })
}
