//! The interface through which the dashboard reaches the API.

use std::net::SocketAddr;

use axum::body::Body;
use futures_util::future::BoxFuture;
use http::Response;
use mesh_core::api::RouteSpec;
use mesh_net::token::Secret;

/// Executes API requests: in this process for `meshd`, or over the network for `mesh ui`.
pub trait ApiBackend: Send + Sync {
    /// Executes `call`. A failure is a response in the API's error format.
    fn execute(&self, call: ApiCall) -> BoxFuture<'static, Response<Body>>;
}

/// An API request that a dashboard session may make.
#[derive(Debug)]
#[non_exhaustive]
pub struct ApiCall {
    /// The route that the request matches.
    pub route: &'static RouteSpec,
    /// The path and query.
    pub target: String,
    /// The token that the user signed in with. `None` after signing in with a one-time link, which
    /// grants the backend's own credential.
    pub token: Option<Secret>,
    /// The browser's address.
    pub client: SocketAddr,
    /// The request body, not yet read.
    pub body: Body,
}
