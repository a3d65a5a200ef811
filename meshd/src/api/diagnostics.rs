//! What people ask agents, and this server itself, when they look for a fault.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use mesh_core::api::TapRequest;
use mesh_core::attribute::Attribute;
use mesh_core::catalog::Liveness;
use mesh_core::command::{Asked1, CommandKind, Tap1, TapDenied1};
use mesh_core::limits::{SLOW_NODES_MAX, TAP_NODES_MAX, TAP_SECONDS_MAX, TAP_TEXT_BYTES_MAX};
use mesh_core::name::{NodeName, RequestId};
use mesh_core::query::{Question, SlowCall, SlowFilter, TapFilter, TappedCall};
use mesh_core::state::MeshState;
use mesh_core::time::UnixMillis;
use mesh_core::trust::{Principal, may_write};
use mesh_net::clock;
use mesh_net::report::Files;

use super::dispatch::metrics_page;
use super::error::{Failure, Kind};
use super::nodes::check_text;
use super::request::{ASKED_LEVEL, Call};
use super::{Answer, JSON, LINES, Server, flows, read};
use crate::query::{self, NoAnswer, Tap};

/// How far back slow calls are told of, unless asked otherwise.
const SLOW_SINCE: Duration = Duration::from_secs(900);
/// How long such a refusal waits for the log.
const TAP_DENIAL_WITHIN: Duration = Duration::from_secs(1);

/// What the agent of the node in the path answers.
pub(super) async fn node(call: &Call, question: Question) -> Result<Answer, Failure> {
    let (node, state): (NodeName, _) = (call.name()?, call.server.node.state());
    check_node(&state, &node)?;
    let _turn = call
        .server
        .queries
        .dispatcher
        .turn(&call.by)
        .map_err(|why| refused(&state, &node, &why))?;
    let answer = query::document(&call.server.queries, &node, question).await;
    let bytes = answer.map_err(|why| refused(&state, &node, &why))?;
    Ok(Answer::of(bytes, JSON, None))
}

/// What this server says of itself.
pub(super) async fn report(call: &Call) -> Result<Answer, Failure> {
    let mut files = Files::new(env!("CARGO_PKG_VERSION"));
    files.text("settings.txt", &call.server.config_dump);
    files.json("status.json", &read::server_status(call)?);
    files.text("metrics.txt", &String::from_utf8_lossy(&metrics_page(call, "")?.body));
    Answer::json(&files.report(), call.server.node.state().revision)
}

/// Calls of a service as they end. That somebody looks stands in the audit log before he sees any.
pub(super) async fn tap(call: &Call) -> Result<Answer, Failure> {
    let TapRequest { filter, nodes, seconds } = call.json()?;
    if !may_write(&call.by, &filter.service) {
        let text = format!("{} may not look at calls of service {}", call.by, filter.service);
        call.server.events.denied(&call.by, &text);
        denied(&call.server, call.by.clone(), &call.id, text.clone()).await;
        return Err(Failure::new(Kind::Forbidden, "forbidden", text));
    }
    check_filter(&filter)?;
    if !(1..=TAP_SECONDS_MAX).contains(&seconds) {
        let text = format!("seconds is {seconds}, expected 1 to {TAP_SECONDS_MAX}");
        return Err(Failure::field("seconds", text));
    }
    let state = call.server.node.state();
    let nodes = hosts(&state, &filter, nodes)?;
    let turn = call.server.queries.dispatcher.turn(&call.by);
    let turn = turn.map_err(|why| Failure::new(Kind::TooMany, CROWDED, why.to_string()))?;
    // whose calls; the log knows no conditions, and what they leave out is less than it says
    let noted = TapFilter { when: None, ..filter.clone() };
    let noted = Tap1 { filter: noted, nodes: nodes.clone(), seconds };
    let revision = call.propose(CommandKind::Tap1(Box::new(noted))).await?.revision()?;
    let time = Duration::from_secs(seconds);
    let lines = query::look(&call.server.queries, Tap { filter, nodes, time, turn });
    Ok(Answer::of(Body::new(lines), LINES, Some(revision)))
}

