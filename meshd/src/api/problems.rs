//! Serves the diagnosis of the mesh's traffic, and the time that agents compare their clocks with.

use mesh_core::api::{AgentStatus, ProblemsResponse, ServerTime, TrafficProblem};
use mesh_core::diagnosis::diagnose;
use mesh_net::clock;

use super::HandlerResponse;
use super::error::Failure;
use super::flows::{may_see, run_blocking};
use super::request::ApiRequest;
use crate::liveness;

/// The maximum number of problems in one response.
const PROBLEMS_MAX: usize = 500;

pub(super) async fn problems(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let tracker = &request.server.liveness;
    // Without a leader, this server still knows its own agents.
    let agents = liveness::all_agents(tracker).await.unwrap_or_else(|_| tracker.agents.all());
    let mut problems = evaluate(request, &agents);
    let omitted = problems.len().saturating_sub(PROBLEMS_MAX) as u64;
    problems.truncate(PROBLEMS_MAX);
    let revision = request.server.node.state().revision;
    HandlerResponse::json(&ProblemsResponse { problems, omitted }, revision)
}

/// Updates `meshd_traffic_problems`. Only the leader knows all agents, so the others report 0.
pub(super) fn update_metric(request: &ApiRequest) {
    let server = &request.server;
    let problems = match server.node.is_leader() {
        true => evaluate(request, &server.liveness.agents.all()),
        false => Vec::new(),
    };
    server.metrics.set_traffic_problems(&problems);
}

/// Diagnoses the mesh. An operator is told only of the failing requests of its own services.
fn evaluate(request: &ApiRequest, agents: &[AgentStatus]) -> Vec<TrafficProblem> {
    let server = &request.server;
    run_blocking(|| {
        let traffic = server.flows.recent(clock::now());
        diagnose(&server.node.state(), agents, &traffic, |ends| may_see(&request.principal, ends))
    })
}

/// Responds with the time of the majority of servers, so that a server with a wrong clock does not
/// make its agents look wrong.
pub(super) fn time(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let now = request.server.clock_skew.correct(clock::now());
    HandlerResponse::json(&ServerTime { now }, request.server.node.state().revision)
}
