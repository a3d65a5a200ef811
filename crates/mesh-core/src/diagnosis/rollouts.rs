//! Finds the releases that were rolled back or have stalled, which nobody may be watching.

use super::ProblemKind;
use crate::api::TrafficProblem;
use crate::remedy;
use crate::rollout::history::selects;
use crate::rollout::{RolloutPhase, RolloutRecord};
use crate::state::ClusterState;

pub(super) fn problems(state: &ClusterState) -> impl Iterator<Item = TrafficProblem> {
    state.rollouts().values().filter_map(|record| {
        let problem = problem(state, record)?;
        Some(TrafficProblem { service: Some(record.spec.service.clone()), ..problem })
    })
}

fn problem(state: &ClusterState, record: &RolloutRecord) -> Option<TrafficProblem> {
    let (service, canary) = (&record.spec.service, &record.spec.to);
    // A rollout may be declared long before its canary, and outlive it.
    state.instances(service).find(|instance| selects(&record.canary_meta, &instance.spec))?;
    match record.phase {
        RolloutPhase::RolledBack => Some(ProblemKind::RolloutRolledBack.problem(
            format!("release {canary} of service {service} was rolled back: {}", record.reason),
            remedy::retire_release(service),
        )),
        RolloutPhase::Progressing if record.is_stalled => Some(ProblemKind::RolloutStalled.problem(
            format!("the rollout of service {service} to {canary} has been overdue at {}% for an hour", record.share()),
            remedy::see_rollout(service),
        )),
        RolloutPhase::Progressing | RolloutPhase::Paused | RolloutPhase::Promoted => None,
    }
}
