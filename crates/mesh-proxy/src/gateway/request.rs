//! Handles one HTTP request: finds its site, applies the client rules and the login, and passes it
//! to the outbound pipeline.

use std::borrow::Cow;
use std::sync::Arc;

use http::{Method, StatusCode};
use mesh_auth::{LoginRequest, LoginStep, Session};
use mesh_core::path::host_and_port;
use mesh_core::policy::{Scheme, SiteMode};
use mesh_http::message::{Request, Response, Target, name};
use mesh_http::{Interim, NoInterim, RecvBody, Reject, Service};
use mesh_net::clock;

use super::client::GatewayClient;
use super::client_limits::RequestPermit;
use super::compression::{GzipStream, accepts_gzip};
use super::headers;
use super::response::{GatewayBody, hide_internals, text_response};
use super::sites::{ServedSite, SiteTable};
use crate::body::{ProxyBody, body_may_take_long};
use crate::error::RequestError;
use crate::http::grpc;
use crate::http::normalize::{ValidatedTarget, host_of, validate_request};
use crate::outbound::LocalConnection;
use crate::outbound::site::SiteRequest;
use crate::telemetry::metrics::{RequestRecord, Side};
use crate::worker::Worker;

/// Handles the requests of one client connection.
pub(super) struct SiteService {
    pub(super) outbound: LocalConnection,
    client: GatewayClient,
    /// The client's address as text.
    forwarded_for: String,
    /// The name that selected the certificate, or `None` without TLS.
    server_name: Option<String>,
}

/// Why the gateway responds to a request itself.
enum LocalReply {
    Respond(Box<Response<ProxyBody>>),
    Reject(RequestError),
    Limited { retry_after_secs: u64 },
}

impl LocalReply {
    fn reject(status: StatusCode, code: &'static str, reason: impl Into<String>) -> Self {
        Self::Reject(RequestError::Gateway { status, code, reason: reason.into() })
    }
}

impl SiteService {
    pub(super) fn new(
        worker: Arc<Worker>, client: GatewayClient, server_name: Option<String>,
    ) -> Self {
        let outbound = LocalConnection::for_gateway(worker, &client.gateway.service);
        Self { outbound, forwarded_for: client.address.to_string(), client, server_name }
    }

