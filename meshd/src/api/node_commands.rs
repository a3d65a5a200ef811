//! Handlers for the `mesh` commands that an agent relays for its host, which has no API token.

use mesh_core::api::AgentStatus;
use mesh_core::command::CommandKind;
use mesh_core::diagnosis::AgentWarning;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::state::MeshState;
use mesh_core::why::{WhyCaller, WhyError, WhyQuery, why_indexed};

use super::HandlerResponse;
use super::error::{Failure, FailureKind};
use super::nodes::{calling_node, write};
use super::request::ApiRequest;
use crate::liveness;

/// Explains a request from or to the calling node.
pub(super) async fn why(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let node = calling_node(request)?;
    let (query, state) = (request.json::<WhyQuery>()?, request.server.node.cluster_state());
    if !involves_node(&state, &query, &node) {
        let text = format!(
            "node {node} hosts neither the caller nor {}; other requests need an API token",
            query.to
        );
        return Err(Failure::new(FailureKind::Forbidden, "forbidden", text));
    }
    let weighted = state.with_rollout_weights([&query.to]);
    let mut response =
        why_indexed(&state.with_core(weighted), &query, false).map_err(|error| match error {
            WhyError::NotInitialised => Failure::not_initialised(),
            WhyError::Path(_) => Failure::field("http.path", error.to_string()),
        })?;
    super::read::annotate(&state, &mut response);
    super::read::check_carried(request, &state, &query.to, &mut response).await;
    HandlerResponse::json(&response, state.revision)
}

/// Removes the calling node.
pub(super) async fn leave(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    write(request, leave_command(request).await?).await
}

/// Fails if `leave` would, so that a host is not drained in vain.
pub(super) async fn check_leave(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let feature = leave_command(request).await?.feature();
    let state = request.server.node.state();
    if let Err(error) = feature.require(state.feature_level) {
        let text =
            format!("{error}, or stop the agent and run `mesh node remove` with an admin token");
        return Err(Failure::new(FailureKind::Conflict, "feature_level", text));
    }
    HandlerResponse::json(&serde_json::json!({}), state.revision)
}

/// Returns the command that removes the calling node, unless that node is cloned.
async fn leave_command(request: &ApiRequest) -> Result<CommandKind, Failure> {
    let (node, named) = (calling_node(request)?, request.name::<NodeName>()?);
    if named != node {
        let text = format!("the path names node {named}, expected the calling node {node}");
        return Err(Failure::field("path", text));
    }
    let agents = liveness::all_agents(&request.server.liveness).await;
    let agents =
        agents.map_err(|error| Failure::new(FailureKind::Unavailable, "no_leader", error))?;
    if is_cloned(&agents, &node) {
        let text = format!(
            "two agents are running as node {node}, and leaving would remove both; on the clone, stop the agent and delete its data directory instead"
        );
        return Err(Failure::new(FailureKind::Conflict, "conflict", text));
    }
    Ok(CommandKind::LeaveNode1(node))
}

/// Returns whether two agents are running with the identity of `node`.
fn is_cloned(agents: &[AgentStatus], node: &NodeName) -> bool {
    let own = agents.iter().filter(|agent| agent.connected && agent.node == *node);
    own.flat_map(|agent| &agent.report.warnings)
        .any(|text| AgentWarning::parse(text) == Some(AgentWarning::Duplicate))
}

/// Returns whether `node` is the caller, or may host the caller or the destination.
fn involves_node(state: &MeshState, query: &WhyQuery, node: &NodeName) -> bool {
    let may_host = |service: &ServiceName| {
        state.nodes.get(node).is_some_and(|node| node.policy.allows(service))
    };
    may_host(&query.to)
        || match &query.from {
            WhyCaller::Service(service) => may_host(service),
            WhyCaller::Node(caller) => caller == node,
            WhyCaller::Spiffe(id) => state.own_service(id).is_some_and(may_host),
        }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::revision::Revision;
    use mesh_core::stream::Heartbeat1;
    use mesh_core::time::UnixMillis;

    use super::*;

    #[test]
    fn only_a_node_with_two_agents_is_cloned() {
        let agent = |node: &str, warning: AgentWarning| AgentStatus {
            node: node.parse().unwrap(),
            connected: true,
            server: None,
            generation: 1,
            version: String::new(),
            seen: UnixMillis(0),
            report: Heartbeat1 { warnings: vec![warning.to_string()], ..Heartbeat1::default() },
            error: None,
            wanted: Revision::ZERO,
        };
        let agents = [
            agent("web-1", AgentWarning::Duplicate),
            agent("web-2", AgentWarning::ClockSkew { seconds: 90 }),
        ];
        assert!(is_cloned(&agents, &agents[0].node));
        assert!(!is_cloned(&agents, &agents[1].node));
    }
}
