//! Opens outbound TCP connections, trying one endpoint after another as policy allows.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::{ServiceName, SubsetName};
use mesh_core::resource::{Endpoint, Fallback, Protocol, Resilience, Retry, ServiceRoutes};
use mesh_core::route::{RouteSelection, find};
use mesh_core::snapshot::ProxySnapshot;
use mesh_http::message::Fields;
use mesh_link::{Code, LinkClient, LinkError, LinkStream, Target, TcpOpen};
use mesh_traffic::low_discrepancy::Draw;
use mesh_traffic::retry;
use mesh_traffic::retry::{NOT_SENT_ATTEMPTS_MAX, Outcome};
use tokio::time::{Instant, sleep, timeout_at};

use super::retry::permit_error;
use super::sticky::SessionAffinity;
use super::{CallerIdentity, backend_routes, fallback, route_resilience};
use crate::error::RequestError;
use crate::outbound::exchange::FIRST_USES;
use crate::outbound::send::UNREACHABLE_COOLDOWN;
use crate::tcp::tunnel::UpstreamStream;
use crate::telemetry::flags::RequestFlags;
use crate::upstream::endpoints::{InFlight, PickParams, balance_of};
use crate::upstream::pool::LinkKey;
use crate::upstream::resilience::Permit;
use crate::worker::Worker;

/// An established upstream connection.
pub(super) struct EstablishedStream {
    pub(super) carried: UpstreamStream,
    /// The endpoint's name, for the access log.
    pub(super) endpoint: String,
    pub(super) flight: InFlight,
    /// The concurrency permit, held until the connection ends.
    pub(super) place: Option<Permit>,
    /// The policy actions that were applied.
    pub(super) marks: RequestFlags,
    /// The fallback service that accepted the connection, if any.
    pub(super) instead: Option<ServiceName>,
}

/// The routing decision for a TCP connection.
pub(super) struct TcpRouteDecision {
    snapshot: Arc<ProxySnapshot>,
    /// The routes of the requested service.
    routes: Arc<ServiceRoutes>,
    /// The index of the route that matched.
    route: Option<usize>,
    /// The backend service.
    pub(super) service: ServiceName,
    subset: Option<SubsetName>,
    connect: Duration,
}

impl TcpRouteDecision {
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
    proxy: &Arc<Worker>, target: &ServiceName,
    (mut snapshot, mut routes): (Arc<ProxySnapshot>, Arc<ServiceRoutes>),
) -> Result<TcpRouteDecision, RequestError> {
    let draw = proxy.route_state.draw(Draw::Split);
    for _ in 0..FIRST_USES {
        let found = find(&routes, None);
        let (service, subset) = match found.backend(draw) {
            Some(to) => (to.service.clone(), to.subset.clone()),
            None => (target.clone(), None),
        };
        let route = match found {
            RouteSelection::Route(route) => usize::try_from(route.index).ok(),
            RouteSelection::Default => None,
        };
        if service == *target || snapshot.endpoints.contains_key(&service) {
            let connect = Duration::from_millis(routes.connect_timeout_ms);
            return Ok(TcpRouteDecision { snapshot, routes, route, service, subset, connect });
        }
        proxy.wait_for_routes(&service).await?;
        (snapshot, routes) = proxy.wait_for_routes(target).await?;
    }
    Err(RequestError::NoRoutes(target.to_string()))
}

/// Connects to the backend of `way`, or to the fallback service that policy specifies.
pub(super) async fn connect(
    proxy: &Arc<Worker>, source: &CallerIdentity, way: &TcpRouteDecision,
) -> Result<EstablishedStream, RequestError> {
    let refusal = match connect_with_permit(proxy, source, way).await {
        Err(refusal) if fallback::applies_to(&refusal) => refusal,
        outcome => return outcome,
    };
    let circuit = way.backend_resilience().and_then(|policy| policy.circuit.as_ref());
    let Some(Fallback::Service(other)) = circuit.and_then(|circuit| circuit.fallback.as_ref())
    else {
        return Err(refusal);
    };
    proxy.shared.resilience.metrics.fell_back(&way.service, refusal.code());
    let (snapshot, routes) = Box::pin(proxy.wait_for_routes(other)).await?;
    let (service, connect) = (other.clone(), way.connect);
    let other = TcpRouteDecision { snapshot, routes, route: None, service, subset: None, connect };
    let mut connected = Box::pin(connect_with_permit(proxy, source, &other)).await?;
    connected.marks.add(RequestFlags::FALLBACK);
    connected.instead = Some(other.service);
    Ok(connected)
}

