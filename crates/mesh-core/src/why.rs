//! Explains how a request would be handled, using the same code that the proxy runs.

mod assertion;
mod egress;
mod explain;
mod missing_request;
mod normalize;
mod origins;
mod peers;
mod route_actions;
mod site;
mod site_route;
mod user;

use std::collections::BTreeSet;
use std::net::IpAddr;

pub use assertion::TestRunner;
pub use egress::{WhyHostQuery, explain_host};
pub use explain::{
    ExplainError, ExplainQuery, ExplainResponse, ExplainStage, ExplainTarget, ExplainUrl,
    ExplainUser, explain, explain_indexed,
};
use normalize::NormalizedRequest;
pub use origins::{NOT_CARRIED_PREFIX, ORIGIN_NOTE_PREFIX, parse_origin_note};
pub use peers::{PEER_NOTE_PREFIX, PEER_PLACEHOLDER_DOMAIN};
use route_actions::HeaderValues;
use serde::{Deserialize, Serialize};
use user::Requester;

use crate::access::{
    self, AccessRequest, Decision, RequestContext, RuleRef, counts, decide_with_options,
};
#[doc(hidden)]
pub use crate::compat::why_aliases::*;
use crate::compile;
use crate::identity::SpiffeId;
use crate::inspect::{Forward, Inspector, path_of};
use crate::name::{NodeName, ServiceName, SubsetName};
use crate::path::PathError;
use crate::policy::{
    ExternalHost, ExternalTls, Fallback, HttpRequest, LimitId, LimitKey, LimitScope, Mode, Origin,
    Protocol, ProxyOptions, Rate, Resilience, RuleKind, Site, is_forwarding_header,
};
use crate::resource::{CompiledLimit, CompiledRule, Endpoint, ServiceAccess, ServiceRoutes};
use crate::revision::Revision;
use crate::route::{RouteRef, RouteRequest, RouteSelection, find_in_site};
use crate::state::{ClusterState, MeshState};
use crate::time::UnixMillis;
use crate::trust::Revoked;

/// The request or connection to explain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "WhyQuery"))]
pub struct WhyQuery {
    /// The caller.
    pub from: WhyCaller,
    /// The destination service.
    pub to: ServiceName,
    /// The HTTP request. `None` means an opaque connection.
    #[cfg_attr(feature = "schema", schemars(default))]
    pub http: Option<WhyHttp>,
}

/// The caller in a `WhyQuery`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "WhyCaller"))]
pub enum WhyCaller {
    /// A service of this datacenter.
    Service(ServiceName),
    /// A node of this datacenter.
    Node(NodeName),
    /// Any identity.
    Spiffe(SpiffeId),
}

/// The HTTP request to explain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "WhyHttp"))]
pub struct WhyHttp {
    /// The method, such as `GET`.
    pub method: String,
    /// The path as the caller would send it, with the query if a route matches on it.
    pub path: String,
    /// The headers, with names in any case and values as sent.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<crate::schema::HeaderPair>"))]
    pub headers: Vec<(String, String)>,
}

/// How a request would be handled, and why.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "WhyAnswer"))]
pub struct WhyResponse {
    /// The revision that was evaluated.
    pub revision: Revision,
    /// The active policy version.
    pub version: u64,
    /// The caller.
    pub caller: SpiffeId,
    /// Whether the caller is not on the deny list, and every backend that could be chosen allows
    /// the request and has an endpoint.
    pub allowed: bool,
    /// The service's protocol. `None` means undeclared, which is treated as opaque TCP.
    pub protocol: Option<Protocol>,
    /// The path as given.
    pub path_before: Option<String>,
    /// The path that was authorized: canonical, and rewritten if the route does so.
    pub path_after: Option<String>,
    /// The matching route.
    pub route: RouteRef,
    /// The actions that the caller's agent takes, in order.
    pub steps: Vec<String>,
    /// The timeouts and retry settings that the caller's agent applies.
    pub resilience: WhyResilience,
    /// The possible destinations. Empty if the caller's agent responds directly.
    pub backends: Vec<WhyBackend>,
    /// Additional information that did not affect the result.
    pub notes: Vec<String>,
}

