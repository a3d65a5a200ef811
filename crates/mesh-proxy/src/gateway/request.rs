//! Handles one HTTP request: finds its site, applies the client rules and the login, and passes it
//! to the outbound pipeline.

use std::sync::Arc;
use std::time::Instant;

use http::{Method, StatusCode};
use mesh_auth::{LoginError, LoginRequest, LoginStep, PasswordEntry, Session, has_credential};
use mesh_core::inspect::path_of;
use mesh_core::policy::{ClientRequest, Scheme};
use mesh_http::message::{Request, Response};
use mesh_http::{Interim, NoInterim, RecvBody, Reject, Service};
use mesh_net::clock;

use super::admission::{RequestOrigin, canonical_authority};
use super::client::GatewayClient;
use super::client_limits::RequestPermit;
use super::compression::{self, GzipStream, accepts_gzip};
use super::reply::{LocalReply, ReplyContext};
use super::response::{
    GatewayBody, apply_error_page, apply_site_headers, hide_internals, read_ahead, text_response,
};
use super::sites::{ServedSite, SiteTable};
use super::{basic_auth, headers};
use crate::body::{ProxyBody, body_may_take_long};
use crate::connection::close_signal::CloseSignal;
use crate::connection::expiry;
use crate::error::RequestError;
use crate::http::headers::accepts_html;
use crate::http::normalize::{ValidatedTarget, validate_request};
use crate::outbound::LocalConnection;
use crate::outbound::route_actions::apply_header_changes;
use crate::outbound::site::{SiteAdmission, SiteRequest};
use crate::telemetry::client::REQUEST_ID;
use crate::worker::Worker;

/// Handles the requests of one client connection.
pub(super) struct SiteService {
    pub(super) outbound: LocalConnection,
    client: GatewayClient,
    /// The peer's address as text.
    forwarded_for: String,
    /// The name that selected the certificate, or `None` without TLS.
    server_name: Option<String>,
    close: CloseSignal,
}

/// A request that its site has admitted, apart from the login.
struct AdmittedRequest<'a> {
    site: &'a ServedSite,
    origin: RequestOrigin<'a>,
    target: ValidatedTarget,
    permit: RequestPermit,
}

/// Who has sent a request, by the site's login or `basic_auth`.
#[derive(Default)]
struct SiteUser {
    session: Option<Arc<Session>>,
    password: Option<Arc<PasswordEntry>>,
    admission: SiteAdmission,
}

impl SiteUser {
    fn name(&self) -> &str {
        let subject = self.session.as_ref().map(|session| &*session.subject);
        subject.or(self.password.as_ref().map(|entry| entry.user())).unwrap_or_default()
    }
}

impl SiteService {
    pub(super) fn new(
        worker: Arc<Worker>, client: GatewayClient, server_name: Option<String>, close: CloseSignal,
    ) -> Self {
        let outbound = LocalConnection::for_gateway(worker, &client.gateway.service);
        Self { outbound, forwarded_for: client.address.to_string(), client, server_name, close }
    }

