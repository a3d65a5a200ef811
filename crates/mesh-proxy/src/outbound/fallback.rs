//! Fallbacks for a service whose circuit is open, that is at its concurrency limit, or that is
//! unreachable.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_core::resource::{Fallback, ServiceRoutes};
use mesh_core::snapshot::ProxySnapshot;
use mesh_http::message::Response;
use mesh_link::RequestHead;

use super::attempt_log::Tries;
use super::exchange::Plan;
use super::retry::{Call, Cargo};
use super::route_actions::responded;
use crate::body::ProxyBody;
use crate::error::Refusal;
use crate::http::grpc;
use crate::http::normalize::speaks;

/// Returns whether a fallback may replace `refusal`. This requires that the request was never sent,
/// or that its last attempt never reached the application.
pub(super) fn is_for(refusal: &Refusal) -> bool {
    matches!(
        refusal,
        Refusal::CircuitOpen(_)
            | Refusal::CircuitFull(_)
            | Refusal::NoEndpoint(_)
            | Refusal::Connect(_)
    )
}

/// Returns the fallback response for `refusal`, or `None` if policy has none. A fallback service
/// never falls back itself.
pub(super) async fn answer(
    call: &Call<'_>, refusal: &Refusal, head: &mut RequestHead, cargo: &mut Cargo,
    (found, tries): (&mut Option<ServiceName>, &mut Tries),
) -> Option<Result<Response<ProxyBody>, Refusal>> {
    let Call { proxy, source, plan, client, .. } = call;
    let is_grpc = grpc::is_call(&head.fields);
    match plan.guarded()?.circuit.as_ref()?.fallback.as_ref()? {
        // gRPC clients only understand gRPC responses, and other clients do not understand those.
        Fallback::Answer(answer) if is_grpc != answer.as_grpc().is_some() => None,
        Fallback::Answer(answer) => {
            proxy.shared.resilience.metrics.fell_back(&plan.service, refusal.code());
            Some(responded(answer))
        }
        // The fallback service would receive a truncated request.
        Fallback::Service(_) if !cargo.is_whole() => None,
        Fallback::Service(other) => {
            proxy.shared.resilience.metrics.fell_back(&plan.service, refusal.code());
            *found = Some(other.clone());
            let sent = async {
                let known = proxy.routes(other).await?;
                speaks(other, known.1.protocol.unwrap_or_default(), is_grpc)?;
                let mut plan = instead(plan, other, known);
                // Queueing or earlier attempts have used up part of the fallback service's time.
                plan.is_hurried |= !matches!(refusal, Refusal::CircuitOpen(_));
                let mut instead = Call::new(proxy, source, &plan, None, *client);
                instead.deadline = call.deadline;
                instead.send(head, cargo, tries).await
            };
            Some(sent.await)
        }
    }
}

/// Adapts `plan` to the fallback service `other` and its settings.
fn instead(
    plan: &Plan, other: &ServiceName, (snapshot, routes): (Arc<ProxySnapshot>, Arc<ServiceRoutes>),
) -> Plan {
    let connect = Duration::from_millis(routes.connect_timeout_ms);
    Plan { is_own: true, snapshot, routes, connect, ..plan.elsewhere(other.clone(), None) }
}
