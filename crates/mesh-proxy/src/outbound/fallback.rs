//! Fallbacks for a service whose circuit is open, that is at its concurrency limit, or that is
//! unreachable.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_core::resource::Fallback;
use mesh_core::snapshot::ProxySnapshot;
use mesh_http::message::Response;
use mesh_link::RequestHead;

use super::attempt_log::AttemptLog;
use super::request_info::RequestInfo;
use super::retry::{OutboundRequest, RetryableBody};
use super::route_actions::direct_response;
use super::routing::RouteDecision;
use crate::body::ProxyBody;
use crate::error::RequestError;
use crate::http::grpc;
use crate::http::normalize::check_protocol;
use crate::state::model::RouteTable;

/// Returns whether a fallback may replace `error`. This requires that the request was never sent,
/// or that its last attempt never reached the application.
pub(super) fn applies_to(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::CircuitOpen(_)
            | RequestError::CircuitFull(_)
            | RequestError::NoEndpoint(_)
            | RequestError::Connect(_)
    )
}

/// Returns the fallback response for `error`, or `None` if policy has none. A fallback service
/// never falls back itself.
pub(super) async fn fallback_response(
    request: &OutboundRequest<'_>, error: &RequestError, head: &mut RequestHead,
    body: &mut RetryableBody, info: &mut RequestInfo,
) -> Option<Result<Response<ProxyBody>, RequestError>> {
    let OutboundRequest { worker, source, decision, client, .. } = request;
    let is_grpc = grpc::is_grpc_content_type(&head.fields);
    match decision.backend_resilience()?.circuit.as_ref()?.fallback.as_ref()? {
        // gRPC clients only understand gRPC responses, and other clients do not understand those.
        Fallback::Answer(answer) if is_grpc != answer.as_grpc().is_some() => None,
        Fallback::Answer(answer) => {
            worker.shared.resilience.metrics.fell_back(&decision.service, error.code());
            Some(direct_response(answer))
        }
        // The fallback service would receive a truncated request.
        Fallback::Service(_) if !body.is_sendable() => None,
        Fallback::Service(to)
            if decision
                .actions
                .as_ref()
                .is_some_and(|of| of.check_recipient(worker, source, to).is_err()) =>
        {
            None
        }
        Fallback::Service(fallback_service) => {
            worker.shared.resilience.metrics.fell_back(&decision.service, error.code());
            info.service = Some(fallback_service.clone());
            let sent = async {
                let snapshot_and_routes = worker.wait_for_routes(fallback_service).await?;
                check_protocol(
                    fallback_service,
                    snapshot_and_routes.1.protocol.unwrap_or_default(),
                    is_grpc,
                )?;
                let mut decision =
                    fallback_decision(decision, fallback_service, snapshot_and_routes);
                // Queueing or earlier attempts have used up part of the fallback service's time.
                decision.is_timeout_shortened |= !matches!(error, RequestError::CircuitOpen(_));
                if worker.shared.config.canaries().is_used() {
                    super::canary::split(worker, source, &mut decision, &head.fields, client.bound);
                }
                let mut fallback_request =
                    OutboundRequest::new(worker, source, &decision, None, *client);
                fallback_request.deadline = request.deadline;
                fallback_request.send(head, body, &mut info.attempts).await
            };
            Some(sent.await)
        }
    }
}

/// Returns whether the service of `request` was external when it was routed, and no longer is.
pub(super) fn has_moved(OutboundRequest { worker, decision, .. }: &OutboundRequest<'_>) -> bool {
    decision.snapshot.outside(&decision.service).is_some()
        && worker.load().outside(&decision.service).is_none()
}

/// Sends `request` to the instances of a service that `has_moved`.
pub(super) async fn send_to_moved(
    request: &OutboundRequest<'_>, head: &mut RequestHead, body: &mut RetryableBody,
    attempts: &mut AttemptLog,
) -> Result<Response<ProxyBody>, RequestError> {
    let OutboundRequest { worker, source, decision, client, .. } = request;
    let routes = worker.wait_for_routes(&decision.service).await?;
    let decision = fallback_decision(decision, &decision.service, routes);
    let mut again = OutboundRequest::new(worker, source, &decision, request.affinity_key, *client);
    again.deadline = request.deadline;
    again.send(head, body, attempts).await
}

/// Adapts `decision` to the fallback service `fallback_service` and its settings.
pub(super) fn fallback_decision(
    decision: &RouteDecision, fallback_service: &ServiceName,
    (snapshot, routes): (Arc<ProxySnapshot>, Arc<RouteTable>),
) -> RouteDecision {
    let connect = Duration::from_millis(routes.connect_timeout_ms);
    RouteDecision {
        is_same_service: true,
        snapshot,
        routes,
        connect_timeout: connect,
        ..decision.with_backend(fallback_service.clone(), None)
    }
}
