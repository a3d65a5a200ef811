//! The index from host names to external services.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{AgentPart, PartInput};
use crate::compile::AgentConfig;
use crate::feature::Feature;
use crate::name::ServiceName;
use crate::pseudo_service::index_service;
use crate::resource::ResourceKey;
use crate::revision::Revision;
use crate::state::{ClusterState, MeshState, PolicyView};

#[derive(Debug)]
pub(super) struct HostIndexPart;

impl AgentPart for HostIndexPart {
    fn feature(&self, _: &ClusterState, key: &ResourceKey) -> Option<Feature> {
        is_index(key).then_some(Feature::EgressNetworks)
    }

    /// The index depends on every external service. A removed one keeps its entry, or raises
    /// `services_forgotten`, which also covers `[defaults]`.
    fn revision(&self, view: PolicyView<'_>, key: &ResourceKey) -> Option<Revision> {
        let entries = is_index(key).then(|| view.state.policy.services.values())?;
        let first = Revision::new(view.revision.epoch, 0);
        entries.map(|entry| entry.modified).chain(view.services_forgotten).chain([first]).max()
    }

    fn touched(&self, before: &MeshState, after: &MeshState, into: &mut BTreeSet<ServiceName>) {
        let is_external = |service: &ServiceName| {
            let entries = [before, after].map(|state| state.policy.services.get(service));
            entries.into_iter().flatten().any(|entry| entry.external.is_some())
        };
        if !before.policy.files.ptr_eq(&after.policy.files) && into.iter().any(is_external) {
            into.insert(index_service().clone());
        }
    }

    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig) {
        if is_index(input.key) {
            config.options_mut(input.service).host_index = Some(input.state.host_index().into());
        }
    }

    fn lower(&self, input: &PartInput<'_>, level: u32, config: &mut AgentConfig) {
        let index = &mut config.options_mut(input.service).host_index;
        match index.as_mut().filter(|_| Feature::EgressHosts.is_supported_at(level)) {
            Some(index) => Arc::make_mut(index).remove_networks(),
            None => *index = None,
        }
    }
}

fn is_index(key: &ResourceKey) -> bool {
    matches!(key, ResourceKey::Routes(service) if service == index_service())
}
