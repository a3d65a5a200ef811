//! Keeps the history of releases, and finds the changes that would go against it.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;

use super::ClusterState;
use crate::api::{ReleaseInfo, ShareChange};
use crate::catalog::InstanceSpec;
use crate::feature::Feature;
use crate::name::{ServiceName, SubsetName};
use crate::policy::{Meta, Percent, RouteMatch};
use crate::rollout::history::selects;
use crate::rollout::{Release, ReleaseHistory, ReleaseState, RolloutPhase, RolloutRecord};

/// How a new state came about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChangeOrigin {
    /// Somebody wrote its policy, so a release that it names as the canary is wanted.
    Written,
    /// A rollback, a deletion or a restore derived it.
    Derived,
}

impl ClusterState {
    /// Returns the history of each service that has had a rollout.
    pub fn releases(&self) -> &OrdMap<ServiceName, Arc<ReleaseHistory>> {
        &self.extensions.releases
    }

    /// Lists all releases by service, and the newest of each first.
    pub fn describe_releases(&self) -> Vec<ReleaseInfo> {
        let mut all = Vec::new();
        for (service, history) in self.releases() {
            all.extend(history.iter().map(|release| {
                ReleaseInfo {
                    service: service.clone(),
                    subset: release.subset.clone(),
                    meta: release.meta.clone(),
                    state: release.state,
                    since: release.since,
                    reason: release.reason.clone(),
                    instances: self
                        .specs(service)
                        .filter(|spec| !spec.is_pool() && release.includes(spec))
                        .count(),
                }
            }));
        }
        all
    }

    /// Returns a message for each service whose traffic would, in `next`, go to a release that is
    /// retired, rejected or unjudged.
    pub fn release_conflicts(&self, next: &Self, origin: ChangeOrigin) -> Vec<String> {
        let conflict = |(service, history): (&ServiceName, &Arc<ReleaseHistory>)| {
            self.replaced_release(next, service, history)
                .or_else(|| self.revived_release(next, service, history, origin))
        };
        self.releases().iter().filter_map(conflict).collect()
    }

    /// Returns the services that get their first rollout in `next`, and whose canary would get traffic
    /// if that was undone.
    pub fn unguarded_rollouts(&self, next: &Self) -> Vec<ServiceName> {
        let is_unguarded = |service: &&ServiceName| {
            let mut routes = self.service_policy(service).into_iter().flat_map(|it| &it.routes);
            let default = routes.find(|route| route.matches == RouteMatch::default());
            !self.rollouts().contains_key(*service)
                && default.is_none_or(|route| route.to.iter().any(|to| to.subset.is_none()))
        };
        next.rollouts().keys().filter(is_unguarded).cloned().collect()
    }

    /// Returns the shares of all versions in each rollout that is different in `next`.
    pub fn share_changes(&self, next: &Self) -> Vec<ShareChange> {
        let mut changes = Vec::new();
        for service in BTreeSet::from_iter(self.rollouts().keys().chain(next.rollouts().keys())) {
            let [old, new] =
                [self, next].map(|state| Some(state.rollouts().get(service)?.shares()));
            let subsets = old.iter().chain(&new).flat_map(|of| [&of.stable, &of.canary]);
            for subset in BTreeSet::from_iter(subsets.filter(|_| old != new)) {
                let [before, after] = [&old, &new].map(|shares| {
                    let shares = shares.as_ref()?;
                    let canary = f64::from(shares.weight) / 100.0;
                    let stable = if shares.stable == *subset { 100.0 - canary } else { 0.0 };
                    Some(if shares.canary == *subset { canary } else { stable })
                });
                changes.push(ShareChange {
                    service: service.clone(),
                    subset: subset.clone(),
                    before,
                    after,
                });
            }
        }
        changes
    }

    /// Brings the history in line with the rollouts. Unless an action asked for it, a release without
    /// instances does not replace one that has some, because it cannot have taken its traffic.
    pub(super) fn record_releases(&mut self, is_action: bool) {
        if !self.supports(Feature::ReleaseHistory) {
            return;
        }
        let mut all = self.releases().clone();
        let overtaken = match self.supports(Feature::Releases) {
            true => ReleaseState::Superseded,
            false => ReleaseState::Retired,
        };
        for (service, history) in self.releases() {
            let mut ended = ReleaseHistory::clone(history);
            if !self.rollouts().contains_key(service) {
                ended.end_rollout(overtaken, self.clock);
            }
            if self.policy.services.contains_key(service) || self.services.contains_key(service) {
                all.insert(service.clone(), Arc::new(ended));
            } else {
                all.remove(service);
            }
        }
        for (service, record) in self.rollouts() {
            let history = Arc::make_mut(all.entry(service.clone()).or_default());
            let runs = |meta: &Meta| self.specs(service).any(|spec| selects(meta, spec));
            let is_stranded = history.serving().is_some_and(|old| runs(&old.meta))
                && !runs(&self.serving_side(record).1);
            if is_action || !is_stranded {
                let stable = self.meta_of(service, &record.spec.from);
                history.supersede(record, &stable, overtaken, self.clock);
                history.follow(record, &stable, self.clock);
            }
        }
        self.extensions.releases = all;
    }

