//! Finds external services whose endpoints no longer follow their registry.

use super::ProblemKind;
use crate::api::{SourceState, TrafficProblem};
use crate::policy::Discovery;
use crate::remedy;
use crate::state::MeshState;
use crate::time::UnixMillis;

/// Returns whether `discovery` follows its registry, and otherwise why not.
pub fn source_state(
    mesh: &MeshState, discovery: &Discovery, now: UnixMillis,
) -> (SourceState, Option<String>) {
    let source = &discovery.query.name;
    let Some(status) = &discovery.status else {
        let cause = format!(
            "no node has reported yet: add [source.{source}] to a node's agent.toml, and run `mesh node allow NODE {source}`; an empty listing is reported after 15s"
        );
        return (SourceState::Pending, Some(cause));
    };
    if mesh.current_sync(discovery, now).is_none() {
        let cause = format!(
            "node {} has stopped reporting: check that its agent runs, has [source.{source}] and is allowed {source}",
            status.node
        );
        return (SourceState::Stale, Some(cause));
    }
    let state = if status.error.is_some() { SourceState::Failing } else { SourceState::Synced };
    (state, status.error.clone())
}

pub(super) fn problems(mesh: &MeshState, now: UnixMillis) -> impl Iterator<Item = TrafficProblem> {
    mesh.discoveries().filter_map(move |(service, discovery)| {
        let (source, cause) = (&discovery.query.name, source_state(mesh, discovery, now).1?);
        let message = format!("service {service} gets no updates from source {source}: {cause}");
        let problem = ProblemKind::SourceFailing.problem(message, remedy::see_sources());
        Some(TrafficProblem { service: Some(service.clone()), ..problem })
    })
}
