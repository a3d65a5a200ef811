//! The actions that a route applies to a request besides choosing its backend.
//!
//! They run in this order: CORS preflight, fault injection, direct response or redirect, rewrite,
//! header changes, mirroring. The callee's agent authorizes the resulting request.

use std::sync::Arc;

use http::StatusCode;
use mesh_core::access::HttpRequest;
use mesh_core::inspect::{path_of, visible_path};
use mesh_core::name::ServiceName;
use mesh_core::path::{self, Escapes};
use mesh_core::policy::{Mirror, PathMatch, Scheme};
use mesh_core::resource::{
    Bandwidth, Cors, DirectResponse, FieldChanges, Respond, Rewrite, preflight,
};
use mesh_core::route::RouteSelection;
use mesh_http::message::{FieldError, Fields, Response, Target, name};
use mesh_traffic::low_discrepancy::Draw;

use super::fault::inject_fault;
use super::mirror::MirrorHold;
use super::normalized::NormalizedRequest;
use super::reverse_rewrite::ReverseRewrite;
use super::routing::RouteDecision;
use super::{CallerIdentity, mirror};
use crate::body::ProxyBody;
use crate::error::RequestError;
use crate::header_secrets::HeaderSecrets;
use crate::http::headers::{ORIGINAL_TARGET, USER_REQUIRED};
use crate::state::model::{Route, RouteTable};
use crate::telemetry::flags::RequestFlags;
use crate::worker::Worker;

/// The actions of the matched route, with their per-request state.
#[derive(Debug)]
pub(super) struct MatchedRouteActions {
    routes: Arc<RouteTable>,
    /// The index of the route, or `None` for the default route.
    route_index: Option<usize>,
    /// Whether the response is that to a CORS preflight request, to which no other action applies.
    pub(super) is_preflight: bool,
    /// The request's `Origin` header, if the route has a CORS policy.
    origin: Option<Vec<u8>>,
    /// The host that the client asked for, if the rewrite is undone in the response.
    authority: Option<String>,
    /// The injected bandwidth limit, for both directions.
    bandwidth: Option<Bandwidth>,
    /// The mirrored requests that are waiting for this one to finish.
    mirror_holds: Vec<MirrorHold>,
}

/// The result of applying the route actions to a request.
pub(super) enum ActionOutcome {
    /// Send the request with this body.
    Forward(ProxyBody),
    /// Return this response without sending the request.
    Respond(Response<ProxyBody>),
}

impl MatchedRouteActions {
    /// Returns the actions of `selection`, one of `routes`, for requests from `source`, or `None` if
    /// the route only forwards.
    pub(super) fn for_route(
        routes: &Arc<RouteTable>, selection: &RouteSelection<'_>, source: &CallerIdentity,
    ) -> Option<Box<Self>> {
        let route_index = match selection {
            RouteSelection::Route(route) => usize::try_from(route.index).ok(),
            RouteSelection::Default => None,
        };
        let route = route_index.and_then(|index| routes.route(index));
        let has_actions = route.is_some_and(|route| route.has_actions)
            || selection.fault(routes, &source.id).is_some();
        has_actions.then(|| Self::new(routes, route_index))
    }

    fn new(routes: &Arc<RouteTable>, route_index: Option<usize>) -> Box<Self> {
        Box::new(Self {
            routes: Arc::clone(routes),
            route_index,
            is_preflight: false,
            origin: None,
            authority: None,
            bandwidth: None,
            mirror_holds: Vec::new(),
        })
    }

    /// Remembers what the response's CORS headers depend on in the request's `fields`.
    pub(super) fn read_origin(&mut self, fields: &Fields) {
        if self.cors().is_some() {
            self.origin = fields.get("origin").map(<[u8]>::to_vec);
        }
    }

    fn route(&self) -> Option<&Route> {
        self.routes.route(self.route_index?)
    }

    /// Returns the route's limit on the request body.
    pub(super) fn max_body_bytes(&self) -> Option<u64> {
        self.route()?.max_body_bytes
    }

    fn cors(&self) -> Option<&Cors> {
        self.route().and_then(|route| route.cors.as_ref())
    }

