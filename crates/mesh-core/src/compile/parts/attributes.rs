//! The attributes of a service's instances.

use super::{AgentPart, PartInput};
use crate::compile::AgentConfig;
use crate::feature::Feature;
use crate::resource::ResourceKey;
use crate::revision::Revision;
use crate::state::{ClusterState, PolicyView};

#[derive(Debug)]
pub(super) struct AttributesPart;

impl AgentPart for AttributesPart {
    fn feature(&self, state: &ClusterState, key: &ResourceKey) -> Option<Feature> {
        let ResourceKey::Routes(service) = key else { return None };
        (!state.attributes_of(service).is_empty()).then_some(Feature::InstanceAttributes)
    }

    /// `state::attributes` marks the service whenever they change.
    fn revision(&self, _: PolicyView<'_>, _: &ResourceKey) -> Option<Revision> {
        None
    }

    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig) {
        if !input.is_routes() {
            return;
        }
        for ((node, instance), attributes) in input.state.attributes_of(input.service) {
            let of_node = config.options_mut(input.service).instances.entry(node.clone());
            of_node.or_default().insert(instance.clone(), attributes);
        }
    }

    fn lower(&self, input: &PartInput<'_>, _level: u32, config: &mut AgentConfig) {
        config.options_mut(input.service).instances.clear();
    }
}
