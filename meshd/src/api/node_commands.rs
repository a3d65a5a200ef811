//! Handlers for the `mesh` commands that an agent relays for its host, which has no API token.

use mesh_core::command::CommandKind;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::state::MeshState;
use mesh_core::why::{WhyCaller, WhyError, WhyQuery, why_without_header_values};

use super::HandlerResponse;
use super::error::{Failure, FailureKind};
use super::nodes::{calling_node, write};
use super::request::ApiRequest;

/// Explains a request from or to the calling node.
pub(super) fn why(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let node = calling_node(request)?;
    let (query, state) = (request.json::<WhyQuery>()?, request.server.node.state());
    if !involves_node(&state, &query, &node) {
        let text = format!(
            "node {node} hosts neither the caller nor {}; other requests need an API token",
            query.to
        );
        return Err(Failure::new(FailureKind::Forbidden, "forbidden", text));
    }
    let response = why_without_header_values(&state, &query).map_err(|error| match error {
        WhyError::NotInitialised => Failure::not_initialised(),
        WhyError::Path(_) => Failure::field("http.path", error.to_string()),
    })?;
    HandlerResponse::json(&response, state.revision)
}

/// Removes the calling node.
pub(super) async fn leave(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (node, named) = (calling_node(request)?, request.name::<NodeName>()?);
    if named != node {
        let text = format!("the path names node {named}, expected the calling node {node}");
        return Err(Failure::field("path", text));
    }
    write(request, CommandKind::LeaveNode1(node)).await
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
            WhyCaller::Spiffe(id) => id.as_service().is_some_and(|(_, service)| may_host(service)),
        }
}