/// The timeouts and retry settings for a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "WhyResilience"))]
pub struct WhyResilience {
    /// The timeout for the response headers, in milliseconds.
    pub timeout_ms: u64,
    /// The connect timeout, in milliseconds.
    pub connect_timeout_ms: u64,
    /// The service's settings, overridden by the route's. Per-backend settings are omitted.
    pub policy: Resilience,
}

/// A possible destination of the request, and its hosts' decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "WhyBackend"))]
pub struct WhyBackend {
    /// The service.
    pub service: ServiceName,
    /// A subset of it; `None` is all.
    pub subset: Option<SubsetName>,
    /// Its weight in the route.
    pub weight: u32,
    /// Its load balancing settings, as TOML.
    pub balance: String,
    /// The `outlier`, `circuit` and `concurrency` settings of this backend's service. They apply
    /// whichever route leads to it.
    pub guards: Resilience,
    /// The verdict of the service's hosts.
    pub decision: Decision,
    /// The service's other rules, each with the reason why it did not decide.
    pub losers: Vec<NonDecidingRule>,
    /// The rate limits that apply. Exceeding any one of them results in a 429 response.
    pub limits: Vec<WhyLimit>,
    /// The endpoints, including unusable ones with their reason.
    pub endpoints: Vec<WhyEndpoint>,
    /// The hosts of an external service. In that case the caller's own agent authorizes the
    /// request.
    pub outside: Vec<ExternalHost>,
    /// The TLS settings for those hosts. `None` means plaintext.
    #[serde(default)]
    pub tls: Option<ExternalTls>,
}

impl WhyBackend {
    /// Returns whether the backend has an external host or a usable endpoint.
    pub fn is_there(&self) -> bool {
        !self.outside.is_empty() || self.endpoints.iter().any(|endpoint| endpoint.usable)
    }
}

/// A rule that did not decide.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Loser"))]
pub struct NonDecidingRule {
    /// The rule.
    pub rule: RuleRef,
    /// Why it did not decide.
    pub why: String,
}

/// A rate limit that applies to the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "WhyLimit"))]
pub struct WhyLimit {
    /// Its stable id.
    pub id: LimitId,
    /// The sustained rate.
    pub rate: Rate,
    /// The burst size.
    pub burst: u32,
    /// Whether the limit is per host or mesh-wide.
    pub scope: LimitScope,
    /// The keys by which requests are counted separately.
    pub key: Vec<LimitKey>,
    /// Where it is defined.
    pub origin: Origin,
    /// The version of the file that defines it.
    pub version: u64,
}

impl From<&CompiledLimit> for WhyLimit {
    fn from(limit: &CompiledLimit) -> Self {
        let CompiledLimit { id, rate, burst, scope, key, origin, version, http: _ } = limit.clone();
        Self { id, rate, burst, scope, key, origin, version }
    }
}

/// An endpoint, and whether it could be picked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "WhyEndpoint"))]
pub struct WhyEndpoint {
    /// The endpoint.
    pub endpoint: Endpoint,
    /// Whether it could receive the request.
    pub usable: bool,
    /// The reason.
    pub why: String,
}

/// Why a request cannot be explained.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WhyError {
    /// The mesh is not initialized.
    #[error("the mesh is not initialised, run `mesh server init` on its first server")]
    NotInitialised,
    /// The proxy would reject the request before evaluating any rule.
    #[error("the request would be refused with 400: {0}")]
    Path(#[from] PathError),
}

/// Explains how `query` would be handled in `state`.
///
/// # Errors
/// Returns `WhyError` if the mesh is not initialized or the path would be rejected.
pub fn why(state: &MeshState, query: &WhyQuery) -> Result<WhyResponse, WhyError> {
    explain_request(&state.clone().into(), query, HeaderValues::Shown)
}

