//! What a stream must be sent: a pure function of the state and of what the agent holds.

use std::collections::{BTreeMap, BTreeSet};

use crate::compile;
use crate::name::{NodeName, ServiceName};
use crate::resource::ResourceKey;
use crate::revision::Revision;
use crate::state::MeshState;

/// What an agent subscribes to, with the revision it holds of each; [`Revision::ZERO`] for none.
pub type Held = BTreeMap<ResourceKey, Revision>;

/// What to send in one batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The state that the batch brings the agent to.
    pub revision: Revision,
    /// Whether it replaces all that the agent holds.
    pub full: bool,
    /// Resources, each with the revision that last touched it.
    pub resources: Vec<(ResourceKey, Revision)>,
}

/// A resource that an agent is to get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// The resource.
    pub key: ResourceKey,
    /// When it last changed.
    pub modified: Revision,
    /// What the agent holds of it; [`Revision::ZERO`] for nothing.
    pub base: Revision,
}

/// The batch that brings the agent of `node` from `cursor` to `state`.
///
/// `None` if `state` is not newer than what the agent has: a server that lags sends nothing. A
/// higher epoch than the agent's replaces everything; else only what changed since the agent got
/// it is sent, which may be nothing.
pub fn plan(state: &MeshState, node: &NodeName, held: &Held, cursor: Revision) -> Option<Plan> {
    let revision = state.revision;
    if revision < cursor {
        return None;
    }
    let full = revision.epoch > cursor.epoch;
    let resources: Vec<_> = held
        .iter()
        .filter(|(key, _)| may_know(state, node, key))
        .map(|(key, has)| (key, compile::modified(state, key), has))
        .filter(|(_, modified, has)| full || modified > has)
        .map(|(key, modified, _)| (key.clone(), modified))
        .collect();
    let nothing = resources.is_empty() && revision == cursor;
    (!nothing).then_some(Plan { revision, full, resources })
}

/// The resources of `batch`, each with what an agent has that holds `held`.
pub fn pieces(held: &Held, batch: &Plan) -> Vec<Piece> {
    let piece = |(key, modified): &(ResourceKey, Revision)| {
        // a full batch replaces what there was
        let has = held.get(key).filter(|_| !batch.full);
        let base = has.copied().unwrap_or(Revision::ZERO);
        Piece { key: key.clone(), modified: *modified, base }
    };
    batch.resources.iter().map(piece).collect()
}

/// Notes in `held` that the agent gets `pieces`, and has nothing else if the batch is `full`.
pub fn take_up(held: &mut Held, full: bool, pieces: &[Piece]) {
    if full {
        held.values_mut().for_each(|has| *has = Revision::ZERO);
    }
    for piece in pieces {
        if let Some(has) = held.get_mut(&piece.key) {
            *has = piece.modified;
        }
    }
}

/// The newest revision that touches something the agent subscribes to.
pub fn wanted(state: &MeshState, node: &NodeName, held: &Held) -> Revision {
    held.keys()
        .filter(|key| may_know(state, node, key))
        .map(|key| compile::modified(state, key))
        .max()
        .unwrap_or(Revision::ZERO)
}

/// The services that an agent subscribes to something of.
pub fn services(held: &Held) -> BTreeSet<ServiceName> {
    let service = |key: &ResourceKey| match key {
        ResourceKey::Bundle => None,
        ResourceKey::Routes(name) | ResourceKey::Endpoints(name) | ResourceKey::Access(name) => {
            Some(name.clone())
        }
    };
    held.keys().filter_map(service).collect()
}

/// Whether the agent of `node` may get `key`: who may call a service is told to its hosts only.
fn may_know(state: &MeshState, node: &NodeName, key: &ResourceKey) -> bool {
    match key {
        ResourceKey::Bundle | ResourceKey::Routes(_) | ResourceKey::Endpoints(_) => true,
        ResourceKey::Access(service) => state
            .services
            .get(service)
            .and_then(|entry| entry.instances.get(node))
            .is_some_and(|of_node| !of_node.is_empty()),
    }
}
