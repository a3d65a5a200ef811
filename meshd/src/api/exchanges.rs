//! Handlers for whole exchanges. An operator sees the edges that involve its services.

use mesh_core::api::{Condition, WriteResponse};
use mesh_core::evidence::ExchangeReport;
use mesh_core::flow::{OTHER, Outcome};
use mesh_core::remedy;
use mesh_net::clock;

use super::error::{Failure, FailureKind};
use super::flows::{may_see, run_blocking, since_ms};
use super::nodes::calling_node;
use super::request::ApiRequest;
use super::{HandlerResponse, Server};

/// The kind of condition for traffic that the servers cannot tell apart.
const TRAFFIC_LIMIT: &str = "traffic_limit";

pub(super) fn report(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    if request.server.liveness.load.sheds_report() {
        let text = "this server is overloaded, and drops reports of traffic first";
        return Err(Failure::new(FailureKind::TooManyRequests, "overloaded", text));
    }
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

/// Returns the limits that recent traffic has reached. One that hides many failures is a warning.
pub(crate) fn limit_conditions(server: &Server) -> Vec<Condition> {
    let (mut merged, mut failed) = (0_u64, 0_u64);
    for flows in server.flows.recent(clock::now()).slots {
        for (key, sums) in flows.iter().filter(|(key, _)| key.src == OTHER && key.dst == OTHER) {
            merged = merged.saturating_add(sums.calls);
            let is_done = key.outcome() == Outcome::Done;
            failed = failed.saturating_add(if is_done { sums.failed } else { sums.calls });
        }
    }
    let warning = |text| Condition::warning(TRAFFIC_LIMIT, None, text, remedy::split_mesh().into());
    let of_flows = (merged > 0).then(|| {
        let text = format!(
            "{merged} recent calls exceed the limits of flows, and count as from and to \
             `{OTHER}`; {failed} of them failed or were refused"
        );
        match failed > merged / 20 {
            true => warning(text),
            false => Condition::notice(TRAFFIC_LIMIT, None, text),
        }
    });
    let of_exchanges = server.exchanges.reached_limit().map(|limit| {
        warning(format!("the servers follow {limit}, and find no incidents in further ones"))
    });
    of_flows.into_iter().chain(of_exchanges).collect()
}
