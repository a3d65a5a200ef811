//! Responses as clients outside the mesh receive them. They name no service, rule or address.

use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use http::StatusCode;
use mesh_http::message::{Body, Part, Response, name};

use super::client_limits::RequestPermit;
use super::compression::GzipStream;
use crate::body::{ProxyBody, body_may_take_long, spool};
use crate::connection::expiry::is_stream;
use crate::error::{BodyError, ERROR_HEADER, RULE_HEADER};
use crate::outbound::route_actions::apply_header_changes;
use crate::state::model::Site;
use crate::worker::Worker;

const BUFFERING: &str = "x-accel-buffering";

/// The `WWW-Authenticate` of a request without a credential (RFC 6750 §3).
pub(super) const CHALLENGE: &[u8] = b"Bearer realm=\"site\"";

/// A response body on its way to a client of the gateway.
pub(super) struct GatewayBody {
    pub(super) source: ProxyBody,
    pub(super) gzip: Option<Box<GzipStream>>,
    /// For a response that may last long, completes when the client loses access to the site.
    pub(super) withdrawn: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    pub(super) _permit: Option<RequestPermit>,
}

impl From<ProxyBody> for GatewayBody {
    fn from(source: ProxyBody) -> Self {
        Self { source, gzip: None, withdrawn: None, _permit: None }
    }
}

impl Body for GatewayBody {
    type Error = BodyError;

    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Part, BodyError>>> {
        if self.withdrawn.take_if(|withdrawn| withdrawn.as_mut().poll(cx).is_ready()).is_some() {
            return Poll::Ready(Some(Err(BodyError::Withdrawn)));
        }
        match &mut self.gzip {
            Some(gzip) => gzip.poll_part(&mut self.source, cx),
            None => self.source.poll_part(cx),
        }
    }

    fn is_end(&self) -> bool {
        self.gzip.as_ref().map_or_else(|| self.source.is_end(), |gzip| gzip.is_end())
    }

    fn length(&self) -> Option<u64> {
        self.source.length().filter(|_| self.gzip.is_none())
    }

    fn is_withdrawn(error: &BodyError) -> bool {
        ProxyBody::is_withdrawn(error)
    }
}

/// Reduces an error of this or another agent to its status and code. The access log has the rest.
pub(super) fn hide_internals(response: &mut Response<ProxyBody>) {
    let Response { status, fields, body } = response;
    let Some(code) = fields.get(ERROR_HEADER).map(<[u8]>::to_vec) else { return };
    fields.retain(|name, _| name != RULE_HEADER.as_bytes() && !name.starts_with(b"x-mesh-"));
    if fields.get("www-authenticate").is_some_and(|value| value.starts_with(b"Bearer realm=")) {
        fields.set("www-authenticate", CHALLENGE);
    }
    if fields.contains("grpc-message") {
        fields.set("grpc-message", &code);
    } else {
        let text =
            format!("{} {}\n", status.as_u16(), status.canonical_reason().unwrap_or("Error"));
        fields.set_number(name::CONTENT_LENGTH, text.len() as u64);
        *body = ProxyBody::from_bytes(text);
    }
}

/// Reads `response` as fast as its application writes it, however slow `client` is. Streams are
/// left alone, as is what the application marks in nginx's way.
pub(super) fn read_ahead(worker: &Worker, client: IpAddr, response: &mut Response<ProxyBody>) {
    let is_marked =
        response.fields.get(BUFFERING).is_some_and(|value| value.eq_ignore_ascii_case(b"no"));
    response.fields.remove(BUFFERING);
    if !is_marked && body_may_take_long(response) && !is_stream(response.status, &response.fields) {
        let source = std::mem::replace(&mut response.body, ProxyBody::empty());
        let (body, work) = spool::read_ahead(source, worker.shared.spools.share_of(client));
        response.body = body;
        worker.spawn(work);
    }
}

/// Applies the site's `headers` to a response.
pub(super) fn apply_site_headers(site: &Site, response: &mut Response<ProxyBody>) {
    if let Some(headers) = &site.headers
        && let Err(error) = apply_header_changes(&mut response.fields, &headers.response)
    {
        tracing::debug!(%error, "cannot apply the site's header changes to the response");
    }
}

/// Replaces the body of an error of the mesh with the site's page for it. `request_id` is safe in
/// HTML.
pub(super) fn apply_error_page(site: &Site, request_id: &[u8], response: &mut Response<ProxyBody>) {
    let status = response.status;
    let page = [status.as_str(), &format!("{}xx", status.as_u16() / 100)]
        .into_iter()
        .find_map(|key| site.error_pages.get(key));
    if let Some(page) = page.filter(|_| response.fields.contains(ERROR_HEADER)) {
        set_page(response, page.replace("{request_id}", &String::from_utf8_lossy(request_id)));
    }
}

pub(super) fn set_page(response: &mut Response<ProxyBody>, html: String) {
    response.fields.set(name::CONTENT_TYPE, b"text/html; charset=utf-8");
    response.fields.set_number(name::CONTENT_LENGTH, html.len() as u64);
    response.body = ProxyBody::from_bytes(html);
}

/// Builds a plain text response.
pub(super) fn text_response(status: StatusCode, text: String) -> Response<ProxyBody> {
    let mut response = Response::new(status, ProxyBody::from_bytes(text));
    response.fields.set(name::CONTENT_TYPE, b"text/plain; charset=utf-8");
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::RequestError;

    #[test]
    fn errors_name_no_service_or_rule() {
        let [rule, caller, service] = ["payroll"; 3].map(str::to_owned);
        let error = RequestError::Denied { rule, caller, service };
        for is_grpc in [false, true] {
            let mut response = error.response_to(is_grpc);
            hide_internals(&mut response);
            let sent = format!("{} {:?}", response.fields.block().escape_ascii(), response.body);
            assert!(sent.contains("denied") && !sent.contains("payroll"), "{sent}");
        }
    }
}
