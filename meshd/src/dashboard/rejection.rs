//! The errors that the dashboard's server generates itself, in the format of the API's errors.

use axum::body::Body;
use http::{HeaderValue, Response, StatusCode, header};
use mesh_core::api::ApiError;
use serde::Serialize;

use crate::auth::tokens::NoRandomness;

/// The reason why a request was not served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Rejection {
    #[error(
        "the dashboard is not served under this host name: use localhost with `mesh ui`, or a name in `ui.hosts` with meshd"
    )]
    Host,
    #[error(
        "the Origin header does not match the Host header: a reverse proxy must pass on the browser's Host, with its port"
    )]
    Origin,
    #[error("the session is missing, expired or signed out: sign in again")]
    Session,
    #[error("the link has expired or was already used: press Enter in `mesh ui` for a new one")]
    Link,
    #[error("this is not an API token: paste the whole line that `mesh token create` prints")]
    Token,
    #[error("the body is not as expected: send a JSON object with either \"code\" or \"token\"")]
    SignInBody,
    #[error("this dashboard is read-only: make the change with the `mesh` command")]
    ReadOnly,
    #[error("this route is not available through the dashboard: use the `mesh` command")]
    RouteNotAllowed,
    #[error("the dashboard has no such path, or the path takes another method")]
    NoRoute,
    #[error("the server's response to /v1/whoami is invalid: check that it runs this version")]
    InvalidIdentity,
    #[error(transparent)]
    Random(#[from] NoRandomness),
}

impl Rejection {
    pub(super) fn into_response(self) -> Response<Body> {
        let (status, code) = match self {
            Self::Host => (StatusCode::MISDIRECTED_REQUEST, "host_not_allowed"),
            Self::Origin => (StatusCode::FORBIDDEN, "origin_not_allowed"),
            Self::Session => (StatusCode::UNAUTHORIZED, "session_invalid"),
            Self::Link => (StatusCode::UNAUTHORIZED, "link_invalid"),
            Self::Token => (StatusCode::UNAUTHORIZED, "token_invalid"),
            Self::SignInBody => (StatusCode::BAD_REQUEST, "invalid"),
            Self::ReadOnly => (StatusCode::FORBIDDEN, "read_only"),
            Self::RouteNotAllowed => (StatusCode::FORBIDDEN, "route_not_allowed"),
            Self::NoRoute => (StatusCode::NOT_FOUND, "no_route"),
            Self::InvalidIdentity | Self::Random(_) => {
                (StatusCode::INTERNAL_SERVER_ERROR, "internal")
            }
        };
        let (code, message) = (code.to_owned(), self.to_string());
        error_response(status, &ApiError { code, message, field: None, request_id: None })
    }
}

/// Returns the response for an API error.
pub fn error_response(status: StatusCode, error: &ApiError) -> Response<Body> {
    let mut response = json_response(error);
    *response.status_mut() = status;
    response
}

/// Returns a 200 response with `value` as its body.
pub(super) fn json_response(value: &impl Serialize) -> Response<Body> {
    let mut response = Response::new(Body::from(serde_json::to_vec(value).unwrap_or_default()));
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}