    /// Applies the actions that run before the request is sent according to `decision`.
    pub(super) async fn apply_to_request(
        &mut self, worker: &Arc<Worker>, source: &CallerIdentity, decision: &mut RouteDecision,
        (request, flags): (&mut NormalizedRequest, &mut RequestFlags), body: ProxyBody,
    ) -> Result<ActionOutcome, RequestError> {
        self.read_origin(&request.head.fields);
        if let Some(response) = self.preflight_response(request) {
            self.is_preflight = true;
            flags.add(RequestFlags::ANSWERED);
            return Ok(ActionOutcome::Respond(response));
        }
        let requested_service = &self.routes.service;
        let selected = self.route_index.and_then(|index| self.routes.routes.get(index));
        let selection = selected.map_or(RouteSelection::Default, RouteSelection::Route);
        let mut body = body;
        if let Some(fault) = selection.fault(&self.routes, &source.id) {
            let dst = requested_service.as_str();
            let (remaining, bandwidth) =
                inject_fault(worker, source, dst, fault, decision.timeout, flags).await?;
            decision.is_timeout_shortened |= remaining < decision.timeout || bandwidth.is_some();
            decision.delay = decision.timeout - remaining;
            (decision.timeout, self.bandwidth) = (remaining, bandwidth);
            if let Some(bandwidth) = bandwidth {
                body = body.with_bandwidth_limit(bandwidth);
            }
        }
        let Some(route) = self.route() else { return Ok(ActionOutcome::Forward(body)) };
        let Route { answer: response, rewrite, headers, .. } = route;
        if let Some(response) = response {
            if request.head.fields.contains(USER_REQUIRED) {
                return Err(RequestError::login_required(
                    "no agent verifies the credential on this route",
                ));
            }
            flags.add(RequestFlags::ANSWERED);
            let response = local_response(response, route, request, decision.site_scheme)?;
            // A site applies its own headers first.
            let response =
                if self.routes.is_of_site() { response } else { self.apply_to_response(response) };
            return Ok(ActionOutcome::Respond(response));
        }
        let is_undone = route.rewrites_responses || route.rewrites_redirects;
        let authority = is_undone.then(|| request.authority().to_owned());
        if route.rewrites_responses
            && let Some(response) = add_final_slash(route, request)
        {
            flags.add(RequestFlags::ANSWERED);
            return Ok(ActionOutcome::Respond(response));
        }
        if let Some(rewrite) = rewrite {
            flags.add(RequestFlags::REWRITTEN);
            apply_rewrite(rewrite, route, request)?;
        }
        if let Some(prefix) = &route.forwarded_prefix {
            request.head.fields.set("x-forwarded-prefix", prefix.as_bytes());
        }
        if headers.request.fields().any(|field| field.secret().is_some()) {
            self.check_recipient(worker, source, &decision.service)?;
            decision.actions = Some(Self::new(&self.routes, self.route_index));
        }
        self.change_request_headers(worker, source, &mut request.head.fields, &headers.request)?;
        (body, self.mirror_holds) =
            self.start_mirrors(worker, source, decision, (request, flags), body);
        self.authority = authority;
        Ok(ActionOutcome::Forward(body))
    }

    /// Returns the body for the original request, and what makes its copies wait for it.
    fn start_mirrors(
        &self, worker: &Arc<Worker>, source: &CallerIdentity, decision: &RouteDecision,
        (request, flags): (&NormalizedRequest, &mut RequestFlags), mut body: ProxyBody,
    ) -> (ProxyBody, Vec<MirrorHold>) {
        let requested_service = &self.routes.service;
        let mirrors = self.route().map_or(&[][..], |route| &route.mirrors);
        let mirrors = mirrors.iter().filter(|_| request.head.upgrade.is_empty());
        let draw = || worker.route_state.draw(Draw::Mirror);
        let may_receive = |mirror: &&Mirror| {
            let to = mirror.service.as_ref().unwrap_or(requested_service);
            let is_allowed = self.check_recipient(worker, source, to).is_ok();
            if !is_allowed {
                worker.recorder.metrics.steering().mirror(&source.name, to.as_str(), "secret");
            }
            is_allowed
        };
        let mut holds = Vec::new();
        for mirror in mirrors.filter(|mirror| mirror.percent.takes(draw())).filter(may_receive) {
            flags.add(RequestFlags::MIRRORED);
            let copied = mirror::start_mirror(
                worker,
                source,
                (requested_service, decision),
                mirror,
                &request.head,
                body,
            );
            body = copied.0;
            holds.extend(copied.1);
        }
        (body, holds)
    }

    /// Fails if the route adds a secret of `source` that may not be sent to the service `to`.
    pub(super) fn check_recipient(
        &self, worker: &Worker, source: &CallerIdentity, to: &ServiceName,
    ) -> Result<(), RequestError> {
        let Some(route) = self.route().filter(|_| !self.routes.is_of_site()) else { return Ok(()) };
        let mut names = route.headers.request.fields().filter_map(|field| field.secret());
        names.try_for_each(|name| {
            let config = worker.shared.config.current();
            let edge = source.id.as_service().and_then(|(_, service)| config.edges.of(service));
            HeaderSecrets {
                caller: &source.name,
                edge: edge.map(|edge| &**edge),
                recipient: Some(to),
            }
            .get(name)
            .map(drop)
        })
    }

