//! Opens outbound TCP connections, trying one endpoint after another as policy allows.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mesh_core::evidence::AttemptOutcome;
use mesh_core::name::{ServiceName, SubsetName};
use mesh_core::policy::egress::HostPattern;
use mesh_core::resource::{Endpoint, Fallback, Protocol, Resilience, Retry, ServiceRoutes};
use mesh_core::route::{RouteSelection, find};
use mesh_core::snapshot::ProxySnapshot;
use mesh_link::{Code, LinkClient, LinkError, LinkStream, Target, TcpOpen};
use mesh_traffic::low_discrepancy::Draw;
use mesh_traffic::retry;
use mesh_traffic::retry::{NOT_SENT_ATTEMPTS_MAX, Outcome};
use tokio::time::{Instant, sleep, timeout_at};

use super::canary::fall_back;
use super::instance::{Destination, InstanceTarget};
use super::relays::blame_gateway;
use super::retry::permit_error;
use super::sticky::SessionAffinity;
use super::{CallerIdentity, backend_routes, failover, fallback, link_identity, route_resilience};
use crate::egress_target::EgressTarget;
use crate::error::RequestError;
use crate::exchanges::{ExchangeLabels, TurnTimer};
use crate::outbound::routing::FIRST_USES;
use crate::state::canaries::GateProbe;
use crate::state::members::HostPath;
use crate::state::model::RouteTable;
use crate::tcp::hints::DialHints;
use crate::tcp::patience::UNANSWERED_AFTER;
use crate::tcp::tunnel::UpstreamStream;
use crate::telemetry::flags::RequestFlags;
use crate::upstream::endpoints::{InFlight, PickParams, balance_of};
use crate::upstream::pool::LinkKey;
use crate::upstream::resilience::Permit;
use crate::worker::Worker;

/// The least `connect_timeout` for a member of a cluster, because no other could take its place.
pub(super) const MEMBER_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// An established upstream connection.
pub(super) struct EstablishedStream {
    pub(super) stream: UpstreamStream,
    /// The endpoint's name, for the access log.
    pub(super) endpoint: String,
    pub(super) in_flight: InFlight,
    pub(super) turns: Box<TurnTimer>,
    /// The concurrency permit, held until the connection ends.
    pub(super) permit: Option<Permit>,
    /// The policy actions that were applied.
    pub(super) flags: RequestFlags,
    /// The fallback service that accepted the connection, if any.
    pub(super) fallback_service: Option<ServiceName>,
}

/// The routing decision for a TCP connection.
pub(super) struct TcpRouteDecision {
    /// Counts the attempts, if a rollout chose the subset.
    gate_probe: Option<Arc<GateProbe>>,
    /// Set when an instance's agent has responded, but its application has not accepted in time.
    pub(super) met_full_backlog: AtomicBool,
    /// Set when an instance's agent has refused the connection, as opposed to being unreachable.
    pub(super) met_refusal: AtomicBool,
    snapshot: Arc<ProxySnapshot>,
    /// The routes of the requested service.
    routes: Arc<RouteTable>,
    /// The index of the route that matched.
    route: Option<usize>,
    /// The backend service.
    pub(super) service: ServiceName,
    subset: Option<SubsetName>,
    /// The subset before a rollout split the connection.
    routed_subset: Option<SubsetName>,
    /// The instance whose address the client dialed.
    instance: Option<Arc<InstanceTarget>>,
    /// The path that the link to that instance must take.
    path: Option<HostPath>,
    pub(super) hints: DialHints,
    /// One of the instances' further ports, or 0 for their main one.
    port: u16,
    connect_timeout: Duration,
    /// The host of an external service that the client has named.
    host: Option<Box<HostPattern>>,
}

impl TcpRouteDecision {
    /// Returns the decision for an instance or a further port, whatever the routes of its service say.
    pub(super) fn without_route(
        worker: &Worker, destination: &Destination,
        (snapshot, routes): (Arc<ProxySnapshot>, Arc<RouteTable>),
    ) -> Self {
        let Destination { service, instance, path, port, .. } = destination.clone();
        let is_for_member = instance.as_ref().is_some_and(|target| {
            target.is_pinned(worker, path, destination.neighbor.is_some())
                || worker.shared.config.read_service(&service, |it| destination.is_member_port(it))
        });
        let least = if is_for_member { MEMBER_CONNECT_TIMEOUT } else { Duration::ZERO };
        let connect_timeout = Duration::from_millis(routes.connect_timeout_ms).max(least);
        Self {
            hints: DialHints {
                is_for_member,
                neighbor: destination.neighbor,
                ..DialHints::default()
            },
            port,
            snapshot,
            routes,
            route: None,
            service,
            subset: None,
            routed_subset: None,
            instance,
            path,
            connect_timeout,
            gate_probe: None,
            met_full_backlog: AtomicBool::new(false),
            met_refusal: AtomicBool::new(false),
            host: None,
        }
    }