/// Acquires a concurrency permit, if policy requires one, and connects.
async fn connect_with_permit(
    proxy: &Arc<Worker>, source: &CallerIdentity, way: &TcpRouteDecision,
) -> Result<EstablishedStream, RequestError> {
    let Some(policy) = way.backend_resilience().filter(|policy| policy.circuit.is_some()) else {
        return connect_with_retries(proxy, source, way).await;
    };
    let guard = proxy.shared.resilience.get_or_create(&way.service);
    let entered =
        Box::pin(guard.acquire(policy, Protocol::Tcp, Instant::now() + way.connect)).await;
    let place = entered.map_err(|why| permit_error(why, &way.service))?;
    let mut connected = connect_with_retries(proxy, source, way).await;
    if let Some(mut place) = place {
        if let Some(outcome) = outcome_of(connected.as_ref().err()) {
            place.record_outcome(outcome);
        }
        if let Ok(connected) = &mut connected {
            connected.place = Some(place);
        }
    }
    connected
}

/// Returns what a connection result says about the backend, or `None` if it says nothing.
fn outcome_of(refusal: Option<&RequestError>) -> Option<Outcome> {
    match refusal {
        // No endpoint was contacted.
        Some(RequestError::NoIdentity(_) | RequestError::NoEndpoint(_)) => None,
        Some(refusal) if !is_policy_rejection(refusal) => Some(Outcome::Unseen),
        // Both a successful connection and a policy rejection show that the backend responds.
        Some(_) | None => Some(Outcome::Answered(200, None)),
    }
}

/// Returns whether the callee's policy rejected the connection, in which case every other endpoint
/// would too.
fn is_policy_rejection(refusal: &RequestError) -> bool {
    matches!(
        refusal,
        RequestError::Denied { .. } | RequestError::Over(_) | RequestError::Limited(_)
    )
}

async fn connect_with_retries(
    proxy: &Arc<Worker>, source: &CallerIdentity, way: &TcpRouteDecision,
) -> Result<EstablishedStream, RequestError> {
    let TcpRouteDecision { snapshot, service, subset, connect, .. } = way;
    let called = way.backend_routes();
    let outside = match called.and_then(|routes| routes.outside.as_deref()) {
        // Boxed, so that connections within the mesh do not carry this future's state.
        Some(at) => Some(Box::pin(proxy.resolve_external(snapshot, service, at)).await?),
        None => None,
    };
    let none = || RequestError::NoEndpoint(service.to_string());
    let caller = (&source.id, &snapshot.host.node);
    let session = SessionAffinity::of(balance_of(called), caller, None);
    let choice = PickParams::for_service(snapshot, (service, called), subset.as_ref(), session.key);
    let choice = choice.ok_or_else(none)?.with_external(outside.as_ref());
    let policy = way.resilience().retry.as_deref();
    let outlier = way.backend_resilience().and_then(|policy| policy.outlier.as_deref());
    let tries = policy.map_or(NOT_SENT_ATTEMPTS_MAX, |policy| policy.attempts + 1);
    if let Some(policy) = policy {
        proxy.shared.resilience.get_or_create(service).budget.earn(policy.budget_percent);
    }
    let mut tried: Vec<&Endpoint> = Vec::new();
    let (mut last, mut unseen) = (None, None);
    for number in 0..tries {
        if let Some(outcome) = unseen {
            let budget = &proxy.shared.resilience.get_or_create(service).budget;
            if policy.is_none() && number == 1 {
                budget.earn(Retry::BUDGET_PERCENT);
            }
            let (number, all_refuse) = (number - 1, proxy.all_refusing(&choice));
            let tried = retry::RetryCandidate {
                number,
                outcome,
                is_whole: true,
                may_repeat: false,
                all_refuse,
            };
            if !retry::retry_cost(policy, tried).is_some_and(|price| budget.pay(price)) {
                break;
            }
        }
        let mut endpoint = proxy.pick(&choice, &tried);
        if let (None, Some(policy)) = (endpoint, policy) {
            // All endpoints have been tried. Back off, then allow them again.
            let pause = retry::backoff_ms(policy, number, proxy.endpoints.draw());
            sleep(Duration::from_millis(pause)).await;
            tried.clear();
            endpoint = proxy.pick(&choice, &tried);
        }
        let Some(endpoint) = endpoint else { break };
        if let Some(outcome) = unseen {
            proxy.shared.resilience.metrics.retried(service, outcome);
        }
        let attempt = outlier
            .map(|policy| proxy.shared.resilience.get_or_create(service).begin(endpoint, *policy));
        let flight = proxy.endpoints.begin(service, endpoint);
        let outcome = connect_to(proxy, source, way, endpoint, Instant::now() + *connect).await;
        let seen = outcome_of(outcome.as_ref().err().map(|(refusal, _)| refusal));
        // How quickly an endpoint's rules reject a connection says nothing about its latency.
        if outcome.is_ok() {
            flight.done(true);
        } else if seen == Some(Outcome::Unseen) {
            flight.record_not_sent();
        }
        if outcome.is_err() && seen == Some(Outcome::Unseen) && outside.is_some() {
            // External endpoints have no health checks.
            proxy.endpoints.back_off(&flight, UNREACHABLE_COOLDOWN);
        }
        if let (Some(attempt), Some(seen)) = (attempt, seen) {
            attempt.finish(seen);
        }
        match outcome {
            Ok(carried) => {
                let endpoint = format!("{}/{}", endpoint.node, endpoint.instance);
                let mut marks = RequestFlags::default();
                if number > 0 {
                    marks.add(RequestFlags::RETRIED);
                }
                if outlier.is_some()
                    && proxy.shared.resilience.get_or_create(service).has_ejections()
                {
                    marks.add(RequestFlags::EJECTED);
                }
                let (place, instead) = (None, None);
                return Ok(EstablishedStream { carried, endpoint, flight, place, marks, instead });
            }
            Err((refusal, again)) => {
                last = Some(refusal);
                tried.push(endpoint);
                if again.is_none() {
                    break;
                }
                unseen = again;
            }
        }
    }
    Err(last.unwrap_or_else(none))
}

