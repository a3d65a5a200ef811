//! Compiles what a peer gets of an exported service, and maps its callers to local IDs.

use std::collections::{BTreeMap, BTreeSet};

use super::endpoints;
use crate::access::{AccessSummary, names_caller};
use crate::catalog::ServiceGlob;
use crate::identity::SpiffeId;
use crate::limits::INSTANCE_WEIGHT_MAX;
use crate::name::{Datacenter, NodeName, ServiceName, SubsetName};
use crate::peering::{ExportDetails, ExportedService};
use crate::policy::{CanarySplit, PeerPolicy, RouteMatch, RuleKind, Source, Target, UserSource};
use crate::resource::{CompiledRule, Endpoint, ServiceAccess};
use crate::rollout::WEIGHT_MAX;
use crate::state::ClusterState;

impl ClusterState {
    /// Returns the services that are exported to `peer`.
    pub fn exports(&self, peer: &Datacenter) -> BTreeSet<ServiceName> {
        let table = self.tables::<PeerPolicy>().find(|table| table.name == *peer);
        let listed = table.map_or(&[][..], |table| &table.export);
        let exact: BTreeSet<_> = listed.iter().filter_map(ServiceGlob::exact_name).collect();
        let patterns: Vec<_> = listed.iter().filter(|glob| glob.exact_name().is_none()).collect();
        let is_listed = |name: &ServiceName| {
            exact.contains(name.as_str()) || patterns.iter().any(|glob| glob.matches(name))
        };
        let is_exported = |name: &ServiceName| {
            is_listed(name) && self.is_exportable(name) || self.is_shared_with(peer, name)
        };
        self.service_names().into_iter().filter(is_exported).collect()
    }

    /// Returns whether `service` is exported to `peer`, and allows a request of any service there.
    pub fn admits_any_caller_in(&self, peer: &Datacenter, service: &ServiceName) -> bool {
        self.view().exported_to(service).contains(peer)
            && self.access(service).is_some_and(|access| !access.callers_in(peer)[0].is_empty())
    }

    /// Returns the callers whose forwarding headers reach `service`, including those of peers.
    pub(crate) fn trusted_proxies(&self, service: &ServiceName) -> Vec<Source> {
        let mut sources = self.view().options_or_default(service).trusted_proxies.clone();
        if let Some(group) = self.view().group_sharing(service) {
            group.widen(&mut sources);
        }
        self.resolve_own_name(&mut sources);
        sources
    }

    /// Returns whether the service of `access` accepts the forwarding headers of `caller`.
    pub(crate) fn trusts_proxy(&self, access: &ServiceAccess, caller: &SpiffeId) -> bool {
        let trusted = self.trusted_proxies(&access.service);
        trusted.iter().any(|source| names_caller(&access.id, source, caller, false))
    }

    /// Returns what `peer` learns of `service`, which is exported to it, if it is at feature level 5.
    /// Its digest is not set. The agents on the `older` nodes would reject the peer's certificates.
    pub fn export(
        &self, peer: &Datacenter, service: &ServiceName, older: &BTreeSet<NodeName>,
    ) -> Option<ExportedService> {
        let endpoints = reachable(self.default_endpoints(service, None), older);
        let (mut access, users) =
            (self.access(service)?, &self.view().options_or_default(service).users);
        self.deny_local_ids(&mut access);
        let [allowed, denied] = access.callers_in(peer);
        let has_local_users = users.values().any(|source| !matches!(source, UserSource::Jwt(_)));
        let summary = self.access_summary(service, Some(peer));
        Some(ExportedService {
            digest: 0,
            protocol: access.protocol,
            endpoints,
            allowed,
            denied,
            has_local_users,
            access: summary.filter(|it| it.clauses() <= AccessSummary::CLAUSES_MAX).map(Into::into),
            details: None,
        })
    }

