//! Follows a request through the routes of a site, and then through those of its destinations.

use super::normalize::NormalizedRequest;
use super::route_actions::{apply_route_actions, further_keys};
use super::{
    ExplainResponse, Scenario, WhyCaller, WhyError, WhyHttp, WhyQuery, WhyResponse, evaluate,
    options, pairs,
};
use crate::inspect::Inspector;
use crate::name::ServiceName;
use crate::policy::{HttpRequest, OptionsByRoute, RouteActions, RouteMatch, Site};
use crate::resource::{Backend, CompiledRoute, ServiceRoutes};
use crate::route::{NO_ROUTE_KEYS, RouteRequest, RouteSelection, find_in_site};
use crate::state::ClusterState;

/// Explains the call that the gateway makes for `http`, or returns `None` if it responds with 404.
pub(super) fn follow(
    state: &ClusterState, site: &Site, routes: &ServiceRoutes, http: Option<WhyHttp>,
    scenario: Scenario<'_>, report: &mut ExplainResponse,
) -> Result<Option<WhyResponse>, WhyError> {
    let query = |to: &ServiceName, http| WhyQuery {
        from: WhyCaller::Service(site.gateway.clone()),
        to: to.clone(),
        http,
    };
    let matched = http
        .as_ref()
        .map(|http| apply_site_route(state, site, routes, http, scenario))
        .transpose()?;
    let Some((route, rewritten)) = matched.flatten() else {
        if let Some(to) = &site.to {
            return evaluate(state, &query(to, http), None, scenario, report).map(Some);
        }
        report.reject(
            Some(404),
            format!("no route of site.{} matches, and it has no `to`", site.name),
        );
        return Ok(None);
    };
    let keys =
        route_keys(state, Some(site)).get(&route.index).filter(|keys| keys.has_client_rules());
    if let Some(keys) = keys {
        let rules = format!("the client rules of site.{}/route[{}]", site.name, route.index);
        match scenario.client.map(|client| client.to_canonical()) {
            Some(client) if !keys.allows_client(client) => {
                report.reject(Some(403), format!("{rules} reject {client}"));
                return Ok(None);
            }
            Some(client) => report.add_stage("client", format!("{client} passes {rules}")),
            None => report
                .add_stage("client", format!("assumed to pass {rules}: add --client IP to check")),
        }
    }
    // The verdicts of this stage are discarded, because a destination's routes may lead elsewhere.
    let unused = &mut ExplainResponse::default();
    let mut whole =
        evaluate(state, &query(&site.gateway, http), Some(routes.clone()), scenario, unused)?;
    whole.route.id = format!("site.{}/route[{}]", site.name, route.index);
    if whole.backends.is_empty() {
        return Ok(Some(whole));
    }
    (whole.allowed, whole.backends, whole.notes) = (true, Vec::new(), Vec::new());
    for backend in route.backends.iter().filter(|backend| backend.weight > 0) {
        let call = query(&backend.service, Some(rewritten.clone()));
        let part = evaluate(state, &call, subset_routes(state, route, backend), scenario, report)?;
        merge(&mut whole, part, route, backend);
    }
    Ok(Some(whole))
}

/// Returns the further keys of the routes of `site`.
pub(super) fn route_keys<'a>(state: &'a ClusterState, site: Option<&Site>) -> &'a OptionsByRoute {
    site.and_then(|site| state.view().site_options(site)).map_or(NO_ROUTE_KEYS, |keys| &keys.routes)
}

/// Returns the routes of the first service that `selection` leads to.
pub(super) fn destination(
    state: &ClusterState, site: &Site, selection: &RouteSelection<'_>,
) -> Option<ServiceRoutes> {
    state.routes(selection.backend(0).map(|backend| &backend.service).or(site.to.as_ref())?)
}

/// Returns the first route that matches `sent`, and the request after that route's actions.
fn apply_site_route<'a>(
    state: &ClusterState, site: &Site, routes: &'a ServiceRoutes, sent: &WhyHttp,
    scenario: Scenario<'_>,
) -> Result<Option<(&'a CompiledRoute, WhyHttp)>, WhyError> {
    let normalized = NormalizedRequest::of(sent, &routes.service, true);
    let headers = pairs(&normalized.headers);
    let http = HttpRequest { method: normalized.method, path: &normalized.path, headers: &headers };
    let request = RouteRequest { caller: &routes.id, http, query: normalized.query };
    let site_keys = route_keys(state, Some(site));
    let selection = find_in_site(routes, site_keys, Some(&request));
    let (mut inspector, to) = (
        Inspector::new(None, Some(routes), options(state, &site.gateway)).for_site(site_keys),
        destination(state, site, &selection),
    );
    if let Some(to) = &to {
        inspector = inspector.for_destination(to, options(state, &to.service));
    }
    inspector.forward(&sent.path, &request)?;
    let RouteSelection::Route(route) = selection else { return Ok(None) };
    let keys = further_keys(state, Some(site), (routes, false), &selection);
    let routed = apply_route_actions((&selection, &keys), routes, &request, scenario)?;
    let query = normalized.query.map(|query| format!("?{query}")).unwrap_or_default();
    let query = keys.query_suffix(&route.matches.path, &normalized.path, &query);
    let as_text =
        |(name, value): (String, Vec<u8>)| (name, String::from_utf8_lossy(&value).into_owned());
    let headers = routed.headers.into_iter().map(as_text).collect();
    Ok(Some((route, WhyHttp { method: sent.method.clone(), path: routed.path + &query, headers })))
}

/// A target that names a subset bypasses its service's routes. Returns routes with that effect.
fn subset_routes(
    state: &ClusterState, route: &CompiledRoute, backend: &Backend,
) -> Option<ServiceRoutes> {
    backend.subset.as_ref()?;
    let only = CompiledRoute {
        matches: RouteMatch::default(),
        backends: vec![backend.clone()],
        steering: RouteActions::default(),
        ..route.clone()
    };
    Some(ServiceRoutes { routes: vec![only], ..state.routes(&backend.service)? })
}

/// Adds `part`, which explains the call to `backend` of the site's `route`, to `whole`.
fn merge(whole: &mut WhyResponse, mut part: WhyResponse, route: &CompiledRoute, backend: &Backend) {
    if backend.subset.is_none() {
        whole.steps.push(format!("the request continues with {}", part.route.id));
    }
    if route.backends.len() > 1 {
        // Two levels of weights become percentages.
        let outer: u64 = route.backends.iter().map(|one| u64::from(one.weight)).sum();
        let inner: u64 = part.backends.iter().map(|one| u64::from(one.weight)).sum();
        for one in &mut part.backends {
            let product = u64::from(backend.weight) * u64::from(one.weight) * 100;
            one.weight = u32::try_from(product.div_ceil((outer * inner).max(1))).unwrap_or(100);
        }
    } else {
        (whole.protocol, whole.path_after) = (part.protocol, part.path_after);
    }
    part.notes.retain(|note| !whole.notes.contains(note));
    whole.allowed &= part.allowed;
    whole.steps.extend(part.steps);
    whole.notes.extend(part.notes);
    whole.backends.extend(part.backends);
}
