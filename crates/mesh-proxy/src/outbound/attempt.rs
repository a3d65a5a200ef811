//! One attempt of an outbound request, and what its result tells about the endpoint.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use mesh_core::evidence::AttemptOutcome;
use mesh_core::resource::{Endpoint, Protocol};
use mesh_http::Reject;
use mesh_http::http1::Upgrade;
use mesh_http::message::{Body, Response};
use mesh_link::RequestHead;
use mesh_traffic::retry::Outcome;
use tokio::time::Instant;

use super::retry::{OutboundRequest, SHORT_REQUEST_BYTES};
use super::upload_timeout::{PAUSED_TOO_LONG, TimeoutCause};
use crate::body::{BodyFailure, ProxyBody};
use crate::error::{ERROR_HEADER, RequestError, is_auth_failure};
use crate::exchanges::{ExchangeLabels, RequestTimer};
use crate::http::{grpc, headers};
use crate::state::canaries::GateAttempt;
use crate::upstream::endpoints::InFlight;
use crate::upstream::resilience::OutlierAttempt;

/// An attempt in flight. If it is dropped, its parts record that the caller went away.
pub(super) struct Attempt<'a> {
    request: &'a OutboundRequest<'a>,
    endpoint: &'a Endpoint,
    pub(super) deadline: AttemptDeadline,
    /// Tells whether the body that a gateway's client uploads has failed.
    upload_failure: Option<BodyFailure>,
    outlier: Option<OutlierAttempt>,
    timer: Option<RequestTimer>,
    pub(super) in_flight: InFlight,
}

/// The deadline of one attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct AttemptDeadline {
    /// When the attempt times out.
    pub(super) expires_at: Instant,
    /// The time that the attempt was given.
    pub(super) timeout: Duration,
    /// Whether that is less than policy gives each attempt. A timeout then does not count against
    /// the endpoint.
    pub(super) is_shortened: bool,
    /// Whether the timeout starts at the end of the request body, as long as the upload makes
    /// progress.
    pub(super) starts_after_upload: bool,
}

impl AttemptDeadline {
    pub(super) fn new(expires_at: Instant, timeout: Duration) -> Self {
        Self { expires_at, timeout, is_shortened: false, starts_after_upload: false }
    }
}

/// A failed attempt, with its outcome and the body if it is still unread.
pub(super) struct FailedAttempt {
    pub(super) error: RequestError,
    pub(super) body: Option<Box<ProxyBody>>,
    /// The outcome, or `None` if no other endpoint could do better.
    pub(super) outcome: Option<Outcome>,
    /// Whether the link was retired during the attempt. The same endpoint may then be tried on
    /// another link.
    pub(super) stale: bool,
}

impl FailedAttempt {
    pub(super) fn new(
        error: RequestError, outcome: Option<Outcome>, body: Option<ProxyBody>,
    ) -> Self {
        Self { error, outcome, body: body.map(Box::new), stale: false }
    }
}

/// Returns the outcome of an attempt that got a response.
pub(super) fn outcome_of(response: &Response<ProxyBody>) -> Outcome {
    // The callee's agent responds on behalf of an application that failed to.
    match response.fields.get(ERROR_HEADER) {
        Some(b"broken") => Outcome::Broken,
        Some(b"timeout") => Outcome::TooSlow,
        // An identity provider or authorization hook that is down is not the endpoint's fault.
        Some(_) if is_auth_failure(&response.fields) => Outcome::Answered(403, None),
        Some(_) | None => {
            let grpc = response.fields.get("grpc-status");
            let grpc = grpc.and_then(|text| str::from_utf8(text).ok()?.parse().ok());
            Outcome::Answered(response.status.as_u16(), grpc)
        }
    }
}

/// Keeps a malformed or truncated request body from counting against the endpoint. Otherwise any
/// client of a gateway could eject endpoints and open circuits.
fn attribute_upload_failure(
    sent: &mut Result<Response<ProxyBody>, FailedAttempt>, failure: &BodyFailure,
) {
    if failure.has_happened() {
        let error = RequestError::Rejected(Reject::bad("the request body is incomplete"));
        *sent = Err(FailedAttempt::new(error, None, None));
    } else if let Ok(response) = sent {
        response.body.share_failure(failure);
    }
}