/// The slowest calls lately, as the hosts say that made them.
pub(super) async fn slow(call: &Call) -> Result<Answer, Failure> {
    let state = call.server.node.state();
    let turn = call.server.queries.dispatcher.turn(&call.by);
    let _turn = turn.map_err(|why| Failure::new(Kind::TooMany, CROWDED, why.to_string()))?;
    let since = call.query.since.unwrap_or(SLOW_SINCE);
    let since = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
    let since = UnixMillis(clock::now().0.saturating_sub(since));
    let filter = SlowFilter { service: call.query.service.clone(), since };
    let there = state.nodes.iter().filter(|(_, node)| node.liveness != Liveness::Gone);
    let nodes = there.map(|(name, _)| name.clone()).take(SLOW_NODES_MAX).collect();
    let shows = |seen: &SlowCall| flows::may_see(&call.by, [&seen.src, &seen.dst]);
    let answer = query::slow(&call.server.queries, nodes, filter, shows).await;
    Answer::json(&answer, state.revision)
}

/// Has the audit log say that `by` wanted to look at calls, and `why` not.
pub(super) async fn denied(server: &Arc<Server>, by: Principal, id: &RequestId, why: String) {
    let is_told = by.role().is_some() && server.node.state().feature_level >= ASKED_LEVEL;
    if !is_told || !server.events.is_tap_denial_told(&by) {
        return;
    }
    let kind = CommandKind::TapDenied1(TapDenied1 { why });
    let asked = CommandKind::Asked1(Box::new(Asked1 { request: id.clone(), kind }));
    if let Err(error) = server.node.propose_within(by, asked, TAP_DENIAL_WITHIN).await {
        // it is refused all the same
        tracing::warn!(%error, "that calls were not shown to somebody is not in the audit log");
    }
}

fn check_filter(filter: &TapFilter) -> Result<(), Failure> {
    if filter.to.is_some() && filter.from.is_some() {
        let text = "to and from exclude each other, expected one of them";
        return Err(Failure::field("to", text));
    }
    let untold = filter.when.as_ref().and_then(|when| when.unanswerable(TappedCall::tells));
    if let Some(attribute) = untold {
        let all = Attribute::ALL.iter().filter(|one| TappedCall::tells(**one));
        let all: Vec<&str> = all.map(|one| one.as_str()).collect();
        let text =
            format!("{} is not told of calls, expected {}", attribute.as_str(), all.join(", "));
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

/// Where calls of the service are looked at: where it runs, unless asked otherwise.
fn hosts(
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
        let text = format!("no host runs service {service}: `mesh services` lists what there is");
        Failure::new(Kind::NotFound, "not_found", text)
    })?;
    Ok(known.instances.keys().take(TAP_NODES_MAX).cloned().collect())
}

fn check_node(state: &MeshState, node: &NodeName) -> Result<(), Failure> {
    match state.nodes.contains_key(node) {
        true => Ok(()),
        false => Err(Failure::not_found("node", node)),
    }
}

/// Why the agent of `node` gave no answer, and since when it is away.
fn refused(state: &MeshState, node: &NodeName, why: &NoAnswer) -> Failure {
    let (kind, code) = match why {
        NoAnswer::Away(_) => (Kind::Unavailable, "agent_away"),
        NoAnswer::Crowded(_) => (Kind::TooMany, CROWDED),
        NoAnswer::Failed(_) | NoAnswer::Late(_) => (Kind::Unavailable, "no_answer"),
    };
    let heard = state.nodes.get(node).map(|known| {
        let (at, ago) = (known.last_seen, clock::now().since(known.last_seen) / 1000);
        format!("; it was heard last at {at}, {ago} s ago")
    });
    let heard = heard.filter(|_| matches!(why, NoAnswer::Away(_))).unwrap_or_default();
    Failure::new(kind, code, format!("node {node}: {why}{heard}"))
}

/// The code for who asks too much at once.
const CROWDED: &str = "too_many_questions";
