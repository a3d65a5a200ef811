//! Sends one attempt of a request, either over a link to another agent or in process.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use http::{Method, StatusCode};
use mesh_core::resource::Endpoint;
use mesh_http::message::{Body, Part, Request, Response, name};
use mesh_http::{Interim, Reject, message};
use mesh_link::{
    BodySink, Code, LinkBody, LinkClient, LinkError, LinkStream, RequestHead, ResponseHead,
};
use mesh_traffic::retry::Outcome;

use super::attempt::{Attempt, AttemptDeadline, FailedAttempt};
use super::downgrade;
use super::retry::OutboundRequest;
use super::routing::RouteDecision;
use super::upload_timeout::{ContinueObserver, Upload, pause_max, within_deadline};
use crate::body::ProxyBody;
use crate::error::RequestError;
use crate::http::headers;
use crate::http::normalize::Canonical;
use crate::inbound;
use crate::inbound::{InboundContext, InboundResponse};
use crate::tcp::StreamTimeouts;
use crate::tcp::tunnel::{UpgradedStream, UpstreamStream};
use crate::upstream::endpoints::InFlight;
use crate::upstream::pool::LinkKey;

/// Maximum number of links in a row that may turn out to be retired just before a request uses
/// them.
const STALE_LINKS_MAX: usize = 4;

/// How long a request waits for a sign of life from a canary's host. It exceeds the round trip
/// between continents.
const CANARY_SILENCE_MAX: Duration = Duration::from_millis(500);

impl OutboundRequest<'_> {
    /// Sends one attempt to `endpoint`, which must respond within `deadline`.
    pub(super) async fn send_to(
        &self, endpoint: &Endpoint, head: &RequestHead, mut body: ProxyBody,
        deadline: AttemptDeadline,
    ) -> Result<Response<ProxyBody>, FailedAttempt> {
        if self.decision.gate_probe.as_ref().is_some_and(|probe| probe.may_avoid(endpoint))
            && Box::pin(self.is_canary_silent(endpoint, deadline)).await
        {
            let error = RequestError::Connect(self.decision.service.to_string());
            return Err(FailedAttempt::new(error, Some(Outcome::Unseen), Some(body)));
        }
        let attempt = Attempt::begin(self, endpoint, head, &mut body, deadline);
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
        let sent = {
            let sending = pin!(async {
                if local {
                    // Boxed, so that requests to other hosts do not carry this future's state.
                    Box::pin(self.send_in_process(head, body, interim)).await
                } else {
                    self.send_over_link(endpoint, (head, interim), body, &attempt.in_flight).await
                }
            });
            within_deadline(sending, attempt.deadline, upload).await
        };
        let sent = sent.unwrap_or_else(|cause| Err(attempt.timed_out(cause)));
        attempt.finish(sent)
    }

    /// Returns whether the host of a canary has stopped replying. A rollout gives the canary its
    /// share however many requests wait there, and a request that was sent cannot go to stable.
    /// The gates do not count a short silence. After a long one, the link ends and they do.
    async fn is_canary_silent(&self, endpoint: &Endpoint, deadline: AttemptDeadline) -> bool {
        let Some(link) = self.worker.links.find_link(&self.link_key(endpoint)) else {
            return false;
        };
        link.is_silent(CANARY_SILENCE_MAX.min(deadline.timeout / 2)).await
    }

    fn link_key(&self, endpoint: &Endpoint) -> LinkKey {
        let RouteDecision { snapshot, service, path, .. } = self.decision;
        let destination = super::link_identity(snapshot, self.decision.backend_routes(), service);
        LinkKey::new(self.source.id.clone(), destination, endpoint.address, *path)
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
        let authority = head.authority.as_deref().unwrap_or_default();
        let canonical = if self.client.is_validated {
            request.fields.set(name::HOST, authority.as_bytes());
            Canonical::default()
        } else {
            inbound::validate_link_request(&mut request, authority)
                .map_err(|error| FailedAttempt::new(error, None, None))?
        };
        let of_head = || Canonical::new(&request.target.path_and_query, authority);
        debug_assert_eq!(of_head().as_ref(), Ok(&canonical));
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
        let key = self.link_key(endpoint);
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
        &self, key: &LinkKey, (head, interim): (&RequestHead, &dyn Interim), body: ProxyBody,
        in_flight: &InFlight,
    ) -> Result<Response<ProxyBody>, FailedAttempt> {
        let (svid, patience) = (&self.source.svid, self.decision.connect_timeout);
        let (link, waited) = match self.worker.links.get_link(key, svid, patience).await {
            Ok(found) => found,
            Err(error) => return Err(FailedAttempt::new(error, Some(Outcome::Unseen), Some(body))),
        };
        if waited {
            in_flight.link_ready();
        }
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
            let adapting = Box::pin(downgrade::adapt(&link, head, interim)).await;
            adapted =
                adapting.map_err(|error| FailedAttempt::new(error, None, None))?.map(Box::new);
        }
        let head = adapted.as_deref().unwrap_or(head);
        let (is_end, offers_upgrade) = (body.is_end(), !head.upgrade.is_empty());
        let (mut sink, mut response) = match link.open_http(head, is_end && !offers_upgrade) {
            Ok(opened) => opened,
            Err(cause) => return Err(self.link_failure(&link, &cause, Some(body))),
        };
        let mut upgrade_sink = None;
        if offers_upgrade {
            Box::pin(send_upgrade_body(&mut sink, body)).await;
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
            Err(cause) => Err(self.link_failure(&link, &cause, is_end.then(ProxyBody::empty))),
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

    /// Returns the failure of an attempt on `link`, with the `body` if it can be sent again.
    fn link_failure(
        &self, link: &LinkClient, cause: &LinkError, body: Option<ProxyBody>,
    ) -> FailedAttempt {
        let error = self.link_error(link, cause);
        let outcome = match cause {
            cause if cause.is_overload() => Outcome::Crowded,
            cause if cause.unprocessed() => Outcome::Unseen,
            _ => Outcome::Broken,
        };
        let outcome = (!matches!(error, RequestError::Rejected(_))).then_some(outcome);
        let body = body.filter(|_| cause.unprocessed()).map(Box::new);
        FailedAttempt { error, outcome, body, stale: !link.is_open() }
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

/// Sends the buffered `body` of an upgrade request. The stream stays open for the new protocol.
async fn send_upgrade_body(sink: &mut BodySink, mut body: ProxyBody) {
    while let Some(Ok(Part::Data(data))) = poll_fn(|cx| body.poll_part(cx)).await {
        if sink.send(data).await.is_err() {
            // The response, or its absence, reports the error.
            break;
        }
    }
}