/// Like [`why`], but omits the header values that the policy contains, which may be secrets.
///
/// # Errors
/// The same as [`why`].
pub fn why_without_header_values(
    state: &MeshState, query: &WhyQuery,
) -> Result<WhyResponse, WhyError> {
    why_indexed(&state.clone().into(), query, false)
}

/// Like [`why`], with what is known of peers. Without `shows_values`, it is like
/// [`why_without_header_values`].
///
/// # Errors
/// The same as [`why`].
pub fn why_indexed(
    state: &ClusterState, query: &WhyQuery, shows_values: bool,
) -> Result<WhyResponse, WhyError> {
    if shows_values {
        return explain_request(state, query, HeaderValues::Shown);
    }
    let mut response = explain_request(state, query, HeaderValues::Hidden)?;
    let circuits = response.backends.iter_mut().filter_map(|b| b.guards.circuit.as_mut());
    for circuit in circuits {
        if let Some(Fallback::Answer(respond)) = &mut circuit.fallback {
            respond.headers.clear();
        }
    }
    Ok(response)
}

/// The circumstances of a request that a `WhyQuery` cannot express.
#[derive(Clone, Copy)]
struct Scenario<'a> {
    values: HeaderValues,
    /// The site through which the request entered the mesh.
    site: Option<&'a Site>,
    user: Option<&'a ExplainUser>,
    client: Option<IpAddr>,
    now: UnixMillis,
}

/// Explains a request without a user, using only values that every released client can decode.
fn explain_request(
    state: &ClusterState, query: &WhyQuery, values: HeaderValues,
) -> Result<WhyResponse, WhyError> {
    let scenario = Scenario { values, site: None, user: None, client: None, now: state.clock };
    let mut report = ExplainResponse::default();
    let mut response = evaluate(state, query, None, scenario, &mut report)?;
    if report.status == Some(401) {
        let note =
            "without an end user the response is 401: add --user-source, --claim or --jwt-file";
        response.notes.push(note.to_owned());
    }
    for limit in response.backends.iter_mut().flat_map(|backend| &mut backend.limits) {
        let keys = user::join(limit.key.extract_if(.., |key| key.needs_context()));
        let note = format!("{} counts separately by {keys}", limit.id);
        if !keys.is_empty() && !response.notes.contains(&note) {
            response.notes.push(note);
        }
    }
    Ok(response)
}