    pub(crate) fn meta_of(&self, service: &ServiceName, subset: &SubsetName) -> Meta {
        let subset = self.service_policy(service).and_then(|policy| policy.subsets.get(subset));
        subset.map(|subset| subset.meta.clone()).unwrap_or_default()
    }

    pub(super) fn serving_side<'a>(&self, record: &'a RolloutRecord) -> (&'a SubsetName, Meta) {
        let spec = &record.spec;
        let subset = if record.phase == RolloutPhase::Promoted { &spec.to } else { &spec.from };
        (subset, self.meta_of(&spec.service, subset))
    }

    fn specs<'a>(&'a self, service: &'a ServiceName) -> impl Iterator<Item = &'a InstanceSpec> {
        self.instances(service).map(|instance| &instance.spec)
    }

    /// Finds an edit of a rollout that takes the traffic from the serving release without any gate.
    fn replaced_release(
        &self, next: &Self, service: &ServiceName, history: &ReleaseHistory,
    ) -> Option<String> {
        let (old, new) = (self.rollouts().get(service)?, next.rollouts().get(service)?);
        let (serving, (subset, meta)) = (history.serving()?, next.serving_side(new));
        let mut running = self.specs(service).filter(|spec| serving.includes(spec)).peekable();
        running.peek()?;
        let is_replaced =
            meta != self.serving_side(old).1 && !running.any(|spec| selects(&meta, spec));
        let known = history.iter().find(|release| release.meta == meta);
        if !is_replaced
            || self.specs(service).all(|spec| !selects(&meta, spec))
                && known.is_some()
                && new.phase.is_final()
        {
            return None;
        }
        let (name, state) =
            (&serving.subset, known.map_or("new", |release| release.state.as_str()));
        let fix = match old.phase {
            RolloutPhase::Promoted if meta == self.meta_of(service, &old.spec.from) => {
                format!("run `mesh rollout abort {service}` to return to {subset}")
            }
            _ => format!("keep {name} as `from` in [rollout.{service}]"),
        };
        Some(format!(
            "{service}: the {state} release {subset} would take the traffic of {name} without any gate: {fix}"
        ))
    }

    fn revived_release(
        &self, next: &Self, service: &ServiceName, history: &ReleaseHistory, origin: ChangeOrigin,
    ) -> Option<String> {
        let canary = next.rollouts().get(service).filter(|_| origin == ChangeOrigin::Written);
        let is_wanted = |spec: &InstanceSpec| {
            history.serving().is_some_and(|serving| serving.includes(spec))
                || canary.is_some_and(|record| {
                    record.phase != RolloutPhase::RolledBack && selects(&record.canary_meta, spec)
                })
        };
        let is_revived = |release: &&Release| {
            release.state.is_past()
                && self.specs(service).any(|spec| {
                    release.includes(spec)
                        && !is_wanted(spec)
                        && next.sends_traffic_to(spec)
                        && !self.sends_traffic_to(spec)
                })
        };
        let Release { subset, state, .. } = history.iter().find(is_revived)?;
        Some(format!(
            "{service}: the {} release {subset} would get traffic again: remove its instances and pools first, or keep the current [rollout.{service}]",
            state.as_str()
        ))
    }

    /// Returns whether requests that ask for nothing special can reach `spec`.
    fn sends_traffic_to(&self, spec: &InstanceSpec) -> bool {
        let service = &spec.service;
        let is_in = |subset: &SubsetName| selects(&self.meta_of(service, subset), spec);
        let Some(record) = self.rollouts().get(service) else {
            let mut routes =
                self.service_policy(service).into_iter().flat_map(|policy| &policy.routes);
            return routes.find(|route| route.matches == RouteMatch::default()).is_none_or(
                |route| {
                    let own = route
                        .to
                        .iter()
                        .filter(|to| to.service.as_ref().is_none_or(|name| name == service));
                    own.filter(|to| to.weight > 0).any(|to| to.subset.as_ref().is_none_or(is_in))
                },
            );
        };
        let (stable, canary) = (&record.spec.from, &record.spec.to);
        let runs = |subset| {
            self.specs(service).any(|other| selects(&self.meta_of(service, subset), other))
        };
        let uses_stable = record.share() < Percent::ALL || !runs(canary);
        record.phase != RolloutPhase::RolledBack && is_in(canary)
            || uses_stable && (is_in(stable) || !runs(stable))
    }
}
