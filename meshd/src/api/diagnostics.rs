//! Diagnostic queries to agents and to this server: reports, taps and slow requests. Maintenance
//! requests travel the same way.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use mesh_core::api::{MaintenanceRequest, TapRequest, WriteResponse};
use mesh_core::attribute::Attribute;
use mesh_core::catalog::Liveness;
use mesh_core::command::{Asked1, CommandKind, Tap1, TapDenied1};
use mesh_core::feature::Feature;
use mesh_core::limits::{
    OUT_REASON_BYTES_MAX, SLOW_NODES_MAX, TAP_NODES_MAX, TAP_SECONDS_MAX, TAP_TEXT_BYTES_MAX,
};
use mesh_core::name::{NodeName, RequestId};
use mesh_core::query::{AgentQuery, SlowCall, SlowFilter, TapFilter, TappedCall};
use mesh_core::state::MeshState;
use mesh_core::time::UnixMillis;
use mesh_core::trust::{Principal, may_write};
use mesh_net::clock;
use mesh_net::report::Files;

use super::dispatch::metrics_page;
use super::error::{Failure, FailureKind};
use super::nodes::check_text;
use super::request::ApiRequest;
use super::{HandlerResponse, JSON, LINES, Server, flows, read};
use crate::query::{self, QueryError, Tap};

/// The default look-back period of a slow-request query.
const SLOW_SINCE: Duration = Duration::from_secs(900);
/// How long such a denial waits for the log write.
const TAP_DENIAL_WITHIN: Duration = Duration::from_secs(1);

/// Forwards `agent_query` to the agent of the node named in the path.
pub(super) async fn node(
    request: &ApiRequest, agent_query: AgentQuery,
) -> Result<HandlerResponse, Failure> {
    Ok(HandlerResponse::of(node_document(request, agent_query).await?, JSON, None))
}

pub(super) async fn node_document(
    request: &ApiRequest, agent_query: AgentQuery,
) -> Result<bytes::Bytes, Failure> {
    let (node, state): (NodeName, _) = (request.name()?, request.server.node.state());
    check_node(&state, &node)?;
    let _permit = request
        .server
        .queries
        .dispatcher
        .acquire_permit(&request.principal)
        .map_err(|error| query_failure(&state, &node, &error))?;
    let response = query::fetch_document(&request.server.queries, &node, agent_query).await;
    response.map_err(|error| query_failure(&state, &node, &error))
}

/// Asks a node's agent to start or end the maintenance of an instance. The request is recorded in
/// the audit log before the agent sees it.
pub(super) async fn set_maintenance(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let MaintenanceRequest { instance, reason } = request.json()?;
    check_text("reason", reason.as_deref().unwrap_or_default(), OUT_REASON_BYTES_MAX)?;
    let (node, state): (NodeName, _) = (request.name()?, request.server.node.state());
    check_node(&state, &node)?;
    if !state.instances_on(&node).any(|known| known.spec.id == instance) {
        return Err(Failure::not_found("instance", format!("{node}/{instance}")));
    }
    let queries = &request.server.queries;
    let permit = queries.dispatcher.acquire_permit(&request.principal);
    let _permit = permit.map_err(|error| query_failure(&state, &node, &error))?;
    let agent_query =
        AgentQuery::Maintenance { instance: instance.clone(), reason: reason.clone() };
    // This is rejected below feature level 4, where another server could not relay the query.
    let audited = CommandKind::RequestMaintenance1 { node: node.clone(), instance, reason };
    let revision = request.propose(audited).await?.revision()?;
    let response = query::fetch_document(queries, &node, agent_query).await;
    response.map_err(|error| match &error {
        // Clients repeat a request after a 503, but the agent would reject this one again.
        QueryError::Failed(_) => {
            Failure::new(FailureKind::Conflict, "conflict", format!("node {node}: {error}"))
        }
        QueryError::Timeout(_) => {
            let text = format!("node {node}: {error}; check the instance before you try again");
            Failure::new(FailureKind::OutcomeUnknown, "outcome_unknown", text)
        }
        QueryError::Unreachable(_) | QueryError::TooManyPending(_) => {
            query_failure(&state, &node, &error)
        }
    })?;
    HandlerResponse::json(&WriteResponse { revision }, revision)
}

