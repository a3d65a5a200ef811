//! Handles one outbound HTTP request: normalizes, routes and sends it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use mesh_core::access::HttpRequest;
use mesh_core::inspect::{Forward, Inspector, path_of};
use mesh_core::name::{InstanceId, NodeName, ServiceName, SubsetName};
use mesh_core::resource::{HashKey, Protocol, Resilience, ServiceRoutes, is_forwarding_header};
use mesh_core::route::{RouteRequest, RouteSelection, find};
use mesh_core::snapshot::ProxySnapshot;
use mesh_http::http1::offered_protocols;
use mesh_http::message::{Body, Request, Response, name};
use mesh_http::{Interim, RecvBody, Reject};
use mesh_link::{RequestHead, Target};
use mesh_telemetry::access_log::{LogValue, put_short};
use mesh_telemetry::trace::TraceContext;
use mesh_traffic::balance::split_mix;
use mesh_traffic::low_discrepancy::Draw;
use tokio::time::Instant;

use super::attempt_log::AttemptLog;
use super::recorder::OutboundRecorder;
use super::request_info::RequestInfo;
use super::retry::{ClientContext, OutboundRequest, RetryableBody};
use super::route_actions::{ActionOutcome, MatchedRouteActions};
use super::sticky::SessionAffinity;
use super::upload_timeout::read_whole;
use super::{
    CallerIdentity, LocalConnection, TargetMode, backend_routes, caller_name, fallback,
    route_resilience, tunnel,
};
use crate::body::ProxyBody;
use crate::error::RequestError;
use crate::http::normalize::{
    Canonical, ValidatedTarget, check_protocol, host_of, protocol_mismatch, validate_request,
};
use crate::http::{grpc, headers, normalize};
use crate::inbound::normalize_upgrade_for_policy;
use crate::state::config_store::Options;
use crate::tcp::StreamTimeouts;
use crate::telemetry::metrics::{RequestRecord, Side};
use crate::telemetry::response_tracker::RouteRef;
use crate::upstream::binding::BoundConnection;
use crate::upstream::endpoints::balance_of;
use crate::worker::Worker;

/// Maximum number of times that routing is repeated because a route leads to a service that is not
/// subscribed yet.
pub(crate) const FIRST_USES: usize = 3;

/// An outbound request after normalization.
#[derive(Debug)]
pub(super) struct NormalizedRequest {
    pub(super) head: RequestHead,
    pub(super) canonical: Canonical,
}

impl NormalizedRequest {
    /// Returns the path and query as they are forwarded.
    pub(super) fn target(&self) -> &str {
        self.head.path.as_deref().unwrap_or_default()
    }

    /// The canonical path, without the query.
    pub(super) fn path(&self) -> &str {
        self.canonical.path(self.target())
    }

    /// Returns the query including its `?`, or an empty string.
    pub(super) fn query_suffix(&self) -> &str {
        self.target().get(path_of(self.target()).len()..).unwrap_or_default()
    }

    /// The canonical host, and the port if one was given.
    pub(super) fn authority(&self) -> &str {
        self.canonical.authority().or(self.head.authority.as_deref()).unwrap_or_default()
    }

    /// Returns the headers that routes match on. They include the host, and include forwarding
    /// headers only if the caller `is_trusted`.
    fn headers(&self, is_trusted: impl Fn() -> bool) -> Vec<(&str, &[u8])> {
        let is_seen =
            |(name, _): &(&str, &[u8])| !is_forwarding_header(name.as_bytes()) || is_trusted();
        let host = (name::HOST, self.authority().as_bytes());
        [host].into_iter().chain(self.head.fields.pairs().filter(is_seen)).collect()
    }

