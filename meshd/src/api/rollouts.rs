//! Handlers for rollouts, and for the gates of an unconfirmed policy version.

use std::collections::BTreeSet;

use mesh_core::api::{Extended, PolicyGatesRequest, RolloutRequest, WriteResponse};
use mesh_core::command::{CommandKind, Rejected, TableChange};
use mesh_core::feature::Feature;
use mesh_core::name::ServiceName;
use mesh_core::policy::{Gate, GateSet};
use mesh_core::rollout::{ReleaseStart, ReleaseState, RolloutAction, RolloutChange1, RolloutPhase};
use mesh_core::state::ClusterState;
use mesh_core::trust::may_write;
use mesh_core::why::WhyResponse;

use super::HandlerResponse;
use super::error::{Failure, FailureKind};
use super::nodes::{calling_node, check_text, write, write_table};
use super::request::ApiRequest;
use crate::controllers::rollouts::{COUNTS, DETAILS, OUTCOMES, STATUS};
use crate::leader;

const MESSAGE_BYTES_MAX: usize = 1024;

pub(super) async fn list(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let server = &request.server;
    check_level(request)?;
    let list = leader::ask(&server.node, STATUS, &(), || server.rollouts.status()).await;
    let list = list.map_err(|error| Failure::new(FailureKind::Unavailable, "no_leader", error))?;
    // A leader of an earlier release has none.
    let details = leader::ask(&server.node, DETAILS, &(), || server.rollouts.details()).await;
    let mut details = details.unwrap_or_default();
    if !Feature::Releases.is_supported_at(request.client_level) {
        for detail in details.details.values_mut() {
            (detail.meta, detail.started_by_command) = Default::default();
        }
    }
    let list = Extended::for_level(request.client_level, list, || details);
    HandlerResponse::json(&list, server.node.state().revision)
}

pub(super) fn releases(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let state = request.server.node.cluster_state();
    Feature::ReleaseHistory.require(state.feature_level)?;
    let mut releases = state.describe_releases();
    let lacks = |feature: Feature| !feature.is_supported_at(request.client_level);
    for release in &mut releases {
        release.state = match release.state {
            ReleaseState::Failed if lacks(Feature::CanaryStarts) => ReleaseState::Rejected,
            ReleaseState::Superseded if lacks(Feature::Releases) => ReleaseState::Retired,
            known => known,
        };
    }
    HandlerResponse::json(&releases, state.revision)
}

pub(super) async fn start(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let start: ReleaseStart = request.json()?;
    check_text("message", &start.message, MESSAGE_BYTES_MAX)?;
    write_table(request, TableChange::StartRelease(start)).await
}

pub(super) async fn report_outcomes(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (server, entry) = (&request.server, (calling_node(request)?, request.json()?));
    let added =
        leader::ask(&server.node, OUTCOMES, &entry, || server.rollouts.add_outcomes(&entry)).await;
    added.map_err(|error| Failure::new(FailureKind::Unavailable, "no_leader", error))?;
    let revision = server.node.state().revision;
    HandlerResponse::json(&WriteResponse { revision }, revision)
}

pub(super) async fn act(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let RolloutRequest { service, action, expected, message } = request.json()?;
    let (server, by) = (&request.server, &request.principal);
    check_level(request)?;
    check_text("message", message.as_deref().unwrap_or_default(), MESSAGE_BYTES_MAX)?;
    if !may_write(by, &service) {
        return Err(Rejected::Forbidden { by: format!("{by} (changing rollout.{service})") }.into());
    }
    check_destination(&server.node.cluster_state(), &service, action)?;
    // The counts only inform, so an abort does not depend on them.
    let counts = leader::ask(&server.node, COUNTS, &service, || server.rollouts.counts(&service));
    let counts = counts.await.unwrap_or_default();
    let reason =
        format!("requested by {by}") + &message.map(|text| format!(": {text}")).unwrap_or_default();
    let change = RolloutChange1::Act { service, action: Some(action), expected, reason, counts };
    write(request, CommandKind::ChangeRollout1(Box::new(change))).await
}

pub(super) async fn set_gates(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let PolicyGatesRequest { version, gates } = request.json()?;
    check_level(request)?;
    if !(1..=Gate::COUNT_MAX).contains(&gates.len()) {
        let text = format!("{} gates, expected 1 to {}", gates.len(), Gate::COUNT_MAX);
        return Err(Failure::field("gates", text));
    }
    let gates: Result<Vec<Gate>, _> = gates.iter().map(|gate| gate.parse()).collect();
    let gates = gates.map_err(|error| Failure::field("gates", error.to_string()))?;
    let change = RolloutChange1::GateTrial(GateSet { id: version, gates });
    write(request, CommandKind::ChangeRollout1(Box::new(change))).await
}

/// Names the rollouts in a `response` that was computed from `with_rollout_weights`.
pub(super) fn annotate(state: &ClusterState, response: &mut WhyResponse) {
    let services: BTreeSet<_> = response.backends.iter().map(|one| &one.service).collect();
    for record in services.into_iter().filter_map(|service| state.rollouts().get(service)) {
        let (service, origin) = (&record.spec.service, &record.spec.origin);
        if response.route.origin.as_ref() == Some(origin) {
            response.route.id = format!("service.{service}/default");
        }
        response.notes.push(format!("rollout.{service} ({origin}) is {}", record.summary()));
    }
}

/// Rejects ending a rollout on a subset that has no instances, unless that stops a running canary.
fn check_destination(
    state: &ClusterState, service: &ServiceName, action: RolloutAction,
) -> Result<(), Failure> {
    let Some(record) = state.rollouts().get(service) else { return Ok(()) };
    let subset = match (action, record.phase) {
        (RolloutAction::Abort, RolloutPhase::Promoted) => &record.spec.from,
        (RolloutAction::Promote | RolloutAction::PromoteFull, phase) if !phase.is_final() => {
            &record.spec.to
        }
        _ => return Ok(()),
    };
    if state.usable_instances(service, subset) > 0 {
        return Ok(());
    }
    Err(Rejected::Rollout(format!(
        "{service} has no healthy instance in {subset}: start one first"
    ))
    .into())
}

fn check_level(request: &ApiRequest) -> Result<(), Failure> {
    Ok(Feature::Rollouts.require(request.server.node.state().feature_level)?)
}