/// Explains one call, and adds what it finds about the user to `report`. `site_routes` take the
/// place of the destination's own routes.
fn evaluate(
    state: &ClusterState, query: &WhyQuery, site_routes: Option<ServiceRoutes>,
    scenario: Scenario<'_>, report: &mut ExplainResponse,
) -> Result<WhyResponse, WhyError> {
    let mesh = state.mesh.as_ref().ok_or(WhyError::NotInitialised)?;
    let caller = peers::resolve(state, mesh, query.from.id(mesh));
    let has_own_routes = site_routes.is_none();
    let routes = site_routes.or_else(|| state.routes(&query.to));
    let mut routes = routes.ok_or(WhyError::NotInitialised)?;
    if peers::of_caller(state, &caller).is_some() {
        // The peer's own routes apply.
        (routes.routes, routes.fault) = (Vec::new(), None);
    }
    let is_http = routes.protocol.is_some_and(Protocol::is_http);
    let normalized = query.http.as_ref().filter(|_| is_http);
    let mut caller_inspector = Inspector::new(None, Some(&routes), options(state, &query.to));
    let is_trusted_proxy = scenario.site.is_some() || caller_inspector.trusts_proxy(&caller);
    let normalized =
        normalized.map(|http| NormalizedRequest::of(http, &query.to, is_trusted_proxy));
    let headers =
        normalized.as_ref().map(|normalized| pairs(&normalized.headers)).unwrap_or_default();
    let request = normalized.as_ref().map(|normalized| RouteRequest {
        caller: &caller,
        http: HttpRequest { method: normalized.method, path: &normalized.path, headers: &headers },
        query: normalized.query,
    });
    let site = scenario.site.filter(|_| query.to == routes.service && routes.id == caller);
    let site_keys = site_route::route_keys(state, site);
    let selection = find_in_site(&routes, site_keys, request.as_ref());
    if site.is_some() {
        caller_inspector = caller_inspector.for_site(site_keys);
    }
    let keys = route_actions::further_keys(state, site, (&routes, has_own_routes), &selection);
    // The routes of a site allow what their destination does.
    let destination = site.and_then(|site| site_route::destination(state, site, &selection));
    if let Some(to) = &destination {
        caller_inspector = caller_inspector.for_destination(to, options(state, &to.service));
    }
    let routed = request
        .map(|request| {
            route_actions::apply_route_actions((&selection, &keys), &routes, &request, scenario)
        })
        .transpose()?;
    let headers = routed.as_ref().map(|routed| pairs(&routed.headers)).unwrap_or_default();
    let http = normalized.as_ref().zip(routed.as_ref()).map(|(normalized, routed)| HttpRequest {
        method: normalized.method,
        path: &routed.path,
        headers: &headers,
    });
    let access_request = AccessRequest { caller: &caller, http };
    let targets = match selection {
        _ if routed.as_ref().is_some_and(|routed| routed.responds_directly) => Vec::new(),
        RouteSelection::Route(route) => route
            .backends
            .iter()
            .map(|to| (to.service.clone(), to.subset.clone(), to.weight))
            .collect(),
        RouteSelection::Default => vec![(query.to.clone(), None, 1)],
    };
    let backends: Vec<WhyBackend> = targets
        .into_iter()
        .map(|target| backend(state, target, &access_request, scenario, report))
        .collect::<Option<_>>()
        .ok_or(WhyError::NotInitialised)?;
    let forwarding = match (&query.http, &request) {
        (Some(sent), Some(request)) => {
            let rewritten = routed.as_ref().filter(|routed| routed.path != request.http.path);
            let callee_request =
                RouteRequest { http: access_request.http.unwrap_or(request.http), ..*request };
            let target = match caller_inspector.forward(&sent.path, request)? {
                Forward::Original if rewritten.is_none() => &sent.path,
                Forward::Original | Forward::Canonical => callee_request.http.path,
            };
            let forward = forwarded(state, &backends, target, &callee_request)?;
            let is_respelled = path_of(&sent.path) != request.http.path && rewritten.is_none();
            is_respelled.then(|| match forward {
                Forward::Original if target == sent.path => "the application gets the path as sent",
                Forward::Original | Forward::Canonical => "the application gets the canonical path",
            })
        }
        (None, _) | (_, None) => None,
    };
    let request_resilience = Resilience {
        outlier: None,
        circuit: None,
        adaptive: false,
        ..selection.resilience(&routes).clone()
    };
    let forwarded_actions = selection.steering().filter(|_| !backends.is_empty());
    let mirror = forwarded_actions.and_then(|actions| actions.mirror.as_ref());
    let mirrors = mirror.into_iter().flat_map(|first| [first].into_iter().chain(&keys.mirrors));
    let mirrored = site.and_then(|site| site.to.as_ref()).unwrap_or(&query.to);
    let mirror_step = Vec::from_iter(mirrors.filter_map(|mirror| {
        route_actions::describe_mirror(state, mirrored, mirror, &access_request, scenario)
    }));
    let fault = || {
        selection
            .fault(&routes, &caller)
            .map(|fault| route_actions::describe_fault(fault, routes.protocol))
    };
    let (path_after, mut steps) = match routed {
        Some(routed) => (Some(routed.path), routed.steps),
        None => (None, fault().into_iter().collect()),
    };
    steps.extend(mirror_step);
    let mut notes = notes(state, query, &caller, &routes);
    notes.extend(
        normalized
            .as_ref()
            .and_then(|normalized| normalized.note(state, &routes, &selection, &backends)),
    );
    if is_http && query.http.is_none() && !is_denied(state, &caller) {
        notes.extend(missing_request::note(state, &caller, &backends, scenario));
    }
    notes.extend(forwarding.map(str::to_owned));
    notes.extend(hook_notes(state, &backends));
    notes.extend(backends.iter().flat_map(|backend| peers::notes(state, &caller, backend)));
    notes.extend(backends.iter().flat_map(|backend| egress::notes(state, &backend.service)));
    if has_own_routes {
        notes.extend(origins::notes(state, &query.to, &selection, &backends));
    }
    let is_reachable = |b: &WhyBackend| {
        b.decision.allowed && b.is_there() || peers::active_standby(state, &caller, b).is_some()
    };
    Ok(WhyResponse {
        revision: state.revision,
        version: state.policy.version,
        allowed: !is_denied(state, &caller)
            && backends.iter().filter(|b| b.weight > 0).all(is_reachable),
        protocol: routes.protocol,
        path_before: normalized.map(|normalized| normalized.raw_path.to_owned()),
        path_after,
        route: selection.reference(&routes),
        steps,
        resilience: WhyResilience {
            timeout_ms: selection.timeout_ms(&routes),
            connect_timeout_ms: routes.connect_timeout_ms,
            policy: request_resilience,
        },
        caller,
        backends,
        notes,
    })
}