    /// The request as routes see it.
    fn request<'a>(
        &'a self, source: &'a CallerIdentity, headers: &'a [(&'a str, &'a [u8])],
    ) -> RouteRequest<'a> {
        let http = HttpRequest { method: self.head.method.as_str(), path: self.path(), headers };
        RouteRequest { caller: &source.id, http, query: self.query_suffix().strip_prefix('?') }
    }

    /// Rewrites or rejects anything that could make the application see something other than what
    /// `routes` matched on.
    fn prepare(
        &mut self, source: &CallerIdentity, routes: &ServiceRoutes, options: &Options,
        body: &mut ProxyBody,
    ) -> Result<(), RequestError> {
        let inspector = Inspector::new(None, Some(routes), options.of(&routes.service));
        if normalize::needs_spelling_check(&self.head.method, &self.canonical) {
            let headers = self.headers(|| inspector.trusts_proxy(&source.id));
            let request = self.request(source, &headers);
            if normalize::check_spelling(&inspector, self.target(), &request)? == Forward::Canonical
            {
                self.head.path = Some(self.canonical.target(self.target()));
            }
        }
        if self.canonical.authority().is_some() && inspector.inspects_header(b"host") {
            self.head.authority = Some(self.authority().to_owned());
        }
        crate::inbound::drop_policy_aliases(
            &mut self.head.fields,
            body,
            &inspector,
            routes.protocol == Some(Protocol::Grpc),
        );
        Ok(())
    }
}

/// The endpoint that was tried last.
#[derive(Debug)]
pub(super) struct AttemptedEndpoint(pub(super) NodeName, pub(super) InstanceId);

impl LogValue for AttemptedEndpoint {
    fn append_to(&self, line: &mut String) {
        [self.0.as_str(), "/", self.1.as_str()].into_iter().for_each(|part| put_short(line, part));
    }

    fn is_verbatim(&self) -> bool {
        true
    }
}

impl fmt::Display for AttemptedEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.as_str())?;
        f.write_str("/")?;
        f.write_str(self.1.as_str())
    }
}

/// The routing decision for a request: its route, backend and timeouts.
#[derive(Debug)]
pub(super) struct RouteDecision {
    pub(super) snapshot: Arc<ProxySnapshot>,
    /// The routes of the requested service.
    pub(super) routes: Arc<ServiceRoutes>,
    /// The index of the route that matched.
    pub(super) route: Option<usize>,
    /// The backend service.
    pub(super) service: ServiceName,
    /// Whether `routes` belong to the backend service.
    pub(super) is_own: bool,
    pub(super) subset: Option<SubsetName>,
    pub(super) timeout: Duration,
    /// Whether the caller's deadline or an injected fault shortened the timeout. A timeout then
    /// does not count against the endpoint.
    pub(super) is_hurried: bool,
    pub(super) connect: Duration,
    /// The actions of the matched route.
    pub(super) steer: Option<Box<MatchedRouteActions>>,
    /// The session affinity state, if the requested service uses it.
    pub(super) session: Option<Box<SessionAffinity>>,
}

impl RouteDecision {
    /// Returns a decision with the same timeouts for another backend.
    pub(super) fn with_backend(&self, service: ServiceName, subset: Option<SubsetName>) -> Self {
        let (snapshot, routes) = (Arc::clone(&self.snapshot), Arc::clone(&self.routes));
        let Self { timeout, is_hurried, connect, .. } = *self;
        Self {
            is_own: service == routes.service,
            snapshot,
            routes,
            route: None,
            service,
            subset,
            timeout,
            is_hurried,
            connect,
            steer: None,
            session: None,
        }
    }

    /// Returns the resilience policy of the matched route.
    pub(super) fn resilience(&self) -> &Resilience {
        route_resilience(&self.routes, self.route)
    }

    /// Returns the routes of the backend service.
    pub(super) fn backend_routes(&self) -> Option<&ServiceRoutes> {
        // Fast path, because this is called several times per request.
        if self.is_own {
            return Some(&self.routes);
        }
        backend_routes(&self.snapshot, &self.routes, &self.service)
    }

    /// Returns the service-wide resilience policy of the backend service.
    pub(super) fn backend_resilience(&self) -> Option<&Resilience> {
        self.backend_routes().map(|routes| &routes.resilience)
    }
}

