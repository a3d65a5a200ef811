//! Forwards API requests on behalf of another client, such as a browser, without decoding them.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use http::HeaderMap;
use mesh_core::api_routes::{ApiRoute, RouteSpec};
use mesh_core::limits::WAIT_SECONDS_MAX;
use mesh_core::trust::Permission;
use tokio::time::Instant;

use super::ClientError;
use super::builder::bearer;
use super::call::call;
use super::request::{ApiRequest, Client, RawResponse, next_chunk};
use crate::token::Secret;

/// A successful response whose body is still arriving.
#[non_exhaustive]
pub struct ForwardedResponse {
    /// The response headers.
    pub headers: HeaderMap,
    /// The response body. Dropping it cancels the request.
    pub body: BoxStream<'static, Result<Bytes, ClientError>>,
}

impl Client {
    /// Returns a clone that authenticates with `token`. It shares this client's connections, on
    /// which servers prefer a token to the client certificate.
    ///
    /// # Errors
    /// `ClientError::Token` if the token is not a valid header value.
    pub fn with_token(&self, token: &Secret) -> Result<Self, ClientError> {
        Ok(Self { authorization: Some(bearer(token)?), ..self.clone() })
    }

    /// Sends a request for `route` with the usual failover. `target` is its path and query, and
    /// `body` is JSON or empty. The timeout ends when the response headers arrive.
    ///
    /// # Errors
    /// Returns a `ClientError`, whose `kind` indicates how to react.
    pub async fn forward(
        &self, route: &RouteSpec, target: String, body: Bytes,
    ) -> Result<ForwardedResponse, ClientError> {
        self.forward_route(route.id.into(), target, body).await
    }

    /// Like `forward`, for any route.
    ///
    /// # Errors
    /// Returns a `ClientError`, whose `kind` indicates how to react.
    pub async fn forward_route(
        &self, route: ApiRoute, target: String, body: Bytes,
    ) -> Result<ForwardedResponse, ClientError> {
        self.relay(route, target, body, false).await
    }

    /// Like `forward_route`, for a reader that knows all fields of this release.
    ///
    /// # Errors
    /// Returns a `ClientError`, whose `kind` indicates how to react.
    pub async fn forward_with_level(
        &self, route: ApiRoute, target: String, body: Bytes,
    ) -> Result<ForwardedResponse, ClientError> {
        self.relay(route, target, body, true).await
    }

    async fn relay(
        &self, route: ApiRoute, target: String, body: Bytes, extended: bool,
    ) -> Result<ForwardedResponse, ClientError> {
        let route = route.spec();
        let is_blocking = route.watch && (target.contains("?index=") || target.contains("&index="));
        let wait = Duration::from_secs(if is_blocking { WAIT_SECONDS_MAX } else { 0 });
        let body = (!body.is_empty()).then_some(("application/json", body));
        let idempotent = route.method == "GET" || route.permission == Permission::Read;
        let request =
            ApiRequest { path: target, idempotent, wait, extended, ..call(route.id, "", body) };
        let mut reply = self.send(request, Instant::now() + self.call_timeout + wait).await?;
        let headers = std::mem::take(reply.response.headers_mut());
        Ok(ForwardedResponse { headers, body: stream::try_unfold(reply, read_chunk).boxed() })
    }
}

async fn read_chunk(mut reply: RawResponse) -> Result<Option<(Bytes, RawResponse)>, ClientError> {
    let chunk = next_chunk(&mut reply).await?;
    Ok(chunk.map(|chunk| (chunk, reply)))
}
