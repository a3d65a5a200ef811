//! Sends one attempt of a request, either over a link to another agent or in process.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use http::{Method, StatusCode};
use mesh_core::evidence::AttemptOutcome;
use mesh_core::resource::{Endpoint, Protocol};
use mesh_http::http1::Upgrade;
use mesh_http::message::{Body, Part, Request, Response, name};
use mesh_http::{Interim, Reject, message};
use mesh_link::{
    BodySink, Code, LinkBody, LinkClient, LinkError, LinkStream, RequestHead, ResponseHead,
};
use mesh_traffic::retry::Outcome;
use tokio::time::Instant;

use super::downgrade;
use super::exchange::RouteDecision;
use super::retry::{OutboundRequest, SHORT_REQUEST_BYTES};
use super::upload_timeout::{
    ContinueObserver, PAUSED_TOO_LONG, TimeoutCause, Upload, pause_max, within_deadline,
};
use crate::body::{BodyFailure, ProxyBody};
use crate::error::{ERROR_HEADER, RequestError, is_auth_failure};
use crate::exchanges::{ExchangeLabels, RequestTimer};
use crate::http::{grpc, headers};
use crate::inbound;
use crate::inbound::{InboundContext, InboundResponse};
use crate::state::canaries::GateAttempt;
use crate::tcp::StreamTimeouts;
use crate::tcp::tunnel::{UpgradedStream, UpstreamStream};
use crate::upstream::endpoints::InFlight;
use crate::upstream::pool::LinkKey;

/// Maximum number of links in a row that may turn out to be retired just before a request uses
/// them.
const STALE_LINKS_MAX: usize = 4;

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
    stale: bool,
}