/// Serves one request from a local caller. Every failure becomes a response that explains it.
pub(super) async fn serve(
    local: &LocalConnection, request: Request<RecvBody>, interim: &dyn Interim,
) -> Response<ProxyBody> {
    let LocalConnection { proxy, source, targets, .. } = local;
    let began = Instant::now();
    let trail = RequestInfo::new(TraceContext::extract_or_new(&request.fields, &proxy.ids));
    let (sent, fate) = (request.body.length(), request.body.fate());
    let is_grpc = grpc::is_grpc_request(&request);
    let mut told =
        OutboundRecorder { proxy, source, targets, trail, sent, began, is_grpc, is_told: false };
    let is_shed = !proxy.shared.overload.accepts_requests();
    let outcome = match source {
        Ok(_) if is_shed => Err(RequestError::Shed),
        Ok(source) => exchange(local, source, (request, interim), began, &mut told.trail).await,
        Err(refusal) => {
            told.trail.method = Some(request.method);
            Err(refusal.clone())
        }
    };
    // A malformed request body overrides any other outcome.
    let malformed = fate.malformed().map(|why| Err(RequestError::Rejected(Reject::bad(why))));
    let outcome = malformed.unwrap_or(outcome);
    drop(fate);
    let (mut followed, ending) = told.record(&outcome);
    let ambiguous = matches!(outcome, Err(RequestError::BadRequest(_) | RequestError::Rejected(_)));
    let is_unknown = source.is_err() || matches!(outcome, Err(RequestError::NoIdentity(_)));
    let mut response = outcome.unwrap_or_else(|refusal| {
        let mut response = refusal.response_to(is_grpc);
        if let Some(steer) = &told.trail.steer {
            steer.apply_to_error(&mut response);
        }
        response
    });
    if is_unknown || ambiguous || is_shed || proxy.shared.overload.is_closing() {
        // Close the connection, for one of four reasons. The caller is identified once per
        // connection, so a new one may succeed. After an ambiguous request, nothing else on the
        // connection is unambiguous. Closing connections reduces load. During shutdown, the next
        // process should serve further requests.
        response.fields.set(name::CONNECTION, b"close");
    }
    if let Some(followed) = &mut followed {
        followed.observe_headers(&response.fields);
    }
    response.map(|body| body.with_tracker(followed).with_grpc_status(ending))
}

/// Records and responds to a request that is malformed or ambiguous.
pub(super) fn reject_request(
    proxy: &Arc<Worker>, source: &Result<CallerIdentity, RequestError>, reject: &Reject,
) -> Response<ProxyBody> {
    let refusal = RequestError::Rejected(reject.clone());
    proxy.recorder.observe(&RequestRecord {
        refusal: Some(&refusal),
        ..RequestRecord::new(
            Side::Outbound,
            (caller_name(source), "unknown"),
            refusal.status().as_str(),
        )
    });
    refusal.response()
}