    /// Finds the site of a request and applies the limits on its client.
    fn admit<'a>(
        &self, sites: &'a SiteTable, target: &ValidatedTarget,
    ) -> Result<(&'a ServedSite, RequestPermit), LocalReply> {
        let site = self.find_site(sites, target)?;
        if !site.allows(self.client.address) {
            let reason = format!("the address {} may not use this site", self.client.address);
            return Err(LocalReply::reject(StatusCode::FORBIDDEN, "client_denied", reason));
        }
        site.count(self.client.address)
            .map_err(|empty| LocalReply::Limited { retry_after_secs: empty.wait.ceil() as u64 })?;
        let permit = self.client.permit.admit_request();
        Ok((site, permit.ok_or(LocalReply::Limited { retry_after_secs: 1 })?))
    }

    /// Returns the site that `target` names, if it can be served on this connection.
    fn find_site<'a>(
        &self, sites: &'a SiteTable, target: &ValidatedTarget,
    ) -> Result<&'a ServedSite, LocalReply> {
        let host = match &self.server_name {
            Some(name) if *name == target.authority => Cow::Borrowed(name.as_str()),
            Some(_) | None => host_of(canonical_authority(target)),
        };
        let no_site =
            || LocalReply::reject(StatusCode::NOT_FOUND, "no_site", "no site has this host name");
        let site = sites.by_host(&host).ok_or_else(no_site)?;
        let Some(server_name) = &self.server_name else {
            if site.policy.mode == SiteMode::Plaintext {
                return Ok(site);
            }
            let response = match sites.key_authorization(&host, &target.target) {
                Some(answer) => text_response(StatusCode::OK, answer.to_owned()),
                None => self.redirect_to_https(target).ok_or_else(no_site)?,
            };
            return Err(LocalReply::Respond(Box::new(response)));
        };
        // Browsers reuse a connection for every name in its certificate (RFC 9113 §9.1.1).
        if *server_name == host && site.certificate.is_some()
            || sites.by_host(server_name).is_some_and(|first| first.shares_certificate(site))
        {
            return Ok(site);
        }
        let reason = "this host name needs a connection of its own";
        Err(LocalReply::reject(StatusCode::MISDIRECTED_REQUEST, "misdirected", reason))
    }

    /// Returns `None` if the gateway has no HTTPS listener.
    fn redirect_to_https(&self, target: &ValidatedTarget) -> Option<Response<ProxyBody>> {
        let port = self.client.gateway.settings.load().https?.port();
        let location = https_location(canonical_authority(target), port, &target.target)?;
        let mut response = Response::new(StatusCode::PERMANENT_REDIRECT, ProxyBody::empty());
        response.fields.append(b"location", &Target::encode_latin1(&location)).ok()?;
        Some(response)
    }

    /// Runs the site's login. There may be no session on a public path.
    async fn log_in(
        &self, site: &ServedSite, request: &mut Request<RecvBody>, target: &ValidatedTarget,
    ) -> Result<Option<Arc<Session>>, LocalReply> {
        let request = LoginRequest {
            method: &request.method,
            authority: canonical_authority(target),
            path_and_query: &target.target,
            fields: &mut request.fields,
        };
        let auth = &self.outbound.worker.shared.auth;
        match auth.login(&site.edge, &site.policy, request, clock::now()).await {
            LoginStep::Continue(session) => Ok(session),
            LoginStep::Respond(response) => {
                Err(LocalReply::Respond(Box::new(response.map(ProxyBody::from_bytes))))
            }
            LoginStep::Reject(error) => {
                Err(LocalReply::reject(error.status(), error.code(), error.to_string()))
            }
        }
    }

    /// Records and builds the gateway's own response.
    #[cold]
    fn reply(
        &self, request: &Request<RecvBody>, target: Option<&ValidatedTarget>, reply: LocalReply,
    ) -> Response<GatewayBody> {
        let is_grpc = grpc::is_grpc_request(request);
        let (mut response, error) = match reply {
            LocalReply::Respond(response) => (*response, None),
            LocalReply::Reject(error) => (error.response_to(is_grpc), Some(error)),
            LocalReply::Limited { retry_after_secs } => {
                let error = RequestError::Gateway {
                    status: StatusCode::TOO_MANY_REQUESTS,
                    code: "limited",
                    reason: format!("too many requests from {}", self.client.address),
                };
                let mut response = error.response_to(is_grpc);
                response.fields.set_number("retry-after", retry_after_secs);
                (response, Some(error))
            }
        };
        let (worker, gateway) = (&self.outbound.worker, self.client.gateway.service.as_str());
        let status = error.as_ref().map_or(response.status, RequestError::status);
        let path = target.map_or("", |target| target.canonical.path(&target.target));
        worker.recorder.observe(&RequestRecord {
            request: target.map(|_| (request.method.as_str(), path)),
            error: error.as_ref(),
            ..RequestRecord::new(Side::Outbound, (gateway, gateway), status.as_str())
        });
        // After an ambiguous request, nothing else on the connection is unambiguous.
        if target.is_none() || worker.shared.overload.is_closing() {
            response.fields.set(name::CONNECTION, b"close");
        }
        response.map(GatewayBody::from)
    }
}

impl Service for SiteService {
    type Body = GatewayBody;

    fn call(
        &self, request: Request<RecvBody>,
    ) -> impl Future<Output = Response<GatewayBody>> + Send {
        self.call_with(request, &NoInterim)
    }

