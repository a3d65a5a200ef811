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
        Feature::newest(state.attributes_of(service).iter().map(|(_, one)| one.feature()))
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

    fn lower(&self, input: &PartInput<'_>, level: u32, config: &mut AgentConfig) {
        let instances = &mut config.options_mut(input.service).instances;
        if !Feature::InstanceAttributes.is_supported_at(level) {
            instances.clear();
        }
        for one in instances.values_mut().flat_map(|of_node| of_node.values_mut()) {
            one.port_ranges.clear();
            one.member_port_ranges.clear();
        }
    }
}
