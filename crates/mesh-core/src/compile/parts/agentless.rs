//! The instances of a service on nodes without an agent, for Consul's names.

use super::{AgentPart, PartInput};
use crate::compile::AgentConfig;
use crate::feature::Feature;
use crate::resource::ResourceKey;
use crate::revision::Revision;
use crate::state::{ClusterState, PolicyView};

#[derive(Debug)]
pub(super) struct AgentlessPart;

impl AgentPart for AgentlessPart {
    fn feature(&self, state: &ClusterState, key: &ResourceKey) -> Option<Feature> {
        let ResourceKey::Routes(_) = key else { return None };
        state.agentless_nodes().next().map(|_| Feature::AgentlessNodes)
    }

    /// `state::agentless` marks the service whenever they change.
    fn revision(&self, _: PolicyView<'_>, _: &ResourceKey) -> Option<Revision> {
        None
    }

    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig) {
        let nodes = input.state.agentless_nodes().filter(|_| input.is_routes());
        for instance in nodes.flat_map(|node| node.healthy(input.service)) {
            config.options_mut(input.service).agentless.push(instance);
        }
    }

    fn lower(&self, input: &PartInput<'_>, _level: u32, config: &mut AgentConfig) {
        config.options_mut(input.service).agentless.clear();
    }
}
