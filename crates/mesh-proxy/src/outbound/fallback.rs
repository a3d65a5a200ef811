//! Fallbacks for a service whose circuit is open, that is at its concurrency limit, or that is
//! unreachable.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_core::resource::{Fallback, ServiceRoutes};
use mesh_core::snapshot::ProxySnapshot;
use mesh_http::message::Response;
use mesh_link::RequestHead;

use super::attempt_log::AttemptLog;
use super::exchange::RouteDecision;
use super::retry::{OutboundRequest, RetryableBody};
use super::route_actions::direct_response;
use crate::body::ProxyBody;
use crate::error::RequestError;
use crate::http::grpc;
use crate::http::normalize::check_protocol;

/// Returns whether a fallback may replace `refusal`. This requires that the request was never sent,
/// or that its last attempt never reached the application.
pub(super) fn applies_to(refusal: &RequestError) -> bool {
    matches!(
        refusal,
        RequestError::CircuitOpen(_)
            | RequestError::CircuitFull(_)
            | RequestError::NoEndpoint(_)
            | RequestError::Connect(_)
    )
}

/// Returns the fallback response for `refusal`, or `None` if policy has none. A fallback service
/// never falls back itself.
pub(super) async fn fallback_response(
    call: &OutboundRequest<'_>, refusal: &RequestError, head: &mut RequestHead,
    cargo: &mut RetryableBody, (found, tries): (&mut Option<ServiceName>, &mut AttemptLog),
) -> Option<Result<Response<ProxyBody>, RequestError>> {
    let OutboundRequest { proxy, source, plan, client, .. } = call;
    let is_grpc = grpc::is_grpc_content_type(&head.fields);
    match plan.backend_resilience()?.circuit.as_ref()?.fallback.as_ref()? {
        // gRPC clients only understand gRPC responses, and other clients do not understand those.
        Fallback::Answer(answer) if is_grpc != answer.as_grpc().is_some() => None,
        Fallback::Answer(answer) => {
            proxy.shared.resilience.metrics.fell_back(&plan.service, refusal.code());
            Some(direct_response(answer))
        }
        // The fallback service would receive a truncated request.
        Fallback::Service(_) if !cargo.is_sendable() => None,
        Fallback::Service(other) => {
            proxy.shared.resilience.metrics.fell_back(&plan.service, refusal.code());
            *found = Some(other.clone());
            let sent = async {
                let known = proxy.wait_for_routes(other).await?;
                check_protocol(other, known.1.protocol.unwrap_or_default(), is_grpc)?;
                let mut plan = fallback_decision(plan, other, known);
                // Queueing or earlier attempts have used up part of the fallback service's time.
                plan.is_hurried |= !matches!(refusal, RequestError::CircuitOpen(_));
                let mut instead = OutboundRequest::new(proxy, source, &plan, None, *client);
                instead.deadline = call.deadline;
                instead.send(head, cargo, tries).await
            };
            Some(sent.await)
        }
    }
}

/// Adapts `plan` to the fallback service `other` and its settings.
fn fallback_decision(
    plan: &RouteDecision, other: &ServiceName,
    (snapshot, routes): (Arc<ProxySnapshot>, Arc<ServiceRoutes>),
) -> RouteDecision {
    let connect = Duration::from_millis(routes.connect_timeout_ms);
    RouteDecision {
        is_own: true,
        snapshot,
        routes,
        connect,
        ..plan.with_backend(other.clone(), None)
    }
}
