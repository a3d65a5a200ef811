//! Operator handlers that drain nodes, accept the loss of nodes and prune long-gone nodes.

use std::time::Duration;

use mesh_core::api::{DrainRequest, NodesWriteResponse, PruneRequest};
use mesh_core::catalog::{Liveness, Node};
use mesh_core::command::{AcceptLoss1, CommandKind, DrainNode1, ForgetNodes1};
use mesh_core::limits::FORGET_LEAST_MS;
use mesh_core::name::NodeName;
use mesh_core::state::MeshState;
use mesh_core::time::UnixMillis;
use mesh_net::clock;

use super::HandlerResponse;
use super::error::Failure;
use super::nodes::{REASON_BYTES_MAX, check_text, write};
use super::request::ApiRequest;
use crate::liveness::FORGET_BATCH;

pub(super) const NODES_FRESH_MAX: Duration = Duration::from_secs(5);

pub(super) async fn drain(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let DrainRequest { drained, reason } = request.json()?;
    check_text("reason", &reason, REASON_BYTES_MAX)?;
    let drain = DrainNode1 { node: request.name()?, reason: drained.then_some(reason) };
    write(request, CommandKind::DrainNode1(drain)).await
}

pub(super) async fn accept_loss(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    request.server.node.linearizable(NODES_FRESH_MAX).await?;
    let state = request.server.node.state();
    let nodes = nodes_matching(&state, |node| node.liveness == Liveness::Suspect);
    propose_in_batches(request, &state, nodes, |nodes| {
        CommandKind::AcceptLoss1(AcceptLoss1 { nodes })
    })
    .await
}

pub(super) async fn prune(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let PruneRequest { silent_seconds, dry_run } = request.json()?;
    let min_seconds = FORGET_LEAST_MS / 1000;
    if silent_seconds < min_seconds {
        let text = format!(
            "silent_seconds is {silent_seconds}, expected at least {min_seconds}: until then a node still holds valid certificates; `mesh node remove` revokes them"
        );
        return Err(Failure::field("silent_seconds", text));
    }
    request.server.node.linearizable(NODES_FRESH_MAX).await?;
    let state = request.server.node.state();
    let silent_ms = silent_seconds.saturating_mul(1000);
    let seen_until = UnixMillis(clock::now().0.saturating_sub(silent_ms));
    let is_old = |node: &Node| node.liveness == Liveness::Gone && node.last_seen <= seen_until;
    let nodes = nodes_matching(&state, is_old);
    if dry_run {
        return HandlerResponse::json(
            &NodesWriteResponse { nodes, revision: state.revision },
            state.revision,
        );
    }
    let kind = |nodes| ForgetNodes1 { nodes, seen_until, enrolment: true };
    propose_in_batches(request, &state, nodes, |nodes| CommandKind::ForgetNodes1(kind(nodes))).await
}

fn nodes_matching(state: &MeshState, predicate: impl Fn(&Node) -> bool) -> Vec<NodeName> {
    state.nodes.values().filter(|node| predicate(node)).map(|node| node.name.clone()).collect()
}

/// Proposes the command in batches of nodes, and writes nothing if there are none. A request that
/// is interrupted between batches must be repeated.
async fn propose_in_batches(
    request: &ApiRequest, state: &MeshState, nodes: Vec<NodeName>,
    kind: impl Fn(Vec<NodeName>) -> CommandKind,
) -> Result<HandlerResponse, Failure> {
    let mut revision = state.revision;
    for batch in nodes.chunks(FORGET_BATCH) {
        revision = request.propose(kind(batch.to_vec())).await?.revision()?;
    }
    HandlerResponse::json(&NodesWriteResponse { nodes, revision }, revision)
}
