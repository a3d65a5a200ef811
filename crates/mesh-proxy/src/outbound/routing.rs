//! Selects the route and the backend of an outbound request.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::{ServiceName, SubsetName};
use mesh_core::policy::Scheme;
use mesh_core::recording::DecisionStage;
use mesh_core::resource::{HashKey, Resilience, ServiceRoutes};
use mesh_core::route::RouteSelection;
use mesh_core::snapshot::ProxySnapshot;
use mesh_http::message::Fields;
use mesh_traffic::balance::split_mix;
use mesh_traffic::low_discrepancy::Draw;

use super::instance::InstanceTarget;
use super::normalized::NormalizedRequest;
use super::route_actions::MatchedRouteActions;
use super::sticky::SessionAffinity;
use super::{CallerIdentity, backend_routes, route_resilience};
use crate::error::RequestError;
use crate::http::grpc;
use crate::http::normalize::protocol_mismatch;
use crate::state::canaries::GateProbe;
use crate::state::members::HostPath;
use crate::state::model::RouteTable;
use crate::upstream::binding::BoundConnection;
use crate::worker::Worker;

/// Maximum number of times that routing is repeated because a route leads to a service that is not
/// subscribed yet.
pub(crate) const FIRST_USES: usize = 3;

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
    /// Whether that instance gets the request whatever its health.
    pub(super) is_pinned: bool,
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
            is_pinned: false,
        }
    }

    /// No other instance could take the place of one that was dialed along `path`, so it gets
    /// longer.
    pub(super) fn for_instance(
        self, instance: Option<Arc<InstanceTarget>>, path: Option<HostPath>,
    ) -> Self {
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
            is_pinned: false,
        }
    }

    /// Shortens the timeout to the one that a gRPC client set in `fields`, and returns the latter.
    pub(super) fn apply_grpc_timeout(&mut self, fields: &Fields) -> Option<Duration> {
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
pub(super) async fn route_request(
    worker: &Arc<Worker>, source: &CallerIdentity, service: &ServiceName,
    (mut snapshot, mut routes): (Arc<ProxySnapshot>, Arc<RouteTable>),
    normalized: &NormalizedRequest, bound: Option<&BoundConnection>,
) -> Result<RouteDecision, RequestError> {
    if routes.protocol.unwrap_or_default().is_http() {
        super::recording::record(
            worker,
            source,
            (&routes, &DecisionStage::Route),
            &[],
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
        is_pinned: false,
    })
}
