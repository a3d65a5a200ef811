//! Handlers that hand registry queries to nodes, store their results and show their status.

use std::time::Duration;

use mesh_core::api::{SourceAssignment, SourceInfo, SourceReportRequest, WriteResponse};
use mesh_core::command::{CommandKind, SourceReport, SourceResult, SyncSources1};
use mesh_core::diagnosis::source_state;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::policy::{DiscoveredEndpoint, Discovery};
use mesh_core::state::MeshState;
use mesh_core::time::UnixMillis;
use mesh_net::clock;

use super::HandlerResponse;
use super::error::Failure;
use super::nodes::{calling_node, check_text, write};
use super::request::ApiRequest;
use super::secrets::is_visible;

/// How long a server may take to catch up with the leader before a write.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);
const KIND_BYTES_MAX: usize = 32;

pub(super) fn list(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (state, now) = (request.server.node.state(), clock::now());
    let visible = state.discoveries().filter(|(name, _)| is_visible(&request.principal, name));
    let all: Vec<_> = visible.map(|(name, found)| describe(&state, name, found, now)).collect();
    HandlerResponse::json(&all, state.revision)
}

/// Returns the queries that `node` may run.
pub(super) fn assignments(state: &MeshState, node: &NodeName) -> Vec<SourceAssignment> {
    let now = clock::now();
    state
        .discoveries()
        .filter(|(_, discovery)| state.may_run_source(node, &discovery.query))
        .map(|(service, discovery)| SourceAssignment {
            service: service.clone(),
            query: discovery.query.clone(),
            current: state.current_sync(discovery, now).cloned(),
        })
        .collect()
}

/// Keeps reports without effect, and listings that are already stored, out of the log.
pub(super) async fn report(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let node = calling_node(request)?;
    let SourceReportRequest { mut reports } = request.json()?;
    reports.iter().try_for_each(check_report)?;
    request.server.node.linearizable(CATCH_UP_MAX).await?;
    let (state, now) = (request.server.node.state(), clock::now());
    reports.retain(|report| state.accepts_source_report(&node, report, now));
    if reports.is_empty() {
        return HandlerResponse::json(&WriteResponse { revision: state.revision }, state.revision);
    }
    for report in &mut reports {
        let stored = state.discovery(&report.service).map(|stored| &*stored.endpoints);
        if matches!(&report.result, SourceResult::Listed(listed) if Some(listed) == stored) {
            report.result = SourceResult::Unchanged;
        }
    }
    write(request, CommandKind::SyncSources1(SyncSources1 { node, reports })).await
}

fn check_report(report: &SourceReport) -> Result<(), Failure> {
    check_text("kind", &report.kind, KIND_BYTES_MAX)?;
    let max = DiscoveredEndpoint::WEIGHT_MAX;
    match &report.result {
        SourceResult::Listed(all) if all.iter().any(|one| !(1..=max).contains(&one.weight)) => {
            Err(Failure::field("weight", format!("a weight is out of range, expected 1 to {max}")))
        }
        SourceResult::Failed(error) => check_text("failed", error, SourceReport::ERROR_BYTES_MAX),
        SourceResult::Listed(_) | SourceResult::Unchanged => Ok(()),
    }
}

fn describe(
    mesh: &MeshState, service: &ServiceName, discovery: &Discovery, now: UnixMillis,
) -> SourceInfo {
    let (state, problem) = source_state(mesh, discovery, now);
    let empty = "the registry lists no healthy endpoint: check the service's name and health there";
    let problem = problem.or_else(|| discovery.endpoints.is_empty().then(|| empty.to_owned()));
    let status = discovery.status.as_ref();
    SourceInfo {
        service: service.clone(),
        query: discovery.query.clone(),
        state,
        kind: status.map(|status| status.kind.clone()),
        node: status.map(|status| status.node.clone()),
        age_ms: status.and_then(|status| status.synced_at).map(|at| now.since(at)),
        endpoints: discovery.permitted().cloned().collect(),
        problems: problem.into_iter().chain(refused_endpoints(discovery)).collect(),
    }
}

fn refused_endpoints(Discovery { query, endpoints, .. }: &Discovery) -> Option<String> {
    let mut refused = endpoints.iter().filter(|endpoint| !query.permits_host(&endpoint.host));
    let first = &refused.next()?.host;
    Some(format!(
        "ignoring {} of {} endpoints, such as {first}, as local to each caller's host: register a routable address, or have an admin set allow_loopback",
        refused.count() + 1,
        endpoints.len()
    ))
}
