//! Compiles what a peer gets of an exported service, and maps its callers to local IDs.

use std::collections::BTreeSet;

use super::endpoints;
use crate::catalog::ServiceGlob;
use crate::identity::SpiffeId;
use crate::limits::INSTANCE_WEIGHT_MAX;
use crate::name::{Datacenter, NodeName, ServiceName, SubsetName};
use crate::peering::ExportedService;
use crate::policy::{PeerPolicy, RouteMatch, RuleKind, Source, UserSource};
use crate::resource::{CompiledRule, Endpoint, ServiceAccess};
use crate::rollout::WEIGHT_MAX;
use crate::state::ClusterState;

impl ClusterState {
    /// Returns the services that are exported to `peer`.
    pub fn exports(&self, peer: &Datacenter) -> BTreeSet<ServiceName> {
        let Some(table) = self.tables::<PeerPolicy>().find(|table| table.name == *peer) else {
            return BTreeSet::new();
        };
        let exact: BTreeSet<_> = table.export.iter().filter_map(ServiceGlob::exact_name).collect();
        let patterns: Vec<_> =
            table.export.iter().filter(|glob| glob.exact_name().is_none()).collect();
        let is_listed = |name: &ServiceName| {
            exact.contains(name.as_str()) || patterns.iter().any(|glob| glob.matches(name))
        };
        self.service_names()
            .into_iter()
            .filter(|name| is_listed(name) && self.is_exportable(name))
            .collect()
    }

    /// Returns what `peer` learns of `service`, which is exported to it. Its digest is not set. The
    /// agents on the `older` nodes would reject the peer's certificates.
    pub fn export(
        &self, peer: &Datacenter, service: &ServiceName, older: &BTreeSet<NodeName>,
    ) -> Option<ExportedService> {
        let mut endpoints = self.default_endpoints(service);
        endpoints.retain(|one| !older.contains(&one.node));
        if endpoints.len() > ExportedService::ENDPOINTS_MAX {
            endpoints.sort_by_key(|one| one.state);
            endpoints.truncate(ExportedService::ENDPOINTS_MAX);
        }
        endpoints.iter_mut().for_each(|one| (one.zone, one.subsets) = (None, Vec::new()));
        let (mut access, users) =
            (self.access(service)?, &self.view().options_or_default(service).users);
        self.deny_local_ids(&mut access);
        let [allowed, denied] = access.callers_in(peer);
        let has_local_users = users.values().any(|source| !matches!(source, UserSource::Jwt(_)));
        Some(ExportedService {
            digest: 0,
            protocol: access.protocol,
            endpoints,
            allowed,
            denied,
            has_local_users,
        })
    }

    /// Returns the endpoints of `service` that its catch-all route reaches, with that route's weights.
    /// A peer does not follow a rollout, so it stays with the stable subset until the promotion.
    fn default_endpoints(&self, service: &ServiceName) -> Vec<Endpoint> {
        let mut all = endpoints(self, service).endpoints;
        let mut routes = self.service_policy(service).into_iter().flat_map(|policy| &policy.routes);
        let mut targets: Vec<(Option<&SubsetName>, u32)> = vec![(None, 1)];
        if let Some(route) = routes.find(|route| route.matches == RouteMatch::default()) {
            let own = route
                .to
                .iter()
                .filter(|to| to.weight > 0 && to.service.as_ref().is_none_or(|to| to == service));
            targets = own.map(|to| (to.subset.as_ref(), to.weight)).collect();
        }
        let rollout =
            self.rollouts().get(service).map(|record| (record.split(), record.shares().weight));
        if let Some((split, weight)) = &rollout {
            for (subset, _) in targets.iter_mut().filter(|(subset, _)| split.covers(*subset)) {
                let has_instance = |subset: &SubsetName| self.usable_instances(service, subset) > 0;
                let chosen = split.destination(*subset, *weight == WEIGHT_MAX, has_instance);
                *subset = chosen.or(Some(&split.stable));
            }
        }
        let is_in = |one: &Endpoint, subset: Option<&SubsetName>| {
            subset.is_none_or(|name| one.subsets.contains(name))
        };
        all.retain(|one| targets.iter().any(|(subset, _)| is_in(one, *subset)));
        if targets.len() > 1 {
            let total = |subset| {
                all.iter()
                    .filter(|one| one.state.usable() && is_in(one, subset))
                    .map(|one| f64::from(one.weight))
                    .sum::<f64>()
            };
            let per_weight: Vec<_> = targets
                .iter()
                .map(|(subset, weight)| (*subset, f64::from(*weight) / total(*subset).max(1.0)))
                .collect();
            let share = |one: &Endpoint| {
                let own = per_weight.iter().filter(|(subset, _)| is_in(one, *subset));
                own.map(|(_, share)| share * f64::from(one.weight)).sum::<f64>()
            };
            let max = all.iter().map(share).fold(f64::MIN_POSITIVE, f64::max);
            for one in &mut all {
                one.weight =
                    (share(one) / max * f64::from(INSTANCE_WEIGHT_MAX)).round().max(1.0) as u32;
            }
        }
        all
    }

    /// Replaces each certificate ID of a peer's service in a deny rule by its local ID.
    pub(crate) fn deny_local_ids(&self, access: &mut ServiceAccess) {
        for rule in access.rules.iter_mut().filter(|rule| rule.id.kind == RuleKind::Deny) {
            let from = match rule.from.as_mut_slice() {
                [Source::Conditional(conditions)] => conditions.from.as_mut_slice(),
                all => all,
            };
            for source in from {
                if let Source::Spiffe(id) = source
                    && let Some(local) = self.local_id(id)
                {
                    *id = local;
                }
            }
        }
    }

    /// Returns the local ID of a peer's service, given the `id` in its certificate.
    pub(crate) fn local_id(&self, id: &SpiffeId) -> Option<SpiffeId> {
        let (name, _) = self.peers().iter().find(|(_, peer)| peer.mesh.trust.owns(id))?;
        Some(SpiffeId::service(&self.mesh.as_ref()?.trust_domain, name, id.as_service()?.1))
    }
}

impl ServiceAccess {
    /// Returns the services of `peer` that a rule allows some request, and those that one denies all.
    pub(crate) fn callers_in(&self, peer: &Datacenter) -> [Vec<ServiceGlob>; 2] {
        let rules = self.for_peer(peer).rules;
        let is_total = |rule: &CompiledRule| rule.http.is_empty() && rule.conditions().is_none();
        let name = |source: &Source| match source {
            Source::Service { service, .. } => Some(service.to_string()),
            Source::Pattern { services, .. } => Some(services.to_string()),
            Source::Spiffe(id) => {
                id.peer_of(&self.id).and(id.as_service()).map(|(_, name)| name.to_string())
            }
            Source::Any | Source::Node(_) | Source::Conditional(_) => None,
        };
        [RuleKind::Allow, RuleKind::Deny].map(|kind| {
            let rules = rules
                .iter()
                .filter(|rule| rule.id.kind == kind && (kind == RuleKind::Allow || is_total(rule)));
            let sources =
                rules.flat_map(|rule| rule.conditions().map_or(&rule.from, |all| &all.from));
            let names: BTreeSet<_> = sources.filter_map(name).collect();
            names
                .iter()
                .take(ExportedService::CALLERS_MAX)
                .filter_map(|name| name.parse().ok())
                .collect()
        })
    }
}

#[cfg(test)]
mod tests;