    async fn call_with(
        &self, mut request: Request<RecvBody>, interim: &dyn Interim,
    ) -> Response<GatewayBody> {
        let target = match validate_request(&mut request, None) {
            Ok(target) => target,
            Err(error) => return self.reply(&request, None, LocalReply::Reject(error)),
        };
        let sites = self.client.gateway.sites();
        let (site, permit) = match self.admit(&sites, &target) {
            Ok(admitted) => admitted,
            Err(reply) => return self.reply(&request, Some(&target), reply),
        };
        let scheme = if self.server_name.is_some() { Scheme::Https } else { Scheme::Http };
        let authority = canonical_authority(&target);
        headers::from_client(&mut request.fields, &self.forwarded_for, scheme.as_str(), authority);
        let mut session = None;
        if site.policy.login.is_some() {
            // Boxed, so that other sites do not carry this future's state.
            session = match Box::pin(self.log_in(site, &mut request, &target)).await {
                Ok(session) => session,
                Err(reply) => return self.reply(&request, Some(&target), reply),
            };
        }
        let accepts_gzip = (site.policy.compress)
            .then(|| request.method != Method::HEAD && accepts_gzip(&request.fields));
        let mut routing = SiteRequest::new(&site.policy, &site.routes, scheme, target);
        let response = self.outbound.serve_site(&mut routing, request, interim).await;
        let mut response = routing.apply_to_response(response);
        hide_internals(&mut response);
        let may_last =
            response.status == StatusCode::SWITCHING_PROTOCOLS || body_may_take_long(&response);
        let withdrawn = may_last.then(|| {
            Box::pin(self.client.access_withdrawn(site.policy.name.clone(), session)) as _
        });
        let gzip = accepts_gzip
            .and_then(|is_accepted| GzipStream::start(&mut response, is_accepted).map(Box::new));
        response.map(|source| GatewayBody { source, gzip, withdrawn, _permit: Some(permit) })
    }

    fn max_header_bytes(&self) -> usize {
        let gateway = &self.client.gateway;
        gateway.config.read_options(|all| all.of(&gateway.service).max_header_bytes())
    }

    fn max_streams(&self) -> usize {
        let gateway = &self.client.gateway;
        gateway.config.read_options(|all| all.of(&gateway.service).max_streams())
    }

    fn preserves_header_case(&self) -> bool {
        self.outbound.preserves_header_case()
    }

    fn refuse(&self, reject: &Reject) -> Response<GatewayBody> {
        let mut response = self.outbound.refuse(reject);
        hide_internals(&mut response);
        response.map(GatewayBody::from)
    }

    fn refuse_called(&self, reject: &Reject) -> Response<GatewayBody> {
        let mut response = self.outbound.refuse_called(reject);
        hide_internals(&mut response);
        response.map(GatewayBody::from)
    }
}

fn canonical_authority(target: &ValidatedTarget) -> &str {
    target.canonical.authority().unwrap_or(&target.authority)
}

/// Returns the HTTPS URL for a plaintext request. A client that used the default port is sent to the
/// default port, because a load balancer may map both to others.
fn https_location(authority: &str, https_port: u16, target: &str) -> Option<String> {
    let (host, port) = host_and_port(authority).ok()?;
    let target = if target == "*" { "/" } else { target };
    Some(if https_port == 443 || port.is_none_or(|port| port.get() == 80) {
        format!("https://{host}{target}")
    } else {
        format!("https://{host}:{https_port}{target}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_names_a_port_only_if_the_client_did() {
        for (authority, port, target, expected) in [
            ("shop.test", 8443, "/a?b", "https://shop.test/a?b"),
            ("shop.test:80", 8443, "*", "https://shop.test/"),
            ("shop.test:8080", 8443, "/", "https://shop.test:8443/"),
            ("[::1]:8080", 443, "//other.test", "https://[::1]//other.test"),
        ] {
            assert_eq!(https_location(authority, port, target).as_deref(), Some(expected));
        }
    }
}
