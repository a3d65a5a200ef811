//! Route selection. Routes are tried in order, and the first match wins. A route that refuses a
//! request matches every spelling of its path that a deny rule would.

use serde::{Deserialize, Serialize};

use crate::access::{PathCover, any_header_value_matches, header_verdicts, is_caller};
#[doc(hidden)]
pub use crate::compat::route_aliases::*;
use crate::identity::SpiffeId;
use crate::policy::{
    DirectResponse, Fault, HeaderMatch, HttpRequest, OptionsByRoute, Origin, Resilience,
    RouteActions, RouteMatch, preflight,
};
use crate::resource::{Backend, CompiledRoute, ServiceRoutes};

/// The parts of a request that routes match on.
#[derive(Clone, Copy, Debug)]
pub struct RouteRequest<'a> {
    /// The caller's identity.
    pub caller: &'a SpiffeId,
    /// The request.
    pub http: HttpRequest<'a>,
    /// The query string, without the `?`.
    pub query: Option<&'a str>,
}

/// The result of route selection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteSelection<'a> {
    /// This route matched first.
    Route(&'a CompiledRoute),
    /// No route matched, so the request goes to all endpoints of the service.
    Default,
}

/// A reference to a route, as used in logs and API responses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RouteRef"))]
pub struct RouteRef {
    /// `service.orders/route[0]`, or `service.orders/default`.
    pub id: String,
    /// Where the route is defined, if anywhere.
    pub origin: Option<Origin>,
    /// The version of the file that defines it, or 0 if there is none.
    pub version: u64,
}

/// Returns the first route that matches `request`. An opaque connection (`None`) matches only
/// routes without conditions.
pub fn find<'a>(
    routes: &'a ServiceRoutes, request: Option<&RouteRequest<'_>>,
) -> RouteSelection<'a> {
    find_in_site(routes, NO_ROUTE_KEYS, request)
}

/// The further keys of routes that have none.
pub(crate) const NO_ROUTE_KEYS: &OptionsByRoute = &OptionsByRoute::new();

/// Like `find`, for the routes of a site, whose further `keys` may exempt requests.
pub fn find_in_site<'a>(
    routes: &'a ServiceRoutes, keys: &OptionsByRoute, request: Option<&RouteRequest<'_>>,
) -> RouteSelection<'a> {
    let cover = PathCover::default();
    let is_match = |route: &&CompiledRoute| match request {
        Some(request) => {
            let path = request.http.path;
            let has_rest =
                |matcher: &RouteMatch| matches_besides_path(routes, route, matcher, request);
            // Applications read the first value of a repeated header, or the last. A request gets
            // past a route that would keep it from them only if every value lets it.
            let has_every_value = |header: &HeaderMatch| {
                header_verdicts(header, &request.http).all(|is_match| is_match)
            };
            let is_skipped = |skipped: &RouteMatch| {
                skipped.path.matches(path)
                    && has_rest(skipped)
                    && (route.steering.answer.is_none()
                        || skipped.headers.iter().all(has_every_value))
            };
            let refuses =
                || responds_with_error(route) || rejects_client(keys, route, &request.http);
            (route.matches.path.matches(path)
                || refuses() && cover.matches(&route.matches.path, path))
                && has_rest(&route.matches)
                && !unless(keys, route.index).iter().any(is_skipped)
        }
        None => route.matches == RouteMatch::default(),
    };
    let first = routes.routes.iter().find(is_match);
    first.map_or(RouteSelection::Default, RouteSelection::Route)
}

/// Returns the matches of the requests that the route at `index` skips.
pub(crate) fn unless(keys: &OptionsByRoute, index: u32) -> &[RouteMatch] {
    keys.get(&index).map_or(&[], |keys| &keys.unless)
}

pub(crate) fn responds_with_error(route: &CompiledRoute) -> bool {
    matches!(&route.steering.answer, Some(DirectResponse::Respond(with)) if with.status >= 400)
}

/// Returns whether `route` has client rules that reject the client which the gateway has named in
/// the request.
fn rejects_client(keys: &OptionsByRoute, route: &CompiledRoute, http: &HttpRequest<'_>) -> bool {
    keys.get(&route.index).filter(|keys| keys.has_client_rules()).is_some_and(|keys| {
        let named = http.headers.iter().find(|(name, _)| *name == "x-real-ip");
        let client = named.and_then(|(_, value)| str::from_utf8(value).ok()?.parse().ok());
        client.is_none_or(|client| !keys.allows_client(client))
    })
}

/// Returns whether `request` meets the conditions of `matcher` other than its path. `matcher`
/// belongs to `route` of `routes`.
fn matches_besides_path(
    routes: &ServiceRoutes, route: &CompiledRoute, matcher: &RouteMatch, request: &RouteRequest<'_>,
) -> bool {
    let http = &request.http;
    // A CORS preflight is routed like the request that it asks about.
    let preflight_method = route.steering.cors.as_ref().and_then(|_| preflight(http));
    let method = preflight_method.unwrap_or(http.method);
    (matcher.methods.is_empty() || matcher.methods.iter().any(|matcher| matcher.as_str() == method))
        && matcher.headers.iter().all(|header| any_header_value_matches(header, http))
        && matcher.query.iter().all(|matcher| matcher.matches(request.query.unwrap_or_default()))
        && is_caller(&matcher.from, &routes.id.trust_domain, request.caller)
}

impl<'a> RouteSelection<'a> {
    /// Returns the route's actions.
    pub fn steering(&self) -> Option<&'a RouteActions> {
        match self {
            Self::Route(route) => Some(&route.steering),
            Self::Default => None,
        }
    }

    /// Returns the fault to inject for `caller`: the route's own, or else the service's.
    pub fn fault(&self, routes: &'a ServiceRoutes, caller: &SpiffeId) -> Option<&'a Fault> {
        let route_fault = self.steering().and_then(|steering| steering.fault.as_ref());
        let fault = route_fault.or(routes.fault.as_ref());
        fault.filter(|fault| is_caller(&fault.from, &routes.id.trust_domain, caller))
    }

    /// Returns a reference to the route for logs and API responses.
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

    /// Returns the request timeout, in milliseconds.
    pub fn timeout_ms(&self, routes: &ServiceRoutes) -> u64 {
        match self {
            Self::Route(route) => route.timeout_ms,
            Self::Default => routes.timeout_ms,
        }
    }

    /// Returns the timeout, retry, outlier and circuit breaker settings.
    pub fn resilience(&self, routes: &'a ServiceRoutes) -> &'a Resilience {
        match self {
            Self::Route(route) => &route.resilience,
            Self::Default => &routes.resilience,
        }
    }

    /// Picks a backend by weight, given a `draw` that is uniform over all of `u64`. `None` means
    /// all endpoints of the service itself.
    pub fn backend(&self, draw: u64) -> Option<&'a Backend> {
        let Self::Route(route) = self else {
            return None;
        };
        let total: u64 = route.backends.iter().map(|backend| u64::from(backend.weight)).sum();
        // The result is below `total`, so the cast is lossless.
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
