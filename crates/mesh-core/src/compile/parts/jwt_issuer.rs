//! The issuer of JWT-SVIDs and its public keys, for the hosts of each service.

use super::{AgentPart, PartInput};
use crate::compile::AgentConfig;
use crate::feature::Feature;
use crate::resource::ResourceKey;
use crate::revision::Revision;
use crate::state::{ClusterState, PolicyView};

#[derive(Debug)]
pub(super) struct JwtIssuerPart;

impl AgentPart for JwtIssuerPart {
    fn feature(&self, state: &ClusterState, key: &ResourceKey) -> Option<Feature> {
        let ResourceKey::Access(_) = key else { return None };
        state.spiffe().map(|_| Feature::WorkloadJwts)
    }

    /// `[spiffe]` is shared policy, and `state::jwt_keys` sets `access_modified`.
    fn revision(&self, _: PolicyView<'_>, _: &ResourceKey) -> Option<Revision> {
        None
    }

    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig) {
        if self.feature(input.state, input.key).is_some() {
            config.options_mut(input.service).jwt_issuer = input.state.jwt_issuer().map(Into::into);
        }
    }

    fn lower(&self, input: &PartInput<'_>, _level: u32, config: &mut AgentConfig) {
        config.options_mut(input.service).jwt_issuer = None;
    }
}
