//! Handlers for whole exchanges. An operator sees the edges that involve its services.

use mesh_core::api::WriteResponse;
use mesh_core::evidence::ExchangeReport;
use mesh_net::clock;

use super::HandlerResponse;
use super::error::Failure;
use super::flows::{may_see, run_blocking, since_ms};
use super::nodes::calling_node;
use super::request::ApiRequest;

pub(super) fn report(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (node, report) = (calling_node(request)?, request.json::<ExchangeReport>()?);
    if !report.is_sound() {
        return Err(Failure::field("routes", "the report exceeds its limits: send it in parts"));
    }
    let state = request.server.node.state();
    request.server.flows.sightings.note_responses(&state, &report, clock::now());
    request.server.exchanges.add_from_agent(&state, &node, report);
    HandlerResponse::json(&WriteResponse { revision: state.revision }, state.revision)
}

pub(super) fn list(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (server, wanted) = (&request.server, request.query.service.as_ref());
    let response = run_blocking(|| {
        server.exchanges.edges(since_ms(request), |src, dst| {
            wanted.is_none_or(|service| service == dst || service.as_str() == src)
                && may_see(&request.principal, [src, &dst.to_string()])
        })
    });
    HandlerResponse::json(&response, server.node.state().revision)
}