    /// Keeps the external host and the kind of port that the client has chosen, unless a route has
    /// chosen another service.
    pub(super) fn with_dialed(mut self, destination: &mut Destination) -> Self {
        if self.service == self.routes.service {
            self.host = destination.host.take();
            self.hints.address = destination.address;
            self.hints.source_port = destination.source_port;
            self.hints.is_http = destination.is_plain_http;
        }
        self
    }

    /// Returns the resilience policy of the matched route.
    pub(super) fn resilience(&self) -> &Resilience {
        route_resilience(&self.routes, self.route)
    }

    /// Returns the routes of the backend service.
    fn backend_routes(&self) -> Option<&ServiceRoutes> {
        backend_routes(&self.snapshot, &self.routes, &self.service)
    }

    /// Returns the service-wide resilience policy of the backend service.
    fn backend_resilience(&self) -> Option<&Resilience> {
        self.backend_routes().map(|routes| &routes.resilience)
    }
}

/// Routes a connection to `target` using a single snapshot. If the backend service is not known
/// here yet, waits for it and routes again.
pub(super) async fn route_tcp(
    worker: &Arc<Worker>, target: &ServiceName,
    (mut snapshot, mut routes): (Arc<ProxySnapshot>, Arc<RouteTable>),
) -> Result<TcpRouteDecision, RequestError> {
    let draw = worker.route_state.draw(Draw::Split);
    for _ in 0..FIRST_USES {
        let selection = find(&routes, None);
        let (service, mut subset) = match selection.backend(draw) {
            Some(backend) => (backend.service.clone(), backend.subset.clone()),
            None => (target.clone(), None),
        };
        let route = match selection {
            RouteSelection::Route(route) => usize::try_from(route.index).ok(),
            RouteSelection::Default => None,
        };
        if service == *target || snapshot.endpoints.contains_key(&service) {
            let connect_timeout = Duration::from_millis(routes.connect_timeout_ms);
            let (canaries, routed_subset) = (worker.shared.config.canaries(), subset.clone());
            let split = || {
                canaries.split(&snapshot, &service, &mut subset, None, || worker.balancer.draw())
            };
            let gate_probe = canaries.is_used().then(split).flatten();
            return Ok(TcpRouteDecision {
                gate_probe,
                met_full_backlog: AtomicBool::new(false),
                met_refusal: AtomicBool::new(false),
                snapshot,
                routes,
                route,
                service,
                subset,
                routed_subset,
                instance: None,
                path: None,
                hints: DialHints::default(),
                port: 0,
                host: None,
                connect_timeout,
            });
        }
        worker.wait_for_routes(&service).await?;
        (snapshot, routes) = worker.wait_for_routes(target).await?;
    }
    Err(RequestError::NoRoutes(target.to_string()))
}

/// Connects to the backend of `decision`, or to the fallback service that policy specifies.
pub(super) async fn connect(
    worker: &Arc<Worker>, source: &CallerIdentity, decision: &TcpRouteDecision,
) -> Result<EstablishedStream, RequestError> {
    let canaries = worker.shared.config.canaries();
    let started_at = canaries.is_used().then(Instant::now);
    let sites = failover::sites(worker, source, &decision.service, None);
    let connected = match sites.filter(|_| decision.instance.is_none() && decision.port == 0) {
        Some(sites) => Box::pin(connect_to_first(worker, source, decision, sites)).await,
        None => connect_with_permit(worker, source, decision).await,
    };
    if let Some(started_at) = started_at {
        canaries.count_for_trial(&decision.service, started_at.elapsed(), connected.is_err());
    }
    let error = match connected {
        Err(error)
            if fallback::applies_to(&error)
                && decision.instance.is_none()
                && decision.port == 0 =>
        {
            error
        }
        outcome => return outcome,
    };
    let circuit = decision.backend_resilience().and_then(|policy| policy.circuit.as_ref());
    let Some(Fallback::Service(other)) = circuit.and_then(|circuit| circuit.fallback.as_ref())
    else {
        return Err(error);
    };
    worker.shared.resilience.metrics.fell_back(&decision.service, error.code());
    Box::pin(connect_to_other(worker, source, other, None, Some(decision.connect_timeout))).await
}

