//! Describes a rollout for the API.

use mesh_core::api::{RolloutStatus, RolloutSubset};
use mesh_core::name::SubsetName;
use mesh_core::rollout::{
    Capacity, Comparison, Counts, NextMove, RolloutRecord, WEIGHT_MAX, WaitReason,
};

/// Returns the status of `record`. `next` is `None` if the rollout has ended.
pub(super) fn describe(
    record: &RolloutRecord, capacity: Capacity, counts: &Comparison, next: Option<NextMove>,
) -> RolloutStatus {
    let (spec, weight) = (&record.spec, record.shares().weight);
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
        needs_approval: matches!(next, Some(NextMove::Wait(WaitReason::Approval(_)))),
        message: match next {
            None => record.reason.clone(),
            Some(NextMove::Wait(wait)) => wait.to_string(),
            Some(NextMove::Advance) => "taking the next step".to_owned(),
            Some(NextMove::RollBack(reason)) => format!("rolling back: {reason}"),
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
