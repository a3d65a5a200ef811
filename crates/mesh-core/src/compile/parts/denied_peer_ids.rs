//! Deny rules that name a peer's service by the ID in its certificate.
//!
//! Agents see such a caller under its local ID, so they get the rule with that.

use super::{AgentPart, PartInput};
use crate::compile::AgentConfig;
use crate::feature::Feature;
use crate::policy::{Rule, RuleKind, Source};
use crate::resource::{Resource, ResourceKey};
use crate::revision::Revision;
use crate::state::{ClusterState, PolicyView};

#[derive(Debug)]
pub(super) struct DeniedPeerIdsPart;

impl AgentPart for DeniedPeerIdsPart {
    fn feature(&self, state: &ClusterState, key: &ResourceKey) -> Option<Feature> {
        denies_foreign_id(state.view(), key).then_some(Feature::Peers)
    }

    /// A local ID depends on which peers exist, and adding or removing one sets `trust_modified`.
    fn revision(&self, view: PolicyView<'_>, key: &ResourceKey) -> Option<Revision> {
        denies_foreign_id(view, key).then_some(view.trust_modified)
    }

    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig) {
        if let Resource::Access(access) = &mut config.resource {
            input.state.deny_local_ids(access);
        }
    }

    /// Every agent can decode a local ID.
    fn lower(&self, _: &PartInput<'_>, _level: u32, _: &mut AgentConfig) {}
}

/// Returns whether the access rules of `key` deny a service of another mesh, which may be a peer.
fn denies_foreign_id(view: PolicyView<'_>, key: &ResourceKey) -> bool {
    let (ResourceKey::Access(service), Some(mesh)) = (key, &view.mesh) else { return false };
    let is_foreign = |source: &Source| {
        let Source::Spiffe(id) = source else { return false };
        id.as_service().is_some_and(|(datacenter, _)| {
            id.trust_domain != mesh.trust_domain || *datacenter != mesh.datacenter
        })
    };
    let denies =
        |rule: &Rule| rule.id.kind == RuleKind::Deny && rule.callers().iter().any(is_foreign);
    let mut own = view.policy.services.get(service).into_iter().flat_map(|entry| &entry.rules);
    own.any(|(rule, _)| denies(rule))
        || view.pattern_rules(service).iter().any(|(rule, _)| denies(&rule.template))
}