    /// Like `export`, for a peer that follows subsets and rollouts.
    pub fn export_with_details(
        &self, peer: &Datacenter, service: &ServiceName, older: &BTreeSet<NodeName>,
    ) -> Option<ExportedService> {
        let (mut exported, is_shared) =
            (self.export(peer, service, older)?, self.is_shared_with(peer, service));
        let rollout = self.rollouts().get(service).map(|record| record.split());
        let splitting = rollout.as_ref().filter(|split| {
            self.default_targets(service).iter().any(|(subset, _)| split.covers(*subset))
        });
        if splitting.is_some() {
            exported.endpoints = reachable(self.default_endpoints(service, splitting), older);
        }
        let has_subsets = self.service_policy(service).is_some_and(|own| !own.subsets.is_empty());
        let mut details = ExportDetails {
            is_shared,
            all_endpoints: (is_shared && has_subsets)
                .then(|| reachable(endpoints(self, service).endpoints, older)),
            splits_default_endpoints: splitting.is_some(),
            rollout_keys: self.rollout_keys(service),
            rollout,
            is_clustered: self.view().options_or_default(service).clustered,
            instances: BTreeMap::new(),
        };
        if is_shared || details.is_clustered {
            let all = self.attributes_of(service).into_iter().take(ExportedService::ENDPOINTS_MAX);
            for ((node, instance), mut attributes) in all {
                attributes.consul.take_if(|_| !is_shared);
                details
                    .instances
                    .entry(node.clone())
                    .or_default()
                    .insert(instance.clone(), attributes);
            }
        }
        Some(ExportedService { details: Some(details.into()), ..exported })
    }

    /// Returns the subsets of `service` that its catch-all route leads to, with their weights.
    fn default_targets(&self, service: &ServiceName) -> Vec<(Option<&SubsetName>, u32)> {
        let mut routes = self.service_policy(service).into_iter().flat_map(|policy| &policy.routes);
        let Some(route) = routes.find(|route| route.matches == RouteMatch::default()) else {
            return vec![(None, 1)];
        };
        let is_own =
            |to: &&Target| to.weight > 0 && to.service.as_ref().is_none_or(|to| to == service);
        route.to.iter().filter(is_own).map(|to| (to.subset.as_ref(), to.weight)).collect()
    }

    /// Returns the endpoints of `service` that its catch-all route reaches, with that route's weights.
    ///
    /// With a `split`, each is marked with the sides of the rollout that reach it. Without, the peer stays
    /// with the stable subset until the promotion.
    fn default_endpoints(
        &self, service: &ServiceName, split: Option<&CanarySplit>,
    ) -> Vec<Endpoint> {
        let (mut all, mut targets) =
            (endpoints(self, service).endpoints, self.default_targets(service));
        let rollout = self.rollouts().get(service).map(|it| (it.split(), it.shares().weight));
        let has_instance = |subset: &SubsetName| self.usable_instances(service, subset) > 0;
        let mut fixed = Vec::new();
        if let Some((own, weight)) = &rollout {
            let covered;
            (covered, fixed) = targets.into_iter().partition(|(subset, _)| own.covers(*subset));
            targets = fixed.clone();
            for (subset, share) in Vec::into_iter(covered) {
                let chosen = own.destination(subset, *weight == WEIGHT_MAX, has_instance);
                match split {
                    Some(_) => {
                        targets.extend([(Some(&own.stable), share), (Some(&own.canary), share)])
                    }
                    None => targets.push((chosen.or(Some(&own.stable)), share)),
                }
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
        let sides = split.iter().flat_map(|split| [&split.stable, &split.canary]);
        let sides = Vec::from_iter(sides.map(|side| (side, has_instance(side))));
        for one in &mut all {
            let is_fixed = fixed.iter().any(|(subset, _)| is_in(one, *subset));
            let own = sides
                .iter()
                .filter(|(side, is_up)| one.subsets.contains(side) || is_fixed && *is_up);
            one.subsets = own.map(|(side, _)| (*side).clone()).collect();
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

/// Returns as many of `endpoints` as a peer stores, apart from those on the `older` nodes.
fn reachable(mut endpoints: Vec<Endpoint>, older: &BTreeSet<NodeName>) -> Vec<Endpoint> {
    endpoints.retain(|one| !older.contains(&one.node));
    if endpoints.len() > ExportedService::ENDPOINTS_MAX {
        endpoints.sort_by_key(|one| one.state);
        endpoints.truncate(ExportedService::ENDPOINTS_MAX);
    }
    endpoints.iter_mut().for_each(|one| one.zone = None);
    endpoints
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
