//! The further keys of `[external.NAME]`: wildcards, networks, headers and the egress gateway.

use super::{AgentPart, PartInput, routes_or_access};
use crate::compile::AgentConfig;
use crate::feature::Feature;
use crate::resource::ResourceKey;
use crate::revision::Revision;
use crate::state::{ClusterState, PolicyView};

#[derive(Debug)]
pub(super) struct EgressPart;

impl AgentPart for EgressPart {
    fn feature(&self, state: &ClusterState, key: &ResourceKey) -> Option<Feature> {
        Some(state.egress(routes_or_access(key)?)?.feature())
    }

    /// The keys are in the service's own policy.
    fn revision(&self, _: PolicyView<'_>, _: &ResourceKey) -> Option<Revision> {
        None
    }

    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig) {
        if let Some(egress) = input.state.egress(input.service).filter(|_| input.is_routes()) {
            config.options_mut(input.service).egress = Some(Box::new(egress.clone()));
        }
    }

    fn lower(&self, input: &PartInput<'_>, _level: u32, config: &mut AgentConfig) {
        config.options_mut(input.service).egress = None;
        // The agent would connect directly.
        if input.state.egress_gateway(input.service).is_some() {
            config.expect_own_identity(input.state);
            config.deny_all();
        }
    }
}