/// Tells `timer` how an attempt has failed, or how its response begins.
fn note_result(
    timer: &mut RequestTimer, sent: &mut Result<Response<ProxyBody>, FailedAttempt>,
    is_rejected: bool,
) {
    let outcome = match sent {
        Ok(_) if is_rejected => return timer.set_outcome(Some((AttemptOutcome::Denied, 0))),
        Ok(response) => {
            timer.observe_head(response.status.as_u16(), &response.fields);
            if response.status == StatusCode::SWITCHING_PROTOCOLS {
                response.body.time_turns(timer.first_turn());
            }
            Some(outcome_of(response))
        }
        Err(failed) => failed.outcome,
    };
    timer.set_outcome(match outcome {
        Some(Outcome::Answered(429, _)) => Some(AttemptOutcome::TOO_MANY_REQUESTS),
        Some(Outcome::Answered(status, grpc)) => AttemptOutcome::of_response(status, grpc),
        Some(Outcome::Broken | Outcome::TooSlow) => Some((AttemptOutcome::NoResponse, 0)),
        Some(Outcome::Unseen | Outcome::Crowded) => Some((AttemptOutcome::Unreachable, 0)),
        // The request itself is at fault.
        None => Some((AttemptOutcome::ClientError, 0)),
    });
}

impl<'a> Attempt<'a> {
    pub(super) fn begin(
        request: &'a OutboundRequest<'a>, endpoint: &'a Endpoint, head: &RequestHead,
        body: &mut ProxyBody, deadline: AttemptDeadline,
    ) -> Self {
        let OutboundRequest { worker, decision, client, .. } = request;
        let mut in_flight = worker.balancer.begin(&decision.service, endpoint);
        let gate = in_flight.set_gate_probe(decision.gate_probe.as_ref(), endpoint);
        let timer = (!client.is_mirror).then(|| request.start_timer(endpoint, head, body, gate));
        let outlier = request.begin_outlier_attempt(endpoint);
        if let Some(bound) = client.bound {
            bound.pin(&decision.service, endpoint);
        }
        let is_public_upload = decision.site_scheme.is_some() && !body.is_end();
        let upload_failure = is_public_upload.then(BodyFailure::default);
        upload_failure.iter().for_each(|failure| body.share_failure(failure));
        Self { request, endpoint, deadline, upload_failure, outlier, timer, in_flight }
    }

    pub(super) fn timed_out(&self, cause: TimeoutCause) -> FailedAttempt {
        if cause == TimeoutCause::Client {
            return FailedAttempt::new(RequestError::Rejected(PAUSED_TOO_LONG), None, None);
        }
        let ms = u64::try_from(self.deadline.timeout.as_millis()).unwrap_or(u64::MAX);
        let error = RequestError::Timeout { what: self.request.decision.service.to_string(), ms };
        FailedAttempt::new(error, Some(Outcome::TooSlow), None)
    }

    /// Records the result, and prepares a response for the caller.
    pub(super) fn finish(
        mut self, mut sent: Result<Response<ProxyBody>, FailedAttempt>,
    ) -> Result<Response<ProxyBody>, FailedAttempt> {
        self.upload_failure.iter().for_each(|failure| attribute_upload_failure(&mut sent, failure));
        self.note_availability(&sent);
        let outcome = self.outcome_for_endpoint(&sent);
        let is_rejected = sent.as_ref().is_ok_and(|Response { status, fields, .. }| {
            status.is_client_error() && fields.contains(ERROR_HEADER) || is_auth_failure(fields)
        });
        self.timer.iter_mut().for_each(|timer| note_result(timer, &mut sent, is_rejected));
        let Self { request, outlier, timer, mut in_flight, .. } = self;
        in_flight.time_body(timer);
        match &sent {
            // How quickly the mesh rejects this caller says nothing about the endpoint's latency
            // for others.
            Ok(_) if is_rejected => in_flight.record_rejected(),
            Ok(response) => {
                if let Some(gate) = in_flight.gate()
                    && let Outcome::Answered(status, grpc) = outcome_of(response)
                {
                    gate.count_response(status, grpc);
                }
                in_flight.done(!request.is_failure_response(response));
            }
            Err(_) if outcome == Some(Outcome::Unseen) => in_flight.record_not_sent(),
            Err(_) if outcome.is_some() => in_flight.done(false),
            // These are not the endpoint's fault, but must not appear as successes in its series.
            Err(FailedAttempt {
                error: RequestError::Timeout { .. } | RequestError::NoIdentity(_),
                ..
            }) => in_flight.count_failed(),
            Err(_) => {}
        }
        if let (Some(attempt), Some(outcome)) = (outlier, outcome) {
            let is_status_pending = sent.as_ref().is_ok_and(grpc::is_status_pending);
            in_flight.observe_body(if is_status_pending {
                attempt.defer()
            } else {
                attempt.finish(outcome)
            });
        }
        sent.map(|mut response| {
            in_flight.set_app_time(headers::app_time_us(&response.fields).unwrap_or_default());
            if response.status == StatusCode::SWITCHING_PROTOCOLS {
                headers::switching_to_client(&mut response.fields, Upgrade::WebSocket.as_str());
            } else {
                headers::prepare_response(&mut response.fields);
            }
            response.map(|body| body.with_in_flight(in_flight))
        })
    }

