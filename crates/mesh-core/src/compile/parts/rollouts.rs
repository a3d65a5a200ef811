//! The current step of a rollout, and the gates of an unconfirmed policy version.

use super::{AgentPart, PartInput};
use crate::compile::{AgentConfig, routes_of};
use crate::feature::Feature;
use crate::resource::{Resource, ResourceKey};
use crate::revision::Revision;
use crate::state::{ClusterState, PolicyView};

#[derive(Debug)]
pub(super) struct RolloutsPart;

impl AgentPart for RolloutsPart {
    fn feature(&self, state: &ClusterState, key: &ResourceKey) -> Option<Feature> {
        let ResourceKey::Routes(service) = key else { return None };
        if state.rollout_keys(service).is_some() {
            return Some(Feature::CanaryStarts);
        }
        let is_gated = state.trial_gates().is_some_and(|trial| trial.services.contains(service));
        let has_rollout = state.rollouts().contains_key(service)
            || state.rollouts_behind(service).next().is_some();
        (is_gated || has_rollout).then_some(Feature::Rollouts)
    }

    /// `state::rollouts` marks the service, and those that route to it.
    fn revision(&self, _: PolicyView<'_>, _: &ResourceKey) -> Option<Revision> {
        None
    }

    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig) {
        if input.is_routes() {
            config.edit_options(|options| input.state.add_rollout_options(input.service, options));
        }
    }

    /// An agent from before rollouts follows the weights, but has no counts and no brake.
    fn lower(&self, input: &PartInput<'_>, level: u32, config: &mut AgentConfig) {
        config.edit_options(|table| {
            table.iter_mut().for_each(|table| table.options.rollout_keys = None)
        });
        if Feature::Rollouts.is_supported_at(level) {
            return;
        }
        let weighted = input.state.with_rollout_weights([input.service]);
        let view = PolicyView::new(&weighted, &input.state.extensions.policy_index);
        if let Resource::Routes(routes) = &mut config.resource
            && let Some(weighted) = routes_of(view, input.service)
        {
            routes.routes = weighted.routes;
        }
    }
}