/// Returns this server's diagnostic report.
pub(super) async fn report(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let mut files = Files::new(env!("CARGO_PKG_VERSION"));
    files.text("settings.txt", &request.server.config_dump);
    files.json("status.json", &read::server_status(request)?);
    files.text("metrics.txt", &String::from_utf8_lossy(&metrics_page(request, "")?.body));
    HandlerResponse::json(&files.report(), request.server.node.state().revision)
}

/// Streams a service's requests as they complete. The tap is recorded in the audit log before any
/// request is shown.
pub(super) async fn tap(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let TapRequest { filter, nodes, seconds } = request.json()?;
    if !may_write(&request.principal, &filter.service) {
        let text =
            format!("{} may not inspect requests to service {}", request.principal, filter.service);
        request.server.events.record_denial(&request.principal, &text);
        audit_tap_denial(&request.server, request.principal.clone(), &request.id, text.clone())
            .await;
        return Err(Failure::new(FailureKind::Forbidden, "forbidden", text));
    }
    check_filter(&filter)?;
    if !(1..=TAP_SECONDS_MAX).contains(&seconds) {
        let text = format!("seconds is {seconds}, expected 1 to {TAP_SECONDS_MAX}");
        return Err(Failure::field("seconds", text));
    }
    let state = request.server.node.state();
    let nodes = nodes_to_tap(&state, &filter, nodes)?;
    let permit = request.server.queries.dispatcher.acquire_permit(&request.principal);
    let permit = permit.map_err(|error| {
        Failure::new(FailureKind::TooManyRequests, TOO_MANY_QUERIES, error.to_string())
    })?;
    // The audit entry has no field for the `when` condition. Omitting it can only overstate what
    // was tapped.
    let audited = TapFilter { when: None, ..filter.clone() };
    let audited = Tap1 { filter: audited, nodes: nodes.clone(), seconds };
    let revision = request.propose(CommandKind::Tap1(Box::new(audited))).await?.revision()?;
    let time = Duration::from_secs(seconds);
    let lines =
        query::start_tap(&request.server.queries, Tap { filter, nodes, duration: time, permit });
    Ok(HandlerResponse::of(Body::new(lines), LINES, Some(revision)))
}

/// Returns the slowest recent requests, as reported by the agents that sent them.
pub(super) async fn slow(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let state = request.server.node.state();
    let permit = request.server.queries.dispatcher.acquire_permit(&request.principal);
    let _permit = permit.map_err(|error| {
        Failure::new(FailureKind::TooManyRequests, TOO_MANY_QUERIES, error.to_string())
    })?;
    let since = request.query.since.unwrap_or(SLOW_SINCE);
    let since = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
    let since = UnixMillis(clock::now().0.saturating_sub(since));
    let filter = SlowFilter { service: request.query.service.clone(), since };
    let present = state.nodes.iter().filter(|(_, node)| node.liveness != Liveness::Gone);
    let nodes = present.map(|(name, _)| name.clone()).take(SLOW_NODES_MAX).collect();
    let is_visible =
        |slow_call: &SlowCall| flows::may_see(&request.principal, [&slow_call.src, &slow_call.dst]);
    let response = query::slow(&request.server.queries, nodes, filter, is_visible).await;
    HandlerResponse::json(&response, state.revision)
}

