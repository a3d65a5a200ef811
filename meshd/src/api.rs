//! The HTTPS API, which serves exactly the routes in `mesh_core::api_routes::API_ROUTES`.
//!
//! A request passes through plain functions in this order: `listen` accepts the connection and the
//! client certificate, `auth` authenticates the caller, the route's permission is checked,
//! `request` reads the query and body, `auth` reauthenticates, and `dispatch` calls the handler.
//! `error` maps all errors to statuses, and `openapi` describes the API.

mod access;
mod adoption;
mod attempt_limit;
mod audit;
mod auth;
mod auth_methods;
mod authors;
mod backup;
mod body_budget;
mod ca;
mod caller_key;
mod caller_slots;
mod diagnostics;
mod dispatch;
mod enrol;
mod error;
mod exchanges;
mod flows;
mod group_join;
mod groups;
mod jwts;
mod kek;
mod keys;
mod kv;
mod listen;
mod live;
mod logins;
mod node_catalog;
mod node_commands;
mod node_lifecycle;
mod nodes;
mod openapi;
mod owners;
mod peers;
mod policy;
mod problems;
mod rate_limit;
mod read;
mod recording;
mod request;
mod rollouts;
mod rules;
mod scale;
#[cfg(test)]
mod schema;
mod scrape;
mod secrets;
mod series;
mod servers;
mod sign_in;
mod site_certificate;
mod sites;
mod sources;
mod state;
#[cfg(test)]
mod tests;
mod tokens;
mod upstream_ca;
mod usage;
mod visibility;
mod whoami;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

pub(crate) use attempt_limit::Budgets;
use axum::Router;
use axum::body::Body;
use axum::http::{HeaderValue, Method, Request, Response, StatusCode, header};
use axum::routing::{MethodFilter, MethodRouter};
use error::{Failure, FailureKind, excerpt};
pub(crate) use exchanges::limit_conditions;
pub(crate) use listen::{Listener, serve};
use mesh_core::api::{ApiError, LEADER_HEADER, REQUEST_ID_HEADER, REVISION_HEADER};
use mesh_core::api_routes::{API_ROUTES, ApiRoute, ApiRouteSpec};
use mesh_core::name::RequestId;
use mesh_core::revision::Revision;
use mesh_core::trust::{Permission, Principal, permits};
use mesh_net::tls::PeerIdentity;
pub(crate) use problems::track_problems;
pub(crate) use rate_limit::CallerRateLimits;
use request::ApiRequest;
use serde::Serialize;
pub(crate) use state::Server;

/// The client of a connection, as known from TCP and TLS.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    /// Its address.
    pub(crate) address: SocketAddr,
    /// Its verified certificate, if it presented one.
    pub(crate) identity: Option<PeerIdentity>,
}

/// A handler's successful result.
struct HandlerResponse {
    body: Body,
    content_type: &'static str,
    /// The revision of the state that was read or written.
    revision: Option<Revision>,
}

impl HandlerResponse {
    /// Creates a JSON response.
    fn json<T: Serialize>(value: &T, revision: Revision) -> Result<Self, Failure> {
        let body = serde_json::to_vec(value).map_err(|error| Failure::internal(&error))?;
        Ok(Self { body: body.into(), content_type: JSON, revision: Some(revision) })
    }

    /// Creates a response with the given body and content type.
    fn of(body: impl Into<Body>, content_type: &'static str, revision: Option<Revision>) -> Self {
        Self { body: body.into(), content_type, revision }
    }
}

/// Builds the router: every route in the table, and JSON errors for everything else.
pub(crate) fn router(server: &Arc<Server>) -> Router {
    let mut router = Router::new();
    let mut paths: Vec<&'static str> = API_ROUTES.iter().map(|route| route.path).collect();
    paths.sort_unstable();
    paths.dedup();
    for path in paths {
        let of_path = API_ROUTES.iter().filter(|route| route.path == path);
        let methods =
            of_path.fold(MethodRouter::new(), |methods, spec| add_route(methods, spec, server));
        router = router.route(path, methods);
    }
    let (missing, wrong) = (Arc::clone(server), Arc::clone(server));
    router
        .fallback(move |request: Request<Body>| {
            let message = format!("no route {}", excerpt(request.uri().path()));
            let failure = Failure::new(FailureKind::NotFound, "no_route", message);
            std::future::ready(build_response(&missing, &request_id(), Err(failure)))
        })
        .method_not_allowed_fallback(move |request: Request<Body>| {
            let (method, path) =
                (excerpt(request.method().as_str()), excerpt(request.uri().path()));
            let message = format!("method {method} is not allowed on {path}");
            let failure = Failure::new(FailureKind::MethodNotAllowed, "wrong_method", message);
            std::future::ready(build_response(&wrong, &request_id(), Err(failure)))
        })
}

