//! The first of the two routing stages of a gateway's request.
//!
//! The site's route applies its actions and picks a service. That service's own routes then apply
//! as for any caller, unless the site's route has already named a subset.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use mesh_core::access::HttpRequest;
use mesh_core::name::{ServiceName, SubsetName};
use mesh_core::policy::{RouteMatch, Scheme};
use mesh_core::recording::DecisionStage;
use mesh_core::resource::CompiledRoute;
use mesh_core::route::{RouteRequest, RouteSelection};
use mesh_http::Interim;
use mesh_http::message::{Body, Fields, Request, Response, name};
use mesh_traffic::balance::split_mix;
use mesh_traffic::low_discrepancy::Draw;

use super::normalized::NormalizedRequest;
use super::route_actions::{ActionOutcome, MatchedRouteActions};
use super::routing::RouteDecision;
use super::upload_timeout::{GATEWAY_PAUSE_MAX, PAUSED_TOO_LONG};
use super::{CallerIdentity, LocalConnection};
use crate::body::ProxyBody;
use crate::body::spool::{self, SpoolError};
use crate::error::RequestError;
use crate::http::normalize::ValidatedTarget;
use crate::state::model::{Route, RouteTable, Site};
use crate::telemetry::flags::RequestFlags;
use crate::upstream::binding::BoundConnection;
use crate::worker::Worker;

/// What the site's login has decided about a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SiteAdmission {
    /// It has a session, or needs none.
    #[default]
    Admitted,
    /// The callee's agent must find a user in its token or API key.
    NeedsUser,
    /// It is a CORS preflight request, which a route may answer.
    PreflightOnly,
}

/// The routing state of a request that a gateway has admitted to a site.
pub(crate) struct SiteRequest<'a> {
    site: &'a Site,
    pub(crate) admission: SiteAdmission,
    /// The subject of the session, or empty.
    pub(crate) user: &'a str,
    scheme: Scheme,
    client: IpAddr,
    /// The request's target, until the exchange takes it.
    pub(super) target: Option<ValidatedTarget>,
    route: Option<&'a CompiledRoute>,
    service: Option<&'a ServiceName>,
    pub(super) subset: Option<&'a SubsetName>,
    /// The actions that remain to be applied to the response.
    actions: Option<Box<MatchedRouteActions>>,
    /// The part of the timeout that an injected fault has used, if one slows the request down.
    injected_delay: Option<Duration>,
}

impl<'a> SiteRequest<'a> {
    pub(crate) fn new(
        site: &'a Site, scheme: Scheme, client: IpAddr, target: ValidatedTarget,
    ) -> Self {
        Self {
            site,
            admission: SiteAdmission::Admitted,
            user: "",
            scheme,
            client,
            target: Some(target),
            route: None,
            service: site.to.as_ref(),
            subset: None,
            actions: None,
            injected_delay: None,
        }
    }

    /// Applies the route's actions to the response, which may be an error.
    pub(crate) fn apply_to_response(&self, response: Response<ProxyBody>) -> Response<ProxyBody> {
        match &self.actions {
            Some(actions) => actions.apply_to_response(response),
            None => response,
        }
    }

    /// Records the kind of `request` for `mesh plan`.
    pub(super) fn record(
        &self, worker: &Worker, source: &CallerIdentity, request: &NormalizedRequest,
    ) {
        let stage = DecisionStage::Site(self.site.name.clone());
        let (routes, hosts) = (&self.site.routes, &self.site.hosts);
        super::recording::record(worker, source, (routes, &stage), hosts, Some(request));
    }

    /// Returns the names of the site and of the user.
    pub(super) fn names(&self) -> (&'a str, &'a str) {
        (self.site.name.as_str(), self.user)
    }

    pub(super) fn max_body_bytes(&self) -> Option<u64> {
        self.actions
            .as_ref()
            .and_then(|actions| actions.max_body_bytes())
            .or(self.site.max_body_bytes)
    }

