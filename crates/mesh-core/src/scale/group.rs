//! Scales the pools of a service that belong to the same subsets.

use std::collections::VecDeque;

use super::load::Load;
use super::placement::{counted, place, second_host};
use super::rule::{Observation, ScaleDecision, ScaleRule};
use super::service::ScaleInputs;
use crate::api::{PoolStatus, ScaleStatus};
use crate::compile::subsets_of;
use crate::name::SubsetName;
use crate::policy::ScalePolicy;

/// The number of ticks that the load is averaged over.
const WINDOW_TICKS: usize = 10;
/// A rollout's weight for all traffic.
const FULL_WEIGHT: u32 = 10_000;

/// The pools of a group at one tick.
#[derive(Debug, Default)]
pub(super) struct GroupSample {
    pub(super) pools: Vec<PoolStatus>,
    pub(super) load: Load,
    /// Why `load` may be too low, if it may be.
    pub(super) uncertainty: Option<String>,
    /// The instances that fail their checks, and that their own host could not replace.
    pub(super) failing: u32,
    /// Its part of the requests per second that callers could not send.
    pub(super) rejected: f64,
    /// Whether an operator is about to send it all traffic.
    pub(super) is_chosen: bool,
}

/// The state of a group between ticks.
#[derive(Debug, Default)]
pub(super) struct GroupScaler {
    window: VecDeque<Load>,
    rule: ScaleRule,
    /// The count when the current pause began. Instances that are lost since then are replaced.
    paused_count: Option<u32>,
    /// While an instance starts on a second host to replace another, the count without it.
    count_during_move: Option<u32>,
    /// The mean load of one request per second, when there last were any.
    load_per_request: Load,
}

impl GroupScaler {
    pub(super) fn record(&mut self, load: Load) {
        self.window.truncate(WINDOW_TICKS - 1);
        self.window.push_front(load);
        let mean = self.mean();
        if load.per_second > 0.0 {
            self.load_per_request = mean.divided_by(mean.per_second);
        }
    }

    /// Returns the mean load. Ticks before the first count as idle, so that one high sample after a
    /// change of leader starts nothing.
    pub(super) fn mean(&self) -> Load {
        self.window.iter().copied().sum::<Load>().divided_by(WINDOW_TICKS as f64)
    }

    /// Decides the count of each pool. `total` is the mean load of the whole service.
    pub(super) fn decide(
        &mut self, inputs: &ScaleInputs<'_>, subsets: &[SubsetName], sample: GroupSample,
        total: Load,
    ) -> ScaleStatus {
        let GroupSample { mut pools, mut uncertainty, failing, rejected, is_chosen, .. } = sample;
        let mut load = self.mean();
        if rejected > 0.0 {
            let unserved =
                Load { per_second: 1.0, ..self.load_per_request }.divided_by(1.0 / rejected);
            load = [load, unserved].into_iter().sum();
        }
        let missing_data = uncertainty.clone().filter(|_| inputs.manual.is_none());
        let current =
            pools.iter().map(counted).sum::<u32>().min(self.count_during_move.unwrap_or(u32::MAX));
        if current > 0 && pools.iter().all(|pool| pool.ready == 0) {
            uncertainty.get_or_insert_with(|| "no instance is ready".to_owned());
        } else if self.window.len() < WINDOW_TICKS {
            uncertainty.get_or_insert_with(|| "measuring has just begun".to_owned());
        }
        let is_unwanted = is_unwanted(inputs, subsets);
        let wanted = inputs.policy.filter(|_| !is_unwanted);
        let (min, share) = wanted.map_or((0, 0.0), |policy| match is_chosen {
            true => (policy.min.max(1), 1.0),
            false => rollout_needs(inputs, policy, subsets),
        });
        let manual = inputs
            .manual
            .filter(|manual| !is_unwanted || manual.instances.is_none_or(|count| count == 0));
        let automatic = inputs.policy.map(|policy| {
            let demand = load.demand(policy.target).max(total.demand(policy.target) * share);
            // Only ready instances are capacity.
            let spares = if demand > 0.0 || min > 0 { failing } else { 0 };
            self.rule.decide(&Observation {
                now_ms: inputs.now_ms,
                current,
                demand: demand + f64::from(spares),
                uncertainty: uncertainty.as_deref(),
                min: min.saturating_add(spares).min(policy.max).max(min),
                max: policy.max,
                shrink_after_ms: policy.shrink_after_ms,
            })
        });
        let is_paused = inputs.manual.is_some_and(|manual| manual.instances.is_none());
        self.paused_count = is_paused.then_some(self.paused_count.unwrap_or(current));
        let kept = current.max(self.paused_count.unwrap_or(0));
        let ScaleDecision { instances, mut reason } = match (manual, automatic) {
            (Some(manual), _) => ScaleDecision {
                instances: manual.instances.unwrap_or(kept),
                reason: manual.describe(),
            },
            (None, Some(decision)) => decision,
            (None, None) => ScaleDecision {
                instances: current,
                reason: format!("not scaled: apply a [scale.{}] table", inputs.service),
            },
        };
        if let Some(cause) = missing_data.filter(|cause| !reason.contains(cause)) {
            reason += &format!("; {cause}");
        }
        // A minimum of two is meant to survive the loss of a host, also after an earlier loss.
        let is_steady = uncertainty.is_none() && instances == current;
        let is_due =
            |to: &PoolStatus| self.count_during_move.is_some() || (is_steady && to.running == 0);
        let is_moving = min > 1 && manual.is_none() && second_host(&pools).is_some_and(is_due);
        self.count_during_move = is_moving.then_some(instances);
        if is_moving {
            reason += "; moving one to a second host";
        }
        place(&mut pools, instances + u32::from(is_moving));
        let sum = |count: fn(&PoolStatus) -> u32| {
            pools.iter().filter(|pool| pool.available).map(count).sum::<u32>()
        };
        let running = sum(|pool| pool.running);
        if share > 0.0 && inputs.manual.is_none() {
            reason +=
                &format!("; sized for {:.0}% of all traffic during the rollout", share * 100.0);
        }
        if failing > 0 {
            reason += &format!("; {failing} failing their checks");
        }
        if running < instances || pools.is_empty() {
            reason += shortage(&pools);
        }
        let names: Vec<&str> = subsets.iter().map(SubsetName::as_str).collect();
        ScaleStatus {
            service: inputs.service.clone(),
            subset: (!names.is_empty()).then(|| names.join("+")),
            origin: inputs.policy.map(|policy| policy.origin.to_string()),
            min,
            max: inputs.policy.map_or(0, |policy| policy.max),
            paused: inputs.manual.is_some(),
            complete: uncertainty.is_none(),
            desired: instances,
            running,
            ready: sum(|pool| pool.ready.min(pool.running)),
            slots: sum(|pool| pool.slots),
            reason,
            metrics: inputs.policy.map(|policy| load.metrics(policy.target)).unwrap_or_default(),
            pools,
        }
    }
}