/// Connects to the first of `sites` that accepts. If none does, returns the error of the backend itself.
async fn connect_to_first(
    worker: &Arc<Worker>, source: &CallerIdentity, decision: &TcpRouteDecision,
    sites: Vec<ServiceName>,
) -> Result<EstablishedStream, RequestError> {
    let mut own_error = None;
    for site in sites {
        let is_own = site == decision.service;
        let connected = match is_own {
            true => connect_with_permit(worker, source, decision).await,
            false => {
                connect_to_other(worker, source, &site, decision.routed_subset.as_ref(), None).await
            }
        };
        match connected {
            Err(error) if failover::may_move_on(&error) => {
                worker.shared.config.failover.doubt(&site);
                own_error = is_own.then_some(error).or(own_error);
            }
            connected => {
                if !is_own {
                    worker.shared.resilience.metrics.fell_back(&decision.service, failover::REASON);
                }
                return connected;
            }
        }
    }
    Err(own_error.unwrap_or_else(|| RequestError::no_endpoint(&decision.service, None)))
}

/// Connects to a fallback or a standby, within `connect_timeout` or else its own.
async fn connect_to_other(
    worker: &Arc<Worker>, source: &CallerIdentity, other: &ServiceName,
    routed: Option<&SubsetName>, connect_timeout: Option<Duration>,
) -> Result<EstablishedStream, RequestError> {
    let (snapshot, routes) = worker.wait_for_routes(other).await?;
    let connect_timeout =
        connect_timeout.unwrap_or(Duration::from_millis(routes.connect_timeout_ms));
    let (service, mut subset) = (other.clone(), failover::subset_in(worker, other, routed));
    let canaries = worker.shared.config.canaries();
    let gate_probe =
        canaries.split(&snapshot, &service, &mut subset, None, || worker.balancer.draw());
    let other = TcpRouteDecision {
        gate_probe,
        met_full_backlog: AtomicBool::new(false),
        met_refusal: AtomicBool::new(false),
        snapshot,
        routes,
        route: None,
        service,
        subset,
        routed_subset: None,
        instance: None,
        path: None,
        hints: DialHints::default(),
        port: 0,
        host: None,
        connect_timeout,
    };
    let mut connected = Box::pin(connect_with_permit(worker, source, &other)).await?;
    connected.flags.add(RequestFlags::FALLBACK);
    connected.fallback_service = Some(other.service);
    Ok(connected)
}

/// Acquires a concurrency permit, if policy requires one, and connects.
async fn connect_with_permit(
    worker: &Arc<Worker>, source: &CallerIdentity, decision: &TcpRouteDecision,
) -> Result<EstablishedStream, RequestError> {
    let Some(policy) = decision.backend_resilience().filter(|policy| policy.circuit.is_some())
    else {
        return connect_with_retries(worker, source, decision).await;
    };
    let guard = worker.shared.resilience.get_or_create(&decision.service);
    let acquired =
        Box::pin(guard.acquire(policy, Protocol::Tcp, Instant::now() + decision.connect_timeout))
            .await;
    let permit = acquired.map_err(|error| permit_error(error, &decision.service))?;
    let mut connected = connect_with_retries(worker, source, decision).await;
    if let Some(mut permit) = permit {
        if let Some(outcome) = outcome_of(connected.as_ref().err()) {
            permit.record_outcome(outcome);
        }
        if let Ok(connected) = &mut connected {
            connected.permit = Some(permit);
        }
    }
    connected
}

/// Returns what a connection result says about the backend, or `None` if it says nothing.
fn outcome_of(error: Option<&RequestError>) -> Option<Outcome> {
    match error {
        // No endpoint was contacted.
        Some(RequestError::NoIdentity(_) | RequestError::NoEndpoint(_)) => None,
        Some(error) if !is_policy_rejection(error) => Some(Outcome::Unseen),
        // Both a successful connection and a policy rejection show that the backend responds.
        Some(_) | None => Some(Outcome::Answered(200, None)),
    }
}

