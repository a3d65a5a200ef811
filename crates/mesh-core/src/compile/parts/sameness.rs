//! What `[sameness_group]` adds to a shared service, and the settings of its implicit imports.

use std::collections::BTreeSet;

use super::{AgentPart, PartInput};
use crate::compile::{AgentConfig, own_revision};
use crate::feature::Feature;
use crate::name::ServiceName;
use crate::policy::keys::KeyTable;
use crate::policy::{ProxyOptions, name_at};
use crate::resource::{Resource, ResourceKey};
use crate::revision::Revision;
use crate::state::{ClusterState, MeshState, PolicyView};

#[derive(Debug)]
pub(super) struct SamenessPart;

impl AgentPart for SamenessPart {
    fn feature(&self, state: &ClusterState, key: &ResourceKey) -> Option<Feature> {
        let (view, service) = (state.view(), PartInput::new(state, key, None)?.service);
        let is_used =
            view.group_sharing(service).is_some() || view.implicit_import(service).is_some();
        is_used.then_some(Feature::SamenessGroups)
    }

    /// An implicit import has the settings of its service. `mark_shared_dependents` marks all
    /// services for a changed group, and `state::peers` each service that gains or loses a counterpart.
    fn revision(&self, view: PolicyView<'_>, key: &ResourceKey) -> Option<Revision> {
        let ResourceKey::Routes(name) = key else { return None };
        Some(own_revision(&view, &ResourceKey::Routes(view.implicit_import(name)?.service)))
    }

    fn touched(&self, before: &MeshState, after: &MeshState, into: &mut BTreeSet<ServiceName>) {
        if before.policy.services.ptr_eq(&after.policy.services) {
            return;
        }
        let Some(group) = after.view().sameness_group() else { return };
        for service in into.clone() {
            let members = group.members.iter().filter(|_| group.shares(&service));
            into.extend(members.filter_map(|member| name_at(&service, member)));
        }
    }

    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig) {
        let PartInput { state, service, .. } = *input;
        let view = state.view();
        if let Resource::Endpoints(endpoints) = &mut config.resource {
            let is_remote =
                view.implicit_import(service).is_some() || !state.standbys_of(service).is_empty();
            if endpoints.address.is_none() && is_remote {
                endpoints.address = state.addresses.by_service.get(service).copied();
            }
        } else if !input.is_routes() {
            config.access_mut().into_iter().for_each(|access| state.resolve_own_name_in(access));
        } else if let Some(import) = view.implicit_import(service) {
            let own = view.options_or_default(&import.service).clone();
            let (routes, claim_headers) = Default::default();
            *config.options_mut(service) =
                ProxyOptions { import: Some(import), failover: None, routes, claim_headers, ..own };
        } else if state.supports(Feature::SamenessGroups) {
            config.access_mut().into_iter().for_each(|access| state.resolve_own_name_in(access));
            let failover = state.failover(service);
            if failover.is_some() || config.options.is_some() {
                let options = config.options_mut(service);
                if options.clustered {
                    options.remote_members = state.counterparts(service);
                }
                options.failover = failover;
                options.trusted_proxies = state.trusted_proxies(service);
            }
        }
    }

    fn lower(&self, _: &PartInput<'_>, level: u32, config: &mut AgentConfig) {
        if let Some(table) = &mut config.options {
            table.options.lower_keys(level);
            table.options.remote_members.clear();
        }
    }
}
