//! Lays rollouts over the policy.
//!
//! Current agents receive the split as a proxy option. Older agents and `why` see it as weights in
//! the routes instead.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::name::{ServiceName, SubsetName};
use crate::policy::{
    Origin, Percent, PolicyObject, ProxyOptions, Resilience, Route, RouteActions, RouteMatch,
    ServiceOptions, Target,
};
use crate::rollout::{RolloutRecord, WEIGHT_MAX};
use crate::state::{ClusterState, MeshState};

impl ClusterState {
    /// Adds the split and the gates of `service` to its `options`.
    pub fn add_rollout_options(&self, service: &ServiceName, options: &mut Option<ServiceOptions>) {
        let record = self.rollouts().get(service);
        let trial = self.trial_gates().filter(|trial| trial.services.contains(service));
        if record.is_none() && trial.is_none() {
            return;
        }
        let new = || ServiceOptions::new(service.clone(), ProxyOptions::DEFAULT, Origin::default());
        let options = &mut options.get_or_insert_with(new).options;
        options.rollout = record.map(|record| Box::new(record.split()));
        options.rollout_keys = self.rollout_keys(service);
        options.trial_gates = trial.map(|trial| Box::new(trial.gates.clone()));
    }

    /// Returns the rollouts of `service` and of the services that it routes to.
    pub fn rollouts_behind<'a>(
        &'a self, service: &'a ServiceName,
    ) -> impl Iterator<Item = &'a Arc<RolloutRecord>> {
        let has_any = !self.rollouts().is_empty();
        let policy = has_any.then(|| self.service_policy(service)).flatten();
        let names = policy.into_iter().flat_map(move |of| of.destinations().chain([service]));
        names.filter_map(|name| self.rollouts().get(name))
    }

    /// Returns the state with the current weights written into the routes of `services`. It is only
    /// for reading.
    pub fn with_rollout_weights<'a>(
        &self, services: impl IntoIterator<Item = &'a ServiceName>,
    ) -> Arc<MeshState> {
        let mut state = Arc::clone(&self.core);
        for service in services {
            if self.rollouts_behind(service).next().is_some()
                && let Some(entry) = Arc::make_mut(&mut state).policy.services.get_mut(service)
                && let Some(policy) = &mut Arc::make_mut(entry).service
            {
                policy.routes.extend(self.rollouts().get(service).map(|of| default_route(of)));
                for route in &mut policy.routes {
                    self.split_targets(Some(service), &mut route.to);
                }
            }
        }
        state
    }

    /// Like `with_rollout_weights`, for the routes of every service and site.
    pub fn with_all_rollout_weights(&self) -> Arc<MeshState> {
        let mut state = self.with_rollout_weights(self.policy.services.keys());
        let sites = self
            .sites()
            .filter(|site| site.destinations().any(|to| self.rollouts().contains_key(to)));
        for name in sites.map(|site| &site.origin.file).collect::<BTreeSet<_>>() {
            let Some(active) = Arc::make_mut(&mut state).policy.files.get_mut(name) else {
                continue;
            };
            for object in &mut Arc::make_mut(active).file.objects {
                if let PolicyObject::Site(site) = object {
                    site.routes
                        .iter_mut()
                        .for_each(|route| self.split_targets(None, &mut route.to));
                }
            }
        }
        state
    }

    /// Replaces each target that a rollout covers by its two sides. `service` is `None` for a site,
    /// whose targets without a subset are split later, by the routes of their service.
    fn split_targets(&self, service: Option<&ServiceName>, targets: &mut Vec<Target>) {
        let record_of = |target: &Target| {
            if service.is_none() && target.subset.is_none() {
                return None;
            }
            let record = self.rollouts().get(target.service.as_ref().or(service)?)?;
            record.split().covers(target.subset.as_ref()).then_some(record)
        };
        if targets.iter().all(|target| record_of(target).is_none()) {
            return;
        }
        let total: u64 = targets.iter().map(|target| u64::from(target.weight)).sum();
        let part = |target: &Target, subset: Option<&SubsetName>, share: u32| {
            let scale = u64::from(u32::from(Percent::ALL) / WEIGHT_MAX * share);
            let weight = (u64::from(target.weight) * scale).div_ceil(total.max(1));
            let weight = u32::try_from(weight).unwrap_or(u32::MAX);
            Target { service: target.service.clone(), subset: subset.cloned(), weight }
        };
        for target in std::mem::take(targets) {
            let requested = target.subset.as_ref();
            let Some(record) = record_of(&target) else {
                targets.push(part(&target, requested, WEIGHT_MAX));
                continue;
            };
            let (split, weight) = (record.split(), record.shares().weight);
            let has_instance =
                |subset: &SubsetName| self.usable_instances(&record.spec.service, subset) > 0;
            for (is_canary, share) in [(false, WEIGHT_MAX - weight), (true, weight)] {
                let subset = split.destination(requested, is_canary, has_instance);
                targets.extend((share > 0).then(|| part(&target, subset, share)));
            }
        }
        // Percentages are easier to read than millionths.
        if targets.iter().all(|target| target.weight.is_multiple_of(WEIGHT_MAX)) {
            targets.iter_mut().for_each(|target| target.weight /= WEIGHT_MAX);
        }
    }
}

impl MeshState {
    /// Returns how many endpoints in `subset` of `service` can take requests.
    pub fn usable_instances(&self, service: &ServiceName, subset: &SubsetName) -> usize {
        let endpoints = super::endpoints(self, service).endpoints;
        endpoints.iter().filter(|one| one.state.usable() && one.subsets.contains(subset)).count()
    }
}

/// Returns a route for the requests that match no other.
fn default_route(record: &RolloutRecord) -> Route {
    Route {
        matches: RouteMatch::default(),
        to: vec![Target { service: None, subset: None, weight: 1 }],
        timeout_ms: None,
        resilience: Resilience::default(),
        steering: RouteActions::default(),
        origin: record.spec.origin.clone(),
    }
}