/// Connects to one endpoint. The error includes the attempt's outcome if another endpoint may be
/// tried.
async fn connect_to(
    proxy: &Arc<Worker>, source: &CallerIdentity, way: &TcpRouteDecision, endpoint: &Endpoint,
    deadline: Instant,
) -> Result<UpstreamStream, (RequestError, Option<Outcome>)> {
    let TcpRouteDecision { snapshot, service: called, .. } = way;
    let target = Target { instance: endpoint.instance.to_string(), port: 0 };
    if endpoint.node == snapshot.host.node {
        let peer = proxy
            .check_local_certificates(source, called, snapshot)
            .map_err(|why| (why, Some(Outcome::Unseen)))?;
        let taken = proxy.accept_inbound_tcp(&peer, called, &target).await;
        let taken = taken.map_err(|refusal| {
            let again = (!is_policy_rejection(&refusal)).then_some(Outcome::Unseen);
            (refusal, again)
        })?;
        return Ok(UpstreamStream::Here(Box::new(taken)));
    }
    proxy.check_caller_certificate(source).map_err(|refusal| (refusal, None))?;
    let key = LinkKey {
        source: source.id.clone(),
        destination: snapshot.host.service_id(called),
        address: endpoint.address,
    };
    let open = TcpOpen { target, fields: Fields::new() };
    let mut stale = false;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let linked = proxy.links.get_link(&key, &source.svid, left).await;
        let (link, _) = linked.map_err(|why| (why, Some(Outcome::Unseen)))?;
        let opening = open_on(&link, open.clone());
        match timeout_at(deadline, opening).await {
            Ok(Ok(stream)) => return Ok(UpstreamStream::There(stream)),
            // The link was retired while the stream was opening. Try the same endpoint once more on
            // another link.
            Ok(Err(why)) if why.unprocessed() && !link.is_open() && !stale => stale = true,
            Ok(Err(why)) => return Err(classify_link_error(&why, called, &source.id)),
            Err(_) => {
                let refusal = RequestError::Connect(format!("{called} (too slow)"));
                return Err((refusal, Some(Outcome::Unseen)));
            }
        }
    }
}

/// Converts a link error into the error for `caller`, with the attempt's outcome if another
/// endpoint may be tried. None of the caller's data has been sent yet, however the link failed.
fn classify_link_error(
    why: &LinkError, called: &ServiceName, caller: &impl Display,
) -> (RequestError, Option<Outcome>) {
    tracing::debug!(service = %called, %why, "connection refused on the link");
    let service = called.to_string();
    let refusal = match why {
        LinkError::Reset(Code::DENIED) => RequestError::Denied {
            rule: "the callee's rules".to_owned(),
            caller: caller.to_string(),
            service,
        },
        LinkError::Reset(Code::LIMITED) => RequestError::Limited(service),
        _ => RequestError::Connect(service),
    };
    let unseen = if why.is_overload() { Outcome::Crowded } else { Outcome::Unseen };
    let again = (!is_policy_rejection(&refusal)).then_some(unseen);
    (refusal, again)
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
        let of = |refusal: RequestError| outcome_of(Some(&refusal));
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
        let called = "db".parse().unwrap();
        for (why, want) in cases {
            assert_eq!(classify_link_error(&why, &called, &"web").1, want, "{why}");
        }
    }
}