/// Returns whether the group runs a rejected version or one from outside the rollout, which no route
/// names. Only requests start its instances.
pub(super) fn is_unwanted(inputs: &ScaleInputs<'_>, subsets: &[SubsetName]) -> bool {
    let Some(rollout) = inputs.rollout else { return false };
    let is_rolled_back = rollout.next_weight == 0 && !inputs.is_promoted;
    let routes = inputs.state.service_policy(inputs.service).into_iter().flat_map(|of| &of.routes);
    let own = routes
        .flat_map(|route| &route.to)
        .filter(|to| to.service.as_ref().is_none_or(|name| name == inputs.service));
    let mut named = own.filter(|to| to.weight > 0).filter_map(|to| to.subset.as_ref());
    if subsets.contains(&rollout.stable) {
        false
    } else if subsets.contains(&rollout.canary) {
        is_rolled_back
    } else {
        !named.any(|subset| subsets.contains(subset))
    }
}

/// Returns the group's minimum, and the share of the service's load that it must be ready for.
///
/// A canary is sized for the next step, and the stable subset for a rollback. A subset that the
/// rollout has left without traffic may scale to zero.
fn rollout_needs(
    inputs: &ScaleInputs<'_>, policy: &ScalePolicy, subsets: &[SubsetName],
) -> (u32, f64) {
    let Some(rollout) = inputs.rollout else { return (policy.min, 0.0) };
    let (is_canary, is_stable) =
        (subsets.contains(&rollout.canary), subsets.contains(&rollout.stable));
    if inputs.is_promoted {
        (if is_stable && !is_canary { 0 } else { policy.min }, 0.0)
    } else if rollout.next_weight == 0 || !has_instances(inputs, &rollout.canary) {
        (policy.min, 0.0)
    } else if is_canary {
        (policy.min.max(1), f64::from(rollout.next_weight) / f64::from(FULL_WEIGHT))
    } else if is_stable {
        (policy.min.max(1), 1.0)
    } else {
        (policy.min, 0.0)
    }
}

/// Returns whether `subset` has a pool or an instance. A rollout may be declared long before that.
fn has_instances(inputs: &ScaleInputs<'_>, subset: &SubsetName) -> bool {
    let ScaleInputs { state, service, .. } = *inputs;
    state.service_policy(service).is_some_and(|policy| {
        state.instances(service).any(|instance| subsets_of(policy, instance).contains(subset))
    })
}

fn shortage(pools: &[PoolStatus]) -> &'static str {
    if pools.is_empty() {
        "; no host declares a pool for this service"
    } else if pools.iter().any(|pool| pool.backing_off) {
        "; backing off after a failed start"
    } else {
        "; no free slot: add a host or more ports"
    }
}
