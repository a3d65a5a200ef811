//! Describes a rollout for the API.

use mesh_core::api::{RolloutStatus, RolloutSubset};
use mesh_core::name::SubsetName;
use mesh_core::rollout::{Capacity, Comparison, Counts, RolloutAction, RolloutRecord, WEIGHT_MAX};
use mesh_core::rollout_analysis::RolloutDecision;

/// Returns the status of `record`, whose canary gets `weight`. `next` is `None` if the rollout has ended.
pub(super) fn describe(
    record: &RolloutRecord, capacity: Capacity, counts: &Comparison, weight: u32,
    next: Option<RolloutDecision>,
) -> RolloutStatus {
    let spec = &record.spec;
    let subset = |name: &SubsetName, weight: u32, instances, counts: &Counts| RolloutSubset {
        name: name.clone(),
        percent: f64::from(weight) / 100.0,
        instances,
        requests: counts.requests,
        bad: (0..spec.gates.len()).map(|index| counts.bad_for(index)).collect(),
        mean_latency_us: counts.latency_us.checked_div(counts.requests).unwrap_or(0),
    };
    RolloutStatus {
        service: spec.service.clone(),
        phase: record.phase,
        needs_approval: next.as_ref().is_some_and(|next| next.needs_approval),
        message: match next.map(|next| (next.action, next.message)) {
            None => record.reason.clone(),
            Some((None, wait)) => wait,
            Some((Some(RolloutAction::Abort), reason)) => format!("rolling back: {reason}"),
            Some((Some(_), _)) => "taking the next step".to_owned(),
        },
        steps: spec.steps.iter().map(|step| f64::from(u32::from(*step)) / 10_000.0).collect(),
        step: record.step,
        gates: spec.gates.iter().map(ToString::to_string).collect(),
        stable: subset(&spec.from, WEIGHT_MAX - weight, capacity.stable, &counts.stable),
        canary: subset(&spec.to, weight, capacity.canary, &counts.canary),
        changed_at: record.changed_at,
        modified: record.modified,
    }
}
