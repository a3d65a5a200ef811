//! Forwards the dashboard's API requests to the servers.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Response, StatusCode};
use mesh_core::api::{ApiError, LEADER_HEADER, REQUEST_ID_HEADER, REVISION_HEADER};
use mesh_core::limits::POLICY_APPLY_BYTES_MAX;
use mesh_net::body::read_whole;
use mesh_net::client::{Client, ClientError, ErrorKind, ForwardedResponse};
use mesh_net::telemetry::Chain;
use meshd::dashboard::{ApiBackend, ApiCall, Body, DashboardCall, error_response};

/// The size of the largest body that the API accepts from a session: a policy apply as JSON.
const BODY_BYTES_MAX: usize = POLICY_APPLY_BYTES_MAX * 3 / 2;
const BODY_WAIT: Duration = Duration::from_secs(30);
const FORWARDED_HEADERS: [&str; 4] =
    ["content-type", LEADER_HEADER, REQUEST_ID_HEADER, REVISION_HEADER];

/// Reaches the API through a client, which verifies the servers and fails over between them.
pub(super) struct RemoteApi(pub(super) Client);

impl ApiBackend for RemoteApi {
    fn execute(&self, call: ApiCall) -> BoxFuture<'static, Response<Body>> {
        self.execute_route(call.into())
    }

    fn execute_route(&self, call: DashboardCall) -> BoxFuture<'static, Response<Body>> {
        Box::pin(forward(self.0.clone(), call))
    }
}

async fn forward(client: Client, call: DashboardCall) -> Response<Body> {
    let DashboardCall { route, target, token, body, .. } = call;
    let client = match token.map(|token| client.with_token(&token)).transpose() {
        Ok(signed_in) => signed_in.unwrap_or(client),
        Err(error) => return client_failure(&error),
    };
    // The body is buffered, so that it can be sent to another server.
    let body = match tokio::time::timeout(BODY_WAIT, read_body(body)).await {
        Ok(Ok(body)) => body,
        Ok(Err(response)) => return *response,
        Err(_) => {
            let message = format!("the request body did not arrive within {BODY_WAIT:?}");
            return failure(StatusCode::REQUEST_TIMEOUT, "slow_body", message);
        }
    };
    match client.forward_with_level(route, target, body).await {
        Ok(forwarded) => success(forwarded),
        Err(error) => client_failure(&error),
    }
}

async fn read_body(body: Body) -> Result<Bytes, Box<Response<Body>>> {
    let error = match read_whole(body, BODY_BYTES_MAX).await {
        Ok(body) => return Ok(body),
        Err(error) => error,
    };
    Err(Box::new(if error.is::<http_body_util::LengthLimitError>() {
        let message = format!("the request body has over {BODY_BYTES_MAX} bytes");
        failure(StatusCode::PAYLOAD_TOO_LARGE, "too_large", message)
    } else {
        let message = format!("the request body was truncated: {error}");
        failure(StatusCode::BAD_REQUEST, "broken_body", message)
    }))
}

fn success(forwarded: ForwardedResponse) -> Response<Body> {
    let ForwardedResponse { headers, body, .. } = forwarded;
    let mut response = Response::new(Body::from_stream(body));
    for name in FORWARDED_HEADERS {
        if let Some(value) = headers.get(name) {
            response.headers_mut().insert(name, value.clone());
        }
    }
    response
}

/// Passes on a server's error, or describes why no server responded.
fn client_failure(error: &ClientError) -> Response<Body> {
    if let ClientError::Api { status, error } = error {
        let status = StatusCode::from_u16(*status).unwrap_or(StatusCode::BAD_GATEWAY);
        return error_response(status, error);
    }
    let (status, code) = match error.kind() {
        ErrorKind::Forbidden => (StatusCode::UNAUTHORIZED, "unauthenticated"),
        ErrorKind::Unknown => (StatusCode::GATEWAY_TIMEOUT, "outcome_unknown"),
        ErrorKind::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "unreachable"),
        ErrorKind::Invalid | ErrorKind::NotFound | ErrorKind::Conflict => {
            (StatusCode::BAD_REQUEST, "invalid")
        }
    };
    failure(status, code, Chain(error).to_string())
}

fn failure(status: StatusCode, code: &str, message: String) -> Response<Body> {
    let error = ApiError { code: code.to_owned(), message, field: None, request_id: None };
    error_response(status, &error)
}
