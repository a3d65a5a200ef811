//! Finds the releases that were rolled back, have stalled or serve in another's place, which nobody
//! may be watching.

use super::ProblemKind;
use crate::api::TrafficProblem;
use crate::policy::Percent;
use crate::remedy;
use crate::rollout::history::selects;
use crate::rollout::{RolloutPhase, RolloutRecord};
use crate::state::ClusterState;

pub(super) fn problems(state: &ClusterState) -> impl Iterator<Item = TrafficProblem> {
    state.rollouts().values().filter_map(|record| {
        let problem = stand_in(state, record).or_else(|| problem(state, record))?;
        Some(TrafficProblem { service: Some(record.spec.service.clone()), ..problem })
    })
}

/// Finds a rollout whose one side gets all traffic only because the other side is down.
fn stand_in(state: &ClusterState, record: &RolloutRecord) -> Option<TrafficProblem> {
    let (service, from, to) = (&record.spec.service, &record.spec.from, &record.spec.to);
    let (serving, past, fate) = match record.phase {
        RolloutPhase::Promoted => (to, from, "retired"),
        RolloutPhase::RolledBack => (from, to, "rejected"),
        _ if record.step == 0 || record.share() == Percent::ALL => return None,
        RolloutPhase::Progressing | RolloutPhase::Paused => (from, to, "unproven"),
    };
    let is_up = |subset| state.usable_instances(service, subset) > 0;
    (!is_up(serving) && is_up(past)).then(|| {
        let message = format!(
            "the {fate} release {past} gets the traffic of service {service}, because {serving} \
             has no healthy instance"
        );
        ProblemKind::ServingReleaseDown
            .problem(message, remedy::start_release(service, serving, past))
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