/// Returns whether the callee's policy rejected the connection, in which case every other endpoint
/// would too.
fn is_policy_rejection(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::Denied { .. }
            | RequestError::RateLimited(_)
            | RequestError::ConnectionRateLimited(_)
    )
}

async fn connect_with_retries(
    worker: &Arc<Worker>, source: &CallerIdentity, decision: &TcpRouteDecision,
) -> Result<EstablishedStream, RequestError> {
    let TcpRouteDecision { snapshot, service, subset, .. } = decision;
    let callee_routes = decision.backend_routes();
    let external = match callee_routes.filter(|routes| routes.outside.is_some()) {
        // Boxed, so that connections within the mesh do not carry this future's state.
        Some(routes) => Some(
            Box::pin(worker.external_endpoints(snapshot, routes, decision.host.is_some())).await?,
        ),
        None => None,
    };
    let no_endpoint = || RequestError::no_endpoint(service, subset.as_ref());
    let caller = (&source.id, &snapshot.host.node);
    let session = SessionAffinity::of(balance_of(callee_routes), caller, None);
    let pick_params =
        PickParams::for_service(snapshot, (service, callee_routes), subset.as_ref(), session.key);
    let pick_params = pick_params.ok_or_else(no_endpoint)?.with_external(external.as_ref());
    let dialed = external
        .as_ref()
        .zip(decision.hints.address)
        .and_then(|(all, address)| all.endpoints.iter().find(|one| one.address == address));
    let may_choose = decision.instance.is_none() && dialed.is_none();
    let policy = decision.resilience().retry.as_deref().filter(|_| may_choose);
    let is_external = external.is_some();
    let mut attempts =
        Attempts { worker, source, decision, pick_params, dialed, policy, is_external };
    if let Some(policy) = policy {
        worker.shared.resilience.get_or_create(service).budget.earn(policy.budget_percent);
    }
    let (mut tried, mut last_error, mut previous) = (Vec::new(), None, None);
    let (routed, mut number) = (decision.routed_subset.as_ref(), 0);
    while number < policy.map_or(NOT_SENT_ATTEMPTS_MAX, |policy| policy.attempts + 1) {
        if previous.is_some_and(|outcome| !attempts.pay_for_retry(number - 1, outcome)) {
            break;
        }
        let mut endpoint = attempts.pick(number, &tried);
        if let (None, Some(policy)) = (endpoint, policy) {
            // All endpoints have been tried. Back off, then allow them again.
            let pause = retry::backoff_ms(policy, number, worker.balancer.draw());
            sleep(Duration::from_millis(pause)).await;
            tried.clear();
            endpoint = attempts.pick(number, &tried);
        }
        let Some(endpoint) = endpoint else { break };
        if let Some(outcome) = previous {
            worker.shared.resilience.metrics.retried(service, outcome);
        }
        let is_retry = last_error.is_some();
        let (error, outcome) = match attempts.connect(is_retry, endpoint).await {
            Ok(established) => return Ok(established),
            Err(failure) => failure,
        };
        last_error = Some(error);
        let Some(outcome) = outcome else { break };
        tried.push(endpoint);
        if !fall_back(worker, &mut attempts.pick_params, routed, &tried, outcome) {
            (number, previous) = (number + 1, Some(outcome));
        }
    }
    Err(last_error.unwrap_or_else(no_endpoint))
}

/// What the attempts of one connection share. They are numbered from zero.
struct Attempts<'a> {
    worker: &'a Arc<Worker>,
    source: &'a CallerIdentity,
    decision: &'a TcpRouteDecision,
    pick_params: PickParams<'a>,
    /// The address of an external service that the client has dialed.
    dialed: Option<&'a Endpoint>,
    /// `None` also if the client has chosen the endpoint.
    policy: Option<&'a Retry>,
    is_external: bool,
}

impl<'a> Attempts<'a> {
    /// Charges the retry budget after the attempt `number`. Returns whether a retry is allowed.
    fn pay_for_retry(&self, number: u32, outcome: Outcome) -> bool {
        let budget = &self.worker.shared.resilience.get_or_create(&self.decision.service).budget;
        if self.policy.is_none() && number == 0 {
            budget.earn(Retry::BUDGET_PERCENT);
        }
        let all_refuse = self.worker.all_refusing(&self.pick_params);
        let failed = retry::RetryCandidate {
            number,
            outcome,
            is_whole: true,
            may_repeat: false,
            all_refuse,
        };
        retry::retry_cost(self.policy, failed).is_some_and(|cost| budget.pay(cost))
    }

