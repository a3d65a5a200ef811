//! Replays recorded requests against a candidate policy, and suggests rules from them.
//!
//! Both policies are compiled as they are for agents. An answer is definite only if it holds for
//! every request that a recorded kind can stand for. `review` judges all other settings by observed
//! latencies and counts.

mod comparison;
mod coverage;
mod decider;
mod egress;
mod findings;
mod flip;
mod gains;
mod judge;
mod observed;
mod replay;
mod review;
mod suggest;
#[cfg(test)]
mod tests;
mod widening;

pub use comparison::PolicyComparison;
pub use coverage::RecordedPeriods;
pub use egress::{suggest_egress, target as egress_target};
pub use findings::{excuse_refused, grouped_findings, replay_findings};
pub use gains::gains;
pub use observed::Observations;
pub use replay::{ReplayOptions, replay};
pub use review::review;
pub use suggest::suggest;

use crate::identity::SpiffeId;
use crate::name::ServiceName;
use crate::state::MeshState;

/// Returns `caller` as the `from` of a rule names it.
fn caller_name(state: &MeshState, caller: &SpiffeId) -> String {
    let is_local = |id: Option<SpiffeId>| id.as_ref() == Some(caller);
    match (caller.as_service(), caller.as_node()) {
        (Some((_, service)), _) if is_local(state.service_id(service)) => service.to_string(),
        (Some((peer, service)), _)
            if state.service_id(service).is_some_and(|home| caller.peer_of(&home).is_some()) =>
        {
            format!("{service}@{peer}")
        }
        (_, Some(node)) if is_local(state.node_id(node)) => format!("node:{node}"),
        _ => caller.to_string(),
    }
}

/// Returns whether requests to `service` can succeed at all.
fn is_deployed(state: &MeshState, service: &ServiceName) -> bool {
    state.policy.services.get(service).is_some_and(|entry| entry.external.is_some())
        || state.instances(service).next().is_some()
        || state.import(service).is_some()
}
