//! The types that describe a route.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{API_ROUTES, ApiRoute, ROUTES, RouteId};
use crate::trust::Permission;

/// The type of a request or response body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Body {
    /// No body.
    None,
    /// JSON of this type.
    Json(&'static str),
    /// A checkpoint file.
    Binary,
    /// Messages of the agent stream, in both directions.
    Stream,
    /// Streamed JSON of this type, one object per line.
    Lines(&'static str),
}

/// One route.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ApiRouteSpec {
    /// Identifies the handler.
    pub id: ApiRoute,
    /// The HTTP method.
    pub method: &'static str,
    /// The path, with `{name}` for a variable segment.
    pub path: &'static str,
    /// The permission that the caller needs.
    pub permission: Permission,
    /// Whether the route supports blocking queries (`index` and `wait`) and the `stale` and
    /// `consistent` read modes.
    pub watch: bool,
    /// The request body.
    pub request: Body,
    /// The response body.
    pub response: Body,
    /// The schema of the fields that an extended response adds, if the route has one.
    pub companion: Option<&'static str>,
    /// A one-line description.
    pub summary: &'static str,
}

/// A route of release 0.1.1. [`ApiRouteSpec`] also describes newer ones.
#[derive(Clone, Copy, Debug)]
pub struct RouteSpec {
    /// Identifies the handler.
    pub id: RouteId,
    /// The HTTP method.
    pub method: &'static str,
    /// The path, with `{name}` for a variable segment.
    pub path: &'static str,
    /// The permission that the caller needs.
    pub permission: Permission,
    /// Whether the route supports blocking queries (`index` and `wait`) and the `stale` and
    /// `consistent` read modes.
    pub watch: bool,
    /// The request body.
    pub request: Body,
    /// The response body.
    pub response: Body,
    /// A one-line description.
    pub summary: &'static str,
}

/// A route with a JSON response. The module [`route`](super::route) has a type for each.
pub trait JsonRoute {
    /// The route.
    const ID: ApiRoute;
    /// The request body, or `()` if there is none.
    type Request: Serialize + Sync;
    /// The response body.
    type Response: DeserializeOwned;
}

/// A route that sends more fields to clients that state their feature level.
pub trait ExtendedRoute: JsonRoute {
    /// The response body with those fields.
    type Extended: DeserializeOwned;
}

// The released routes come first in `ApiRoute`, so a route has the same index in both tables.
impl ApiRoute {
    /// Returns the route's row of the table.
    pub fn spec(self) -> &'static ApiRouteSpec {
        &API_ROUTES[self as usize]
    }

    /// Returns the route's row of [`ROUTES`], unless it is newer than that table.
    pub fn released(self) -> Option<&'static RouteSpec> {
        ROUTES.get(self as usize)
    }
}

impl From<RouteId> for ApiRoute {
    fn from(id: RouteId) -> Self {
        API_ROUTES[id as usize].id
    }
}
