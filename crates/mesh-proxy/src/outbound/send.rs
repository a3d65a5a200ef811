//! Sends one attempt of a request, either over a link to another agent or in process.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use http::{Method, StatusCode};
use mesh_core::resource::{Endpoint, Protocol};
use mesh_http::http1::Upgrade;
use mesh_http::message::{Body, Part, Request, Response, name};
use mesh_http::{Interim, Reject, message};
use mesh_link::{BodySink, LinkBody, LinkError, LinkStream, RequestHead, ResponseHead};
use mesh_traffic::retry::Outcome;
use tokio::time::Instant;

use super::downgrade;
use super::exchange::RouteDecision;
use super::retry::OutboundRequest;
use super::upload_timeout::{
    ContinueObserver, PAUSED_TOO_LONG, TimeoutCause, Upload, within_deadline,
};
use crate::body::ProxyBody;
use crate::error::{ERROR_HEADER, RequestError};
use crate::http::{grpc, headers};
use crate::inbound;
use crate::inbound::{InboundContext, InboundResponse};
use crate::tcp::tunnel::{UpgradedStream, UpstreamStream};
use crate::upstream::endpoints::InFlight;
use crate::upstream::pool::LinkKey;

/// How long an unreachable address is avoided, if there are others.
pub(crate) const UNREACHABLE_COOLDOWN: Duration = Duration::from_secs(10);

/// Maximum number of links in a row that may turn out to be retired just before a request uses
/// them.
const STALE_LINKS_MAX: usize = 4;

/// The deadline of one attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct AttemptDeadline {
    /// When the attempt times out.
    pub(super) by: Instant,
    /// The time that the attempt was given.
    pub(super) allowed: Duration,
    /// Whether that is less than policy gives each attempt. A timeout then does not count against
    /// the endpoint.
    pub(super) is_cut: bool,
    /// Whether the timeout starts at the end of the request body, as long as the upload makes
    /// progress.
    pub(super) from_end: bool,
}

impl AttemptDeadline {
    pub(super) fn new(by: Instant, allowed: Duration) -> Self {
        Self { by, allowed, is_cut: false, from_end: false }
    }
}

/// A failed attempt, with its outcome and the body if it is still unread.
pub(super) struct FailedAttempt {
    pub(super) refusal: RequestError,
    pub(super) body: Option<Box<ProxyBody>>,
    /// The outcome, or `None` if no other endpoint could do better.
    pub(super) outcome: Option<Outcome>,
    /// Whether the link was retired during the attempt. The same endpoint may then be tried on
    /// another link.
    stale: bool,
}

impl FailedAttempt {
    fn new(refusal: RequestError, outcome: Option<Outcome>, body: Option<ProxyBody>) -> Self {
        Self { refusal, outcome, body: body.map(Box::new), stale: false }
    }
}

/// Returns the outcome of an attempt that got a response.
pub(super) fn outcome_of(response: &Response<ProxyBody>) -> Outcome {
    // The callee's agent responds on behalf of an application that failed to.
    match response.fields.get(ERROR_HEADER) {
        Some(b"broken") => Outcome::Broken,
        Some(b"timeout") => Outcome::TooSlow,
        Some(_) | None => {
            let grpc = response.fields.get("grpc-status");
            let grpc = grpc.and_then(|text| str::from_utf8(text).ok()?.parse().ok());
            Outcome::Answered(response.status.as_u16(), grpc)
        }
    }
}

