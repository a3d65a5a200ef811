//! Applies rollouts and policy gates to outbound HTTP requests.

use std::time::Duration;

use mesh_core::name::{ServiceName, SubsetName};
use mesh_core::resource::{Endpoint, HashKey};
use mesh_http::message::{Fields, Response};
use mesh_traffic::balance::split_mix;
use mesh_traffic::retry::Outcome;

use super::CallerIdentity;
use super::attempt::outcome_of;
use super::routing::RouteDecision;
use super::sticky::SessionAffinity;
use crate::body::ProxyBody;
use crate::error::{ERROR_HEADER, RequestError};
use crate::upstream::binding::BoundConnection;
use crate::upstream::endpoints::{PickParams, balance_of};
use crate::worker::Worker;

/// Sends the request to the stable subset or the canary, if its backend has a rollout. A session
/// stays on one side, and so does a connection that has authenticated.
#[cold]
pub(super) fn split(
    worker: &Worker, source: &CallerIdentity, decision: &mut RouteDecision, fields: &Fields,
    bound: Option<&BoundConnection>,
) {
    if decision.instance.is_some() {
        return;
    }
    let balance = balance_of(decision.backend_routes());
    let mut key = decision.session.as_ref().and_then(|session| session.key);
    if key.is_none() && balance.by.key().is_some_and(|key| *key != HashKey::Caller) {
        let caller = (&source.id, &decision.snapshot.host.node);
        let session = SessionAffinity::of(balance, caller, Some(fields));
        key = session.key;
        if decision.is_same_service {
            decision.session = Some(Box::new(session));
        }
    }
    let key = key.or(bound.map(|bound| bound.id as u64));
    // Derive a different number from the key than the routes and the load balancers do.
    let draw = || key.map_or_else(|| worker.balancer.draw(), |key| split_mix(split_mix(!key)));
    let RouteDecision { snapshot, service, subset, gate_probe, .. } = decision;
    *gate_probe = worker.shared.config.canaries().split(snapshot, service, subset, key, draw);
}

/// Turns `candidates` to the stable subset, if a rollout had sent the request to its canary and an
/// attempt with `outcome` has not reached that. This costs no retry, because the request might as
/// well have gone to stable at once. After a promotion, all of the canary must have been `tried`.
#[cold]
pub(super) fn fall_back(
    worker: &Worker, candidates: &mut PickParams<'_>, routed: Option<&SubsetName>,
    tried: &[&Endpoint], outcome: Outcome,
) -> bool {
    let is_unsent = matches!(outcome, Outcome::Unseen | Outcome::Crowded);
    let Some((stable, is_judged)) = stable_of(worker, candidates, routed).filter(|_| is_unsent)
    else {
        return false;
    };
    let is_turned = is_judged || worker.pick(candidates, tried).is_none();
    if is_turned {
        worker.shared.resilience.metrics.retried(&stable.endpoints.service, outcome);
        *candidates = stable;
    }
    is_turned
}

/// Turns the `candidates` of a retry that policy allows to the stable subset, if all of a canary
/// that is being judged has been `tried`. Without the rollout, the retry would go there too.
#[cold]
pub(super) fn retry_on_stable(
    worker: &Worker, candidates: &mut PickParams<'_>, routed: Option<&SubsetName>,
    tried: &[&Endpoint],
) {
    if let Some((stable, true)) = stable_of(worker, candidates, routed)
        && worker.pick(candidates, tried).is_none()
    {
        *candidates = stable;
    }
}

/// Returns the usable stable subset of the rollout that has chosen its canary as `candidates`, and
/// whether that rollout is being judged.
fn stable_of<'a>(
    worker: &Worker, candidates: &PickParams<'a>, routed: Option<&SubsetName>,
) -> Option<(PickParams<'a>, bool)> {
    let canary = candidates.subset.filter(|subset| Some(*subset) != routed)?;
    let (subset, is_judged) =
        worker.shared.config.canaries().stable(candidates.endpoints, canary)?;
    let stable = PickParams { subset: Some(subset), ..*candidates };
    worker.pick(&stable, &[]).is_some().then_some((stable, is_judged))
}

/// Counts a request as its caller saw it. The mesh's own denials are failures here, because they
/// are how a wrong policy shows.
#[cold]
pub(super) fn count_for_trial(
    worker: &Worker, service: Option<&ServiceName>,
    outcome: &Result<Response<ProxyBody>, RequestError>, took: Duration,
) {
    let has_failed = match outcome {
        Ok(response) => response.fields.contains(ERROR_HEADER) || !outcome_of(response).is_good(),
        Err(RequestError::Rejected(_) | RequestError::CallerGone) => return,
        Err(_) => true,
    };
    if let Some(service) = service {
        worker.shared.config.canaries().count_for_trial(service, took, has_failed);
    }
}