impl WhyCaller {
    fn id(&self, mesh: &crate::state::Mesh) -> SpiffeId {
        match self {
            Self::Service(name) => SpiffeId::service(&mesh.trust_domain, &mesh.datacenter, name),
            Self::Node(name) => SpiffeId::node(&mesh.trust_domain, &mesh.datacenter, name),
            Self::Spiffe(id) => id.clone(),
        }
    }
}

/// Describes the authorization hooks that would be asked.
fn hook_notes(state: &ClusterState, backends: &[WhyBackend]) -> BTreeSet<String> {
    let describe = |WhyBackend { service, .. }: &WhyBackend| {
        let hook = options(state, service).authorize.as_ref()?;
        let on_error = if hook.fail_open { "allowed" } else { "denied" };
        let endpoints = compile::endpoints(state, &hook.service).endpoints;
        let is_up = endpoints.iter().any(|endpoint| endpoint.state.usable())
            || state.routes(&hook.service)?.outside.is_some();
        let outcome = if is_up {
            format!("may reject the request; if the check fails, it is {on_error}")
        } else {
            format!("has no usable endpoint, so the request is {on_error}")
        };
        let except = match &options(state, service).unchecked_paths[..] {
            [] => String::new(),
            paths => format!(" (except under {})", paths.join(", ")),
        };
        Some(format!(
            "{service} then asks {} at {}{except}, which {outcome}",
            hook.service, hook.path
        ))
    };
    backends.iter().filter(|backend| backend.decision.allowed).filter_map(describe).collect()
}

fn options<'a>(state: &'a ClusterState, service: &ServiceName) -> &'a ProxyOptions {
    static DEFAULT: ProxyOptions = ProxyOptions::DEFAULT;
    state.options(service).map_or(&DEFAULT, |service_options| &service_options.options)
}

/// Returns which spelling of `target` the backends' agents forward. It is the original only if all
/// of them forward that.
fn forwarded(
    state: &ClusterState, backends: &[WhyBackend], target: &str, request: &RouteRequest<'_>,
) -> Result<Forward, PathError> {
    let mut forward = Forward::Original;
    for WhyBackend { service, .. } in backends {
        let (access, routes) = (state.access(service), state.routes(service));
        let inspector = Inspector::new(access.as_ref(), routes.as_ref(), options(state, service));
        if inspector.forward(target, request)? == Forward::Canonical {
            forward = Forward::Canonical;
        }
    }
    Ok(forward)
}

