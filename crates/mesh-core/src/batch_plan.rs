//! Decides what to send on a stream, as a pure function of the state and the agent's current
//! revisions.

use std::collections::{BTreeMap, BTreeSet};

use crate::compile;
use crate::name::{NodeName, ServiceName};
use crate::resource::ResourceKey;
use crate::revision::Revision;
use crate::state::{ClusterState, MeshState, PolicyView};

/// An agent's subscriptions, each with the revision that the agent has, or `Revision::ZERO` if it
/// has none.
pub type HeldRevisions = BTreeMap<ResourceKey, Revision>;

/// The contents of one batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchPlan {
    /// The revision that the batch brings the agent to.
    pub revision: Revision,
    /// Whether the batch replaces all of the agent's resources.
    pub full: bool,
    /// The resources, each with the revision at which it last changed.
    pub resources: Vec<(ResourceKey, Revision)>,
}

/// A resource to send to an agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// The resource.
    pub key: ResourceKey,
    /// When it last changed.
    pub modified: Revision,
    /// The revision that the agent has, or `Revision::ZERO` if it has none.
    pub base: Revision,
}

/// Plans the batch that brings the agent of `node` from `cursor` to `state`.
///
/// Returns `None` if the agent is up to date or ahead, so a lagging server sends nothing. A higher
/// epoch than the agent's replaces everything. Otherwise the batch has only the resources that
/// changed since the agent received them, and may be empty.
pub fn plan(
    state: &MeshState, node: &NodeName, held: &HeldRevisions, cursor: Revision,
) -> Option<BatchPlan> {
    plan_of(state.view(), node, held, cursor)
}

impl ClusterState {
    /// Like [`plan`], with the policy index.
    pub fn plan_batch(
        &self, node: &NodeName, held: &HeldRevisions, cursor: Revision,
    ) -> Option<BatchPlan> {
        plan_of(self.view(), node, held, cursor)
    }

    /// Like [`latest_relevant_revision`], with the policy index.
    pub fn latest_relevant_revision(&self, node: &NodeName, held: &HeldRevisions) -> Revision {
        latest_revision_of(self.view(), node, held)
    }
}

fn plan_of(
    state: PolicyView<'_>, node: &NodeName, held: &HeldRevisions, cursor: Revision,
) -> Option<BatchPlan> {
    let revision = state.revision;
    if revision < cursor {
        return None;
    }
    let full = revision.epoch > cursor.epoch;
    let resources: Vec<_> = held
        .iter()
        .filter(|(key, _)| is_visible_to(&state, node, key))
        .map(|(key, held_revision)| (key, compile::modified_of(state, key), held_revision))
        .filter(|(_, modified, held_revision)| full || modified > held_revision)
        .map(|(key, modified, _)| (key.clone(), modified))
        .collect();
    let up_to_date = resources.is_empty() && revision == cursor;
    (!up_to_date).then_some(BatchPlan { revision, full, resources })
}

/// Returns the resources of `batch`, each with the agent's base revision from `held`.
pub fn resource_updates(held: &HeldRevisions, batch: &BatchPlan) -> Vec<Piece> {
    let update = |(key, modified): &(ResourceKey, Revision)| {
        // A full batch replaces everything, so it has no base.
        let held_revision = held.get(key).filter(|_| !batch.full);
        let base = held_revision.copied().unwrap_or(Revision::ZERO);
        Piece { key: key.clone(), modified: *modified, base }
    };
    batch.resources.iter().map(update).collect()
}

/// Records in `held` that the agent is being sent `updates`. If the batch is `full`, all other
/// revisions are reset.
pub fn mark_sent(held: &mut HeldRevisions, full: bool, updates: &[Piece]) {
    if full {
        held.values_mut().for_each(|held_revision| *held_revision = Revision::ZERO);
    }
    for update in updates {
        if let Some(held_revision) = held.get_mut(&update.key) {
            *held_revision = update.modified;
        }
    }
}

/// Returns the latest revision that changed any of the agent's subscriptions.
pub fn latest_relevant_revision(
    state: &MeshState, node: &NodeName, held: &HeldRevisions,
) -> Revision {
    latest_revision_of(state.view(), node, held)
}

fn latest_revision_of(state: PolicyView<'_>, node: &NodeName, held: &HeldRevisions) -> Revision {
    held.keys()
        .filter(|key| is_visible_to(&state, node, key))
        .map(|key| compile::modified_of(state, key))
        .max()
        .unwrap_or(Revision::ZERO)
}

/// Returns the services for which the agent has any subscription.
pub fn subscribed_services(held: &HeldRevisions) -> BTreeSet<ServiceName> {
    let service = |key: &ResourceKey| match key {
        ResourceKey::Bundle => None,
        ResourceKey::Routes(name) | ResourceKey::Endpoints(name) | ResourceKey::Access(name) => {
            Some(name.clone())
        }
    };
    held.keys().filter_map(service).collect()
}

/// Returns whether the agent of `node` may receive `key`. A service's access rules are sent only to
/// nodes that host it.
fn is_visible_to(state: &MeshState, node: &NodeName, key: &ResourceKey) -> bool {
    match key {
        ResourceKey::Bundle | ResourceKey::Routes(_) | ResourceKey::Endpoints(_) => true,
        ResourceKey::Access(service) => state.is_host(node, service),
    }
}