async fn exchange(
    local: &LocalConnection, source: &CallerIdentity,
    (mut request, interim): (Request<RecvBody>, &dyn Interim), began: Instant,
    trail: &mut RequestInfo,
) -> Result<Response<ProxyBody>, RequestError> {
    let LocalConnection { proxy, targets, binding, .. } = local;
    trail.method = Some(request.method.clone());
    if request.method == Method::CONNECT {
        // Boxed, so that other requests do not carry this future's state.
        let found = (&mut trail.service, &mut trail.marks);
        return Box::pin(tunnel::open(proxy, source, targets, &request, found)).await;
    }
    let only = match targets {
        TargetMode::One(service) => Some(service),
        TargetMode::ByHost => None,
    };
    let ValidatedTarget { target, authority, canonical } = validate_request(&mut request, only)?;
    let Request { method, version, fields, body, .. } = request;
    let RequestInfo { trace, span, route: taken, method: _, asked, .. } = trail;
    let RequestInfo { service: found, tries, instead_of, steer, marks, .. } = trail;
    let (path, authority, upgrade) = (Some(target), Some(authority), String::new());
    let head = RequestHead { target: Target::default(), method, path, authority, upgrade, fields };
    let asked = asked.insert(NormalizedRequest { head, canonical });
    let service = match only {
        Some(service) => service.clone(),
        None => service_for_host(proxy, &host_of(asked.authority()))?,
    };
    let RequestHead { method, upgrade, fields, .. } = &mut asked.head;
    *upgrade = offered_protocols(method, version, fields, body.length())
        .map_err(RequestError::Rejected)?;
    headers::from_caller(fields);
    headers::pass_expectation(fields, version, upgrade, interim);
    let bound = binding.mark(fields, &proxy.ids);
    if !upgrade.is_empty() {
        proxy.shared.config.read_options(|options| {
            normalize_upgrade_for_policy(fields, upgrade, options.of(&service))
        });
    }
    let is_grpc = grpc::is_grpc_content_type(fields);
    let known = proxy.wait_for_routes(&service).await?;
    check_protocol(&service, known.1.protocol.unwrap_or_default(), is_grpc)?;
    // Set this only after the service is known to exist, because a client-supplied name must not
    // become a metric label.
    *found = Some(service.clone());
    let mut plan = route_request(proxy, source, &service, known, asked, bound).await?;
    let mut body = ProxyBody::from_caller(body);
    if !plan.routes.routes.is_empty() || plan.session.is_some() {
        proxy
            .shared
            .config
            .read_options(|options| asked.prepare(source, &plan.routes, options, &mut body))?;
    }
    let head = &mut asked.head;
    *span = proxy.recorder.tracer.begin(*trace, &proxy.ids, || plan.routes.trace);
    match span {
        Some(span) => trace.child_of(*span).inject(&mut head.fields),
        None if trace.is_new() => head.fields.set(headers::TRACE_ID, &trace.trace.digits()),
        None => {}
    }
    *taken = plan.route.map(|at| RouteRef(service.clone(), at));
    let grpc_timeout = is_grpc.then(|| grpc::deadline(&head.fields)).flatten();
    if let Some(limit) = grpc_timeout {
        plan.is_hurried = limit < plan.timeout;
        plan.timeout = plan.timeout.min(limit);
    }
    *found = Some(plan.service.clone());
    if !head.upgrade.is_empty() {
        head.fields.remove(name::UPGRADE);
        let idle = StreamTimeouts::from_policy(plan.resilience(), proxy.shared.limits.idle).idle;
        body = Box::pin(read_whole(body, idle)).await?;
    }
    *steer = plan.steer.take();
    if let Some(steer) = steer {
        // Boxed, so that most requests do not carry this future's state.
        let steering = steer.apply_to_request(proxy, source, &mut plan, (asked, marks), body);
        match Box::pin(steering).await? {
            ActionOutcome::Goes(on) => body = on,
            ActionOutcome::Answered(answer) => return Ok(answer),
        }
    }
    let on_its_way = (&mut asked.head, body);
    let client = ClientContext {
        interim,
        bound,
        grpc_timeout: grpc_timeout.map(|timeout| (began, timeout)),
    };
    let sent =
        send_or_fall_back(proxy, source, (&plan, client), on_its_way, (found, tries, instead_of));
    let response = sent.await?;
    Ok(match steer {
        Some(steer) => steer.apply_to_response(response),
        None => response,
    })
}