    /// Returns the match of the route that was selected.
    pub(crate) fn route_match(&self) -> Option<&'a RouteMatch> {
        self.route.map(|route| &route.matches)
    }

    fn route_keys(&self) -> Option<&'a Route> {
        self.site.routes.route(usize::try_from(self.route?.index).ok()?)
    }

    pub(super) fn buffers_request(&self) -> bool {
        self.route_keys().and_then(|keys| keys.buffer_requests).unwrap_or(self.site.buffer_requests)
    }

    pub(crate) fn buffers_response(&self) -> bool {
        self.route_keys()
            .and_then(|keys| keys.buffer_responses)
            .unwrap_or(self.site.buffer_responses)
    }

    /// Reads the whole `body` of a request to `service`, and declares its length in `fields`.
    pub(super) async fn buffer_request(
        &self, worker: &Worker, service: &ServiceName, fields: &mut Fields, body: ProxyBody,
        client: &dyn Interim,
    ) -> Result<ProxyBody, RequestError> {
        let idle_ms = match self.route {
            Some(route) => route.resilience.idle_timeout_ms,
            None => worker.wait_for_routes(service).await?.1.resilience.idle_timeout_ms,
        };
        let default = worker.shared.limits.idle.min(GATEWAY_PAUSE_MAX);
        if fields.contains(name::EXPECT) {
            fields.remove(name::EXPECT);
            client.send(StatusCode::CONTINUE, Fields::default());
        }
        let share = worker.shared.spools.share_of(self.client);
        let body = spool::read_all(body, share, idle_ms.map_or(default, Duration::from_millis));
        let body = body.await.map_err(|error| match error {
            SpoolError::Paused => RequestError::Rejected(PAUSED_TOO_LONG),
            SpoolError::Source(error) => RequestError::BadRequest(error.to_string()),
            SpoolError::Full | SpoolError::Disk(_) => RequestError::Gateway {
                status: StatusCode::SERVICE_UNAVAILABLE,
                code: "buffer_full",
                reason: format!("{error}: make room, or set buffer_requests = false on the route"),
            },
        })?;
        fields.remove("trailer");
        fields.set_number(name::CONTENT_LENGTH, body.length().unwrap_or_default());
        Ok(body)
    }

    pub(super) fn has_routes(&self) -> bool {
        !self.site.routes.routes.is_empty()
    }

    pub(super) fn gateway(&self) -> &ServiceName {
        &self.site.routes.service
    }

    /// Selects the site's route and applies its actions to the request.
    pub(super) async fn route(
        &mut self, worker: &Arc<Worker>, source: &CallerIdentity, bound: Option<&BoundConnection>,
        (request, flags): (&mut NormalizedRequest, &mut RequestFlags), mut body: ProxyBody,
    ) -> Result<ActionOutcome, RequestError> {
        let routes = &self.site.routes;
        // The forwarding headers are the gateway's own.
        let selection = routes.select(&request.request(source, &request.headers(|| true)));
        worker.shared.config.read(|config| {
            let first = selection.backend(0).map(|backend| &backend.service).or(self.service);
            let inspector = match first.and_then(|name| config.service(name).routes.as_deref()) {
                Some(destination) => routes.inspector_for(destination),
                None => routes.inspector(),
            };
            request.prepare(source, (routes, inspector), true, &mut body)
        })?;
        let RouteSelection::Route(route) = selection else {
            return Ok(ActionOutcome::Forward(body));
        };
        self.route = Some(route);
        if self.route_keys().is_some_and(|keys| !keys.allows_client(self.client)) {
            let reason = format!("the address {} may not use this route", self.client);
            let (status, code) = (StatusCode::FORBIDDEN, "client_denied");
            return Err(RequestError::Gateway { status, code, reason });
        }
        // The draw is scrambled, or it would correlate with that of the service's own split.
        let draw = match bound {
            _ if route.backends.len() < 2 => 0,
            Some(bound) => split_mix(bound.id as u64),
            None => split_mix(worker.route_state.draw(Draw::Split)),
        };
        if let Some(backend) = selection.backend(draw) {
            (self.service, self.subset) = (Some(&backend.service), backend.subset.as_ref());
        }
        self.actions = MatchedRouteActions::for_route(routes, &selection, source);
        let Some(actions) = &mut self.actions else { return Ok(ActionOutcome::Forward(body)) };
        let timeout = Duration::from_millis(route.timeout_ms);
        let mut decision = RouteDecision::without_route((worker.load(), Arc::clone(routes)), None);
        (decision.timeout, decision.site_scheme) = (timeout, Some(self.scheme));
        let outcome =
            actions.apply_to_request(worker, source, &mut decision, (request, flags), body).await?;
        self.injected_delay =
            decision.is_timeout_shortened.then(|| timeout.saturating_sub(decision.timeout));
        if actions.is_preflight {
            self.actions = None;
        }
        Ok(outcome)
    }

    /// Returns the service that the request goes to.
    pub(super) fn destination(&self) -> Result<ServiceName, RequestError> {
        self.service.cloned().ok_or_else(|| RequestError::Gateway {
            status: StatusCode::NOT_FOUND,
            code: "no_route",
            reason: "no route of the site matches, and the site has no `to`".to_owned(),
        })
    }

    /// Overrides the service's timeout and resilience settings with those of the site's route. What
    /// that route merely inherited from its first backend overrides nothing.
    pub(super) fn apply_to_decision(&self, decision: &mut RouteDecision) {
        decision.site_scheme = Some(self.scheme);
        let Some(route) = self.route else { return };
        let first = route.backends.first();
        let inherited = first.and_then(|backend| decision.snapshot.routes.get(&backend.service));
        let inherited = inherited.map_or(&**decision.routes, Arc::as_ref);
        if route.timeout_ms != inherited.timeout_ms {
            decision.timeout = Duration::from_millis(route.timeout_ms);
        }
        if route.resilience != inherited.resilience {
            decision.site_resilience = Some(Box::new(route.resilience.over(decision.resilience())));
        }
        if let Some(delay) = self.injected_delay {
            decision.timeout = decision.timeout.saturating_sub(delay);
            decision.is_timeout_shortened = true;
        }
    }
}

impl LocalConnection {
    /// Gives the gateway's own `response` the headers of the route that `request` matches in `routes`.
    pub(crate) fn apply_site_route<B>(
        &self, routes: &Arc<RouteTable>, (request, target): (&Request<B>, &ValidatedTarget),
        response: Response<ProxyBody>,
    ) -> Response<ProxyBody> {
        let Ok(source) = &self.source else { return response };
        let host =
            (name::HOST, target.canonical.authority().unwrap_or(&target.authority).as_bytes());
        let others = request.fields.pairs().filter(|(found, _)| *found != name::HOST);
        let headers = &Vec::from_iter([host].into_iter().chain(others));
        let (method, path) = (request.method.as_str(), target.canonical.path(&target.target));
        let (http, query) = (HttpRequest { method, path, headers }, target.target.split_once('?'));
        let routed =
            RouteRequest { caller: &source.id, http, query: query.map(|(_, query)| query) };
        let selection = routes.select(&routed);
        match MatchedRouteActions::for_route(routes, &selection, source) {
            Some(mut actions) => {
                actions.read_origin(&request.fields);
                actions.apply_to_response(response)
            }
            None => response,
        }
    }
}