    /// Like `apply_header_changes`, with values that may end in a secret of `source`.
    fn change_request_headers(
        &self, worker: &Worker, source: &CallerIdentity, fields: &mut Fields,
        changes: &FieldChanges,
    ) -> Result<(), RequestError> {
        if changes.fields().all(|field| field.secret().is_none()) {
            return apply_header_changes(fields, changes)
                .map_err(|error| route_action_error(&error));
        }
        let config = worker.shared.config.current();
        let edge = source.id.as_service().and_then(|(_, service)| config.edges.of(service));
        let secrets = HeaderSecrets {
            caller: &source.name,
            edge: edge.map(|edge| &**edge),
            recipient: (!self.routes.is_of_site()).then_some(&self.routes.service),
        };
        fields.retain(|name, _| !changes.drops(name));
        changes.fields().try_for_each(|field| {
            let secret = field.secret().map(|name| secrets.get(name)).transpose()?;
            let value = [field.value().as_bytes(), secret.unwrap_or_default()].concat();
            if secret.is_some() {
                let marked =
                    fields.append(crate::http::headers::SECRET.as_bytes(), field.name().as_bytes());
                marked.map_err(|error| route_action_error(&error))?;
            }
            fields
                .append(field.name().as_bytes(), &value)
                .map_err(|error| route_action_error(&error))
        })
    }

    /// Returns the response to a CORS preflight request, or `None` for any other request.
    fn preflight_response(&self, request: &NormalizedRequest) -> Option<Response<ProxyBody>> {
        let route = self.route().filter(|route| route.cors.is_some())?;
        let headers: Vec<_> = request.head.fields.pairs().collect();
        let (method, path) = (request.head.method.as_str(), request.path());
        preflight(&HttpRequest { method, path, headers: &headers })?;
        let mut response = Response::new(StatusCode::NO_CONTENT, ProxyBody::empty());
        self.set_cors_headers(&mut response.fields, true);
        if route.cors_any_method && response.fields.contains("access-control-allow-origin") {
            let method = request.head.fields.get("access-control-request-method")?;
            response.fields.set("access-control-allow-methods", method);
            response.fields.append(b"vary", b"access-control-request-method").ok()?;
        }
        Some(response)
    }

    /// Applies the actions that affect the response.
    pub(super) fn apply_to_response(
        &self, mut response: Response<ProxyBody>,
    ) -> Response<ProxyBody> {
        if let Some(bandwidth) = self.bandwidth {
            response = response.map(|body| body.with_bandwidth_limit(bandwidth));
        }
        if let Some(route) = self.route() {
            if let Some((authority, rewrite)) = self.authority.as_ref().zip(route.rewrite.as_ref())
            {
                let knows_prefix = route.forwarded_prefix.is_some();
                ReverseRewrite::new(rewrite, &route.path, authority, knows_prefix)
                    .apply(&mut response.fields, route.rewrites_responses);
            }
            if let Err(error) = apply_header_changes(&mut response.fields, &route.headers.response)
            {
                tracing::debug!(%error, "cannot apply the route's header changes to the response");
            }
            self.set_cors_headers(&mut response.fields, false);
        }
        response
    }

    /// Adds CORS headers to a proxy error response. Without them, a browser would report a network
    /// error to the page instead.
    pub(super) fn apply_to_error(&self, response: &mut Response<ProxyBody>) {
        self.set_cors_headers(&mut response.fields, false);
    }

    fn set_cors_headers(&self, fields: &mut Fields, preflight: bool) {
        let Some(cors) = self.cors() else { return };
        fields.retain(|name, _| !name.starts_with(b"access-control-"));
        for (name, value) in cors.fields(self.origin.as_deref(), preflight) {
            if let Err(error) = fields.append(name.as_bytes(), value.as_bytes()) {
                tracing::debug!(%error, name, "cannot add a CORS header to the response");
            }
        }
    }
}

fn route_action_error(reason: &dyn std::fmt::Display) -> RequestError {
    RequestError::BadRequest(format!("the route's changes make the request invalid: {reason}"))
}