/// Sends the request according to `plan`, or uses the fallback that policy specifies.
async fn send_or_fall_back(
    proxy: &Arc<Worker>, source: &CallerIdentity,
    (plan, client): (&RouteDecision, ClientContext<'_>),
    (head, body): (&mut RequestHead, ProxyBody),
    (found, tries, instead_of): (
        &mut Option<ServiceName>,
        &mut AttemptLog,
        &mut Option<(ServiceName, RequestError)>,
    ),
) -> Result<Response<ProxyBody>, RequestError> {
    let balance = balance_of(plan.backend_routes());
    let caller = (&source.id, &plan.snapshot.host.node);
    let made;
    let session = match &plan.session {
        Some(session) if plan.is_own => session,
        _ => {
            made = SessionAffinity::of(balance, caller, Some(&head.fields));
            &made
        }
    };
    let call = OutboundRequest::new(proxy, source, plan, session.key, client);
    let mut cargo = RetryableBody::new(body, plan.resilience());
    match call.send(head, &mut cargo, tries).await {
        Ok(mut response) => {
            // The session that selected this backend must select it again next time.
            let chose = plan.session.as_ref().filter(|_| !plan.is_own);
            chose.iter().for_each(|chose| chose.add_cookie(&mut response.fields));
            if chose.is_none_or(|chose| !chose.sets_same_cookie(session)) {
                session.add_cookie(&mut response.fields);
            }
            Ok(response)
        }
        Err(refusal) if fallback::applies_to(&refusal) => {
            // Boxed, so that most requests do not carry this future's state.
            let other =
                fallback::fallback_response(&call, &refusal, head, &mut cargo, (found, tries));
            let Some(response) = Box::pin(other).await else { return Err(refusal) };
            *instead_of = Some((plan.service.clone(), refusal));
            response
        }
        Err(refusal) => Err(refusal),
    }
}

/// Returns the service that `host` names, as `NAME` or `NAME.<zone>`.
pub(super) fn service_for_host(proxy: &Worker, host: &str) -> Result<ServiceName, RequestError> {
    let zone = &proxy.shared.dns_zone;
    let name = host.strip_suffix(zone).and_then(|rest| rest.strip_suffix('.')).unwrap_or(host);
    if let Some((known, _)) = proxy.load().routes.get_key_value(name) {
        return Ok(known.clone());
    }
    name.parse().map_err(|_| RequestError::NoService(host.to_owned(), zone.clone()))
}

/// Routes the request using a single snapshot. If the backend service is not known here yet, waits
/// for it and routes again.
async fn route_request(
    proxy: &Arc<Worker>, source: &CallerIdentity, service: &ServiceName,
    (mut snapshot, mut routes): (Arc<ProxySnapshot>, Arc<ServiceRoutes>),
    asked: &NormalizedRequest, bound: Option<&BoundConnection>,
) -> Result<RouteDecision, RequestError> {
    // Hashing by caller does not affect traffic splits.
    let key = routes.balance.by.key().filter(|key| **key != HashKey::Caller);
    let session = key.map(|_| {
        let caller = (&source.id, &snapshot.host.node);
        Box::new(SessionAffinity::of(&routes.balance, caller, Some(&asked.head.fields)))
    });
    // A session sticks to one backend of a split, and so does a connection that has authenticated.
    let key =
        session.as_ref().and_then(|session| session.key).or(bound.map(|bound| bound.id as u64));
    // Derive a different number from the key than the load balancers do.
    let draw = key.map_or_else(|| proxy.route_state.draw(Draw::Split), |key| split_mix(!key));
    for _ in 0..FIRST_USES {
        let mut plan = decide_route(proxy, source, service, (snapshot, &routes), asked, draw)?;
        if plan.service == *service || plan.snapshot.endpoints.contains_key(&plan.service) {
            plan.session = session;
            return Ok(plan);
        }
        proxy.wait_for_routes(&plan.service).await?;
        (snapshot, routes) = proxy.wait_for_routes(service).await?;
    }
    Err(RequestError::NoRoutes(service.to_string()))
}

fn decide_route(
    proxy: &Worker, source: &CallerIdentity, service: &ServiceName,
    (snapshot, routes): (Arc<ProxySnapshot>, &Arc<ServiceRoutes>), asked: &NormalizedRequest,
    draw: u64,
) -> Result<RouteDecision, RequestError> {
    let declared = routes.protocol.unwrap_or_default();
    if !declared.is_http() {
        return Err(protocol_mismatch(service, declared, "http"));
    }
    // Skip collecting the headers if there are no routes to match them.
    let headers: Vec<_> = match routes.routes.is_empty() {
        true => Vec::new(),
        false => asked.headers(|| {
            let trusts = |options: &Options| {
                Inspector::new(None, Some(routes), options.of(service)).trusts_proxy(&source.id)
            };
            proxy.shared.config.read_options(trusts)
        }),
    };
    let request = asked.request(source, &headers);
    let found = find(routes, Some(&request));
    let (service, subset) = match found.backend(draw) {
        Some(backend) => (backend.service.clone(), backend.subset.clone()),
        None => (service.clone(), None),
    };
    let timeout = Duration::from_millis(found.timeout_ms(routes));
    let connect = Duration::from_millis(routes.connect_timeout_ms);
    let steer = MatchedRouteActions::for_route(routes, &found, source);
    let route = match found {
        RouteSelection::Route(route) => usize::try_from(route.index).ok(),
        RouteSelection::Default => None,
    };
    Ok(RouteDecision {
        is_own: service == routes.service,
        snapshot,
        routes: Arc::clone(routes),
        route,
        service,
        subset,
        timeout,
        is_hurried: false,
        connect,
        steer,
        session: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_see_the_host_and_no_untrusted_forwarding_header() {
        let head = RequestHead {
            target: Target::default(),
            method: Method::GET,
            path: Some("/".to_owned()),
            authority: Some("shop:80".to_owned()),
            upgrade: String::new(),
            fields: [("accept", "*/*"), ("x-real-ip", "10.0.0.1")].into_iter().collect(),
        };
        let want: [(&str, &[u8]); 2] = [("host", b"shop:80"), ("accept", b"*/*")];
        assert_eq!(
            NormalizedRequest { head, canonical: Canonical::default() }.headers(|| false),
            want
        );
    }
}
