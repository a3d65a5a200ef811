//! Sets the mesh-wide access mode, which decides what happens to traffic that no rule allows.

use mesh_core::api::{SetAccessRequest, SetAccessResponse};
use mesh_core::command::CommandKind;

use super::HandlerResponse;
use super::error::Failure;
use super::node_lifecycle::NODES_FRESH_MAX;
use super::read::mesh;
use super::request::ApiRequest;

pub(super) async fn set(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let SetAccessRequest { mode, dry_run } = request.json()?;
    request.server.node.linearizable(NODES_FRESH_MAX).await?;
    let state = request.server.node.state();
    let kind = CommandKind::SetAccess1 { mode };
    // A dry run fails too, so that the user is not asked to confirm an impossible change.
    kind.feature().require(state.feature_level)?;
    let without_allow = state.services_without_allow();
    let (mode, revision) = if dry_run {
        (mesh(&state)?.access, state.revision)
    } else {
        (mode, request.propose(kind).await?.revision()?)
    };
    HandlerResponse::json(&SetAccessResponse { mode, without_allow, revision }, revision)
}
