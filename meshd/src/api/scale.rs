//! Handlers that show and override autoscaling.

use mesh_core::api::{Event, ScaleOverrideRequest};
use mesh_core::audit::AuditScope;
use mesh_core::command::{CommandKind, ScaleChange1};
use mesh_core::feature::Feature;
use mesh_core::name::ServiceName;
use mesh_core::policy::ScalePolicy;
use mesh_core::state::{MeshState, StateEvent};
use mesh_core::trust::may_write;
use mesh_net::clock;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::HandlerResponse;
use super::error::{Failure, FailureKind};
use super::nodes::write;
use super::request::ApiRequest;
use super::secrets::is_visible;
use crate::controllers::scale::{DETAIL, LIST};
use crate::leader;

const EVENTS_MAX: usize = 10;
const OVERRIDE_MS_MAX: u64 = 365 * 86_400_000;

pub(super) async fn list(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let mut list = ask(request, LIST, &(), || request.server.autoscaler.list()).await?;
    list.services.retain(|status| is_visible(&request.principal, &status.service));
    HandlerResponse::json(&list, request.server.node.state().revision)
}

pub(super) async fn detail(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let service: ServiceName = request.name()?;
    if !is_visible(&request.principal, &service) {
        let text = format!("{service} is not among the services of {}", request.principal);
        return Err(Failure::new(FailureKind::NotFound, "not_found", text));
    }
    let mut detail =
        ask(request, DETAIL, &service, || request.server.autoscaler.detail(&service)).await?;
    let state = request.server.node.state();
    detail.events = events(&state, &service);
    HandlerResponse::json(&detail, state.revision)
}

pub(super) async fn set_override(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let ScaleOverrideRequest { instances, duration_ms } = request.json()?;
    let max = ScalePolicy::INSTANCES_MAX;
    if let Some(count) = instances.filter(|count| *count > max) {
        return Err(Failure::field(
            "instances",
            format!("instances is {count}, expected 0 to {max}"),
        ));
    }
    if duration_ms.is_some_and(|ms| !(1000..=OVERRIDE_MS_MAX).contains(&ms)) {
        return Err(Failure::field(
            "duration_ms",
            "the duration is out of range, expected 1s to 365d",
        ));
    }
    let until = duration_ms.map(|ms| clock::now().plus(ms));
    change(request, ScaleChange1::Override { instances, until }).await
}

pub(super) async fn resume(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    change(request, ScaleChange1::Resume).await
}

async fn change(request: &ApiRequest, change: ScaleChange1) -> Result<HandlerResponse, Failure> {
    let service: ServiceName = request.name()?;
    if !may_write(&request.principal, &service) {
        // Every operator can read the policy, so the difference reveals nothing.
        let state = request.server.node.cluster_state();
        if state.tables_of::<ScalePolicy>(&service).next().is_none() {
            return Err(Failure::not_found("policy table", format!("scale.{service}")));
        }
        let text = format!("{} may not scale {service}", request.principal);
        return Err(Failure::new(FailureKind::Forbidden, "forbidden", text));
    }
    write(request, CommandKind::ChangeScale1(service, change)).await
}

async fn ask<R: DeserializeOwned>(
    request: &ApiRequest, call: &'static str, query: &(impl Serialize + Sync),
    local: impl FnOnce() -> R + Send,
) -> Result<R, Failure> {
    let node = &request.server.node;
    // The leader may not know the call yet, and nothing can be scaled.
    if !node.state().supports(Feature::Scaling) {
        return Ok(local());
    }
    let response = leader::ask(node, call, query, local).await;
    response.map_err(|error| Failure::new(FailureKind::Unavailable, "no_leader", error))
}

fn events(state: &MeshState, service: &ServiceName) -> Vec<Event> {
    let entries =
        state.audit_log(AuditScope::Nodes).into_iter().flat_map(|log| log.entries.values().rev());
    let own = entries.filter(|entry| {
        entry.what == ScaleChange1::RECORD_ACTION && entry.target == service.as_str()
    });
    let mut events: Vec<Event> =
        own.take(EVENTS_MAX).map(|entry| StateEvent::Audited(entry.clone()).event()).collect();
    events.reverse();
    events
}