    /// Finds the client and the site of `request`, and gives it the headers that describe them.
    /// Otherwise returns the response, and the site if it is known.
    fn admit<'a>(
        &'a self, sites: &'a SiteTable, request: &mut Request<RecvBody>,
    ) -> Result<AdmittedRequest<'a>, (Box<Response<ProxyBody>>, Option<&'a ServedSite>)> {
        let (gateway, server_name) = (&self.client.gateway, self.server_name.as_deref());
        let settings = gateway.settings.load();
        // Health checks often have no host.
        if settings
            .health_path
            .as_ref()
            .is_some_and(|path| path == path_of(&request.target.path_and_query))
        {
            return Err((health_response(gateway.reason_to_avoid()).into(), None));
        }
        let found = validate_request(request, None).and_then(|target| {
            Ok((
                target,
                RequestOrigin::of(
                    &self.client,
                    server_name,
                    &request.fields,
                    &settings.forwarded_from,
                )?,
            ))
        });
        let (target, origin) = found.map_err(|error| {
            (self.reply(request, None, None, LocalReply::Reject(error)).into(), None)
        })?;
        let other = (origin.address != self.client.address).then(|| origin.address.to_string());
        let (client, fields) =
            (other.as_deref().unwrap_or(&self.forwarded_for), &mut request.fields);
        headers::from_client(fields, client, origin.scheme.as_str(), canonical_authority(&target));
        headers::set_request_id(fields, &self.outbound.worker.ids);
        let host = origin.host(&target);
        let site = sites.by_host(&host);
        let admitted = site
            .ok_or_else(LocalReply::no_site)
            .and_then(|site| Ok((site, origin.admit((sites, site), &host, &target)?)));
        let (site, permit) = admitted
            .map_err(|reply| (self.reply(request, Some(&target), site, reply).into(), site))?;
        if let Some(issuer) = &site.jwt_issuer
            && let Some(name) = issuer.document_at(path_of(&target.target))
        {
            let reply = LocalReply::issuer_document(issuer, name, &self.outbound.worker);
            return Err((self.reply(request, Some(&target), Some(site), reply).into(), Some(site)));
        }
        if let Some(chain) = self.client.chain.as_ref().filter(|_| site.verifier.is_some()) {
            headers::append(
                &mut request.fields,
                "x-forwarded-client-cert",
                chain.header.as_bytes(),
            );
        }
        if sites.has_domain_cookies && !site.has_login {
            mesh_auth::remove_domain_cookies(&mut request.fields);
        }
        Ok(AdmittedRequest { site, origin, target, permit })
    }

    /// Finds the user, and sets the site's `client_headers`.
    async fn identify(
        &self, admitted: &AdmittedRequest<'_>, request: &mut Request<RecvBody>,
    ) -> Result<SiteUser, LocalReply> {
        let AdmittedRequest { site, origin, target, .. } = admitted;
        let mut user = SiteUser::default();
        if site.has_login {
            (user.session, user.admission) = self.log_in(site, request, target).await?;
        }
        let fields = &mut request.fields;
        if let Some(settings) = &site.basic_auth {
            let path = path_of(&target.target);
            user.password =
                basic_auth::authenticate(site, settings, origin.address, path, fields).await?;
        }
        if !site.client_headers.is_empty() {
            let address = origin.address.to_string();
            let mut observed = ClientRequest::default();
            observed.address = &address;
            observed.is_https = origin.scheme == Scheme::Https;
            observed.authority = canonical_authority(target);
            observed.target = &target.target;
            observed.user = user.name();
            headers::describe_client(fields, site, observed);
        }
        Ok(user)
    }

    /// Runs the site's login. There may be no session on a public path.
    async fn log_in(
        &self, site: &ServedSite, request: &mut Request<RecvBody>, target: &ValidatedTarget,
    ) -> Result<(Option<Arc<Session>>, SiteAdmission), LocalReply> {
        let login = LoginRequest {
            method: &request.method,
            authority: canonical_authority(target),
            path_and_query: &target.target,
            fields: &mut request.fields,
        };
        let (auth, node) = (&self.outbound.worker.shared.auth, self.client.gateway.node.as_str());
        let step = site.log_in(auth, node, login, clock::now()).await;
        let is_preflight = request.method == Method::OPTIONS
            && ["origin", "access-control-request-method"]
                .iter()
                .all(|name| request.fields.contains(name));
        match step {
            LoginStep::Continue(session) => Ok((session, SiteAdmission::Admitted)),
            LoginStep::Reject(LoginError::Required) if is_preflight => {
                Ok(match site.pass_preflights {
                    true => (None, SiteAdmission::Admitted),
                    false => (None, SiteAdmission::PreflightOnly),
                })
            }
            LoginStep::Reject(LoginError::Required) if has_credential(&request.fields) => {
                Ok((None, SiteAdmission::NeedsUser))
            }
            LoginStep::Reject(error) => Err(LocalReply::Login(Err(error))),
            LoginStep::Respond(response) => {
                Err(LocalReply::Login(Ok(response.map(ProxyBody::from_bytes).into())))
            }
        }
    }

    /// Takes a request through the login and the routes of its site.
    async fn serve(
        &self, admitted: AdmittedRequest<'_>, mut request: Request<RecvBody>, interim: &dyn Interim,
    ) -> Response<GatewayBody> {
        let site = admitted.site;
        let worker = &self.outbound.worker;
        if self.close.host_account().is_none() {
            self.client.gateway.seat(worker, &site.name, &self.close);
        }
        if let Some(turn) = self.close.host_account().and_then(|own| own.turn(worker.links.worker))
        {
            turn.await;
        }
        let mut user = Ok(SiteUser::default());
        if site.has_login || site.basic_auth.is_some() || !site.client_headers.is_empty() {
            // Boxed, so that other sites do not carry this future's state.
            user = Box::pin(self.identify(&admitted, &mut request)).await;
        }
        let AdmittedRequest { origin, target, permit, .. } = admitted;
        let user = match user {
            Ok(user) => user,
            Err(reply) => {
                return self.reply(&request, Some(&target), Some(site), reply).map(Into::into);
            }
        };
        let accepts_gzip = (site.compress)
            .then(|| request.method != Method::HEAD && accepts_gzip(&request.fields));
        let revalidates_gzip =
            accepts_gzip == Some(true) && compression::has_weak_validator(&request.fields);
        let page_id = (!site.error_pages.is_empty() && accepts_html(&request.fields))
            .then(|| request.fields.get(REQUEST_ID).unwrap_or_default().to_vec());
        if let Some(headers) = &site.headers
            && let Err(error) = apply_header_changes(&mut request.fields, &headers.request)
        {
            let reply = LocalReply::Reject(RequestError::BadRequest(error.to_string()));
            return self.reply(&request, Some(&target), Some(site), reply).map(Into::into);
        }

        let mut routing = SiteRequest::new(site, origin.scheme, origin.address, target);
        routing.admission = user.admission;
        routing.user = user.name();
        let mut response = self.outbound.serve_site(&mut routing, request, interim).await;
        apply_site_headers(site, &mut response);
        let mut response = routing.apply_to_response(response);
        let route = routing.route_match().filter(|_| is_long(&response)).cloned();
        if routing.buffers_response() {
            read_ahead(worker, origin.address, &mut response);
        }
        drop(routing);

        hide_internals(&mut response);
        if let Some(request_id) = page_id {
            apply_error_page(site, &request_id, &mut response);
        }
        if let Some(session) = &user.session {
            session.add_cookies(&mut response.fields);
        }
        if site.compress && response.status == StatusCode::NOT_MODIFIED {
            compression::mark_not_modified(&mut response.fields, revalidates_gzip);
        }
        let withdrawn = is_long(&response).then(|| {
            let stream_since =
                || expiry::is_stream(response.status, &response.fields).then(clock::now);
            let session = user.session.map(|session| (session, stream_since()));
            let (name, address) = (site.name.clone(), origin.address);
            Box::pin(self.client.access_withdrawn(name, route, address, session, user.password))
                as _
        });
        let gzip = accepts_gzip
            .and_then(|is_accepted| GzipStream::start(&mut response, is_accepted).map(Box::new));
        response.map(|source| GatewayBody { source, gzip, withdrawn, _permit: Some(permit) })
    }

    fn reply(
        &self, request: &Request<RecvBody>, target: Option<&ValidatedTarget>,
        site: Option<&ServedSite>, reply: LocalReply,
    ) -> Response<ProxyBody> {
        let gateway = self.client.gateway.service.as_str();
        reply.into_response(&self.outbound, ReplyContext { gateway, request, target, site })
    }
}