impl OutboundRequest<'_> {
    /// Sends one attempt to `endpoint`, which must respond within `limit`.
    pub(super) async fn send_to(
        &self, endpoint: &Endpoint, head: &RequestHead, body: ProxyBody, limit: AttemptDeadline,
    ) -> Result<Response<ProxyBody>, FailedAttempt> {
        let mut flight = self.proxy.endpoints.begin(&self.plan.service, endpoint);
        let attempt = self.begin_outlier_attempt(endpoint);
        let local = endpoint.node == self.plan.snapshot.host.node;
        let upload = body.activity().filter(|_| limit.from_end).map(|moved| Upload {
            moved,
            idle: self.stream_timeouts().idle,
            expects_continue: head.fields.contains(name::EXPECT),
        });
        let moved = upload
            .as_ref()
            .filter(|upload| upload.expects_continue)
            .map(|upload| upload.moved.clone());
        let interim = &ContinueObserver { client: self.client.interim, moved };
        if let Some(bound) = self.client.bound {
            bound.pin(&self.plan.service, endpoint);
        }
        let sent = {
            let sending = pin!(async {
                if local {
                    // Boxed, so that requests to other hosts do not carry this future's state.
                    Box::pin(self.send_in_process(head, body, interim)).await
                } else {
                    self.send_over_link(endpoint, (head, interim), body, &flight).await
                }
            });
            within_deadline(sending, limit, upload).await
        };
        let sent = sent.unwrap_or_else(|late| {
            if late == TimeoutCause::Client {
                return Err(FailedAttempt::new(
                    RequestError::Rejected(PAUSED_TOO_LONG),
                    None,
                    None,
                ));
            }
            let ms = u64::try_from(limit.allowed.as_millis()).unwrap_or(u64::MAX);
            let refusal = RequestError::Timeout { what: self.plan.service.to_string(), ms };
            Err(FailedAttempt::new(refusal, Some(Outcome::TooSlow), None))
        });
        if let Some(wait) = sent.as_ref().ok().and_then(headers::retry_after) {
            self.proxy.endpoints.back_off(&flight, wait);
        }
        if let Err(FailedAttempt { outcome: Some(Outcome::Unseen), .. }) = &sent
            && self.plan.snapshot.outside(&self.plan.service).is_some()
        {
            // External endpoints have no health checks.
            self.proxy.endpoints.back_off(&flight, UNREACHABLE_COOLDOWN);
        }
        let outcome = match &sent {
            Ok(response) if attempt.is_some() => Some(outcome_of(response)),
            // A missing caller certificate is not the endpoint's fault.
            Ok(_) | Err(FailedAttempt { refusal: RequestError::NoIdentity(_), .. }) => None,
            Err(why) => why.outcome,
        };
        let is_cut = |outcome| limit.is_cut && outcome == Outcome::TooSlow;
        // An attempt that had its full per-attempt timeout was slow, however short the caller's
        // deadline is.
        let is_own = |outcome| limit.by >= self.deadline && self.is_caller_deadline(outcome);
        let outcome = outcome.filter(|outcome| !is_own(*outcome) && !is_cut(*outcome));
        match &sent {
            // How quickly the mesh rejects this caller says nothing about the endpoint's latency
            // for others.
            Ok(Response { status, fields, .. })
                if status.is_client_error() && fields.contains(ERROR_HEADER) =>
            {
                flight.record_rejected();
            }
            Ok(response) => flight.done(!self.is_failure_response(response)),
            Err(_) if outcome == Some(Outcome::Unseen) => flight.record_not_sent(),
            Err(_) if outcome.is_some() => flight.done(false),
            Err(_) => {}
        }
        if let (Some(attempt), Some(outcome)) = (attempt, outcome) {
            let is_open = sent.as_ref().is_ok_and(grpc::is_status_pending);
            flight.observe_body(if is_open { attempt.defer() } else { attempt.finish(outcome) });
        }
        sent.map(|mut response| {
            flight.set_app_time(headers::app_time_us(&response.fields).unwrap_or_default());
            if response.status == StatusCode::SWITCHING_PROTOCOLS {
                headers::switching_to_client(&mut response.fields, Upgrade::WebSocket.as_str());
            } else {
                headers::prepare_response(&mut response.fields);
            }
            response.map(|body| body.with_in_flight(flight))
        })
    }

    /// Returns whether a response should steer traffic away from the endpoint even if it was fast,
    /// because it failed or the service is overloaded.
    fn is_failure_response(&self, response: &Response<ProxyBody>) -> bool {
        let protocol = self.plan.routes.protocol.unwrap_or_default();
        let is_over = matches!(protocol, Protocol::Http2 | Protocol::Grpc);
        response.status.is_server_error()
            || response.status == StatusCode::TOO_MANY_REQUESTS
            || (is_over && grpc::is_failed_or_exhausted(&response.fields))
    }

    /// Sends to an instance on this host or to an external service, by running the inbound stages
    /// in process without TLS. There is no handshake, so this checks that the certificates are
    /// valid and not revoked.
    async fn send_in_process(
        &self, head: &RequestHead, body: ProxyBody, interim: &dyn Interim,
    ) -> Result<Response<ProxyBody>, FailedAttempt> {
        let end = body.is_end();
        // A request that `handle_inbound` rejects never reached the application. It can be retried
        // if it has no body.
        let keep = |refusal| {
            FailedAttempt::new(refusal, Some(Outcome::Unseen), end.then(ProxyBody::empty))
        };
        let RouteDecision { snapshot, service, .. } = self.plan;
        let peer =
            self.proxy.check_local_certificates(self.source, service, snapshot).map_err(keep)?;
        // Cloned, because another attempt may need the head again.
        let path = message::Target::path(head.path.clone().unwrap_or_default());
        let mut request = Request::new(head.method.clone(), path, body);
        request.fields = head.fields.clone();
        let canonical = inbound::validate_link_request(
            &mut request,
            head.authority.as_deref().unwrap_or_default(),
        );
        let canonical = canonical.map_err(|refusal| FailedAttempt::new(refusal, None, None))?;
        let (target, upgrade, interim) = (&head.target, &*head.upgrade, &headers::FromApp(interim));
        let arrival = InboundContext { peer: &peer, service, target, upgrade, interim, link: None };
        let answering = self.proxy.handle_inbound(&arrival, request, canonical);
        Ok(match answering.await.map_err(keep)? {
            InboundResponse::Http(response) => response,
            InboundResponse::Switched(response) => {
                response.map(|taken| self.upgraded_body(UpstreamStream::Here(Box::new(taken))))
            }
        })
    }

    async fn send_over_link(
        &self, endpoint: &Endpoint, head: (&RequestHead, &dyn Interim), body: ProxyBody,
        flight: &InFlight,
    ) -> Result<Response<ProxyBody>, FailedAttempt> {
        let key = LinkKey {
            source: self.source.id.clone(),
            destination: self.plan.snapshot.host.service_id(&self.plan.service),
            address: endpoint.address,
        };
        if let Err(refusal) = self.proxy.check_caller_certificate(self.source) {
            return Err(FailedAttempt::new(refusal, None, None));
        }
        let mut sent = self.send_on_link(&key, head, body, flight).await;
        for _ in 0..STALE_LINKS_MAX {
            let body = match sent {
                Err(FailedAttempt { body: Some(body), stale: true, .. }) => body,
                sent => return sent,
            };
            // Time lost on the previous link says nothing about the endpoint.
            flight.link_ready();
            sent = self.send_on_link(&key, head, *body, flight).await;
        }
        sent
    }

    async fn send_on_link(
        &self, key: &LinkKey, (head, interim): (&RequestHead, &dyn Interim), mut body: ProxyBody,
        flight: &InFlight,
    ) -> Result<Response<ProxyBody>, FailedAttempt> {
        let link = match self.proxy.links.get_link(key, &self.source.svid, self.plan.connect).await
        {
            Ok((link, waited)) => {
                if waited {
                    flight.link_ready();
                }
                link
            }
            Err(refusal) => {
                return Err(FailedAttempt::new(refusal, Some(Outcome::Unseen), Some(body)));
            }
        };
        let failed = |why: &LinkError, body: Option<ProxyBody>| {
            let refusal = self.link_error(why);
            let outcome = match why {
                why if why.is_overload() => Outcome::Crowded,
                why if why.unprocessed() => Outcome::Unseen,
                _ => Outcome::Broken,
            };
            let outcome = Some(outcome).filter(|_| !matches!(refusal, RequestError::Rejected(_)));
            let body = body.filter(|_| why.unprocessed()).map(Box::new);
            FailedAttempt { refusal, outcome, body, stale: !link.is_open() }
        };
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
        let (end, offers_upgrade) = (body.is_end(), !head.upgrade.is_empty());
        let (mut sink, mut answer) = match link.open_http(head, end && !offers_upgrade) {
            Ok(open) => open,
            Err(why) => return Err(failed(&why, Some(body))),
        };
        let mut open = None;
        if offers_upgrade {
            // The body is fully buffered. After it, the stream stays open for the new protocol.
            while let Some(Ok(Part::Data(data))) = poll_fn(|cx| body.poll_part(cx)).await {
                if Box::pin(sink.send(data)).await.is_err() {
                    // The response, or its absence, reports the error.
                    break;
                }
            }
            open = Some(sink);
        } else if !end {
            // This ends with the exchange, because finishing or dropping the response ends the
            // stream.
            let mut sending = Box::pin(async move {
                if let Err(error) = sink.send_body(body).await {
                    tracing::debug!(%error, "request was not sent completely");
                }
            });
            // Most bodies have already arrived and need no task of their own.
            if poll_fn(|cx| Poll::Ready(sending.as_mut().poll(cx))).await.is_pending() {
                self.proxy.spawn(sending);
            }
        }
        let inform = |mut head: ResponseHead| {
            headers::prepare_response(&mut head.fields);
            interim.send(head.status, head.fields);
        };
        match poll_fn(|cx| answer.poll_final(cx, inform)).await {
            Ok((answer, body)) => self.wrap_link_response(&head.method, answer, body, open),
            // A request without a body can be sent again. A body has been consumed.
            Err(why) => Err(failed(&why, end.then(ProxyBody::empty))),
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
                self.upgraded_body(UpstreamStream::There(LinkStream::new(sink, body)))
            }
            // The request offered no upgrade.
            (StatusCode::SWITCHING_PROTOCOLS, None) => {
                let why = "101 to a request that offered no upgrade";
                let refusal = RequestError::rejected_response(self.plan.service.as_str(), why);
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

    fn upgraded_body(&self, carried: UpstreamStream) -> ProxyBody {
        let lasting = self.stream_timeouts();
        let service = self.plan.service.clone();
        ProxyBody::switched(UpgradedStream {
            carried,
            service,
            lasting,
            bandwidth: None,
            place: None,
        })
    }

    fn link_error(&self, why: &LinkError) -> RequestError {
        tracing::debug!(service = %self.plan.service, %why, "request failed on the link");
        if let LinkError::HeadTooLarge { .. } | LinkError::TooManyHeaders { .. } = why {
            RequestError::Rejected(Reject::too_large(
                "headers are larger than the agent of the called service accepts",
            ))
        } else if why.unprocessed() {
            RequestError::Connect(self.plan.service.to_string())
        } else {
            RequestError::closed_before_response(self.plan.service.as_str())
        }
    }
}
