//! Serves one HTTP exchange that arrives over a link.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use http::StatusCode;
use mesh_core::name::ServiceName;
use mesh_http::http1::Upgrade;
use mesh_http::message::{Body, Fields, Part, Request, Response, name};
use mesh_http::{Interim, UPGRADE_BODY_MAX, declared_length, message};
use mesh_link::{
    Incoming, LinkBody, LinkError, Open, RequestHead, Responder, ResponseHead, SendBodyError,
};
use tokio::time::timeout;

use super::{APPLICATION, InboundContext, InboundResponse};
use crate::body::ProxyBody;
use crate::connection::peer::Peer;
use crate::error::RequestError;
use crate::http::headers;
use crate::http::normalize::{Canonical, check_request_line};
use crate::worker::Worker;

/// Forwards interim responses over a link.
struct LinkInterim<'a>(&'a Responder);

impl Interim for LinkInterim<'_> {
    fn send(&self, status: StatusCode, mut fields: Fields) {
        // An older agent has already responded to `Expect` itself, and accepts only a few interim
        // responses.
        if self.0.is_extended() {
            headers::from_app(&mut fields);
            if let Err(error) = self.0.inform(&ResponseHead { status, fields }) {
                tracing::debug!(%error, "interim response was not forwarded");
            }
        }
    }
}

impl Worker {
    pub(super) async fn serve_exchange(
        self: &Arc<Self>, incoming: Incoming, peer: &Peer, service: &ServiceName,
    ) {
        let Incoming { open, mut body, mut responder } = incoming;
        let Open::Http(head) = open else { return };
        if self.take_notice(&head, peer, service) {
            let response = Response::new(StatusCode::NO_CONTENT, ProxyBody::empty());
            return respond(responder, response).await;
        }
        // After the body of an upgrade request, the stream stays open for the new protocol.
        let (body, upgraded_body) = if head.upgrade.is_empty() {
            (ProxyBody::from_link_request(body, &head.fields), None)
        } else {
            let read =
                Box::pin(timeout(self.shared.limits.head, upgrade_body(&head, &mut body))).await;
            let Ok(Some(bytes)) = read else {
                let reason = "upgrade request has a body that is not allowed or does not match its declared length";
                return respond(responder, RequestError::BadRequest(reason.to_owned()).response())
                    .await;
            };
            (ProxyBody::from_bytes(bytes), Some(body))
        };
        let RequestHead { target, method, path, authority, upgrade, fields } = head;
        let mut request =
            Request::new(method, message::Target::path(path.unwrap_or_default()), body);
        request.fields = fields;
        let result = match validate_link_request(&mut request, &authority.unwrap_or_default()) {
            Err(error) => Ok(InboundResponse::Http(error.response())),
            Ok(canonical) => {
                let context = InboundContext {
                    is_batched: false,
                    peer,
                    service,
                    target: &target,
                    upgrade: &upgrade,
                    interim: &LinkInterim(&responder),
                    link: Some(&responder),
                };
                // Pin first, because `select!` would otherwise copy the future's whole state.
                let handling = pin!(self.handle_inbound(&context, request, canonical));
                tokio::select! {
                    biased;
                    _ = poll_fn(|cx| responder.poll_cancelled(cx)) => return,
                    result = handling => result,
                }
            }
        };
        match result {
            Ok(InboundResponse::Http(response)) => respond(responder, response).await,
            Ok(InboundResponse::Upgraded(mut response)) => match upgraded_body {
                Some(body) => {
                    adapt_for_older_agent(&mut response.fields, &responder);
                    self.relay_upgraded(responder, body, response);
                }
                None => debug_assert!(false, "no upgrade was requested"),
            },
            // The application saw nothing, so the caller's agent may try another instance.
            Err(error) => responder.reset(error.link_code()),
        }
    }

    /// Acts on a message of the caller's agent. Returns `false` if `head` is that of a request.
    fn take_notice(&self, head: &RequestHead, peer: &Peer, service: &ServiceName) -> bool {
        if let Some(closed) = head.fields.get(headers::CONNECTION_CLOSED) {
            if let Some(id) = headers::connection_id(closed) {
                self.release_bound_connections((&peer.uri, Some(peer)), id, service, &head.target);
            }
            return true;
        }
        let outcome = head.fields.get(headers::OUTCOME);
        if let Some((id, status)) = outcome.and_then(headers::outcome) {
            self.shared.config.meters().settle(id, status);
        }
        outcome.is_some()
    }
}

/// Validates a request for `authority` from another agent, and sets its Host header.
pub(crate) fn validate_link_request<B>(
    request: &mut Request<B>, authority: &str,
) -> Result<Canonical, RequestError> {
    check_request_line(&request.method, &request.target.path_and_query)?;
    let canonical = Canonical::new(&request.target.path_and_query, authority)?;
    request.fields.set(name::HOST, authority.as_bytes());
    Ok(canonical)
}

/// Reads the body of the upgrade request with `head`. Returns `None` if no agent would send such a
/// body.
async fn upgrade_body(head: &RequestHead, body: &mut LinkBody) -> Option<Vec<u8>> {
    let length = declared_length(&head.fields).unwrap_or(0);
    let is_websocket =
        head.upgrade.split(',').any(|protocol| Upgrade::named(protocol.trim()).is_some());
    if length > UPGRADE_BODY_MAX || is_websocket && (length > 0 || head.method != http::Method::GET)
    {
        return None;
    }
    let mut bytes = Vec::new();
    while (bytes.len() as u64) < length {
        let Part::Data(data) = poll_fn(|cx| body.poll_part(cx)).await?.ok()? else { return None };
        bytes.extend_from_slice(&data);
    }
    (bytes.len() as u64 == length).then_some(bytes)
}

/// Removes from the `fields` of a response what an older agent would reject.
fn adapt_for_older_agent(fields: &mut Fields, responder: &Responder) {
    if fields.contains(name::HOST) && !responder.is_extended() {
        fields.remove(name::HOST);
    }
}

/// Sends a response over the link.
async fn respond(mut responder: Responder, response: Response<ProxyBody>) {
    let Response { status, mut fields, body } = response;
    adapt_for_older_agent(&mut fields, &responder);
    match responder.try_send(&ResponseHead { status, fields }, body).await {
        Ok(()) => {}
        Err(SendBodyError::Link(
            LinkError::HeadTooLarge { .. } | LinkError::TooManyHeaders { .. },
        )) => {
            let reason =
                "its headers are larger than the caller's agent accepts; upgrade that agent";
            let Response { status, fields, body } =
                RequestError::rejected_response(APPLICATION, reason).response();
            // Boxed, because it is rare. If this fails too, the stream is reset.
            drop(Box::pin(responder.send(&ResponseHead { status, fields }, body)).await);
        }
        Err(error) => tracing::debug!(%error, "response was not sent completely"),
    }
}
