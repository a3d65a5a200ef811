//! What callers need in order to redirect a service's addresses: with its routes, whether it is
//! transparent and where its hosts are; with a caller's access rules, which services it may call.

use super::{AgentPart, PartInput};
use crate::compile::AgentConfig;
use crate::feature::Feature;
use crate::resource::ResourceKey;
use crate::revision::Revision;
use crate::state::{ClusterState, PolicyView};

#[derive(Debug)]
pub(super) struct TransparencyPart;

impl AgentPart for TransparencyPart {
    fn feature(&self, state: &ClusterState, key: &ResourceKey) -> Option<Feature> {
        let service = super::routes_or_access(key)?;
        let is_used = state.has_transparent_services()
            || state.view().default_options().is_some()
            || state.view().options_or_default(service).transparent.is_some()
            || state.removed_hosts_of(service).is_some()
            || state.supports(Feature::Transparency) && state.pins_addresses(service);
        is_used.then_some(Feature::Transparency)
    }

    /// `state::transparency` and `state::host_addresses` mark the services.
    fn revision(&self, _: PolicyView<'_>, _: &ResourceKey) -> Option<Revision> {
        None
    }

    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig) {
        let PartInput { state, service, key, .. } = *input;
        if let ResourceKey::Access(_) = key {
            let callees = state.callees_of(service);
            if !callees.is_empty() {
                config.options_mut(service).callees = callees;
            }
        }
        if !input.is_routes() {
            return;
        }
        let transparent = state.transparency(service);
        // An implicit import has copied the options of its service.
        if transparent.is_some() || config.options.is_some() {
            config.options_mut(service).transparent = transparent;
        }
        if let Some(hosts) = state.removed_hosts_of(service) {
            config.options_mut(service).removed_hosts = hosts.clone();
        }
        let addresses = state.pins_addresses(service).then(|| state.addresses_of(service));
        if let Some(addresses) = addresses.filter(|all| !all.is_empty()) {
            config.options_mut(service).addresses = addresses;
        }
    }

    /// `clustered` is the nearest that an older agent has. For an exported service it would also
    /// open `member_ports` to peers, so that one only keeps its callers' addresses.
    fn lower(&self, input: &PartInput<'_>, level: u32, config: &mut AgentConfig) {
        let PartInput { state, service, .. } = *input;
        let options = config.options_mut(service);
        options.transparent = None;
        options.callees.clear();
        options.addresses.clear();
        options.removed_hosts.clear();
        if state.transparency(service) != Some(true) {
            return;
        }
        let preserves = state.view().options_or_default(service).preserve_source_address;
        if !Feature::SourceAddresses.is_supported_at(level) {
            if preserves != Some(false) {
                config.deny_all();
            }
        } else if input.is_routes() {
            options.clustered |= state.view().exported_to(service).is_empty();
            options.preserve_source_address = preserves.or(Some(true));
        }
    }
}