    fn pick(&self, number: u32, tried: &[&Endpoint]) -> Option<&'a Endpoint> {
        let Self { worker, decision, pick_params, .. } = self;
        match (&decision.instance, self.dialed) {
            (Some(target), _) => target
                .pick(worker, pick_params, decision.hints.is_for_member)
                .filter(|_| number == 0),
            (None, Some(dialed)) => (number == 0).then_some(dialed),
            (None, None) => {
                let excluded = worker.excluded_endpoints(pick_params, decision.port);
                worker.pick(pick_params, &[tried, &excluded].concat())
            }
        }
    }

    /// Like `connect_to`, and records what the result tells about `endpoint`.
    async fn connect(
        &self, is_retry: bool, endpoint: &Endpoint,
    ) -> Result<EstablishedStream, (RequestError, Option<Outcome>)> {
        let Self { worker, source, decision, .. } = *self;
        let service = &decision.service;
        let resilience = || worker.shared.resilience.get_or_create(service);
        let outlier = decision.backend_resilience().and_then(|policy| policy.outlier.as_deref());
        let attempt = outlier.map(|policy| resilience().begin(endpoint, *policy));
        let mut in_flight = worker.balancer.begin(service, endpoint);
        let gate = in_flight.set_gate_probe(decision.gate_probe.as_ref(), endpoint);
        let deadline = Instant::now() + decision.connect_timeout;
        let connected = connect_to(worker, source, decision, endpoint, deadline).await;
        let outcome = outcome_of(connected.as_ref().err().map(|(error, _)| error));
        let series = worker.recorder.exchanges.series(ExchangeLabels {
            endpoint: Some(endpoint),
            ..ExchangeLabels::of_connection(&source.name, service.as_str())
        });
        // How quickly an endpoint's rules reject a connection says nothing about its latency.
        if connected.is_ok() {
            in_flight.done(true);
            worker.record_reached(endpoint);
        } else if outcome == Some(Outcome::Unseen) {
            in_flight.record_not_sent();
            series.record(AttemptOutcome::Unreachable);
            worker.avoid_unreachable(&in_flight, endpoint, self.is_external);
        } else if outcome.is_some() {
            in_flight.count_denied();
            series.record(AttemptOutcome::Denied);
        } else {
            in_flight.count_failed();
        }
        if let (Some(attempt), Some(outcome)) = (attempt, outcome) {
            attempt.finish(outcome);
        }
        let (stream, mut flags) = (connected?, RequestFlags::default());
        if is_retry {
            flags.add(RequestFlags::RETRIED);
        }
        if outlier.is_some() && resilience().has_ejections() {
            flags.add(RequestFlags::EJECTED);
        }
        Ok(EstablishedStream {
            stream,
            endpoint: format!("{}/{}", endpoint.node, endpoint.instance),
            in_flight,
            turns: TurnTimer::open(series, gate),
            permit: None,
            flags,
            fallback_service: None,
        })
    }
}

