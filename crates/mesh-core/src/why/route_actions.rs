//! Describes the route actions that the caller's agent applies to a request.

use super::normalize::HOST;
use super::{AccessRequest, ExplainResponse, Requester, Scenario};
use crate::access::decide_with_options;
use crate::name::ServiceName;
use crate::path::PathError;
use crate::policy::{
    DirectResponse, Fault, Field, FieldChanges, HeaderChanges, HttpRequest, Mirror, Protocol,
    Redirect, Respond, RouteActions, RouteOptions, Scheme, Site, SiteMode, Throttle, preflight,
};
use crate::resource::{CompiledRoute, ServiceRoutes};
use crate::route::{RouteRequest, RouteSelection};
use crate::state::ClusterState;

/// The header in which the destination's agent passes the caller's identity to the application.
const CALLER: &str = "x-mesh-caller";
/// The header that marks mirrored requests.
const MIRROR: &str = "x-mesh-mirror";

/// Whether descriptions include the values that a route gives to headers.
#[derive(Clone, Copy, Debug)]
pub(super) enum HeaderValues {
    Shown,
    Hidden,
}

/// A request after its route actions, with a description of each.
pub(super) struct RoutedRequest {
    /// The canonical path.
    pub(super) path: String,
    /// The headers, with lowercase names.
    pub(super) headers: Vec<(String, Vec<u8>)>,
    /// Whether the agent responds directly instead of forwarding.
    pub(super) responds_directly: bool,
    /// The actions, in the order in which they are applied.
    pub(super) steps: Vec<String>,
}

/// Returns the further keys of the route `selection` of `site`, or else of the service if `routes`
/// are its own.
pub(super) fn further_keys(
    state: &ClusterState, site: Option<&Site>, (routes, are_own): (&ServiceRoutes, bool),
    selection: &RouteSelection<'_>,
) -> RouteOptions {
    let RouteSelection::Route(route) = selection else { return RouteOptions::default() };
    let all = match site {
        Some(site) => state.view().site_options(site).map(|keys| &keys.routes),
        None => are_own.then(|| &super::options(state, &routes.service).routes),
    };
    all.and_then(|all| all.get(&route.index)).cloned().unwrap_or_default()
}

