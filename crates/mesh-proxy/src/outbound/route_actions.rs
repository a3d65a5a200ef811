//! The actions that a route applies to a request besides choosing its backend.
//!
//! They run in this order: CORS preflight, fault injection, direct response or redirect, rewrite,
//! header changes, mirroring. The callee's agent authorizes the resulting request.

use std::sync::Arc;

use http::StatusCode;
use mesh_core::access::HttpRequest;
use mesh_core::inspect::{path_of, visible_path};
use mesh_core::path::{self, Escapes};
use mesh_core::resource::{
    Bandwidth, CompiledRoute, Cors, DirectResponse, FieldChanges, Respond, Rewrite, RouteActions,
    ServiceRoutes, preflight,
};
use mesh_core::route::RouteSelection;
use mesh_http::message::{FieldError, Fields, Response, Target, name};
use mesh_traffic::low_discrepancy::Draw;

use super::exchange::{NormalizedRequest, RouteDecision};
use super::fault::inject_fault;
use super::mirror::MirrorHold;
use super::{CallerIdentity, mirror};
use crate::body::ProxyBody;
use crate::error::RequestError;
use crate::telemetry::flags::RequestFlags;
use crate::worker::Worker;

/// The actions of the matched route, with their per-request state.
#[derive(Debug)]
pub(super) struct MatchedRouteActions {
    routes: Arc<ServiceRoutes>,
    /// The index of the route, or `None` for the default route.
    at: Option<usize>,
    /// The request's `Origin` header, if the route has a CORS policy.
    origin: Option<Vec<u8>>,
    /// The injected bandwidth limit, for both directions.
    held: Option<Bandwidth>,
    /// Set if a mirrored request is waiting for this one to finish.
    under_way: Option<MirrorHold>,
}

/// The result of applying the route actions to a request.
pub(super) enum ActionOutcome {
    /// Send the request with this body.
    Goes(ProxyBody),
    /// Return this response without sending the request.
    Answered(Response<ProxyBody>),
}

impl MatchedRouteActions {
    /// Returns the actions of `found`, one of `routes`, for requests from `source`, or `None` if
    /// the route only forwards.
    pub(super) fn for_route(
        routes: &Arc<ServiceRoutes>, found: &RouteSelection<'_>, source: &CallerIdentity,
    ) -> Option<Box<Self>> {
        let plain = found.steering().is_none_or(RouteActions::is_empty);
        if plain && found.fault(routes, &source.id).is_none() {
            return None;
        }
        let at = match found {
            RouteSelection::Route(route) => usize::try_from(route.index).ok(),
            RouteSelection::Default => None,
        };
        let routes = Arc::clone(routes);
        Some(Box::new(Self { routes, at, origin: None, held: None, under_way: None }))
    }

    fn route(&self) -> Option<&CompiledRoute> {
        self.at.and_then(|at| self.routes.routes.get(at))
    }

    fn cors(&self) -> Option<&Cors> {
        self.route().and_then(|route| route.steering.cors.as_ref())
    }

    /// Applies the actions that run before the request is sent according to `plan`.
    pub(super) async fn apply_to_request(
        &mut self, proxy: &Arc<Worker>, source: &CallerIdentity, plan: &mut RouteDecision,
        (asked, marks): (&mut NormalizedRequest, &mut RequestFlags), body: ProxyBody,
    ) -> Result<ActionOutcome, RequestError> {
        if self.cors().is_some() {
            self.origin = asked.head.fields.get("origin").map(<[u8]>::to_vec);
        }
        if let Some(answer) = self.preflight_response(asked) {
            marks.add(RequestFlags::ANSWERED);
            return Ok(ActionOutcome::Answered(answer));
        }
        let called = &self.routes.service;
        let found = self.route().map_or(RouteSelection::Default, RouteSelection::Route);
        let mut body = body;
        if let Some(fault) = found.fault(&self.routes, &source.id) {
            let dst = called.as_str();
            let (left, held) = inject_fault(proxy, source, dst, fault, plan.timeout, marks).await?;
            plan.is_hurried |= left < plan.timeout || held.is_some();
            (plan.timeout, self.held) = (left, held);
            if let Some(held) = held {
                body = body.with_bandwidth_limit(held);
            }
        }
        let Some(route) = self.route() else { return Ok(ActionOutcome::Goes(body)) };
        let RouteActions { answer, rewrite, headers, mirror, cors: _, fault: _ } = &route.steering;
        if let Some(answer) = answer {
            marks.add(RequestFlags::ANSWERED);
            return Ok(ActionOutcome::Answered(
                self.apply_to_response(local_response(answer, asked)?),
            ));
        }
        if let Some(rewrite) = rewrite {
            marks.add(RequestFlags::REWRITTEN);
            apply_rewrite(rewrite, route, asked)?;
        }
        apply_header_changes(&mut asked.head.fields, &headers.request)
            .map_err(|why| route_action_error(&why))?;
        let mirror = mirror.as_ref().filter(|_| asked.head.upgrade.is_empty());
        let draw = || proxy.route_state.draw(Draw::Mirror);
        if let Some(mirror) = mirror.filter(|mirror| mirror.percent.takes(draw())) {
            marks.add(RequestFlags::MIRRORED);
            let copied =
                mirror::start_mirror(proxy, source, (called, plan), mirror, &asked.head, body);
            (body, self.under_way) = copied;
        }
        Ok(ActionOutcome::Goes(body))
    }

