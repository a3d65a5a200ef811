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

    fn lower(&self, input: &PartInput<'_>, level: u32, config: &mut AgentConfig) {
        let Some(stored) = input.state.egress(input.service) else { return };
        let sent = &mut config.options_mut(input.service).egress;
        if !Feature::EgressHosts.is_supported_at(level) {
            *sent = None;
        }
        if let Some(sent) = sent {
            sent.wildcards.retain(|host| host.network().is_none());
            sent.proxy = None;
            sent.certificate = None;
        }
        // The agent would connect directly. Only the gateway's own agent decides for a service with one.
        if stored.via.is_some() && Feature::EgressGateways.denies_at(level) {
            config.expect_own_identity(input.state);
            config.deny_all();
        } else if stored.feature().denies_at(level) {
            config.deny_all();
        }
    }
}
