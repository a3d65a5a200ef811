//! The further keys of `[service.NAME]` and of its routes.

use super::{AgentPart, PartInput, routes_or_access};
use crate::compile::AgentConfig;
use crate::compile::lower::lower_routes;
use crate::feature::Feature;
use crate::policy::ProxyOptions;
use crate::policy::keys::KeyTable;
use crate::resource::{Resource, ResourceKey};
use crate::revision::Revision;
use crate::state::{ClusterState, PolicyView};

#[derive(Debug)]
pub(super) struct ServiceOptionsPart;

impl AgentPart for ServiceOptionsPart {
    fn feature(&self, state: &ClusterState, key: &ResourceKey) -> Option<Feature> {
        Some(state.options(routes_or_access(key)?)?.options.feature())
    }

    /// The options are in the service's own policy.
    fn revision(&self, _: PolicyView<'_>, _: &ResourceKey) -> Option<Revision> {
        None
    }

    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig) {
        if let Some(stored) = input.state.options(input.service).filter(|_| input.is_routes()) {
            let mut table = stored.clone();
            // They follow the access rules.
            table.options.claim_headers.clear();
            config.options = Some(Box::new(table));
        }
    }

    fn lower(&self, input: &PartInput<'_>, level: u32, config: &mut AgentConfig) {
        if let Some(table) = &mut config.options {
            if let Resource::Routes(routes) = &mut config.resource {
                lower_routes(routes, &mut table.options.routes, level);
            }
            table.options.lower_keys(level);
        }
        if is_unenforceable(input.state.view().options_or_default(input.service), level) {
            config.deny_all();
        }
    }
}

/// Returns whether `options` have a restriction on all requests that an agent at `level` lacks.
fn is_unenforceable(options: &ProxyOptions, level: u32) -> bool {
    // `preserve_source_address = false` alone asks for what every agent does.
    let is_needed = |feature: &Feature| {
        *feature != Feature::SourceAddresses
            || options.clustered
            || options.preserves_source_address()
    };
    options.key_features().filter(is_needed).any(|feature| feature.denies_at(level))
}
