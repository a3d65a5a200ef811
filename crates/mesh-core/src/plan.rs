//! Replays recorded requests against a candidate policy, and suggests rules from them.
//!
//! Both policies are compiled as they are for agents. An answer is definite only if it holds for
//! every request that a recorded kind can stand for.

mod comparison;
mod coverage;
mod decider;
mod flip;
mod replay;
mod suggest;
#[cfg(test)]
mod tests;

pub use comparison::PolicyComparison;
pub use coverage::RecordedPeriods;
pub use replay::{ReplayOptions, replay};
pub use suggest::suggest;

use crate::identity::SpiffeId;
use crate::state::MeshState;

/// Returns `caller` as the `from` of a rule names it.
fn caller_name(state: &MeshState, caller: &SpiffeId) -> String {
    let is_local = |id: Option<SpiffeId>| id.as_ref() == Some(caller);
    match (caller.as_service(), caller.as_node()) {
        (Some((_, service)), _) if is_local(state.service_id(service)) => service.to_string(),
        (_, Some(node)) if is_local(state.node_id(node)) => format!("node:{node}"),
        _ => caller.to_string(),
    }
}