fn pairs(headers: &[(String, Vec<u8>)]) -> Vec<(&str, &[u8])> {
    headers.iter().map(|(name, value)| (name.as_str(), value.as_slice())).collect()
}

fn backend(
    state: &ClusterState, (service, subset, weight): (ServiceName, Option<SubsetName>, u32),
    sent: &AccessRequest<'_>, scenario: Scenario<'_>, report: &mut ExplainResponse,
) -> Option<WhyBackend> {
    let mut rules = state.access(&service)?;
    state.deny_local_ids(&mut rules);
    let is_import = state.import_of(&service).is_some();
    rules.rules.retain(|_| !is_import);
    let routes = state.routes(&service)?;
    let has_gateway = routes.gateway().is_some();
    let (outside, tls) = routes.outside.map_or_else(Default::default, |outside| {
        (if has_gateway { Vec::new() } else { ExternalHost::expand(&outside.hosts) }, outside.tls)
    });
    let is_trusted = state.trusts_proxy(&rules, sent.caller);
    let mut headers = sent.http.map(|http| http.headers.to_vec()).unwrap_or_default();
    headers.retain(|(name, _)| is_trusted || !is_forwarding_header(name.as_bytes()));
    let http = sent.http.map(|http| HttpRequest { headers: &headers, ..http });
    let access_request = &AccessRequest { caller: sent.caller, http };
    // A backend without weight gets no requests, so it does not affect the outcome.
    let report = if weight > 0 { report } else { &mut ExplainResponse::default() };
    let requester = Requester::identify(state, &rules, access_request, scenario, report);
    let context = requester.context();
    let keys = &state.view().access_options(&service);
    let decision = match is_import {
        true => peers::expected_decision(state, &service, sent.caller),
        false => decide_with_options(&rules, keys, access_request, context),
    };
    if !decision.allowed && http.is_some() && report.reason.is_none() {
        let needs_user = access::needs_user_with_options(&rules, keys, access_request, context);
        report.status.get_or_insert(if needs_user { 401 } else { 403 });
    }
    let endpoints = match has_gateway {
        true => state.egress_endpoints(&service),
        false if is_import => state.imported_endpoints(&service).to_vec(),
        false => compile::endpoints(state, &service).endpoints,
    };
    let endpoints =
        endpoints.into_iter().map(|endpoint| explain_endpoint(endpoint, subset.as_ref())).collect();
    let losers = non_deciding_rules((&rules, keys), access_request, context, &decision);
    let applicable =
        rules.limits.iter().filter(|limit| counts(limit, access_request.http.as_ref()));
    let limits = applicable.map(WhyLimit::from).collect();
    let Resilience { outlier, circuit, adaptive, .. } = routes.resilience;
    Some(WhyBackend {
        service,
        subset,
        weight,
        balance: routes.balance.to_string(),
        guards: Resilience { outlier, circuit, adaptive, ..Resilience::default() },
        decision,
        losers,
        limits,
        endpoints,
        outside,
        tls,
    })
}

fn explain_endpoint(endpoint: Endpoint, subset: Option<&SubsetName>) -> WhyEndpoint {
    match subset.filter(|subset| !endpoint.subsets.contains(subset)) {
        Some(subset) => {
            let reason = format!("not in subset {subset}: its meta does not match");
            WhyEndpoint { endpoint, usable: false, why: reason }
        }
        None => {
            let reason = endpoint.state_reason().to_owned();
            WhyEndpoint { usable: endpoint.state.usable(), endpoint, why: reason }
        }
    }
}

fn non_deciding_rules(
    (rules, keys): (&ServiceAccess, &ProxyOptions), access_request: &AccessRequest<'_>,
    context: RequestContext<'_>, decision: &Decision,
) -> Vec<NonDecidingRule> {
    let decided = |rule: &CompiledRule| match &decision.reason {
        access::Reason::Rule(winner) => winner.id == rule.id && winner.origin == rule.origin,
        access::Reason::NoRule | access::Reason::AuditOnly => false,
    };
    rules
        .rules
        .iter()
        .filter(|rule| !decided(rule))
        .map(|rule| NonDecidingRule {
            rule: rule.into(),
            why: non_deciding_reason((rules, keys), rule, access_request, context),
        })
        .collect()
}