/// Records in the audit log that a tap by `principal` was denied, and `reason`.
pub(super) async fn audit_tap_denial(
    server: &Arc<Server>, principal: Principal, id: &RequestId, reason: String,
) {
    let is_auditable = principal.role().is_some() && server.node.state().supports(Feature::Taps);
    if !is_auditable || !server.events.should_audit_tap_denial(&principal) {
        return;
    }
    let kind = CommandKind::TapDenied1(TapDenied1 { why: reason });
    let command = CommandKind::Asked1(Box::new(Asked1 { request: id.clone(), kind }));
    if let Err(error) = server.node.propose_within(principal, command, TAP_DENIAL_WITHIN).await {
        // The tap is denied regardless.
        tracing::warn!(%error, "cannot record a denied tap in the audit log");
    }
}

fn check_filter(filter: &TapFilter) -> Result<(), Failure> {
    if filter.to.is_some() && filter.from.is_some() {
        let text = "to and from are mutually exclusive, expected only one of them";
        return Err(Failure::field("to", text));
    }
    let unsupported = filter.when.as_ref().and_then(|when| when.unanswerable(TappedCall::tells));
    if let Some(attribute) = unsupported {
        let all = Attribute::ALL.iter().filter(|one| TappedCall::tells(**one));
        let all: Vec<&str> = all.map(|one| one.as_str()).collect();
        let text = format!(
            "{} is not available in a tap, expected one of {}",
            attribute.as_str(),
            all.join(", ")
        );
        return Err(Failure::field("when", text));
    }
    for (field, text) in [("path", &filter.path), ("method", &filter.method)] {
        let text = text.as_deref().unwrap_or_default();
        check_text(field, text, TAP_TEXT_BYTES_MAX)?;
        if text.chars().any(char::is_control) {
            let text = format!("{field} has a control character, expected none");
            return Err(Failure::field(field, text));
        }
    }
    Ok(())
}

/// Returns the nodes to tap: those requested, or else those that run the service.
fn nodes_to_tap(
    state: &MeshState, filter: &TapFilter, requested: Vec<NodeName>,
) -> Result<Vec<NodeName>, Failure> {
    if requested.len() > TAP_NODES_MAX {
        let text = format!("nodes has {}, expected at most {TAP_NODES_MAX}", requested.len());
        return Err(Failure::field("nodes", text));
    }
    requested.iter().try_for_each(|node| check_node(state, node))?;
    if !requested.is_empty() {
        return Ok(requested);
    }
    let service = &filter.service;
    let known = state.services.get(service).filter(|of| !of.instances.is_empty());
    let known = known.ok_or_else(|| {
        let text =
            format!("no host runs service {service}: `mesh services` lists the known services");
        Failure::new(FailureKind::NotFound, "not_found", text)
    })?;
    Ok(known.instances.keys().take(TAP_NODES_MAX).cloned().collect())
}

fn check_node(state: &MeshState, node: &NodeName) -> Result<(), Failure> {
    match state.nodes.contains_key(node) {
        true => Ok(()),
        false => Err(Failure::not_found("node", node)),
    }
}

/// Converts a failed query of `node` into an API error. For a disconnected agent, adds when it was
/// last seen.
fn query_failure(state: &MeshState, node: &NodeName, error: &QueryError) -> Failure {
    let (kind, code) = match error {
        QueryError::Unreachable(_) => (FailureKind::Unavailable, "agent_away"),
        QueryError::TooManyPending(_) => (FailureKind::TooManyRequests, TOO_MANY_QUERIES),
        QueryError::Failed(_) | QueryError::Timeout(_) => (FailureKind::Unavailable, "no_answer"),
    };
    let last_seen_note = state.nodes.get(node).map(|known| {
        let (at, ago) = (known.last_seen, clock::now().since(known.last_seen) / 1000);
        format!("; it was last seen at {at}, {ago} s ago")
    });
    let last_seen_note =
        last_seen_note.filter(|_| matches!(error, QueryError::Unreachable(_))).unwrap_or_default();
    Failure::new(kind, code, format!("node {node}: {error}{last_seen_note}"))
}

/// The error code for a caller with too many concurrent queries.
pub(super) const TOO_MANY_QUERIES: &str = "too_many_questions";