/// Applies the actions of the route `selection`, which has the further `keys`, to `request`.
pub(super) fn apply_route_actions(
    (selection, keys): (&RouteSelection<'_>, &RouteOptions), routes: &ServiceRoutes,
    request: &RouteRequest<'_>, scenario: Scenario<'_>,
) -> Result<RoutedRequest, PathError> {
    let (path, headers) = (request.http.path.to_owned(), request.http.headers);
    let headers = headers.iter().map(|(name, value)| ((*name).to_owned(), value.to_vec()));
    let mut routed = RoutedRequest {
        path,
        headers: headers.collect(),
        responds_directly: false,
        steps: Vec::new(),
    };
    if let Some(fault) = selection.fault(routes, request.caller) {
        routed.steps.push(describe_fault(fault, routes.protocol));
    }
    if let RouteSelection::Route(route) = selection {
        routed.apply_route((route, keys), request, scenario)?;
    }
    // The destination's agent adds the caller header before authorizing.
    routed.headers.push((CALLER.to_owned(), request.caller.to_string().into_bytes()));
    Ok(routed)
}

impl RoutedRequest {
    fn apply_route(
        &mut self, (route, keys): (&CompiledRoute, &RouteOptions), request: &RouteRequest<'_>,
        scenario: Scenario<'_>,
    ) -> Result<(), PathError> {
        let RouteActions { answer, rewrite, headers, cors, mirror: _, fault: _ } = &route.steering;
        if cors.is_some() && preflight(&request.http).is_some() {
            self.responds_directly = true;
            self.steps.push("the agent responds to the CORS preflight".to_owned());
            return Ok(());
        }
        if let Some(answer) = answer {
            self.responds_directly = true;
            let is_secure = scenario.site.is_some_and(|site| site.mode != SiteMode::Plaintext);
            let scheme = is_secure.then_some(Scheme::Https);
            self.steps.push(describe_direct_response(answer, (route, keys), request, scheme)?);
        }
        if let Some(bytes) = keys.max_body_bytes {
            self.steps.push(format!("a body of more than {bytes} bytes gets 413"));
        }
        if let Some(rewrite) = rewrite {
            if keys.rewrite_query.is_some() {
                let query = new_query(route, keys, request);
                self.steps.push(format!("the query is rewritten to {query:?}"));
            }
            if keys.rewrites_responses {
                self.steps
                    .push("redirects and cookies get the requested prefix and host".to_owned());
            }
            if let Some(path) = keys.rewritten_path(rewrite, &route.matches.path, &self.path)? {
                self.steps.push(format!("path {} is rewritten to {path}", self.path));
                self.path = path;
            }
            if let Some(host) = &rewrite.host {
                self.steps.push(format!("host is rewritten to {host}"));
                // Rules see the rewritten host.
                self.headers.retain(|(name, _)| name != HOST);
                self.headers.push((HOST.to_owned(), host.clone().into_bytes()));
            }
        }
        let HeaderChanges { request, response } = headers;
        self.headers.retain(|(name, _)| !request.drops(name.as_bytes()));
        let added = request.fields();
        self.headers.extend(
            added.map(|field| (field.name().to_owned(), field.value().as_bytes().to_vec())),
        );
        for (what, changes) in [("request headers", request), ("response headers", response)] {
            if !changes.is_empty() {
                self.steps
                    .push(format!("{what}: {}", describe_header_changes(changes, scenario.values)));
            }
        }
        for secret in request.fields().filter_map(Field::secret) {
            self.steps.push(format!("the response is 503 unless the caller has the secret {secret} and may send it: see `mesh service secret list`"));
        }
        if cors.is_some() {
            self.steps.push("CORS headers are added to the response".to_owned());
        }
        Ok(())
    }
}

/// Describes the effect of `fault` on traffic of `protocol`.
pub(super) fn describe_fault(fault: &Fault, protocol: Option<Protocol>) -> String {
    let mut parts = Vec::new();
    parts.extend(fault.abort.map(|abort| {
        let (percent, status, grpc) = (abort.percent, abort.status(), abort.grpc());
        match protocol.unwrap_or_default() {
            Protocol::Tcp => format!("{percent} % are refused"),
            Protocol::Http => format!("{percent} % fail with {status}"),
            Protocol::Http2 => format!("{percent} % fail with {status}, gRPC with {grpc}"),
            Protocol::Grpc => format!("{percent} % fail with gRPC status {grpc}"),
        }
    }));
    parts.extend(
        fault.delay.map(|delay| format!("{} % are delayed by {} ms", delay.percent, delay.time_ms)),
    );
    let describe_throttle =
        |Throttle { rate, percent }| format!("{percent} % are throttled to {rate}");
    parts.extend(fault.bandwidth.map(describe_throttle));
    format!("fault injection: {}", parts.join(", "))
}

fn describe_direct_response(
    response: &DirectResponse, (route, keys): (&CompiledRoute, &RouteOptions),
    request: &RouteRequest<'_>, scheme: Option<Scheme>,
) -> Result<String, PathError> {
    Ok(match response {
        DirectResponse::Respond(Respond { status, .. }) => {
            format!("the agent responds with {status}")
        }
        DirectResponse::Redirect(redirect @ Redirect { status, .. }) => {
            let host = request.http.headers.iter().find(|(name, _)| *name == HOST);
            let host = host.map(|(_, host)| String::from_utf8_lossy(host)).unwrap_or_default();
            let query = new_query(route, keys, request);
            let redirect =
                &keys.expand_redirect(redirect, &route.matches.path, request.http.path)?;
            let path_and_query = format!("{}{query}", request.http.path);
            let sent = (&*host, request.http.path);
            let redirect = keys.resolve_redirect(redirect, &route.matches.path, sent, scheme);
            format!(
                "the agent redirects with {status} to {}",
                redirect.location(&host, &path_and_query)
            )
        }
    })
}

fn new_query(route: &CompiledRoute, keys: &RouteOptions, request: &RouteRequest<'_>) -> String {
    let sent = request.query.map(|query| format!("?{query}")).unwrap_or_default();
    keys.query_suffix(&route.matches.path, request.http.path, &sent)
}

fn describe_header_changes(changes: &FieldChanges, values: HeaderValues) -> String {
    let describe = |field: &Field| match values {
        HeaderValues::Shown => field.to_string(),
        HeaderValues::Hidden => field.name().to_owned(),
    };
    let removed = changes.remove.iter().map(|name| format!("remove {}", name.as_str()));
    let set = changes.set.iter().map(|field| format!("set {}", describe(field)));
    let added = changes.add.iter().map(|field| format!("add {}", describe(field)));
    removed.chain(set).chain(added).collect::<Vec<_>>().join(", ")
}

/// Describes where mirrored requests go, and whether the rules of that service allow them.
pub(super) fn describe_mirror(
    state: &ClusterState, destination: &ServiceName, mirror: &Mirror,
    access_request: &AccessRequest<'_>, scenario: Scenario<'_>,
) -> Option<String> {
    let to = mirror.service.as_ref().unwrap_or(destination);
    let mut headers = access_request.http.map(|http| http.headers.to_vec()).unwrap_or_default();
    headers.push((MIRROR, b"1"));
    let http = access_request.http.map(|http| HttpRequest { headers: &headers, ..http });
    let access_request = AccessRequest { caller: access_request.caller, http };
    let (access, report) = (state.access(to)?, &mut ExplainResponse::default());
    let requester = Requester::identify(state, &access, &access_request, scenario, report);
    let decision = decide_with_options(
        &access,
        &state.view().access_options(to),
        &access_request,
        requester.context(),
    );
    let subset = mirror.subset.as_ref().map(|subset| format!(" subset {subset}"));
    let verdict = if decision.allowed { "allowed" } else { "denied" };
    Some(format!(
        "{} % are mirrored to {to}{}: {verdict} by {}",
        mirror.percent,
        subset.unwrap_or_default(),
        decision.reason,
    ))
}
