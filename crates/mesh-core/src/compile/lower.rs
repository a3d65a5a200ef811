//! Lowers an agent's configuration to its feature level.
//!
//! Every step applies to the result of the one before, and none allows a request that was denied.
//! Each part lowers itself. `downgrade` then handles the values that feature level 4 added to released
//! types.

use super::agent::AgentConfig;
use super::downgrade::make_unavailable;
use super::parts::{self, PartInput};
use crate::feature::{FEATURE_LEVEL, Feature};
use crate::policy::keys::KeyTable;
use crate::policy::{OptionsByRoute, ProxyOptions};
use crate::resource::{Resource, ResourceKey, ServiceRoutes};
use crate::state::ClusterState;

impl ClusterState {
    /// Returns whether an agent at `level` may get another configuration for `key` than the newest
    /// agent. This is much cheaper than compiling it.
    pub fn needs_lowering(&self, key: &ResourceKey, level: u32) -> bool {
        level < FEATURE_LEVEL
            && (self.has_newer_values(key, level)
                || parts::newer_than(self, key, level).next().is_some())
    }

    /// Returns whether the resource of `key` itself has values that an agent at `level` lacks.
    fn has_newer_values(&self, key: &ResourceKey, level: u32) -> bool {
        let (ResourceKey::Routes(service) | ResourceKey::Access(service)) = key else {
            return false;
        };
        let own = self.policy.services.get(service).and_then(|entry| entry.feature());
        own.is_some_and(|feature| !feature.is_supported_at(level))
            || !Feature::CallerPatterns.is_supported_at(level)
                && !self.pattern_rules(service).is_empty()
    }
}

/// Returns `config`, which was compiled from `state` for `key`, for an agent at `level`.
pub(super) fn lower(
    state: &ClusterState, key: &ResourceKey, mut config: AgentConfig, level: u32,
) -> AgentConfig {
    let Some(input) = PartInput::new(state, key, None) else { return config };
    for part in parts::newer_than(state, key, level) {
        part.lower(&input, level, &mut config);
    }
    if !Feature::ProxyOptions.is_supported_at(level) {
        downgrade(&mut config.resource, state.view().options_or_default(input.service));
        config.options = None;
        config.edge = None;
    }
    config.options.take_if(|table| table.options == ProxyOptions::DEFAULT);
    config.edge.take_if(|edge| edge.is_empty());
    config
}

fn downgrade(resource: &mut Resource, options: &ProxyOptions) {
    if let Resource::Routes(routes) = resource
        && let Some(lowered) = routes.for_older_agent()
    {
        **routes = lowered;
    }
    if let Resource::Access(access) = resource
        && let Some(lowered) = access.for_older_agent(options)
    {
        *access = lowered;
    }
}

/// Makes each route unavailable that has a restriction which an agent at `level` lacks.
pub(super) fn lower_routes(routes: &mut ServiceRoutes, options: &mut OptionsByRoute, level: u32) {
    const BODY: &str = "this route has a newer setting: upgrade the agent on the caller's host\n";
    options.retain(|index, keys| {
        if keys.lower_keys(level) {
            let same = routes.routes.iter_mut().filter(|route| route.index == *index);
            same.for_each(|route| make_unavailable(route, BODY));
        }
        keys.has_keys()
    });
}

#[cfg(test)]
mod tests;
