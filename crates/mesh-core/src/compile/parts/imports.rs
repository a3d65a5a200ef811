//! The endpoints of a peer's service that this mesh imports, with their attributes and its rollout.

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
        let known = state.peers().service(&state.import_of(service)?);
        Some(
            known
                .and_then(|it| it.details.as_ref())
                .map_or(Feature::Peers, |_| Feature::ExportDetails),
        )
    }

    /// `state::peers` marks the instances of each import whose endpoints it stores, and its policy if the
    /// details change.
    fn revision(&self, _: PolicyView<'_>, _: &ResourceKey) -> Option<Revision> {
        None
    }

    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig) {
        let PartInput { state, service, .. } = *input;
        if state.import_of(service).is_none() {
            return;
        }
        let details = state.imported(service).and_then(|known| known.details.as_deref());
        if let Resource::Endpoints(own) = &mut config.resource {
            own.endpoints = state.imported_endpoints(service).to_vec();
        } else if let Some(details) = details.filter(|_| input.is_routes()) {
            let options = config.options_mut(service);
            options.is_counterpart = state.counterpart_details(service).is_some();
            if options.is_counterpart || details.splits_default_endpoints {
                options.rollout = details.rollout.clone().map(Box::new);
                options.rollout_keys = details.rollout_keys;
            }
            if options.is_counterpart || options.clustered {
                options.instances.clone_from(&details.instances);
            }
        }
    }

    /// An agent at level 5 does not keep a route's subset, so it gets what the catch-all route reaches. An
    /// older one could not verify the peer's certificates.
    fn lower(&self, input: &PartInput<'_>, level: u32, config: &mut AgentConfig) {
        let known = input.state.imported(input.service);
        let is_usable = Feature::Peers.is_supported_at(level);
        if !is_usable {
            config.expect_own_identity(input.state);
        }
        if let Resource::Endpoints(own) = &mut config.resource {
            own.endpoints =
                known.filter(|_| is_usable).map(|it| it.endpoints.clone()).unwrap_or_default();
        } else if let Some(table) = &mut config.options {
            let details = known.and_then(|known| known.details.as_ref());
            let options = &mut table.options;
            options.rollout.take_if(|_| details.is_none_or(|it| !it.splits_default_endpoints));
            (options.is_counterpart, options.rollout_keys, options.clustered) =
                (false, None, false);
            options.instances.clear();
        }
    }
}
