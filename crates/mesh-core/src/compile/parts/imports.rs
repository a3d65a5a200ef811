//! The endpoints of a peer's service that this mesh imports.

use super::{AgentPart, PartInput};
use crate::compile::AgentConfig;
use crate::feature::Feature;
use crate::resource::{Resource, ResourceKey};
use crate::revision::Revision;
use crate::state::{ClusterState, PolicyView};

#[derive(Debug)]
pub(super) struct ImportsPart;

impl AgentPart for ImportsPart {
    fn feature(&self, state: &ClusterState, key: &ResourceKey) -> Option<Feature> {
        let (ResourceKey::Routes(service) | ResourceKey::Endpoints(service)) = key else {
            return None;
        };
        state.import(service).map(|_| Feature::Peers)
    }

    /// `state::peers` marks the instances of each import whose endpoints it stores.
    fn revision(&self, _: PolicyView<'_>, _: &ResourceKey) -> Option<Revision> {
        None
    }

    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig) {
        if let Resource::Endpoints(own) = &mut config.resource
            && let Some(imported) = input.state.imported(input.service)
        {
            own.endpoints.extend_from_slice(&imported.endpoints);
        }
    }

    /// An older agent could not verify the peer's certificates.
    fn lower(&self, input: &PartInput<'_>, _level: u32, config: &mut AgentConfig) {
        config.expect_own_identity(input.state);
        if let Resource::Endpoints(own) = &mut config.resource {
            own.endpoints.clear();
        }
    }
}
