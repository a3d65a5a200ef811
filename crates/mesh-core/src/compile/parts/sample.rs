//! A part that only tests have. It shows all that a new part needs, besides its line in `PARTS`.

use super::{AgentPart, PartInput};
use crate::compile::AgentConfig;
use crate::feature::Feature;
use crate::resource::ResourceKey;
use crate::revision::Revision;
use crate::state::{ClusterState, PolicyView};

/// Tells the callers of the service `sample` how long the deny list is.
#[derive(Debug)]
pub(super) struct SamplePart;

impl AgentPart for SamplePart {
    fn feature(&self, _: &ClusterState, key: &ResourceKey) -> Option<Feature> {
        is_sample(key).then_some(Feature::SampleSetting)
    }

    fn revision(&self, view: PolicyView<'_>, key: &ResourceKey) -> Option<Revision> {
        is_sample(key).then_some(view.trust_modified)
    }

    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig) {
        if is_sample(input.key) {
            config.options_mut(input.service).ports = vec![input.state.revoked.len() as u16];
        }
    }

    fn lower(&self, input: &PartInput<'_>, _level: u32, config: &mut AgentConfig) {
        config.options_mut(input.service).ports.clear();
    }
}

fn is_sample(key: &ResourceKey) -> bool {
    matches!(key, ResourceKey::Routes(service) if service.as_str() == "sample")
}
