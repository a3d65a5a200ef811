//! Calls a route with the body types that the route table declares for it.

use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use mesh_core::api_routes::{ApiRoute, Body, ExtendedRoute, JsonRoute};
use serde::Serialize;
use serde::ser::Error as _;

use super::ClientError;
use super::request::{ApiRequest, Client, ReadOptions, Response};

/// A request for the route `R` that has not been sent yet.
#[derive(Debug)]
#[must_use]
pub struct RouteCall<'a, R> {
    client: &'a Client,
    name: &'a str,
    request: ApiRequest,
    route: PhantomData<fn() -> R>,
}

impl Client {
    /// Starts a request for a route of `mesh_core::api_routes::route`.
    pub fn route<R: JsonRoute>(&self) -> RouteCall<'_, R> {
        RouteCall { client: self, name: "", request: call(R::ID, "", None), route: PhantomData }
    }
}

impl<'a, R: JsonRoute> RouteCall<'a, R> {
    /// Sets the variable segment of the path, such as `{node}`.
    pub fn name(self, name: &'a str) -> Self {
        Self { name, ..self }
    }

    /// Adds query parameters.
    pub fn query(mut self, pairs: impl IntoIterator<Item = (&'static str, String)>) -> Self {
        self.request.query.extend(pairs);
        self
    }

    /// Selects the consistency mode, or makes the request a blocking query.
    pub fn options(self, options: ReadOptions) -> Self {
        let (query, wait) = ApiRequest::query_of(&options);
        self.query(query).extra_time(wait)
    }

    /// Lets the client send the request again after a failure, as it does with every `GET`.
    pub fn idempotent(mut self) -> Self {
        self.request.idempotent = true;
        self
    }

    /// States this client's feature level, to receive the values that older clients do not know.
    pub fn with_level(mut self) -> Self {
        self.request.extended = true;
        self
    }

    /// Extends the call timeout, for a route that takes long to respond.
    pub fn extra_time(mut self, wait: Duration) -> Self {
        self.request.wait = self.request.wait.saturating_add(wait);
        self
    }

    /// Sends the request. `body` is `&()` if the route takes none.
    ///
    /// # Errors
    /// Returns a `ClientError`, whose `kind` indicates how to react.
    pub async fn send(self, body: &R::Request) -> Result<Response<R::Response>, ClientError> {
        self.client.read(self.finish(body)?).await
    }

    /// Like `send`, but states this client's feature level to receive the newer fields too.
    ///
    /// # Errors
    /// Returns a `ClientError`, whose `kind` indicates how to react.
    pub async fn send_extended(
        self, body: &R::Request,
    ) -> Result<Response<R::Extended>, ClientError>
    where
        R: ExtendedRoute,
    {
        self.client.read(ApiRequest { extended: true, ..self.finish(body)? }).await
    }

    fn finish(self, body: &R::Request) -> Result<ApiRequest, ClientError> {
        check_name(self.name)?;
        let body = (R::ID.spec().request != Body::None).then(|| json(body)).transpose()?;
        Ok(ApiRequest { path: path(R::ID, self.name), body, ..self.request })
    }
}

/// Rejects a name that could turn the path into that of another route.
fn check_name(name: &str) -> Result<(), ClientError> {
    let is_safe = |byte: u8| byte.is_ascii_graphic() && !b"/\\?#%".contains(&byte);
    if name.bytes().all(is_safe) && !matches!(name, "." | "..") {
        return Ok(());
    }
    let text = format!("the name {name:?} is not a single path segment");
    Err(ClientError::Encode(serde_json::Error::custom(text)))
}

/// Returns a route's path with `segment` in place of its `{name}` parameter. Names never need
/// escaping.
pub(super) fn path(id: ApiRoute, segment: &str) -> String {
    let path = id.spec().path;
    match (path.find('{'), path.find('}')) {
        (Some(from), Some(to)) => format!("{}{segment}{}", &path[..from], &path[to + 1..]),
        _ => path.to_owned(),
    }
}

pub(super) fn call(id: ApiRoute, segment: &str, body: Option<(&'static str, Bytes)>) -> ApiRequest {
    let method = Method::from_bytes(id.spec().method.as_bytes()).unwrap_or_default();
    let (safe, path) = (method == Method::GET, path(id, segment));
    let (query, wait) = (Vec::new(), Duration::ZERO);
    ApiRequest { method, path, query, body, idempotent: safe, wait, extended: false }
}

pub(super) fn json(body: &impl Serialize) -> Result<(&'static str, Bytes), ClientError> {
    let bytes = serde_json::to_vec(body).map_err(ClientError::Encode)?;
    Ok(("application/json", bytes.into()))
}
