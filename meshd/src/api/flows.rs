//! Handlers for flows and service-graph edges. A viewer sees all of them, and an operator sees
//! those that involve its services.

use std::time::Duration;

use mesh_core::flow::{FlowKey, Verdict};
use mesh_core::name::ServiceName;
use mesh_core::trust::{Principal, Role};
use mesh_net::clock;
use tokio::runtime::{Handle, RuntimeFlavor};

use super::HandlerResponse;
use super::error::Failure;
use super::request::ApiRequest;
use crate::flows::FlowQuery;

/// The default look-back period of a flow query.
const FLOWS_SINCE: Duration = Duration::from_secs(300);

pub(super) fn flows(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let refused = |key: &FlowKey| matches!(key.verdict, Verdict::Denied | Verdict::Limited);
    let wanted = |key: &FlowKey| !request.query.denied || refused(key);
    let query = build_flow_query(request, |key| wanted(key) && is_visible(request, key));
    let flows = run_blocking(|| request.server.flows.flows(&query, clock::now()));
    HandlerResponse::json(&flows, request.server.node.state().revision)
}

pub(super) fn edges(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    if request.query.series && request.query.service.is_none() {
        let text = "a series requires one service: add ?service=NAME";
        return Err(Failure::field("service", text));
    }
    let query = build_flow_query(request, |key| is_visible(request, key));
    let edges = run_blocking(|| request.server.flows.edges(&query, clock::now()));
    HandlerResponse::json(&edges, request.server.node.state().revision)
}

/// Runs slow work without blocking other tasks, because this server may be the Raft leader.
pub(super) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}

pub(super) fn build_flow_query<F: Fn(&FlowKey) -> bool>(
    request: &ApiRequest, filter: F,
) -> FlowQuery<F> {
    FlowQuery { since_ms: since_ms(request), filter, series: request.query.series }
}

/// Returns the requested look-back period, in milliseconds.
pub(super) fn since_ms(request: &ApiRequest) -> u64 {
    let since: Duration = request.query.since.unwrap_or(FLOWS_SINCE);
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Returns whether a flow involves the requested service and the caller may see it.
pub(super) fn is_visible(request: &ApiRequest, key: &FlowKey) -> bool {
    let ends = [&key.src, &key.dst];
    let requested = request.query.service.as_ref();
    requested.is_none_or(|service| ends.contains(&&service.to_string()))
        && may_see(&request.principal, ends)
}

/// Returns whether `principal` may see traffic between the two `ends`.
pub(super) fn may_see(principal: &Principal, ends: [&String; 2]) -> bool {
    let Some(Role::Operator { services }) = principal.role() else { return true };
    let own = |name: &String| {
        let service = name.parse::<ServiceName>();
        service.is_ok_and(|service| services.iter().any(|glob| glob.matches(&service)))
    };
    ends.into_iter().any(own)
}
