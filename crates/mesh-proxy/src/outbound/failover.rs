//! Sends a request to the first of a service and its standbys that takes it.
//!
//! A standby never fails over itself, and a callee delivers only to its own host, so there are no loops.

use mesh_core::name::{ServiceName, SubsetName};
use mesh_http::message::Response;
use mesh_link::RequestHead;
use mesh_traffic::balance::{split_mix, unit};

use super::CallerIdentity;
use super::fallback::{self, fallback_decision};
use super::request_info::RequestInfo;
use super::retry::{OutboundRequest, RetryableBody};
use super::routing::RouteDecision;
use crate::body::ProxyBody;
use crate::error::RequestError;
use crate::http::headers;
use crate::telemetry::flags::RequestFlags;
use crate::worker::Worker;

/// The `reason` label of the fallback metric.
pub(super) const REASON: &str = "failover";

/// Returns the services to try in order, if `service` fails over or is an import. Requests with the
/// same `key` stay together. A standby that would admit more of `source` is left out.
pub(super) fn sites(
    worker: &Worker, source: &CallerIdentity, service: &ServiceName, key: Option<u64>,
) -> Option<Vec<ServiceName>> {
    worker.shared.config.read_service(service, |settings| {
        (settings.failover.is_some() || settings.import.is_some()).then(|| {
            let draw =
                key.map_or_else(|| worker.balancer.draw(), |key| split_mix(key.rotate_left(17)));
            let mut sites =
                worker.shared.config.failover.order(service, settings.standbys(), unit(draw));
            sites.retain(|site| {
                !settings.failover_bars.iter().any(|bar| bar.applies_to(&source.id, site))
            });
            sites
        })
    })
}

/// Returns the subset of the standby `site` for a call that was routed to `routed`. Only the same service
/// in another member of the group has the same subsets.
pub(super) fn subset_in(
    worker: &Worker, site: &ServiceName, routed: Option<&SubsetName>,
) -> Option<SubsetName> {
    routed
        .filter(|_| worker.shared.config.read_service(site, |settings| settings.is_counterpart))
        .cloned()
}

/// Returns whether another site may be tried after `error`, which no application has seen.
pub(super) fn may_move_on(error: &RequestError) -> bool {
    fallback::applies_to(error)
        || matches!(error, RequestError::NotHosted(_) | RequestError::NoRoutes(_))
}

/// Sends `request` to each of `sites` in turn. If none takes it, returns the error of its own service.
pub(super) async fn send(
    request: &OutboundRequest<'_>, sites: Vec<ServiceName>, head: &mut RequestHead,
    body: &mut RetryableBody, info: &mut RequestInfo,
) -> Result<Response<ProxyBody>, RequestError> {
    let OutboundRequest { worker, source, decision, client, .. } = request;
    let (attempts, key, mut own_error) = (&mut info.attempts, request.affinity_key, None);
    body.keep_if_short();
    for site in sites {
        let is_own = site == decision.service;
        if !is_own
            && decision
                .actions
                .as_ref()
                .is_some_and(|of| of.check_recipient(worker, source, &site).is_err())
        {
            continue;
        }
        attempts.is_of_peer = decision.snapshot.is_import(&site);
        let sent = if is_own {
            request.send(head, body, attempts).await
        } else {
            let Ok(routes) = worker.wait_for_routes(&site).await else { continue };
            let subset = subset_in(worker, &site, decision.routed_subset.as_ref());
            let mut decision =
                RouteDecision { subset, ..fallback_decision(decision, &site, routes) };
            if worker.shared.config.canaries().is_used() {
                super::canary::split(worker, source, &mut decision, &head.fields, client.bound);
            }
            let mut standby = OutboundRequest::new(worker, source, &decision, key, *client);
            standby.deadline = request.deadline;
            standby.send(head, body, attempts).await
        };
        let is_repeatable = |error: &RequestError| {
            matches!(error, RequestError::ExchangeFailed(_))
                && decision.resilience().retry.is_some()
                && request.may_repeat(head)
        };
        match sent {
            Err(error) if body.is_sendable() && (may_move_on(&error) || is_repeatable(&error)) => {
                worker.shared.config.failover.doubt(&site);
                if !may_move_on(&error) {
                    head.fields.set(headers::RETRY, b"1");
                }
                // An error that an application may have caused must not be taken for an unsent request.
                let was_seen = own_error.as_ref().is_some_and(|error| !may_move_on(error));
                if !was_seen && (is_own || !may_move_on(&error)) {
                    own_error = Some(error);
                }
            }
            sent => {
                if !is_own {
                    worker.shared.resilience.metrics.fell_back(&decision.service, REASON);
                    attempts.flags.add(RequestFlags::FALLBACK);
                    attempts.failover_from = Some(decision.service.clone());
                    info.service = Some(site);
                }
                return sent;
            }
        }
    }
    attempts.is_of_peer = false;
    Err(own_error.unwrap_or_else(|| RequestError::no_endpoint(&decision.service, None)))
}