fn add_route(
    methods: MethodRouter, spec: &'static ApiRouteSpec, server: &Arc<Server>,
) -> MethodRouter {
    let method = Method::from_bytes(spec.method.as_bytes()).unwrap_or_default();
    let Ok(filter) = MethodFilter::try_from(method) else { return methods };
    let server = Arc::clone(server);
    methods.on(filter, move |request: Request<Body>| {
        handle_request(Arc::clone(&server), spec, request)
    })
}

/// Handles one request, from authentication to the response.
async fn handle_request(
    server: Arc<Server>, spec: &'static ApiRouteSpec, request: Request<Body>,
) -> Response<Body> {
    let (id, started_at) = (request_id(), Instant::now());
    let result = serve_route(&server, spec, request, &id).await;
    let is_long_lived = spec.watch
        || matches!(spec.id, ApiRoute::Stream | ApiRoute::KvChanges | ApiRoute::PeerFetch);
    if !is_long_lived {
        server.metrics.observe_duration(started_at.elapsed().as_secs_f64());
    }
    if let Err(failure) = &result {
        failure.log(spec, &id);
    }
    let response = build_response(&server, &id, result);
    server.metrics.count_response(spec.id, response.status().as_u16());
    response
}

async fn serve_route(
    server: &Arc<Server>, spec: &'static ApiRouteSpec, request: Request<Body>, id: &RequestId,
) -> Result<HandlerResponse, Failure> {
    let (head, body) = request.into_parts();
    let peer = head.extensions.get::<Peer>();
    let address = request::address_of(peer);
    let authorization = head.headers.get(header::AUTHORIZATION);
    let principal = match auth::authenticate(server, authorization, peer) {
        Ok(principal) => principal,
        Err(denial) => {
            // Failed authentications count against the anonymous rate limit, to slow down token
            // guessing.
            server.rate_limits.take_request(&Principal::Anonymous, address)?;
            return Err(denial);
        }
    };
    if !request::is_for_application(spec, &principal) {
        server.rate_limits.take_request(&principal, address)?;
    }
    if !permits(&principal, spec.permission) {
        let mut denial = auth::access_denied(&principal, spec.permission);
        if principal == Principal::Anonymous && auth::is_revoked_node(server, peer) {
            // The agent reports its removal only on this evidence.
            denial.field = Some("certificate".to_owned());
        }
        let reason = format!("{} {}: {}", spec.method, spec.path, denial.message);
        server.events.record_denial(&principal, &reason);
        if spec.permission == Permission::Tap {
            diagnostics::audit_tap_denial(server, principal, id, denial.message.clone()).await;
        }
        return Err(denial);
    }
    let (mut api_request, stream) =
        ApiRequest::read(server, spec, principal, id.clone(), &head, body).await?;
    // Reading the body may take minutes. A caller that was revoked meanwhile must not be able to
    // create a new token with this request.
    api_request.principal = auth::reauthenticate(&api_request)?;
    dispatch::dispatch(api_request, stream).await
}

fn build_response(
    server: &Server, id: &RequestId, result: Result<HandlerResponse, Failure>,
) -> Response<Body> {
    let retry_after = result.as_ref().err().and_then(|failure| failure.retry_after);
    let (status, handler_response) = match result {
        Ok(handler_response) => (StatusCode::OK, handler_response),
        Err(failure) => {
            let error = ApiError {
                code: failure.code.to_owned(),
                message: failure.message,
                field: failure.field,
                request_id: Some(id.to_string()),
            };
            let body = serde_json::to_vec(&error).unwrap_or_default();
            (failure.kind.status(), HandlerResponse::of(body, JSON, None))
        }
    };
    let mut response = Response::new(handler_response.body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(handler_response.content_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if let Some(seconds) = retry_after {
        headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    let has_leader = if server.node.leader().is_some() { "true" } else { "false" };
    headers.insert(LEADER_HEADER, HeaderValue::from_static(has_leader));
    let texts = [
        (REQUEST_ID_HEADER, Some(id.to_string())),
        (REVISION_HEADER, handler_response.revision.map(|revision| revision.to_string())),
    ];
    for (name, text) in texts {
        // Both values are ASCII.
        if let Some(mut value) = text.and_then(|text| HeaderValue::try_from(text).ok()) {
            // These values rarely repeat, so keep them from evicting useful entries from the HPACK
            // table.
            value.set_sensitive(true);
            headers.insert(name, value);
        }
    }
    response
}

/// Returns 16 random hex digits. Falls back to zeros without randomness, because IDs are only used
/// to find log lines.
#[expect(clippy::expect_used, reason = "hex digits are a valid request ID")]
fn request_id() -> RequestId {
    let mut bytes = [0; 8];
    if aws_lc_rs::rand::fill(&mut bytes).is_err() {
        bytes = [0; 8];
    }
    hex::encode(bytes).parse().expect("sixteen hex digits are a request id")
}

const JSON: &str = "application/json";
/// Newline-delimited JSON.
const LINES: &str = "application/x-ndjson";
const BINARY: &str = "application/octet-stream";
