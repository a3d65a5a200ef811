//! Sends rollouts to agents. An older agent follows the weights, but has no counts and no brake.

use mesh_core::batch_plan::HeldRevisions;
use mesh_core::compile;
use mesh_core::policy::{ProxyOptions, ServiceOptions};
use mesh_core::resource::{Resource, ResourceKey};
use mesh_core::revision::Revision;
use mesh_core::state::ClusterState;

/// Adds the split and the gates to the `options` that follow the resource `key`.
pub(super) fn add_options(
    state: &ClusterState, key: &ResourceKey, level: u32, options: &mut Option<ServiceOptions>,
) {
    if let ResourceKey::Routes(service) = key
        && level >= ProxyOptions::LEVEL
    {
        state.add_rollout_options(service, options);
    }
}

/// Returns weighted routes for an agent that does not support rollouts.
pub(super) fn substitute(state: &ClusterState, key: &ResourceKey, level: u32) -> Option<Resource> {
    let ResourceKey::Routes(service) = key else { return None };
    if level >= ProxyOptions::LEVEL || state.rollouts_behind(service).next().is_none() {
        return None;
    }
    let routes = compile::routes(&state.with_rollout_weights([service]), service)?;
    Some(Resource::Routes(Box::new(routes.for_older_agent().unwrap_or(routes))))
}

/// Makes a new stream resend routes whose form depends on the agent's level, which may have changed.
pub(super) fn resend(state: &ClusterState, held: &mut HeldRevisions) {
    for (key, revision) in held {
        if matches!(key, ResourceKey::Routes(name) if state.rollouts_behind(name).next().is_some())
        {
            *revision = Revision::ZERO;
        }
    }
}
