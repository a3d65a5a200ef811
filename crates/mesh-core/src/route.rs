//! `find`: which route takes this request? First match wins, top down.

use serde::{Deserialize, Serialize};

use crate::access::{any_value_is, is_caller};
use crate::identity::SpiffeId;
use crate::policy::{Fault, HttpRequest, Origin, Resilience, RouteMatch, Steering, preflight};
use crate::resource::{Backend, CompiledRoute, ServiceRoutes};

/// What routes look at.
#[derive(Clone, Copy, Debug)]
pub struct RouteRequest<'a> {
    /// Who calls.
    pub caller: &'a SpiffeId,
    /// The request.
    pub http: HttpRequest<'a>,
    /// What stands behind the `?`.
    pub query: Option<&'a str>,
}

/// The route found, with its reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found<'a> {
    /// This route matched first.
    Route(&'a CompiledRoute),
    /// None matched: all endpoints of the service.
    Default,
}

/// A route, as named in logs and answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RouteRef"))]
pub struct RouteRef {
    /// `service.orders/route[0]`, or `service.orders/default`.
    pub id: String,
    /// Where it stands, if anywhere.
    pub origin: Option<Origin>,
    /// The version of the file it stands in; 0 if there is none.
    pub version: u64,
}

/// The first route of `routes` that takes `request`; a connection whose requests are not seen
/// (`None`) is taken by routes that ask nothing of them.
pub fn find<'a>(routes: &'a ServiceRoutes, request: Option<&RouteRequest<'_>>) -> Found<'a> {
    let taken = |route: &&CompiledRoute| match request {
        Some(request) => takes(routes, route, request),
        None => route.matches == RouteMatch::default(),
    };
    let first = routes.routes.iter().find(taken);
    first.map_or(Found::Default, Found::Route)
}

/// Whether `route`, one of `routes`, takes `request`.
fn takes(routes: &ServiceRoutes, route: &CompiledRoute, request: &RouteRequest<'_>) -> bool {
    let (wanted, http) = (&route.matches, &request.http);
    // a browser that asks for leave asks where the request itself would go
    let asked = route.steering.cors.as_ref().and_then(|_| preflight(http));
    let method = asked.unwrap_or(http.method);
    (wanted.methods.is_empty() || wanted.methods.iter().any(|wanted| wanted.as_str() == method))
        && wanted.path.matches(http.path)
        && wanted.headers.iter().all(|header| any_value_is(header, http))
        && wanted.query.iter().all(|wanted| wanted.matches(request.query.unwrap_or_default()))
        && is_caller(&wanted.from, &routes.id.trust_domain, request.caller)
}

impl<'a> Found<'a> {
    /// What is done to its requests besides sending them.
    pub fn steering(&self) -> Option<&'a Steering> {
        match self {
            Self::Route(route) => Some(&route.steering),
            Self::Default => None,
        }
    }

    /// The failures on purpose that `caller` gets: the route's, or else those of all of `routes`.
    pub fn fault(&self, routes: &'a ServiceRoutes, caller: &SpiffeId) -> Option<&'a Fault> {
        let own = self.steering().and_then(|steering| steering.fault.as_ref());
        let fault = own.or(routes.fault.as_ref());
        fault.filter(|fault| is_caller(&fault.from, &routes.id.trust_domain, caller))
    }

    /// The route as named in logs and answers.
    pub fn reference(&self, routes: &ServiceRoutes) -> RouteRef {
        let (id, origin) = match self {
            Self::Route(route) => {
                let id = format!("service.{}/route[{}]", routes.service, route.index);
                (id, Some(route.origin.clone()))
            }
            Self::Default => (format!("service.{}/default", routes.service), routes.origin.clone()),
        };
        RouteRef { id, origin, version: routes.version }
    }

    /// Longest time for one request, in milliseconds.
    pub fn timeout_ms(&self, routes: &ServiceRoutes) -> u64 {
        match self {
            Self::Route(route) => route.timeout_ms,
            Self::Default => routes.timeout_ms,
        }
    }

    /// What callers do when the service is slow, failing or busy.
    pub fn resilience(&self, routes: &'a ServiceRoutes) -> &'a Resilience {
        match self {
            Self::Route(route) => &route.resilience,
            Self::Default => &routes.resilience,
        }
    }

    /// The backend at `draw`, a place on a line from 0 to the largest number on which each has a part
    /// as long as its weight; `None` is all endpoints of the service itself.
    pub fn backend(&self, draw: u64) -> Option<&'a Backend> {
        let Self::Route(route) = self else {
            return None;
        };
        let total: u64 = route.backends.iter().map(|backend| u64::from(backend.weight)).sum();
        // below `total`, so that it fits
        let mut at = ((u128::from(draw) * u128::from(total)) >> 64) as u64;
        for backend in &route.backends {
            let weight = u64::from(backend.weight);
            if at < weight {
                return Some(backend);
            }
            at -= weight;
        }
        route.backends.last()
    }
}

#[cfg(test)]
mod tests;