impl FailedAttempt {
    fn new(error: RequestError, outcome: Option<Outcome>, body: Option<ProxyBody>) -> Self {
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

    /// Sends one attempt to `endpoint`, which must respond within `deadline`.
    pub(super) async fn send_to(
        &self, endpoint: &Endpoint, head: &RequestHead, mut body: ProxyBody,
        deadline: AttemptDeadline,
    ) -> Result<Response<ProxyBody>, FailedAttempt> {
        let mut in_flight = self.worker.balancer.begin(&self.decision.service, endpoint);
        let gate = in_flight.set_gate_probe(self.decision.gate_probe.as_ref(), endpoint);
        let mut timer =
            (!self.client.is_mirror).then(|| self.start_timer(endpoint, head, &body, gate));
        let attempt = self.begin_outlier_attempt(endpoint);
        let local = self.decision.snapshot.is_local(&self.decision.service, endpoint)
            && self.decision.path.is_none();
        let upload =
            body.activity().filter(|_| deadline.starts_after_upload).map(|activity| Upload {
                activity,
                idle: pause_max(self.decision, &head.fields, self.worker.shared.limits.idle),
                expects_continue: head.fields.contains(name::EXPECT),
            });
        let activity = upload
            .as_ref()
            .filter(|upload| upload.expects_continue)
            .map(|upload| upload.activity.clone());
        let interim = &ContinueObserver { client: self.client.interim, activity };
        if let Some(bound) = self.client.bound {
            bound.pin(&self.decision.service, endpoint);
        }
        let is_public_upload = self.decision.site_scheme.is_some() && !body.is_end();
        let failure = is_public_upload.then(BodyFailure::default);
        failure.iter().for_each(|failure| body.share_failure(failure));
        let sent = {
            let sending = pin!(async {
                if local {
                    // Boxed, so that requests to other hosts do not carry this future's state.
                    Box::pin(self.send_in_process(head, body, interim)).await
                } else {
                    self.send_over_link(endpoint, (head, interim), body, &in_flight).await
                }
            });
            within_deadline(sending, deadline, upload).await
        };
        let mut sent = sent.unwrap_or_else(|cause| {
            if cause == TimeoutCause::Client {
                return Err(FailedAttempt::new(
                    RequestError::Rejected(PAUSED_TOO_LONG),
                    None,
                    None,
                ));
            }
            let ms = u64::try_from(deadline.timeout.as_millis()).unwrap_or(u64::MAX);
            let error = RequestError::Timeout { what: self.decision.service.to_string(), ms };
            Err(FailedAttempt::new(error, Some(Outcome::TooSlow), None))
        });
        failure.iter().for_each(|failure| attribute_upload_failure(&mut sent, failure));
        if let Some(wait) = sent.as_ref().ok().and_then(headers::retry_after) {
            self.worker.balancer.back_off(&in_flight, wait);
        }
        if let Err(FailedAttempt { outcome: Some(Outcome::Unseen), .. }) = &sent {
            let is_external = self.decision.snapshot.outside(&self.decision.service).is_some();
            self.worker.avoid_unreachable(&in_flight, endpoint, is_external);
        } else if sent.is_ok() {
            self.worker.record_reached(endpoint);
        }
        let outcome = match &sent {
            Ok(response) if attempt.is_some() => Some(outcome_of(response)),
            // A missing caller certificate is not the endpoint's fault.
            Ok(_) | Err(FailedAttempt { error: RequestError::NoIdentity(_), .. }) => None,
            Err(reason) => reason.outcome,
        };
        let is_shortened = |outcome| deadline.is_shortened && outcome == Outcome::TooSlow;
        // An attempt that had its full per-attempt timeout was slow, however short the caller's
        // deadline is.
        let is_caller_timeout =
            |outcome| deadline.expires_at >= self.deadline && self.is_caller_deadline(outcome);
        let outcome =
            outcome.filter(|outcome| !is_caller_timeout(*outcome) && !is_shortened(*outcome));
        let is_rejected = sent.as_ref().is_ok_and(|Response { status, fields, .. }| {
            status.is_client_error() && fields.contains(ERROR_HEADER) || is_auth_failure(fields)
        });
        timer.iter_mut().for_each(|timer| note_result(timer, &mut sent, is_rejected));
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
                in_flight.done(!self.is_failure_response(response));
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
        if let (Some(attempt), Some(outcome)) = (attempt, outcome) {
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

    /// Returns whether a response should steer traffic away from the endpoint even if it was fast,
    /// because it failed or the service is overloaded.
    fn is_failure_response(&self, response: &Response<ProxyBody>) -> bool {
        let protocol = self.decision.routes.protocol.unwrap_or_default();
        let is_http2 = matches!(protocol, Protocol::Http2 | Protocol::Grpc);
        response.status.is_server_error()
            || response.status == StatusCode::TOO_MANY_REQUESTS
            || (is_http2 && grpc::is_failed_or_exhausted(&response.fields))
    }

    /// Sends to an instance on this host or to an external service, by running the inbound stages
    /// in process without TLS. There is no handshake, so this checks that the certificates are
    /// valid and not revoked.
    async fn send_in_process(
        &self, head: &RequestHead, body: ProxyBody, interim: &dyn Interim,
    ) -> Result<Response<ProxyBody>, FailedAttempt> {
        let is_end = body.is_end();
        // A request that `handle_inbound` rejects never reached the application. It can be retried
        // if it has no body.
        let not_sent =
            |error| FailedAttempt::new(error, Some(Outcome::Unseen), is_end.then(ProxyBody::empty));
        let RouteDecision { snapshot, service, .. } = self.decision;
        let peer = self
            .worker
            .check_local_certificates(self.source, service, snapshot)
            .map_err(not_sent)?;
        // Cloned, because another attempt may need the head again.
        let path = message::Target::path(head.path.clone().unwrap_or_default());
        let mut request = Request::new(head.method.clone(), path, body);
        request.fields = head.fields.clone_for_forwarding();
        let canonical = inbound::validate_link_request(
            &mut request,
            head.authority.as_deref().unwrap_or_default(),
        );
        let canonical = canonical.map_err(|error| FailedAttempt::new(error, None, None))?;
        let (target, upgrade, interim) = (&head.target, &*head.upgrade, &headers::FromApp(interim));
        let (peer, is_batched) = (&peer, self.decision.site_scheme.is_some());
        let context =
            InboundContext { peer, service, target, upgrade, interim, link: None, is_batched };
        let handling = self.worker.handle_inbound(&context, request, canonical);
        Ok(match handling.await.map_err(not_sent)? {
            InboundResponse::Http(response) => response,
            InboundResponse::Upgraded(response) => response
                .map(|app_stream| self.upgraded_body(UpstreamStream::Local(Box::new(app_stream)))),
        })
    }

    async fn send_over_link(
        &self, endpoint: &Endpoint, head: (&RequestHead, &dyn Interim), body: ProxyBody,
        in_flight: &InFlight,
    ) -> Result<Response<ProxyBody>, FailedAttempt> {
        let RouteDecision { snapshot, service, path, .. } = self.decision;
        let destination = super::link_identity(snapshot, self.decision.backend_routes(), service);
        let key = LinkKey::new(self.source.id.clone(), destination, endpoint.address, *path);
        if let Err(error) = self.worker.check_caller_certificate(self.source) {
            return Err(FailedAttempt::new(error, None, None));
        }
        let mut sent = self.send_on_link(&key, head, body, in_flight).await;
        for _ in 0..STALE_LINKS_MAX {
            let body = match sent {
                Err(FailedAttempt { body: Some(body), stale: true, .. }) => body,
                sent => return sent,
            };
            // Time lost on the previous link says nothing about the endpoint.
            in_flight.link_ready();
            sent = self.send_on_link(&key, head, *body, in_flight).await;
        }
        sent
    }

    async fn send_on_link(
        &self, key: &LinkKey, (head, interim): (&RequestHead, &dyn Interim), mut body: ProxyBody,
        in_flight: &InFlight,
    ) -> Result<Response<ProxyBody>, FailedAttempt> {
        let link = match self
            .worker
            .links
            .get_link(key, &self.source.svid, self.decision.connect_timeout)
            .await
        {
            Ok((link, waited)) => {
                if waited {
                    in_flight.link_ready();
                }
                link
            }
            Err(refusal) => {
                return Err(FailedAttempt::new(refusal, Some(Outcome::Unseen), Some(body)));
            }
        };
        let failed = |cause: &LinkError, body: Option<ProxyBody>| {
            let refusal = self.link_error(&link, cause);
            let outcome = match cause {
                cause if cause.is_overload() => Outcome::Crowded,
                cause if cause.unprocessed() => Outcome::Unseen,
                _ => Outcome::Broken,
            };
            let outcome = Some(outcome).filter(|_| !matches!(refusal, RequestError::Rejected(_)));
            let body = body.filter(|_| cause.unprocessed()).map(Box::new);
            FailedAttempt { error: refusal, outcome, body, stale: !link.is_open() }
        };
        if self.decision.site_scheme.is_some() && head.fields.contains(headers::USER_REQUIRED) {
            link.wait_for_peer_settings().await;
            // An agent that does not know the mark would admit the request without a user.
            if link.is_open() && !link.accepts_probes() {
                let reason = "the service's agent must be upgraded for tokens and API keys to pass";
                return Err(FailedAttempt::new(RequestError::login_required(reason), None, None));
            }
        }
        let mut adapted = None;
        if !link.is_extended() {
            // Boxed, because it is only needed for the first requests on a link and for older
            // agents.
            let adapting = Box::pin(downgrade::adapt(&link, head, interim));
            adapted = adapting
                .await
                .map_err(|refusal| FailedAttempt::new(refusal, None, None))?
                .map(Box::new);
        }
        let head = adapted.as_deref().unwrap_or(head);
        let (is_end, offers_upgrade) = (body.is_end(), !head.upgrade.is_empty());
        let (mut sink, mut response) = match link.open_http(head, is_end && !offers_upgrade) {
            Ok(upgrade_sink) => upgrade_sink,
            Err(cause) => return Err(failed(&cause, Some(body))),
        };
        let mut upgrade_sink = None;
        if offers_upgrade {
            // The body is fully buffered. After it, the stream stays open for the new protocol.
            while let Some(Ok(Part::Data(data))) = poll_fn(|cx| body.poll_part(cx)).await {
                if Box::pin(sink.send(data)).await.is_err() {
                    // The response, or its absence, reports the error.
                    break;
                }
            }
            upgrade_sink = Some(sink);
        } else if !is_end {
            // This ends with the exchange, because finishing or dropping the response ends the
            // stream.
            let mut sending = Box::pin(async move {
                if let Err(error) = sink.send_body(body).await {
                    tracing::debug!(%error, "request was not sent completely");
                }
            });
            // Most bodies have already arrived and need no task of their own.
            if poll_fn(|cx| Poll::Ready(sending.as_mut().poll(cx))).await.is_pending() {
                self.worker.spawn(sending);
            }
        }
        let inform = |mut head: ResponseHead| {
            headers::prepare_response(&mut head.fields);
            interim.send(head.status, head.fields);
        };
        match poll_fn(|cx| response.poll_final(cx, inform)).await {
            Ok((response, body)) => {
                self.wrap_link_response(&head.method, response, body, upgrade_sink)
            }
            // A request without a body can be sent again. A body has been consumed.
            Err(cause) => Err(failed(&cause, is_end.then(ProxyBody::empty))),
        }
    }

    /// Wraps the other agent's response, checking its body against the declared length. `sink` is
    /// the request side of the stream, left open for a possible upgrade.
    fn wrap_link_response(
        &self, method: &Method, head: ResponseHead, body: LinkBody, sink: Option<BodySink>,
    ) -> Result<Response<ProxyBody>, FailedAttempt> {
        let bodiless = *method == Method::HEAD
            || matches!(head.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
        let body = match (head.status, sink) {
            (StatusCode::SWITCHING_PROTOCOLS, Some(sink)) => {
                self.upgraded_body(UpstreamStream::Remote(LinkStream::new(sink, body)))
            }
            // The request offered no upgrade.
            (StatusCode::SWITCHING_PROTOCOLS, None) => {
                let reason = "101 to a request that offered no upgrade";
                let refusal =
                    RequestError::rejected_response(self.decision.service.as_str(), reason);
                return Err(FailedAttempt::new(refusal, Some(Outcome::Broken), None));
            }
            (_, sink) => {
                if let Some(Err(error)) = sink.map(BodySink::finish) {
                    tracing::debug!(%error, "stream ended with its response");
                }
                if bodiless { ProxyBody::empty() } else { ProxyBody::from_link(body, &head.fields) }
            }
        };
        Ok(Response { status: head.status, fields: head.fields, body })
    }

    fn upgraded_body(&self, stream: UpstreamStream) -> ProxyBody {
        let (policy, idle) = (self.decision.resilience(), self.worker.shared.limits.idle);
        let timeouts = StreamTimeouts::of_stream(policy, idle, self.decision.site_scheme.is_some());
        let service = self.decision.service.clone();
        ProxyBody::switched(UpgradedStream {
            stream,
            service,
            timeouts,
            bandwidth: None,
            permit: None,
            turns: None,
        })
    }

    fn link_error(&self, link: &LinkClient, error: &LinkError) -> RequestError {
        tracing::debug!(service = %self.decision.service, why = %error, "request failed on the link");
        if let LinkError::HeadTooLarge { .. } | LinkError::TooManyHeaders { .. } = error {
            RequestError::Rejected(Reject::too_large(
                "headers are larger than the agent of the called service accepts",
            ))
        } else if *error == LinkError::Reset(Code::UNAVAILABLE) {
            let protocol = self.decision.backend_routes().and_then(|routes| routes.protocol);
            let service = &self.decision.service;
            let refusal =
                RequestError::application_unavailable(service, protocol.unwrap_or_default());
            super::relays::blame_gateway(refusal, error, self.decision.backend_routes())
        } else if error.unprocessed() {
            RequestError::Connect(self.decision.service.to_string())
        } else if matches!(error, LinkError::Io(_) | LinkError::PeerGone)
            && !link.has_peer_settings()
        {
            RequestError::link_not_accepted(&self.decision.service, error)
        } else {
            RequestError::closed_before_response(self.decision.service.as_str())
        }
    }
}
