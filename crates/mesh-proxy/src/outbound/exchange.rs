//! Handles one outbound HTTP request: normalizes, routes and sends it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use mesh_core::access::HttpRequest;
use mesh_core::inspect::{Forward, Inspector, path_of};
use mesh_core::name::{InstanceId, NodeName, ServiceName, SubsetName};
use mesh_core::policy::Scheme;
use mesh_core::recording::DecisionStage;
use mesh_core::resource::{HashKey, Protocol, Resilience, ServiceRoutes, is_forwarding_header};
use mesh_core::route::{RouteRequest, RouteSelection};
use mesh_core::snapshot::ProxySnapshot;
use mesh_http::http1::{OTHER_SCHEME, offered_protocols};
use mesh_http::message::{Body, Fields, Request, Response, name};
use mesh_http::{Interim, RecvBody, Reject, declared_length};
use mesh_link::{RequestHead, Target};
use mesh_telemetry::access_log::{LogValue, put_short};
use mesh_telemetry::trace::{SpanId, TraceContext};
use mesh_traffic::balance::split_mix;
use mesh_traffic::low_discrepancy::Draw;
use tokio::time::Instant;

use super::attempt_log::AttemptLog;
use super::http_proxy::{self, ProxiedHost};
use super::instance::InstanceTarget;
use super::recorder::OutboundRecorder;
use super::request_info::RequestInfo;
use super::retry::{ClientContext, OutboundRequest, RetryableBody};
use super::route_actions::{ActionOutcome, MatchedRouteActions};
use super::site::{SiteAdmission, SiteRequest};
use super::sticky::SessionAffinity;
use super::upload_timeout::{pause_max, read_whole};
use super::{
    CallerIdentity, LocalConnection, TargetMode, backend_routes, caller_name, fallback,
    route_resilience, tunnel,
};
use crate::body::{BodyFailure, ProxyBody};
use crate::error::RequestError;
use crate::http::normalize::{
    Canonical, ValidatedTarget, check_protocol, host_of, protocol_mismatch, validate_request,
};
use crate::http::{grpc, headers, normalize};
use crate::inbound::normalize_upgrade_for_policy;
use crate::state::canaries::GateProbe;
use crate::state::members::HostPath;
use crate::state::model::RouteTable;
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
    pub(super) fn headers(&self, is_trusted: impl Fn() -> bool) -> Vec<(&str, &[u8])> {
        let is_visible =
            |(name, _): &(&str, &[u8])| !is_forwarding_header(name.as_bytes()) || is_trusted();
        let host = (name::HOST, self.authority().as_bytes());
        [host].into_iter().chain(self.head.fields.pairs().filter(is_visible)).collect()
    }

    /// The request as routes see it.
    pub(super) fn request<'a>(
        &'a self, source: &'a CallerIdentity, headers: &'a [(&'a str, &'a [u8])],
    ) -> RouteRequest<'a> {
        let http = HttpRequest { method: self.head.method.as_str(), path: self.path(), headers };
        RouteRequest { caller: &source.id, http, query: self.query_suffix().strip_prefix('?') }
    }

    /// Rewrites or rejects anything that could make the application see something other than what
    /// `routes` matched on. The routes of a site always see the forwarding headers.
    pub(super) fn prepare(
        &mut self, source: &CallerIdentity, (routes, inspector): (&ServiceRoutes, Inspector<'_>),
        is_site: bool, body: &mut ProxyBody,
    ) -> Result<(), RequestError> {
        if normalize::needs_spelling_check(&self.head.method, &self.canonical) {
            let headers = self.headers(|| is_site || inspector.trusts_proxy(&source.id));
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

impl AttemptedEndpoint {
    pub(super) fn of(endpoint: &mesh_core::resource::Endpoint) -> Self {
        Self(endpoint.node.clone(), endpoint.instance.clone())
    }
}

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
    pub(super) routes: Arc<RouteTable>,
    /// The index of the route that matched.
    pub(super) route: Option<usize>,
    /// The backend service.
    pub(super) service: ServiceName,
    /// Whether `routes` belong to the backend service.
    pub(super) is_same_service: bool,
    pub(super) subset: Option<SubsetName>,
    /// The subset before a rollout split the request.
    pub(super) routed_subset: Option<SubsetName>,
    /// The instance whose address the client dialed.
    pub(super) instance: Option<Arc<InstanceTarget>>,
    /// The path that the link to that instance must take.
    pub(super) path: Option<HostPath>,
    pub(super) timeout: Duration,
    /// Whether the caller's deadline or an injected fault shortened the timeout. A timeout then
    /// does not count against the endpoint.
    pub(super) is_timeout_shortened: bool,
    /// The delay that policy has injected.
    pub(super) delay: Duration,
    pub(super) connect_timeout: Duration,
    /// The actions of the matched route. Once they are applied, only those that have added a secret
    /// remain, which a fallback must check.
    pub(super) actions: Option<Box<MatchedRouteActions>>,
    /// The session affinity state, if the requested service uses it.
    pub(super) session: Option<Box<SessionAffinity>>,
    /// The scheme that the client used, if it is a client of a gateway.
    pub(super) site_scheme: Option<Scheme>,
    /// The resilience policy, if a site's route overrides it.
    pub(super) site_resilience: Option<Box<Resilience>>,
    /// Counts the attempts, if a rollout chose the subset.
    pub(super) gate_probe: Option<Arc<GateProbe>>,
}

impl RouteDecision {
    /// Returns the decision for `subset` of the service of `routes`, whatever its routes say.
    pub(super) fn without_route(
        (snapshot, routes): (Arc<ProxySnapshot>, Arc<RouteTable>), subset: Option<SubsetName>,
    ) -> Self {
        Self {
            snapshot,
            route: None,
            service: routes.service.clone(),
            is_same_service: true,
            subset,
            timeout: Duration::from_millis(routes.timeout_ms),
            is_timeout_shortened: false,
            delay: Duration::ZERO,
            connect_timeout: Duration::from_millis(routes.connect_timeout_ms),
            routes,
            actions: None,
            session: None,
            site_scheme: None,
            site_resilience: None,
            gate_probe: None,
            routed_subset: None,
            instance: None,
            path: None,
        }
    }

    /// No other instance could take the place of one that was dialed along `path`, so it gets
    /// longer.
    fn for_instance(self, instance: Option<Arc<InstanceTarget>>, path: Option<HostPath>) -> Self {
        let least = path.map_or(Duration::ZERO, |_| super::connect::MEMBER_CONNECT_TIMEOUT);
        Self { instance, path, connect_timeout: self.connect_timeout.max(least), ..self }
    }

    /// Returns a decision with the same timeouts for another backend.
    pub(super) fn with_backend(&self, service: ServiceName, subset: Option<SubsetName>) -> Self {
        let (snapshot, routes) = (Arc::clone(&self.snapshot), Arc::clone(&self.routes));
        let Self { timeout, is_timeout_shortened, connect_timeout, .. } = *self;
        Self {
            is_same_service: service == routes.service,
            snapshot,
            routes,
            route: None,
            service,
            subset,
            timeout,
            is_timeout_shortened,
            delay: Duration::ZERO,
            connect_timeout,
            actions: None,
            session: None,
            site_scheme: self.site_scheme,
            site_resilience: None,
            gate_probe: None,
            routed_subset: None,
            instance: None,
            path: None,
        }
    }

    /// Shortens the timeout to the one that a gRPC client set in `fields`, and returns the latter.
    fn apply_grpc_timeout(&mut self, fields: &Fields) -> Option<Duration> {
        let limit = grpc::deadline(fields)?;
        self.is_timeout_shortened |= limit < self.timeout;
        self.timeout = self.timeout.min(limit);
        Some(limit)
    }

    /// Returns the resilience policy of the matched route.
    pub(super) fn resilience(&self) -> &Resilience {
        self.site_resilience
            .as_deref()
            .unwrap_or_else(|| route_resilience(&self.routes, self.route))
    }

    /// Returns the routes of the backend service.
    pub(super) fn backend_routes(&self) -> Option<&ServiceRoutes> {
        // Fast path, because this is called several times per request.
        if self.is_same_service {
            return Some(&self.routes);
        }
        backend_routes(&self.snapshot, &self.routes, &self.service)
    }

    /// Returns the service-wide resilience policy of the backend service.
    pub(super) fn backend_resilience(&self) -> Option<&Resilience> {
        self.backend_routes().map(|routes| &routes.resilience)
    }
}

/// Serves one request from a local caller, or for a `site`. Every failure becomes a response that
/// explains it.
pub(super) async fn serve(
    local: &LocalConnection, site: Option<&mut SiteRequest<'_>>, request: Request<RecvBody>,
    interim: &dyn Interim,
) -> Response<ProxyBody> {
    let LocalConnection { worker, source, target_mode, account, .. } = local;
    let started_at = Instant::now();
    if let Some(turn) = account.as_ref().and_then(|account| account.turn(worker.links.worker)) {
        turn.await;
    }
    let info = RequestInfo::new(TraceContext::extract_or_new(&request.fields, &worker.ids));
    let (request_size, fate) = (request.body.length(), request.body.fate());
    let is_grpc = grpc::is_grpc_request(&request);
    let mut recorder = OutboundRecorder {
        worker,
        source,
        target_mode,
        info,
        site: site.as_ref().map(|site| site.names()),
        request_size,
        started_at,
        is_grpc,
        is_recorded: false,
    };
    let is_shed = !worker.shared.overload.accepts_requests();
    let outcome = match source {
        Ok(_) if is_shed => Err(RequestError::Shed),
        Ok(source) => {
            exchange(local, source, site, (request, interim), started_at, &mut recorder.info).await
        }
        Err(error) => {
            recorder.info.method = Some(request.method);
            Err(error.clone())
        }
    };
    // A malformed request body overrides any other outcome.
    let malformed = fate.malformed().map(|reason| Err(RequestError::Rejected(Reject::bad(reason))));
    let outcome = malformed.unwrap_or(outcome);
    drop(fate);
    let is_too_large = recorder.info.body_limit.as_ref().is_some_and(BodyFailure::has_happened);
    let outcome = if is_too_large { Err(RequestError::body_too_large()) } else { outcome };
    if worker.shared.config.canaries().is_used() {
        let service = recorder.info.service.as_ref();
        super::canary::count_for_trial(worker, service, &outcome, started_at.elapsed());
    }
    let (mut tracker, grpc_status) = recorder.record(&outcome);
    let ambiguous = matches!(outcome, Err(RequestError::BadRequest(_) | RequestError::Rejected(_)));
    let is_unknown = source.is_err() || matches!(outcome, Err(RequestError::NoIdentity(_)));
    let mut response = outcome.unwrap_or_else(|error| {
        let mut response = error.response_to(is_grpc);
        if let Some(actions) = &recorder.info.actions {
            actions.apply_to_error(&mut response);
        }
        response
    });
    if is_unknown || ambiguous || is_shed || local.should_reconnect() {
        // Close the connection, for one of four reasons. The caller is identified once per
        // connection, so a new one may succeed. After an ambiguous request, nothing else on the
        // connection is unambiguous. Closing connections reduces load. Further requests should go
        // to the next process during shutdown, or directly once the address has left the mesh.
        response.fields.set(name::CONNECTION, b"close");
    }
    if let Some(tracker) = &mut tracker {
        tracker.observe_headers(&response.fields);
    }
    response.map(|body| body.with_tracker(tracker).with_grpc_status(grpc_status))
}

/// Records and responds to a request that is malformed or ambiguous.
pub(super) fn reject_request(
    worker: &Arc<Worker>, source: &Result<CallerIdentity, RequestError>, reject: &Reject,
) -> Response<ProxyBody> {
    let error = RequestError::Rejected(reject.clone());
    worker.recorder.observe(&RequestRecord {
        error: Some(&error),
        ..RequestRecord::new(
            Side::Outbound,
            (caller_name(source), "unknown"),
            error.status().as_str(),
        )
    });
    error.response()
}

/// Takes a request from an identified caller through the stages of the caller's agent, and collects
/// what is recorded about it in `info`.
async fn exchange(
    local: &LocalConnection, source: &CallerIdentity, mut site: Option<&mut SiteRequest<'_>>,
    (request, interim): (Request<RecvBody>, &dyn Interim), started_at: Instant,
    info: &mut RequestInfo,
) -> Result<Response<ProxyBody>, RequestError> {
    let LocalConnection { worker, target_mode, .. } = local;
    info.method = Some(request.method.clone());
    if request.method == Method::CONNECT && site.is_none() {
        // Boxed, so that other requests do not carry this future's state.
        return Box::pin(tunnel::open(worker, source, target_mode, &request, info)).await;
    }

    // Parse.
    let has_url = request.target.authority.is_some() && request.version < http::Version::HTTP_2;
    let has_other_scheme = has_url && request.fields.contains(OTHER_SCHEME);
    let (normalized, bound, mut body) =
        parse(local, source, site.as_deref_mut(), (request, interim), &mut info.normalized)?;

    // Route: by the routes of the site, if there is one, and then by those of the service.
    if let Some(site) = site.as_mut().filter(|site| site.has_routes()) {
        info.service = Some(site.gateway().clone());
        let routing = site.route(worker, source, bound, (normalized, &mut info.flags), body);
        // Boxed, so that other requests do not carry this future's state.
        match Box::pin(routing).await? {
            ActionOutcome::Forward(forwarded_body) => body = forwarded_body,
            ActionOutcome::Respond(direct_response) => return Ok(direct_response),
        }
    }
    let site = site.as_deref();
    if let Some(bytes) = site.and_then(SiteRequest::max_body_bytes) {
        limit_body((&normalized.head.fields, &mut body), bytes, &mut info.body_limit)?;
    }
    let service = match requested_service(local, site, normalized) {
        Err(RequestError::NoService(..)) if has_other_scheme => {
            let reason =
                "the agent forwards only http:// URLs: make the client use CONNECT for HTTPS";
            return Err(RequestError::NoHost(reason.to_owned()));
        }
        Err(RequestError::NoService(..)) if has_url => {
            // Boxed, so that other requests do not carry the state of these futures.
            match Box::pin(http_proxy::find(worker, source, normalized.authority())).await? {
                ProxiedHost::Http(service) => service,
                ProxiedHost::Tcp(service, host) => {
                    return Box::pin(local.send_in_stream(service, host, body, interim, info))
                        .await;
                }
            }
        }
        found => found?,
    };
    spell_upgrade(worker, &service, normalized);
    let is_grpc = grpc::is_grpc_content_type(&normalized.head.fields);
    let routed = (&service, &*normalized, is_grpc);
    let mut decision = select_route(local, source, site, routed, bound, &mut info.service).await?;
    align_with_routes(source, &decision, normalized, &mut body)?;
    let fields = &mut normalized.head.fields;
    info.span = start_span(worker, info.trace, &decision, fields);
    info.route = decision.route.map(|at| RouteRef(service.clone(), at));
    let grpc_timeout = is_grpc.then(|| decision.apply_grpc_timeout(fields)).flatten();
    info.service = Some(decision.service.clone());
    if !normalized.head.upgrade.is_empty() {
        fields.remove(name::UPGRADE);
        let idle = pause_max(&decision, fields, worker.shared.limits.idle);
        body = Box::pin(read_whole(body, idle)).await?;
    }

    // Apply the route's actions.
    info.actions = decision.actions.take();
    if let Some(actions) = &mut info.actions {
        if let Some(bytes) = actions.max_body_bytes() {
            limit_body((&normalized.head.fields, &mut body), bytes, &mut info.body_limit)?;
        }
        let request = (&mut *normalized, &mut info.flags);
        let applying = actions.apply_to_request(worker, source, &mut decision, request, body);
        // Boxed, so that most requests do not carry this future's state.
        match Box::pin(applying).await? {
            ActionOutcome::Forward(forwarded_body) => body = forwarded_body,
            ActionOutcome::Respond(direct_response) => return Ok(direct_response),
        }
    }

    // Pick an endpoint and send.
    if site.is_some_and(|site| site.admission == SiteAdmission::PreflightOnly) {
        return Err(RequestError::login_required(
            "no route with cors answers this preflight request",
        ));
    }
    let grpc_timeout = grpc_timeout.map(|timeout| (started_at, timeout));
    let routed = (&decision, ClientContext { interim, bound, grpc_timeout, is_mirror: false });
    let recorded = (&mut info.service, &mut info.attempts, &mut info.fallback_cause);
    let message = (&mut normalized.head, body);
    let response = send_or_fall_back(worker, source, routed, message, recorded).await?;
    Ok(match &info.actions {
        Some(actions) => actions.apply_to_response(response),
        None => response,
    })
}

/// Rejects a body that declares more than `bytes`, and makes one of unknown length fail there.
fn limit_body(
    (fields, body): (&Fields, &mut ProxyBody), bytes: u64, exceeded: &mut Option<BodyFailure>,
) -> Result<(), RequestError> {
    if declared_length(fields).is_some_and(|length| length > bytes) {
        return Err(RequestError::body_too_large());
    }
    if body.length().is_none_or(|length| length > bytes) {
        body.limit_size(bytes, exceeded.get_or_insert_default());
    }
    Ok(())
}

/// Validates `request`, removes the headers that a caller may not send, and stores its head in
/// `slot`. Also returns the client's connection, if it uses connection-bound authentication.
fn parse<'a, 'l>(
    local: &'l LocalConnection, source: &CallerIdentity, mut site: Option<&mut SiteRequest<'_>>,
    (mut request, interim): (Request<RecvBody>, &dyn Interim),
    slot: &'a mut Option<NormalizedRequest>,
) -> Result<(&'a mut NormalizedRequest, Option<&'l BoundConnection>, ProxyBody), RequestError> {
    let LocalConnection { worker, target_mode, binding, .. } = local;
    let validated = site.as_mut().and_then(|site| site.target.take());
    let ValidatedTarget { target, authority, canonical } =
        validated.map_or_else(|| validate_request(&mut request, fixed_service(target_mode)), Ok)?;
    let Request { method, version, fields, body, .. } = request;
    let (path, authority, upgrade) = (Some(target), Some(authority), String::new());
    let target = Target { instance: String::new(), port: local.port };
    let head = RequestHead { target, method, path, authority, upgrade, fields };
    let normalized = slot.insert(NormalizedRequest { head, canonical });
    let RequestHead { method, upgrade, fields, .. } = &mut normalized.head;
    *upgrade = offered_protocols(method, version, fields, body.length())
        .map_err(RequestError::Rejected)?;
    headers::from_caller(fields);
    headers::pass_expectation(fields, version, upgrade, interim);
    if let TargetMode::Instance(target) = target_mode
        && target.is_pinned(worker, local.path.as_deref().copied())
    {
        fields.set(headers::MEMBER, b"1");
    }
    let bound = binding.mark(fields, &worker.ids);
    if let Some(site) = site {
        if site.admission != SiteAdmission::Admitted {
            fields.set(headers::USER_REQUIRED, b"1");
        }
        site.record(worker, source, normalized);
    }
    Ok((normalized, bound, ProxyBody::from_caller(body)))
}

/// Returns the service that every request of a connection goes to, unless the host decides.
fn fixed_service(target_mode: &TargetMode) -> Option<&ServiceName> {
    match target_mode {
        TargetMode::Fixed(service) => Some(service),
        TargetMode::Instance(target) => Some(&target.service),
        TargetMode::ByHost => None,
    }
}

/// Returns the service that a request is for.
fn requested_service(
    local: &LocalConnection, site: Option<&SiteRequest<'_>>, normalized: &NormalizedRequest,
) -> Result<ServiceName, RequestError> {
    let LocalConnection { worker, target_mode, .. } = local;
    match (site, fixed_service(target_mode)) {
        (Some(site), _) => site.destination(),
        (None, Some(service)) => Ok(service.clone()),
        (None, None) => service_for_host(worker, &host_of(normalized.authority())),
    }
}

/// Spells the upgrade protocols of a request as the routes of `service` expect them.
fn spell_upgrade(worker: &Worker, service: &ServiceName, normalized: &mut NormalizedRequest) {
    let RequestHead { upgrade, fields, .. } = &mut normalized.head;
    if !upgrade.is_empty() {
        worker.shared.config.read_service(service, |settings| {
            normalize_upgrade_for_policy(fields, upgrade, settings)
        });
    }
}

/// Selects the route and the backend of a request to `service`.
async fn select_route(
    local: &LocalConnection, source: &CallerIdentity, site: Option<&SiteRequest<'_>>,
    (service, normalized, is_grpc): (&ServiceName, &NormalizedRequest, bool),
    bound: Option<&BoundConnection>, recorded_service: &mut Option<ServiceName>,
) -> Result<RouteDecision, RequestError> {
    let LocalConnection { worker, target_mode, .. } = local;
    let mut snapshot_and_routes = worker.wait_for_routes(service).await?;
    let instance = match target_mode {
        TargetMode::Instance(target) if local.path.is_some() => Some(Arc::clone(target)),
        TargetMode::Instance(target) => target.follow_failover(worker, source),
        TargetMode::Fixed(_) | TargetMode::ByHost => None,
    };
    if let Some(standby) = instance.as_ref().filter(|target| target.service != *service) {
        snapshot_and_routes = worker.wait_for_routes(&standby.service).await?;
    }
    check_protocol(service, snapshot_and_routes.1.protocol.unwrap_or_default(), is_grpc)?;
    // Set this only after the service is known to exist, because a client-supplied name must not
    // become a metric label.
    *recorded_service = Some(service.clone());
    let mut decision = match (site.and_then(|site| site.subset), instance) {
        (Some(subset), _) => {
            RouteDecision::without_route(snapshot_and_routes, Some(subset.clone()))
        }
        (None, instance @ Some(_)) => RouteDecision::without_route(snapshot_and_routes, None)
            .for_instance(instance, local.path.as_deref().copied()),
        // Routes describe the main port.
        (None, None) if local.port != 0 => RouteDecision::without_route(snapshot_and_routes, None),
        (None, None) => {
            route_request(worker, source, service, snapshot_and_routes, normalized, bound).await?
        }
    };
    if let Some(site) = site {
        site.apply_to_decision(&mut decision);
    }
    decision.routed_subset.clone_from(&decision.subset);
    if worker.shared.config.canaries().is_used() {
        super::canary::split(worker, source, &mut decision, &normalized.head.fields, bound);
    }
    Ok(decision)
}

/// Makes the request agree with what its routes or its session affinity saw.
fn align_with_routes(
    source: &CallerIdentity, decision: &RouteDecision, normalized: &mut NormalizedRequest,
    body: &mut ProxyBody,
) -> Result<(), RequestError> {
    if decision.routes.routes.is_empty() && decision.session.is_none() {
        return Ok(());
    }
    normalized.prepare(source, (&decision.routes, decision.routes.inspector()), false, body)
}

/// Starts this hop's span if the request is sampled, and propagates `trace` in `fields`.
fn start_span(
    worker: &Worker, trace: TraceContext, decision: &RouteDecision, fields: &mut Fields,
) -> Option<SpanId> {
    let span = worker.recorder.tracer.begin(trace, &worker.ids, || decision.routes.trace);
    match span {
        Some(span) => trace.child_of(span).inject(fields),
        None if trace.is_new() => fields.set(headers::TRACE_ID, &trace.trace.digits()),
        None => {}
    }
    span
}

/// Sends the request according to `decision`, or uses the fallback that policy specifies.
async fn send_or_fall_back(
    worker: &Arc<Worker>, source: &CallerIdentity,
    (decision, client): (&RouteDecision, ClientContext<'_>),
    (head, body): (&mut RequestHead, ProxyBody),
    (recorded_service, attempts, fallback_cause): (
        &mut Option<ServiceName>,
        &mut AttemptLog,
        &mut Option<(ServiceName, RequestError)>,
    ),
) -> Result<Response<ProxyBody>, RequestError> {
    let balance = balance_of(decision.backend_routes());
    let caller = (&source.id, &decision.snapshot.host.node);
    let new_session;
    let session = match &decision.session {
        Some(session) if decision.is_same_service => session,
        _ => {
            new_session = SessionAffinity::of(balance, caller, Some(&head.fields));
            &new_session
        }
    };
    let request = OutboundRequest::new(worker, source, decision, session.key, client);
    let mut retryable_body = RetryableBody::new(body, decision.resilience());
    let key = session.key.or(client.bound.map(|bound| bound.id as u64));
    let sent = match super::failover::sites(worker, source, &decision.service, key)
        .filter(|_| decision.instance.is_none() && head.target.port == 0)
    {
        // Boxed, so that most requests do not carry this future's state.
        Some(sites) => {
            Box::pin(super::failover::send(
                (&request, session.key),
                sites,
                (head, &mut retryable_body),
                (recorded_service, attempts),
            ))
            .await
        }
        None => match request.send(head, &mut retryable_body, attempts).await {
            Err(RequestError::NotHosted(_))
                if retryable_body.is_sendable() && fallback::has_moved(&request) =>
            {
                Box::pin(fallback::send_to_moved(
                    &request,
                    session.key,
                    head,
                    &mut retryable_body,
                    attempts,
                ))
                .await
            }
            sent => sent,
        },
    };
    match sent {
        Ok(mut response) => {
            // The session that selected this backend must select it again next time.
            let split_session = decision.session.as_ref().filter(|_| !decision.is_same_service);
            split_session
                .iter()
                .for_each(|split_session| split_session.add_cookie(&mut response.fields));
            if split_session.is_none_or(|split_session| !split_session.sets_same_cookie(session)) {
                session.add_cookie(&mut response.fields);
            }
            Ok(response)
        }
        Err(error)
            if fallback::applies_to(&error)
                && decision.instance.is_none()
                && head.target.port == 0 =>
        {
            // Boxed, so that most requests do not carry this future's state.
            let falling_back = fallback::fallback_response(
                &request,
                &error,
                head,
                &mut retryable_body,
                (recorded_service, attempts),
            );
            let Some(response) = Box::pin(falling_back).await else { return Err(error) };
            *fallback_cause = Some((decision.service.clone(), error));
            response
        }
        Err(error) => Err(error),
    }
}

/// Returns the service that `host` names, as `NAME` or `NAME.<zone>`.
pub(super) fn service_for_host(worker: &Worker, host: &str) -> Result<ServiceName, RequestError> {
    let zone = &worker.shared.dns_zone;
    let name = host.strip_suffix(zone).and_then(|rest| rest.strip_suffix('.')).unwrap_or(host);
    if let Some((known, _)) = worker.load().routes.get_key_value(name) {
        return Ok(known.clone());
    }
    name.parse().map_err(|_| RequestError::NoService(host.to_owned(), zone.clone()))
}

/// Routes the request using a single snapshot. If the backend service is not known here yet, waits
/// for it and routes again.
async fn route_request(
    worker: &Arc<Worker>, source: &CallerIdentity, service: &ServiceName,
    (mut snapshot, mut routes): (Arc<ProxySnapshot>, Arc<RouteTable>),
    normalized: &NormalizedRequest, bound: Option<&BoundConnection>,
) -> Result<RouteDecision, RequestError> {
    if routes.protocol.unwrap_or_default().is_http() {
        super::recording::record(
            worker,
            source,
            (&routes, &DecisionStage::Route),
            Some(normalized),
        );
    }
    // Hashing by caller does not affect traffic splits.
    let key = routes.balance.by.key().filter(|key| **key != HashKey::Caller);
    let session = key.map(|_| {
        let caller = (&source.id, &snapshot.host.node);
        Box::new(SessionAffinity::of(&routes.balance, caller, Some(&normalized.head.fields)))
    });
    // A session sticks to one backend of a split, and so does a connection that has authenticated.
    let key =
        session.as_ref().and_then(|session| session.key).or(bound.map(|bound| bound.id as u64));
    // Derive a different number from the key than the load balancers do.
    let draw = key.map_or_else(|| worker.route_state.draw(Draw::Split), |key| split_mix(!key));
    for _ in 0..FIRST_USES {
        let mut decision = decide_route(source, snapshot, &routes, normalized, draw)?;
        if decision.service == *service
            || decision.snapshot.endpoints.contains_key(&decision.service)
        {
            decision.session = session;
            return Ok(decision);
        }
        worker.wait_for_routes(&decision.service).await?;
        (snapshot, routes) = worker.wait_for_routes(service).await?;
    }
    Err(RequestError::NoRoutes(service.to_string()))
}

fn decide_route(
    source: &CallerIdentity, snapshot: Arc<ProxySnapshot>, routes: &Arc<RouteTable>,
    normalized: &NormalizedRequest, draw: u64,
) -> Result<RouteDecision, RequestError> {
    let service = &routes.service;
    let declared = routes.protocol.unwrap_or_default();
    if !declared.is_http() {
        return Err(protocol_mismatch(service, declared, "http"));
    }
    let selection = if routes.routes.is_empty() {
        RouteSelection::Default
    } else {
        let headers = normalized.headers(|| routes.inspector().trusts_proxy(&source.id));
        routes.select(&normalized.request(source, &headers))
    };
    let (service, subset) = match selection.backend(draw) {
        Some(backend) => (backend.service.clone(), backend.subset.clone()),
        None => (service.clone(), None),
    };
    let timeout = Duration::from_millis(selection.timeout_ms(routes));
    let connect_timeout = Duration::from_millis(routes.connect_timeout_ms);
    let actions = MatchedRouteActions::for_route(routes, &selection, source);
    let route = match selection {
        RouteSelection::Route(route) => usize::try_from(route.index).ok(),
        RouteSelection::Default => None,
    };
    Ok(RouteDecision {
        is_same_service: service == routes.service,
        snapshot,
        routes: Arc::clone(routes),
        route,
        service,
        subset,
        timeout,
        is_timeout_shortened: false,
        delay: Duration::ZERO,
        connect_timeout,
        actions,
        session: None,
        site_scheme: None,
        site_resilience: None,
        gate_probe: None,
        routed_subset: None,
        instance: None,
        path: None,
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