    /// Tells the load balancer whether the endpoint was reached, and whether it asks for a pause.
    fn note_availability(&self, sent: &Result<Response<ProxyBody>, FailedAttempt>) {
        let OutboundRequest { worker, decision, .. } = self.request;
        match sent {
            Ok(response) => {
                if let Some(wait) = headers::retry_after(response) {
                    worker.balancer.back_off(&self.in_flight, wait);
                }
                worker.record_reached(self.endpoint);
            }
            Err(FailedAttempt { outcome: Some(Outcome::Unseen), .. }) => {
                let is_external = decision.snapshot.outside(&decision.service).is_some();
                worker.avoid_unreachable(&self.in_flight, self.endpoint, is_external);
            }
            Err(_) => {}
        }
    }

    /// Returns the outcome that counts for or against the endpoint.
    fn outcome_for_endpoint(
        &self, sent: &Result<Response<ProxyBody>, FailedAttempt>,
    ) -> Option<Outcome> {
        let outcome = match sent {
            Ok(response) if self.outlier.is_some() => outcome_of(response),
            // A missing caller certificate is not the endpoint's fault.
            Ok(_) | Err(FailedAttempt { error: RequestError::NoIdentity(_), .. }) => return None,
            Err(failed) => failed.outcome?,
        };
        let is_shortened = self.deadline.is_shortened && outcome == Outcome::TooSlow;
        // An attempt that had its full per-attempt timeout was slow, however short the caller's
        // deadline is.
        let is_caller_timeout = self.deadline.expires_at >= self.request.deadline
            && self.request.is_caller_deadline(outcome);
        (!is_caller_timeout && !is_shortened).then_some(outcome)
    }
}

impl OutboundRequest<'_> {
    fn start_timer(
        &self, endpoint: &Endpoint, head: &RequestHead, body: &ProxyBody,
        gate: Option<Arc<GateAttempt>>,
    ) -> RequestTimer {
        let series = self.worker.recorder.exchanges.series(ExchangeLabels {
            src: &self.source.name,
            dst: self.decision.service.as_str(),
            endpoint: Some(endpoint),
            request: Some((head.method.as_str(), head.path.as_deref().unwrap_or_default())),
            routes: self.decision.backend_routes(),
        });
        let is_hedged = self.decision.resilience().hedge.is_some();
        let mut timer = RequestTimer::start(series, self.decision.delay, is_hedged, gate);
        // An upload takes as long as its client likes.
        if body.length().is_none_or(|length| length > SHORT_REQUEST_BYTES)
            && !body.is_fully_received()
            && !grpc::is_grpc_content_type(&head.fields)
        {
            timer.ignore_time();
        }
        timer
    }

    /// Returns whether a response should steer traffic away from the endpoint even if it was fast,
    /// because it failed or the service is overloaded.
    fn is_failure_response(&self, response: &Response<ProxyBody>) -> bool {
        let protocol = self.decision.routes.protocol.unwrap_or_default();
        let is_http2 = matches!(protocol, Protocol::Http2 | Protocol::Grpc);
        response.status.is_server_error()
            || response.status == StatusCode::TOO_MANY_REQUESTS
            || (is_http2 && grpc::is_failed_or_exhausted(&response.fields))
    }
}
