//! Diagnostic queries to agents and to this server: reports, taps and slow requests.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use mesh_core::api::TapRequest;
use mesh_core::attribute::Attribute;
use mesh_core::catalog::Liveness;
use mesh_core::command::{Asked1, CommandKind, Tap1, TapDenied1};
use mesh_core::limits::{SLOW_NODES_MAX, TAP_NODES_MAX, TAP_SECONDS_MAX, TAP_TEXT_BYTES_MAX};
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
use super::request::{ApiRequest, REQUEST_ID_LEVEL};
use super::{HandlerResponse, JSON, LINES, Server, flows, read};
use crate::query::{self, QueryError, Tap};

/// The default look-back period of a slow-request query.
const SLOW_SINCE: Duration = Duration::from_secs(900);
/// How long such a denial waits for the log write.
const TAP_DENIAL_WITHIN: Duration = Duration::from_secs(1);

/// Forwards `question` to the agent of the node named in the path.
pub(super) async fn node(
    call: &ApiRequest, question: AgentQuery,
) -> Result<HandlerResponse, Failure> {
    let (node, state): (NodeName, _) = (call.name()?, call.server.node.state());
    check_node(&state, &node)?;
    let _turn = call
        .server
        .queries
        .dispatcher
        .acquire_permit(&call.by)
        .map_err(|why| query_failure(&state, &node, &why))?;
    let answer = query::fetch_document(&call.server.queries, &node, question).await;
    let bytes = answer.map_err(|why| query_failure(&state, &node, &why))?;
    Ok(HandlerResponse::of(bytes, JSON, None))
}

/// Returns this server's diagnostic report.
pub(super) async fn report(call: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let mut files = Files::new(env!("CARGO_PKG_VERSION"));
    files.text("settings.txt", &call.server.config_dump);
    files.json("status.json", &read::server_status(call)?);
    files.text("metrics.txt", &String::from_utf8_lossy(&metrics_page(call, "")?.body));
    HandlerResponse::json(&files.report(), call.server.node.state().revision)
}

/// Streams a service's requests as they complete. The tap is recorded in the audit log before any
/// request is shown.
pub(super) async fn tap(call: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let TapRequest { filter, nodes, seconds } = call.json()?;
    if !may_write(&call.by, &filter.service) {
        let text = format!("{} may not look at calls of service {}", call.by, filter.service);
        call.server.events.record_denial(&call.by, &text);
        audit_tap_denial(&call.server, call.by.clone(), &call.id, text.clone()).await;
        return Err(Failure::new(FailureKind::Forbidden, "forbidden", text));
    }
    check_filter(&filter)?;
    if !(1..=TAP_SECONDS_MAX).contains(&seconds) {
        let text = format!("seconds is {seconds}, expected 1 to {TAP_SECONDS_MAX}");
        return Err(Failure::field("seconds", text));
    }
    let state = call.server.node.state();
    let nodes = nodes_to_tap(&state, &filter, nodes)?;
    let turn = call.server.queries.dispatcher.acquire_permit(&call.by);
    let turn =
        turn.map_err(|why| Failure::new(FailureKind::TooMany, TOO_MANY_QUERIES, why.to_string()))?;
    // The audit entry has no field for the `when` condition. Omitting it can only overstate what
    // was tapped.
    let noted = TapFilter { when: None, ..filter.clone() };
    let noted = Tap1 { filter: noted, nodes: nodes.clone(), seconds };
    let revision = call.propose(CommandKind::Tap1(Box::new(noted))).await?.revision()?;
    let time = Duration::from_secs(seconds);
    let lines = query::start_tap(&call.server.queries, Tap { filter, nodes, time, turn });
    Ok(HandlerResponse::of(Body::new(lines), LINES, Some(revision)))
}

/// Returns the slowest recent requests, as reported by the agents that sent them.
pub(super) async fn slow(call: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let state = call.server.node.state();
    let turn = call.server.queries.dispatcher.acquire_permit(&call.by);
    let _turn =
        turn.map_err(|why| Failure::new(FailureKind::TooMany, TOO_MANY_QUERIES, why.to_string()))?;
    let since = call.query.since.unwrap_or(SLOW_SINCE);
    let since = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
    let since = UnixMillis(clock::now().0.saturating_sub(since));
    let filter = SlowFilter { service: call.query.service.clone(), since };
    let there = state.nodes.iter().filter(|(_, node)| node.liveness != Liveness::Gone);
    let nodes = there.map(|(name, _)| name.clone()).take(SLOW_NODES_MAX).collect();
    let shows = |seen: &SlowCall| flows::may_see(&call.by, [&seen.src, &seen.dst]);
    let answer = query::slow(&call.server.queries, nodes, filter, shows).await;
    HandlerResponse::json(&answer, state.revision)
}

/// Records in the audit log that a tap by `by` was denied, and `why`.
pub(super) async fn audit_tap_denial(
    server: &Arc<Server>, by: Principal, id: &RequestId, why: String,
) {
    let is_told = by.role().is_some() && server.node.state().feature_level >= REQUEST_ID_LEVEL;
    if !is_told || !server.events.should_audit_tap_denial(&by) {
        return;
    }
    let kind = CommandKind::TapDenied1(TapDenied1 { why });
    let asked = CommandKind::Asked1(Box::new(Asked1 { request: id.clone(), kind }));
    if let Err(error) = server.node.propose_within(by, asked, TAP_DENIAL_WITHIN).await {
        // The tap is denied regardless.
        tracing::warn!(%error, "cannot record a denied tap in the audit log");
    }
}

fn check_filter(filter: &TapFilter) -> Result<(), Failure> {
    if filter.to.is_some() && filter.from.is_some() {
        let text = "to and from are mutually exclusive, expected only one of them";
        return Err(Failure::field("to", text));
    }
    let untold = filter.when.as_ref().and_then(|when| when.unanswerable(TappedCall::tells));
    if let Some(attribute) = untold {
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
    state: &MeshState, filter: &TapFilter, asked: Vec<NodeName>,
) -> Result<Vec<NodeName>, Failure> {
    if asked.len() > TAP_NODES_MAX {
        let text = format!("nodes has {}, expected at most {TAP_NODES_MAX}", asked.len());
        return Err(Failure::field("nodes", text));
    }
    asked.iter().try_for_each(|node| check_node(state, node))?;
    if !asked.is_empty() {
        return Ok(asked);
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
fn query_failure(state: &MeshState, node: &NodeName, why: &QueryError) -> Failure {
    let (kind, code) = match why {
        QueryError::Away(_) => (FailureKind::Unavailable, "agent_away"),
        QueryError::Crowded(_) => (FailureKind::TooMany, TOO_MANY_QUERIES),
        QueryError::Failed(_) | QueryError::Late(_) => (FailureKind::Unavailable, "no_answer"),
    };
    let heard = state.nodes.get(node).map(|known| {
        let (at, ago) = (known.last_seen, clock::now().since(known.last_seen) / 1000);
        format!("; it was last seen at {at}, {ago} s ago")
    });
    let heard = heard.filter(|_| matches!(why, QueryError::Away(_))).unwrap_or_default();
    Failure::new(kind, code, format!("node {node}: {why}{heard}"))
}

/// The error code for a caller with too many concurrent queries.
const TOO_MANY_QUERIES: &str = "too_many_questions";