fn is_long(response: &Response<ProxyBody>) -> bool {
    response.status == StatusCode::SWITCHING_PROTOCOLS || body_may_take_long(response)
}

fn health_response(reason_to_avoid: Option<&str>) -> Response<ProxyBody> {
    let mut response = match reason_to_avoid {
        Some(reason) => text_response(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
        None => text_response(StatusCode::OK, "ok\n".to_owned()),
    };
    response.fields.set("cache-control", b"no-store");
    response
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
        let (sites, started_at) = (self.client.gateway.sites(), Instant::now());
        let (response, site) = match self.admit(&sites, &mut request) {
            Ok(admitted) => {
                let site = admitted.site;
                (self.serve(admitted, request, interim).await, Some(site))
            }
            Err((response, site)) => (response.map(GatewayBody::from), site),
        };
        if let Some(site) = site {
            let metrics = &self.outbound.worker.recorder.metrics.sites;
            metrics.count((&site.name, &site.series), response.status, started_at.elapsed());
        }
        response
    }

    fn max_header_bytes(&self) -> usize {
        let gateway = &self.client.gateway;
        gateway.config.read_service(&gateway.service, |settings| settings.max_header_bytes())
    }

    fn max_streams(&self) -> usize {
        let gateway = &self.client.gateway;
        gateway.config.read_service(&gateway.service, |settings| settings.max_streams())
    }

    fn preserves_header_case(&self) -> bool {
        self.outbound.preserves_header_case()
    }

    fn batches_writes(&self) -> bool {
        true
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