    /// Returns the response to a CORS preflight request, or `None` for any other request.
    fn preflight_response(&self, asked: &NormalizedRequest) -> Option<Response<ProxyBody>> {
        self.cors()?;
        let headers: Vec<_> = asked.head.fields.pairs().collect();
        let (method, path) = (asked.head.method.as_str(), asked.path());
        preflight(&HttpRequest { method, path, headers: &headers })?;
        let mut answer = Response::new(StatusCode::NO_CONTENT, ProxyBody::empty());
        self.set_cors_headers(&mut answer.fields, true);
        Some(answer)
    }

    /// Applies the actions that affect the response.
    pub(super) fn apply_to_response(
        &self, mut response: Response<ProxyBody>,
    ) -> Response<ProxyBody> {
        if let Some(held) = self.held {
            response = response.map(|body| body.with_bandwidth_limit(held));
        }
        if let Some(route) = self.route() {
            if let Err(error) =
                apply_header_changes(&mut response.fields, &route.steering.headers.response)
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

fn route_action_error(why: &dyn std::fmt::Display) -> RequestError {
    RequestError::BadRequest(format!("the route's changes make the request invalid: {why}"))
}

fn apply_rewrite(
    rewrite: &Rewrite, route: &CompiledRoute, asked: &mut NormalizedRequest,
) -> Result<(), RequestError> {
    let path =
        rewrite.path(&route.matches.path, asked.path()).map_err(|why| route_action_error(&why))?;
    if let Some(path) = path.filter(|_| asked.target() != "*") {
        // The unchanged part of the path keeps its spelling, if that does not change the result.
        let spliced = rewrite.splice(&route.matches.path, path_of(asked.target()));
        let target = spliced.filter(|spliced| visible_path(spliced) == path).unwrap_or(path)
            + asked.query_suffix();
        asked.canonical.set_target(&target);
        asked.head.path = Some(target);
    }
    if let Some(host) = &rewrite.host {
        asked.head.authority = Some(host.clone());
        asked.canonical.clear_authority();
    }
    Ok(())
}

fn apply_header_changes(fields: &mut Fields, changes: &FieldChanges) -> Result<(), FieldError> {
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
    answer: &DirectResponse, asked: &NormalizedRequest,
) -> Result<Response<ProxyBody>, RequestError> {
    match answer {
        DirectResponse::Redirect(redirect) => {
            let mut response = Response::new(status(redirect.status)?, ProxyBody::empty());
            // Use the canonical path, because a browser would treat `//host` or `/\host` as another
            // site.
            path::canonical_with(path_of(asked.target()), &Escapes::ALL)
                .map_err(|why| route_action_error(&why))?;
            let location =
                redirect.location(asked.authority(), &asked.canonical.target(asked.target()));
            response
                .fields
                .append(b"location", &Target::encode_latin1(&location))
                .map_err(|why| route_action_error(&why))?;
            Ok(response)
        }
        DirectResponse::Respond(answer) => direct_response(answer),
    }
}

/// Builds a direct response from policy.
pub(super) fn direct_response(answer: &Respond) -> Result<Response<ProxyBody>, RequestError> {
    let Respond { status: code, body, headers } = answer;
    let mut response = Response::new(status(*code)?, ProxyBody::from_bytes(body.clone()));
    if !body.is_empty() {
        response.fields.set(name::CONTENT_TYPE, b"text/plain; charset=utf-8");
    }
    let set = FieldChanges { set: headers.clone(), ..FieldChanges::default() };
    apply_header_changes(&mut response.fields, &set).map_err(|why| route_action_error(&why))?;
    Ok(response)
}

fn status(code: u16) -> Result<StatusCode, RequestError> {
    StatusCode::from_u16(code).map_err(|why| route_action_error(&why))
}
