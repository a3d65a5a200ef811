//! The adoption of a fleet. Observations stay on the hosts, and are gathered for each request.
//!
//! `AgentQuery` cannot gain a variant, so an agent adds its report to the list of its sockets.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use mesh_core::adoption::{AdoptionReport, FleetAdoption, propose};
use mesh_core::api::HostSockets;
use mesh_core::command::TableChange;
use mesh_core::feature::Feature;
use mesh_core::name::NodeName;
use mesh_core::query::AgentQuery;
use mesh_core::state::ClusterState;
use serde::Deserialize;
use tokio::time::{Instant, timeout_at};

use super::error::{Failure, FailureKind};
use super::request::ApiRequest;
use super::{HandlerResponse, diagnostics, nodes};
use crate::query::{QueryError, fetch_document};

/// The number of hosts that are asked at once, and the time for all of them.
const HOSTS_AT_ONCE: usize = 64;
const GATHER_MAX: Duration = Duration::from_secs(25);

/// The size of the reports that one proposal may hold in memory.
const REPORT_BYTES_MAX: usize = 256 << 20;

/// The part of an agent's list of sockets that released clients do not get.
#[derive(Deserialize)]
struct SocketsCompanion {
    adoption: Option<AdoptionReport>,
}

pub(super) async fn sockets(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let bytes = diagnostics::node_document(request, AgentQuery::Sockets).await?;
    let sockets = serde_json::from_slice::<HostSockets>(&bytes).map_err(unavailable)?;
    HandlerResponse::json(&sockets, request.server.node.state().revision)
}

pub(super) async fn change(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    nodes::write_table(request, TableChange::Adoption(request.json()?)).await
}

pub(super) async fn progress(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let state = request.server.node.cluster_state();
    HandlerResponse::json(&gather(request, &state, None).await?, state.revision)
}

pub(super) async fn proposal(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (state, mut reports) = (request.server.node.cluster_state(), BTreeMap::new());
    let fleet = gather(request, &state, Some(&mut reports)).await?;
    let taken = state.service_names().into_iter().collect();
    let proposing = tokio::task::spawn_blocking(move || propose(&fleet, &reports, taken));
    let mut proposal = proposing.await.map_err(unavailable)?;
    state.mark_new_rules(&mut proposal);
    HandlerResponse::json(&proposal, state.revision)
}

/// Asks every agent for its report, and keeps the whole of each in `reports` if that is given.
async fn gather(
    request: &ApiRequest, state: &ClusterState,
    mut reports: Option<&mut BTreeMap<NodeName, AdoptionReport>>,
) -> Result<FleetAdoption, Failure> {
    Feature::Adoption.require(state.feature_level)?;
    let (router, deadline) = (&request.server.queries, Instant::now() + GATHER_MAX);
    let _permit = router.dispatcher.acquire_permit(&request.principal).map_err(unavailable)?;
    let ask = |node: NodeName| async move {
        let asked = timeout_at(deadline, fetch_document(router, &node, AgentQuery::Sockets)).await;
        (node, asked.unwrap_or(Err(QueryError::Timeout(GATHER_MAX))))
    };
    let nodes = Vec::from_iter(state.nodes.keys().cloned());
    let mut responses = stream::iter(nodes.into_iter().map(ask)).buffer_unordered(HOSTS_AT_ONCE);
    let (mut fleet, mut kept_bytes) = (FleetAdoption::default(), 0);
    while let Some((node, response)) = responses.next().await {
        let host = fleet.hosts.entry(node.clone()).or_default();
        host.adoption = state.adoption_of(&node);
        let size = response.as_ref().map_or(0, |bytes| bytes.len());
        let decoded = response.and_then(|bytes| {
            serde_json::from_slice(&bytes).map_err(|error| QueryError::Failed(error.to_string()))
        });
        match (decoded, &mut reports) {
            (Err(error), _) => host.error = Some(error.to_string()),
            (Ok(SocketsCompanion { adoption: None }), _) => {}
            (Ok(SocketsCompanion { adoption: Some(report) }), None) => {
                host.progress = Some(report.progress);
            }
            (Ok(_), Some(_)) if kept_bytes + size > REPORT_BYTES_MAX => {
                host.error = Some("the reports of all hosts exceed 256 MiB".to_owned());
            }
            (Ok(SocketsCompanion { adoption: Some(report) }), Some(reports)) => {
                kept_bytes += size;
                reports.insert(node, report);
            }
        }
    }
    let changed_at = fleet.hosts.values().filter_map(|host| host.adoption.changed_at).max();
    fleet.unchanged_ms = changed_at.map_or(0, |at| mesh_net::clock::now().since(at));
    Ok(fleet)
}

fn unavailable(cause: impl ToString) -> Failure {
    Failure::new(FailureKind::Unavailable, "no_answer", cause.to_string())
}