fn non_deciding_reason(
    (rules, keys): (&ServiceAccess, &ProxyOptions), rule: &CompiledRule,
    access_request: &AccessRequest<'_>, context: RequestContext<'_>,
) -> String {
    let caller_only = CompiledRule { http: Vec::new(), ..rule.clone() };
    if !access::could_match(rules, &caller_only, access_request) {
        let from = rule.conditions().map_or(&rule.from, |conditions| &conditions.from);
        return format!("the caller is not in from = [{}]", user::join(from));
    }
    if !access::could_match(rules, rule, access_request) {
        return match access_request.http {
            Some(_) => "the caller matches, but the request matches nothing in http".to_owned(),
            None => "it has http matches and the connection is opaque".to_owned(),
        };
    }
    let deny = rule.id.kind == RuleKind::Deny;
    let patterns = access::claim_patterns(keys, &rule.id);
    if let Some(reason) =
        rule.conditions().and_then(|all| user::unmet_condition(all, patterns, context, deny))
    {
        return reason;
    }
    match (rule.mode, rule.id.kind) {
        (Mode::Audit, RuleKind::Allow) => "it matches, but mode = \"audit\" grants nothing".into(),
        (Mode::Audit, RuleKind::Deny) => "it matches, but mode = \"audit\" only counts".into(),
        (Mode::Enforce, RuleKind::Allow) => {
            "it also matches, but a deny rule or a rule with an earlier id decided".into()
        }
        (Mode::Enforce, RuleKind::Deny) => {
            "it also matches, but a rule with an earlier id decided".into()
        }
    }
}

fn notes(
    state: &ClusterState, query: &WhyQuery, caller: &SpiffeId, routes: &ServiceRoutes,
) -> Vec<String> {
    let is_http = routes.protocol.is_some_and(Protocol::is_http);
    let mut notes = Vec::new();
    let to = &query.to;
    if query.http.is_some() && !is_http {
        notes.push(format!(
            "{to} declares no HTTP protocol, so its requests are not inspected; add protocol = \"http\" to [service.{to}]"
        ));
    }
    if query.http.is_none() && is_http {
        notes.push(format!(
            "{to} speaks HTTP and no request is given: rules and routes with http matches are evaluated as for an opaque connection"
        ));
    }
    let external =
        |name: &ServiceName| state.policy.services.get(name).is_some_and(|p| p.external.is_some());
    let absent = |name: &ServiceName| {
        state.instances(name).next().is_none()
            && !external(name)
            && state.import_of(name).is_none()
            && state.counterparts(name).is_empty()
    };
    let is_local = peers::of_caller(state, caller).is_none();
    if let Some(discovery) = state.discovery(to) {
        let source = &discovery.query.name;
        notes.push(format!(
            "the endpoints of {to} come from source {source}: see `mesh service sources`"
        ));
    }
    if absent(to) {
        notes.push(format!("no instance of {to} is registered"));
    }
    if let Some((_, name)) =
        caller.as_service().filter(|(_, name)| is_local && *name != to && absent(name))
    {
        notes.push(format!("no instance of {name} is registered"));
    }
    if let Some(percent) = routes.trace {
        notes.push(format!("{percent}% of the traces that start with such requests are sampled"));
    }
    if is_denied(state, caller) {
        notes.push(format!("{caller} is on the deny list: its connections are refused"));
    }
    notes
}

/// Returns whether the deny list revokes the identity `caller`.
fn is_denied(state: &ClusterState, caller: &SpiffeId) -> bool {
    state
        .revoked
        .iter()
        .any(|revocation| matches!(&revocation.what, Revoked::Identity(id) if id == caller))
}

#[cfg(test)]
mod tests;