/// Redirects `/app` to `/app/` if the application would take it for a directory, because its
/// relative links would leave the prefix.
fn add_final_slash(route: &Route, request: &NormalizedRequest) -> Option<Response<ProxyBody>> {
    let PathMatch::Prefix(prefix) = &route.path else { return None };
    let is_directory = route.rewrite.as_ref()?.path_prefix.as_ref()?.ends_with('/');
    let is_page = request.head.method.is_safe() && request.head.upgrade.is_empty();
    (is_directory && is_page && request.path() == prefix.trim_end_matches('/')).then(|| {
        let mut response = Response::new(StatusCode::TEMPORARY_REDIRECT, ProxyBody::empty());
        let location = format!("{}/{}", request.path(), request.query_suffix());
        response.fields.set("location", &Target::encode_latin1(&location));
        response
    })
}

fn apply_rewrite(
    rewrite: &Rewrite, route: &Route, request: &mut NormalizedRequest,
) -> Result<(), RequestError> {
    let query = route.query_suffix(&route.path, request.path(), request.query_suffix());
    let path = route
        .rewritten_path(rewrite, &route.path, request.path())
        .map_err(|error| route_action_error(&error))?;
    let unchanged = || route.rewrite_query.as_ref().map(|_| path_of(request.target()).to_owned());
    if let Some(path) = path.or_else(unchanged).filter(|_| request.target() != "*") {
        if !request.head.fields.contains(ORIGINAL_TARGET) {
            let original = request.canonical.target(request.target());
            request.head.fields.set(ORIGINAL_TARGET, &Target::encode_latin1(&original));
        }
        // The unchanged part of the path keeps its spelling, if that does not change the result.
        let spliced = rewrite.splice(&route.path, path_of(request.target()));
        let target =
            spliced.filter(|spliced| visible_path(spliced) == path).unwrap_or(path) + &query;
        request.canonical.set_target(&target);
        request.head.path = Some(target);
    }
    if let Some(host) = &rewrite.host {
        request.head.authority = Some(host.clone());
        request.canonical.clear_authority();
    }
    Ok(())
}

pub(crate) fn apply_header_changes(
    fields: &mut Fields, changes: &FieldChanges,
) -> Result<(), FieldError> {
    if changes.is_empty() {
        return Ok(());
    }
    fields.retain(|name, _| !changes.drops(name));
    let mut added = changes.fields();
    added.try_for_each(|field| fields.append(field.name().as_bytes(), field.value().as_bytes()))
}

/// Applies `changes` to `fields`, and returns whether all of them succeeded.
#[cfg(feature = "fuzzing")]
pub fn fuzz_change(fields: &mut Fields, changes: &FieldChanges) -> bool {
    apply_header_changes(fields, changes).is_ok()
}

/// Builds a route's redirect or direct response.
fn local_response(
    action: &DirectResponse, route: &Route, request: &NormalizedRequest,
    site_scheme: Option<Scheme>,
) -> Result<Response<ProxyBody>, RequestError> {
    match action {
        DirectResponse::Redirect(redirect) => {
            let mut response = Response::new(status(redirect.status)?, ProxyBody::empty());
            // Use the canonical path, because a browser would treat `//host` or `/\host` as another
            // site.
            path::canonical_with(path_of(request.target()), &Escapes::ALL)
                .map_err(|error| route_action_error(&error))?;
            let sent = (request.authority(), request.path());
            let redirect = &route
                .expand_redirect(redirect, &route.path, request.path())
                .map_err(|error| route_action_error(&error))?;
            let query = route.query_suffix(&route.path, request.path(), request.query_suffix());
            let redirect = route.resolve_redirect(redirect, &route.path, sent, site_scheme);
            let location =
                redirect.location(request.authority(), &format!("{}{query}", request.path()));
            response
                .fields
                .append(b"location", &Target::encode_latin1(&location))
                .map_err(|error| route_action_error(&error))?;
            Ok(response)
        }
        DirectResponse::Respond(action) => direct_response(action),
    }
}

/// Builds a direct response from policy.
pub(super) fn direct_response(respond: &Respond) -> Result<Response<ProxyBody>, RequestError> {
    let Respond { status: code, body, headers } = respond;
    let mut response = Response::new(status(*code)?, ProxyBody::from_bytes(body.clone()));
    if !body.is_empty() {
        response.fields.set(name::CONTENT_TYPE, b"text/plain; charset=utf-8");
    }
    let set = FieldChanges { set: headers.clone(), ..FieldChanges::default() };
    apply_header_changes(&mut response.fields, &set).map_err(|error| route_action_error(&error))?;
    Ok(response)
}

fn status(code: u16) -> Result<StatusCode, RequestError> {
    StatusCode::from_u16(code).map_err(|error| route_action_error(&error))
}
