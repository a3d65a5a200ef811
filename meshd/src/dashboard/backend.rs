//! The interface through which the dashboard reaches the API.

use std::net::SocketAddr;

use axum::body::Body;
use futures_util::future::BoxFuture;
use http::Response;
use mesh_core::api_routes::{ApiRoute, RouteSpec};
use mesh_net::token::Secret;

use super::rejection::Rejection;

/// Executes API requests: in this process for `meshd`, or over the network for `mesh ui`.
pub trait ApiBackend: Send + Sync {
    /// Executes `call`. A failure is a response in the API's error format.
    fn execute(&self, call: ApiCall) -> BoxFuture<'static, Response<Body>>;

    /// Executes a call of any route. By default, routes newer than release 0.1.1 are not found.
    fn execute_route(&self, call: DashboardCall) -> BoxFuture<'static, Response<Body>> {
        let DashboardCall { route, target, token, client, body } = call;
        match route.released() {
            Some(route) => self.execute(ApiCall { route, target, token, client, body }),
            None => Box::pin(async { Rejection::NoRoute.into_response() }),
        }
    }
}

/// An API request that a dashboard session may make.
#[derive(Debug)]
#[non_exhaustive]
pub struct DashboardCall {
    /// The route that the request matches.
    pub route: ApiRoute,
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

impl From<ApiCall> for DashboardCall {
    fn from(ApiCall { route, target, token, client, body }: ApiCall) -> Self {
        Self { route: route.id.into(), target, token, client, body }
    }
}

/// A [`DashboardCall`] of a route of release 0.1.1.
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
