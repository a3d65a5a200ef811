//! The options that follow access rules: the further keys of rules, sites, issuers and ACME servers,
//! and the peers that the service is exported to.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{AgentPart, PartInput};
use crate::compile::AgentConfig;
use crate::compile::lower::lower_routes;
use crate::feature::Feature;
use crate::policy::keys::KeyTable;
use crate::policy::{ProxyOptions, RuleId, RuleKind};
use crate::resource::{ResourceKey, ServiceEdge};
use crate::revision::Revision;
use crate::state::{ClusterState, PolicyView};

#[derive(Debug)]
pub(super) struct CompanionsPart;

impl AgentPart for CompanionsPart {
    fn feature(&self, state: &ClusterState, key: &ResourceKey) -> Option<Feature> {
        companions(state, key).map(|options| options.feature())
    }

    /// `mark_edge_dependents` marks the services that use a changed table, or that it exports.
    fn revision(&self, _: PolicyView<'_>, _: &ResourceKey) -> Option<Revision> {
        None
    }

    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig) {
        if let Some(mut options) = companions(input.state, input.key) {
            options.move_access_part(config.options_mut(input.service));
        }
    }

    fn lower(&self, _: &PartInput<'_>, level: u32, config: &mut AgentConfig) {
        let Some(options) = config.options.as_mut().map(|table| &mut table.options) else { return };
        if !Feature::Peers.is_supported_at(level) {
            options.exported_to.clear();
        }
        lower_sites(config.edge.as_deref_mut(), options, level);
        lower_providers(config.edge.as_deref_mut(), options, level);
        let unenforceable = lower_rules(options, level);
        if let Some(access) = config.access_mut() {
            access.rules.retain(|rule| !unenforceable.contains(&rule.id));
        }
    }
}

/// Returns the options for `key`, if it has access rules and any of them is set.
fn companions(state: &ClusterState, key: &ResourceKey) -> Option<ProxyOptions> {
    let service = match key {
        ResourceKey::Access(service) => service,
        // The callers of an external service enforce its rules.
        ResourceKey::Routes(service) => {
            state.policy.services.get(service)?.external.as_ref().map(|_| service)?
        }
        ResourceKey::Bundle | ResourceKey::Endpoints(_) => return None,
    };
    Some(state.view().access_options(service)).filter(|options| *options != ProxyOptions::DEFAULT)
}

/// Returns the allow rules that an agent at `level` must not get, because it lacks a restriction.
fn lower_rules(options: &mut ProxyOptions, level: u32) -> BTreeSet<RuleId> {
    let mut unenforceable = BTreeSet::new();
    options.rules.retain(|id, rule| {
        if rule.lower_keys(level) && id.kind == RuleKind::Allow {
            unenforceable.insert(id.clone());
            return false;
        }
        rule.has_keys()
    });
    unenforceable
}

fn lower_sites(edge: Option<&mut ServiceEdge>, options: &mut ProxyOptions, level: u32) {
    let mut no_sites = Vec::new();
    let sites = edge.map_or(&mut no_sites, |edge| &mut edge.sites);
    options.sites.retain(|name, keys| {
        if keys.lower_keys(level) {
            sites.retain(|compiled| compiled.site.name != *name);
        }
        let Some(compiled) = sites.iter_mut().find(|compiled| compiled.site.name == *name) else {
            return false;
        };
        lower_routes(Arc::make_mut(&mut compiled.routes), &mut keys.routes, level);
        keys.has_keys() || !keys.routes.is_empty()
    });
}

/// An agent cannot use an issuer or an ACME server that it is not told of.
fn lower_providers(edge: Option<&mut ServiceEdge>, options: &mut ProxyOptions, level: u32) {
    if Feature::ProviderSettings.is_supported_at(level) {
        options.issuers.retain(|_, keys| {
            keys.lower_keys(level);
            keys.has_keys()
        });
        return;
    }
    let (issuers, acme) = (std::mem::take(&mut options.issuers), std::mem::take(&mut options.acme));
    if let Some(edge) = edge {
        edge.issuers.retain(|name, _| !issuers.contains_key(name));
        edge.acme.retain(|name, _| !acme.contains_key(name));
    }
}