/// Connects to one endpoint. The error includes the attempt's outcome if another endpoint may be
/// tried.
async fn connect_to(
    worker: &Arc<Worker>, source: &CallerIdentity, decision: &TcpRouteDecision,
    endpoint: &Endpoint, deadline: Instant,
) -> Result<UpstreamStream, (RequestError, Option<Outcome>)> {
    let TcpRouteDecision { snapshot, service: callee, .. } = decision;
    let instance = match &decision.host {
        Some(host) => EgressTarget::encode(callee, host),
        None => endpoint.instance.to_string(),
    };
    let target = Target { instance, port: decision.port };
    let note_unavailable = || {
        let waited = (deadline - decision.connect_timeout).elapsed();
        let is_busy = waited >= UNANSWERED_AFTER && snapshot.outside(callee).is_none();
        decision.met_full_backlog.fetch_or(is_busy, Ordering::Relaxed);
        decision.met_refusal.store(true, Ordering::Relaxed);
    };
    if snapshot.is_local(callee, endpoint) && decision.path.is_none() {
        let peer = worker
            .check_local_certificates(source, callee, snapshot)
            .map_err(|cause| (cause, Some(Outcome::Unseen)))?;
        let app_stream = worker.accept_inbound_tcp(&peer, callee, (&target, decision.hints)).await;
        let app_stream = app_stream.map_err(|error| {
            note_unavailable();
            let retry_outcome = (!is_policy_rejection(&error)).then_some(Outcome::Unseen);
            (error, retry_outcome)
        })?;
        return Ok(UpstreamStream::Local(Box::new(app_stream)));
    }
    worker.check_caller_certificate(source).map_err(|error| (error, None))?;
    let destination = link_identity(snapshot, decision.backend_routes(), callee);
    let key = LinkKey::new(source.id.clone(), destination, endpoint.address, decision.path);
    let open = TcpOpen { target, fields: decision.hints.fields() };
    let mut retried_stale_link = false;
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let linked = worker.links.get_link(&key, &source.svid, remaining).await;
        let (link, _) = linked.map_err(|cause| (cause, Some(Outcome::Unseen)))?;
        let opening = open_on(&link, open.clone());
        match timeout_at(deadline, opening).await {
            Ok(Ok(stream)) => return Ok(UpstreamStream::Remote(stream)),
            // The link was retired while the stream was opening. Try the same endpoint once more on
            // another link.
            Ok(Err(cause)) if cause.unprocessed() && !link.is_open() && !retried_stale_link => {
                retried_stale_link = true
            }
            Ok(Err(LinkError::Io(std::io::ErrorKind::InvalidData)))
                if !link.has_peer_settings() =>
            {
                return Err((RequestError::handshake_rejected(callee), Some(Outcome::Unseen)));
            }
            Ok(Err(cause)) => {
                if matches!(cause, LinkError::Reset(Code::UNAVAILABLE)) {
                    note_unavailable();
                }
                let (error, outcome) = classify_link_error(&cause, callee, &source.id);
                return Err((blame_gateway(error, &cause, decision.backend_routes()), outcome));
            }
            Err(_) => {
                let error = RequestError::Connect(format!("{callee} (too slow)"));
                return Err((error, Some(Outcome::Unseen)));
            }
        }
    }
}

/// Converts a link error into the error for `caller`, with the attempt's outcome if another
/// endpoint may be tried. None of the caller's data has been sent yet, however the link failed.
fn classify_link_error(
    cause: &LinkError, callee: &ServiceName, caller: &impl Display,
) -> (RequestError, Option<Outcome>) {
    tracing::debug!(service = %callee, why = %cause, "connection refused on the link");
    let service = callee.to_string();
    let error = match cause {
        LinkError::Reset(Code::DENIED) => RequestError::Denied {
            rule: "the callee's rules".to_owned(),
            caller: caller.to_string(),
            service,
        },
        LinkError::Reset(Code::LIMITED) => RequestError::ConnectionRateLimited(service),
        LinkError::Reset(Code::UNAVAILABLE) => {
            RequestError::application_unavailable(callee, Protocol::Tcp)
        }
        _ => RequestError::Connect(service),
    };
    let outcome = if cause.is_overload() { Outcome::Crowded } else { Outcome::Unseen };
    let retry_outcome = (!is_policy_rejection(&error)).then_some(outcome);
    (error, retry_outcome)
}

async fn open_on(link: &LinkClient, open: TcpOpen) -> Result<LinkStream, LinkError> {
    let stream = link.open_tcp(open)?;
    stream.connected().await?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcome_only_counts_when_an_endpoint_was_contacted() {
        let of = |error: RequestError| outcome_of(Some(&error));
        assert_eq!(of(RequestError::NoEndpoint("db".to_owned())), None);
        assert_eq!(of(RequestError::Connect("refused".to_owned())), Some(Outcome::Unseen));
        assert_eq!(outcome_of(None), Some(Outcome::Answered(200, None)));
    }

    #[test]
    fn connection_is_retried_unless_policy_rejects_it() {
        let cases = [
            (LinkError::PeerGone, Some(Outcome::Unseen)),
            (LinkError::Io(std::io::ErrorKind::ConnectionReset), Some(Outcome::Unseen)),
            (LinkError::Reset(Code::UNAVAILABLE), Some(Outcome::Unseen)),
            (LinkError::Reset(Code::OVERLOADED), Some(Outcome::Crowded)),
            (LinkError::Reset(Code::DENIED), None),
            (LinkError::Reset(Code::LIMITED), None),
        ];
        let callee = "db".parse().unwrap();
        for (reason, want) in cases {
            assert_eq!(classify_link_error(&reason, &callee, &"web").1, want, "{reason}");
        }
    }
}
