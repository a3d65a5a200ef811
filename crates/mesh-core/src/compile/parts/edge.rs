//! A service's sites, end users, secrets and API keys.

use super::{AgentPart, PartInput};
use crate::compile::AgentConfig;
use crate::compile::edge::{add_peer_users, add_secrets, edge};
use crate::feature::Feature;
use crate::resource::{ResourceKey, ServiceEdge};
use crate::revision::Revision;
use crate::state::{ClusterState, PolicyView};

#[derive(Debug)]
pub(super) struct EdgePart;

impl AgentPart for EdgePart {
    fn feature(&self, state: &ClusterState, key: &ResourceKey) -> Option<Feature> {
        let ResourceKey::Access(service) = key else { return None };
        let options = state.view().options_or_default(service);
        let features = [
            (state.has_large_edge(service), Feature::LargeEdges),
            (state.view().sites(Some(service)).next().is_some(), Feature::Sites),
            (state.secrets().of(service).is_some(), Feature::Secrets),
            (!options.users.is_empty(), Feature::EndUsers),
            (options.authorize.is_some(), Feature::ExternalAuthorization),
        ];
        features.into_iter().find_map(|(is_used, feature)| is_used.then_some(feature))
    }

    /// `mark_edge_dependents` marks the services that use a changed object, and `state::secrets`
    /// and `state::peers` those that get a changed secret or key.
    fn revision(&self, _: PolicyView<'_>, _: &ResourceKey) -> Option<Revision> {
        None
    }

    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig) {
        let ResourceKey::Access(service) = input.key else { return };
        let view = input.state.view();
        let mut all = edge(view, service).unwrap_or_else(|| ServiceEdge::empty(service.clone()));
        add_secrets(&mut all, view, input.state.secrets(), input.open);
        add_peer_users(&mut all, input.state, input.open.is_some());
        config.edge = (!all.is_empty()).then(|| Box::new(all));
    }

    /// The edge itself stays. `agent_config_in_parts` decides how a large one is sent.
    fn lower(&self, _: &PartInput<'_>, _level: u32, _: &mut AgentConfig) {}
}
