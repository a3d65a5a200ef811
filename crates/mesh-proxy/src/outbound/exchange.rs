//! Takes one outbound HTTP request through the stages of the caller's agent.
//!
//! `Exchange::run` lists the stages. Those that few requests need are boxed, so that the others do
//! not carry the state of their futures.

use std::sync::Arc;

use http::Method;
use mesh_core::name::ServiceName;
use mesh_http::http1::{OTHER_SCHEME, offered_protocols};
use mesh_http::message::{Body, Request, Response, name};
use mesh_http::{Interim, RecvBody, Reject, declared_length};
use mesh_link::{RequestHead, Target};
use mesh_telemetry::trace::TraceContext;
use tokio::time::Instant;

use super::http_proxy::{self, ProxiedHost};
use super::normalized::NormalizedRequest;
use super::recorder::OutboundRecorder;
use super::redirect_watch::is_usable;
use super::request_info::RequestInfo;
use super::retry::{ClientContext, OutboundRequest, RetryableBody};
use super::route_actions::ActionOutcome;
use super::routing::{RouteDecision, route_request, service_for_host};
use super::site::{SiteAdmission, SiteRequest};
use super::sticky::SessionAffinity;
use super::upload_timeout::{pause_max, read_whole};
use super::{
    CallerIdentity, LocalConnection, TargetMode, caller_name, canary, failover, fallback, tunnel,
};
use crate::body::{BodyFailure, ProxyBody};
use crate::error::RequestError;
use crate::http::normalize::{
    Canonical, ValidatedTarget, check_protocol, follow_target, host_of, validate_request,
};
use crate::http::{grpc, headers};
use crate::inbound::normalize_upgrade_for_policy;
use crate::telemetry::metrics::{RequestRecord, Side};
use crate::telemetry::response_tracker::RouteRef;
use crate::upstream::endpoints::balance_of;
use crate::worker::Worker;

/// A request of an identified caller, which the stages advance.
struct Exchange<'a, 's> {
    local: &'a LocalConnection,
    source: &'a CallerIdentity,
    site: Option<&'a mut SiteRequest<'s>>,
    client: ClientContext<'a>,
    request: &'a mut NormalizedRequest,
    body: ProxyBody,
    /// What is recorded about the request.
    info: &'a mut RequestInfo,
    started_at: Instant,
    /// Whether the client has sent a URL, as it does to a forward proxy.
    has_url: bool,
    /// Whether the scheme of that URL is not `http`.
    has_other_scheme: bool,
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
    let trace = TraceContext::extract_or_new(&request.fields, &worker.ids);
    let info = RequestInfo::new(request.method.clone(), trace);
    let (request_size, fate) = (request.body.length(), request.body.fate());
    let is_grpc = grpc::is_grpc_request(&request);
    let mut recorder = OutboundRecorder {
        worker,
        source,
        target_mode,
        info,
        request: None,
        site: site.as_ref().map(|site| site.names()),
        request_size,
        started_at,
        is_grpc,
        is_recorded: false,
    };
    let is_shed = !worker.shared.overload.accepts_requests();
    let outcome = match source {
        Ok(_) if is_shed => Err(RequestError::Shed),
        // Boxed, so that other requests do not carry this future's state.
        Ok(source)
            if request.method == Method::CONNECT
                && site.is_none()
                && target_mode.intercepted().is_none() =>
        {
            Box::pin(tunnel::open(worker, source, target_mode, &request, &mut recorder.info)).await
        }
        Ok(source) => match Exchange::parse(local, source, site, request, interim, &mut recorder) {
            Ok(mut exchange) => exchange.run().await,
            Err(error) => Err(error),
        },
        Err(error) => Err(error.clone()),
    };
    // A malformed request body overrides any other outcome.
    let malformed = fate.malformed().map(|reason| Err(RequestError::Rejected(Reject::bad(reason))));
    let outcome = malformed.unwrap_or(outcome);
    drop(fate);
    let is_too_large = recorder.info.body_limit.as_ref().is_some_and(BodyFailure::has_happened);
    let outcome = if is_too_large { Err(RequestError::body_too_large()) } else { outcome };
    if worker.shared.config.canaries().is_used() {
        let service = recorder.info.service.as_ref();
        canary::count_for_trial(worker, service, &outcome, started_at.elapsed());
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

impl<'a, 's> Exchange<'a, 's> {
    /// Validates `request`, and removes the headers that a caller may not send. The `recorder`
    /// holds the head, because it outlasts the exchange.
    fn parse(
        local: &'a LocalConnection, source: &'a CallerIdentity,
        mut site: Option<&'a mut SiteRequest<'s>>, mut request: Request<RecvBody>,
        interim: &'a dyn Interim, recorder: &'a mut OutboundRecorder<'_>,
    ) -> Result<Self, RequestError> {
        let LocalConnection { worker, target_mode, binding, .. } = local;
        let has_url = request.target.authority.is_some() && request.version < http::Version::HTTP_2;
        let has_other_scheme = has_url && request.fields.contains(OTHER_SCHEME);
        if has_url && site.is_none() && target_mode.fixed_service().is_none() {
            follow_target(&mut request);
        }
        let validated = site.as_mut().and_then(|site| site.target.take());
        let validate = || validate_request(&mut request, target_mode.fixed_service());
        let ValidatedTarget { target, authority, canonical } =
            validated.map_or_else(validate, Ok)?;
        let is_validated = canonical == Canonical::default();
        let Request { method, version, fields, body, .. } = request;
        let (path, authority, upgrade) = (Some(target), Some(authority), String::new());
        let target = Target { instance: String::new(), port: local.port };
        let head = RequestHead { target, method, path, authority, upgrade, fields };
        let request = recorder.request.insert(NormalizedRequest { head, canonical });
        let RequestHead { method, upgrade, fields, .. } = &mut request.head;
        *upgrade = offered_protocols(method, version, fields, body.length())
            .map_err(RequestError::Rejected)?;
        headers::from_caller(fields);
        headers::pass_expectation(fields, version, upgrade, interim);
        if let TargetMode::Instance(target) = target_mode
            && local.is_pinned(target)
        {
            fields.set(headers::MEMBER, b"1");
        }
        let bound = binding.mark(fields, &worker.ids);
        if let Some(site) = &site {
            if site.admission != SiteAdmission::Admitted {
                fields.set(headers::USER_REQUIRED, b"1");
            }
            site.record(worker, source, request);
        }
        Ok(Self {
            local,
            source,
            site,
            client: ClientContext {
                interim,
                bound,
                grpc_timeout: None,
                is_mirror: false,
                is_validated,
            },
            request,
            body: ProxyBody::from_caller(body),
            info: &mut recorder.info,
            started_at: recorder.started_at,
            has_url,
            has_other_scheme,
        })
    }

    async fn run(&mut self) -> Result<Response<ProxyBody>, RequestError> {
        if self.site.as_ref().is_some_and(|site| site.has_routes())
            && let Some(response) = Box::pin(self.route_by_site()).await?
        {
            return Ok(response);
        }
        self.limit_body(self.site.as_deref().and_then(SiteRequest::max_body_bytes))?;
        let service = match self.requested_service() {
            found
                if self.local.target_mode.intercepted().is_some()
                    || self.has_url && matches!(found, Err(RequestError::NoService(..))) =>
            {
                match Box::pin(self.find_proxied_host()).await? {
                    ProxiedHost::Http(service) => service,
                    ProxiedHost::Tcp(service, host) => {
                        let body = self.take_body();
                        let Self { local, request, client, info, .. } = self;
                        let sending = local.send_in_stream(
                            service,
                            host,
                            request,
                            body,
                            client.interim,
                            info,
                        );
                        return Box::pin(sending).await;
                    }
                }
            }
            found => found?,
        };
        self.spell_upgrade(&service);
        let is_grpc = grpc::is_grpc_content_type(&self.request.head.fields);
        if self.site.as_ref().is_some_and(|site| site.buffers_request()) && !is_grpc {
            // Endpoints are chosen afterwards, because they can change during a long upload.
            Box::pin(self.buffer_body(&service)).await?;
        }
        let mut decision = self.select_route(&service, is_grpc).await?;
        self.follow_route(service, &mut decision, is_grpc)?;
        if !self.request.head.upgrade.is_empty() {
            Box::pin(self.read_upgrade_body(&decision)).await?;
        }
        if decision.actions.is_some()
            && let Some(response) = Box::pin(self.apply_actions(&mut decision)).await?
        {
            return Ok(response);
        }
        if self.site.as_ref().is_some_and(|site| site.admission == SiteAdmission::PreflightOnly) {
            let reason = "no route with cors answers this preflight request";
            return Err(RequestError::login_required(reason));
        }
        let response = self.send(&decision).await?;
        Ok(match &self.info.actions {
            Some(actions) => actions.apply_to_response(response),
            None => response,
        })
    }

    /// Applies the route of the gateway's site. Returns the response if that route has one.
    async fn route_by_site(&mut self) -> Result<Option<Response<ProxyBody>>, RequestError> {
        let Self { local, source, site: Some(site), client, request, body, info, .. } = self else {
            return Ok(None);
        };
        info.service = Some(site.gateway().clone());
        let body = std::mem::replace(body, ProxyBody::empty());
        let routed = (&mut **request, &mut info.flags);
        let outcome = site.route(&local.worker, source, client.bound, routed, body).await?;
        Ok(self.take_outcome(outcome))
    }

    /// Rejects a body that declares more than `bytes`, and makes one of unknown length fail there.
    fn limit_body(&mut self, bytes: Option<u64>) -> Result<(), RequestError> {
        let Some(bytes) = bytes else { return Ok(()) };
        if declared_length(&self.request.head.fields).is_some_and(|length| length > bytes) {
            return Err(RequestError::body_too_large());
        }
        if self.body.length().is_none_or(|length| length > bytes) {
            self.body.limit_size(bytes, self.info.body_limit.get_or_insert_default());
        }
        Ok(())
    }

    fn requested_service(&self) -> Result<ServiceName, RequestError> {
        let LocalConnection { worker, target_mode, .. } = self.local;
        match (&self.site, target_mode.fixed_service()) {
            (Some(site), _) => site.destination(),
            (None, Some(service)) => Ok(service.clone()),
            (None, None) => service_for_host(worker, &host_of(self.request.authority())),
        }
    }

    async fn buffer_body(&mut self, service: &ServiceName) -> Result<(), RequestError> {
        let Self { local, site: Some(site), client, request, body, .. } = self else {
            return Ok(());
        };
        if !body.is_end() && request.head.upgrade.is_empty() {
            let (sent, fields) =
                (std::mem::replace(body, ProxyBody::empty()), &mut request.head.fields);
            *body =
                site.buffer_request(&local.worker, service, fields, sent, client.interim).await?;
        }
        Ok(())
    }

    /// Finds the external service of an intercepted request, or of a URL whose host is no service.
    async fn find_proxied_host(&mut self) -> Result<ProxiedHost, RequestError> {
        if let Some(first) = self.local.target_mode.intercepted() {
            return first.find(&self.local.worker, self.source, self.request.authority()).await;
        }
        if self.has_other_scheme {
            let reason =
                "the agent forwards only http:// URLs: make the client use CONNECT for HTTPS";
            return Err(RequestError::NoHost(reason.to_owned()));
        }
        http_proxy::find(&self.local.worker, self.source, self.request.authority()).await
    }

    /// Spells the upgrade protocols of the request as the routes of `service` expect them.
    fn spell_upgrade(&mut self, service: &ServiceName) {
        let RequestHead { upgrade, fields, .. } = &mut self.request.head;
        if !upgrade.is_empty() {
            self.local.worker.shared.config.read_service(service, |settings| {
                normalize_upgrade_for_policy(fields, upgrade, settings)
            });
        }
    }

    /// Selects the route and the backend of a request to `service`.
    async fn select_route(
        &mut self, service: &ServiceName, is_grpc: bool,
    ) -> Result<RouteDecision, RequestError> {
        let (local, source, bound) = (self.local, self.source, self.client.bound);
        let LocalConnection { worker, target_mode, .. } = local;
        let mut found = worker.wait_for_routes(service).await?;
        let instance = match target_mode {
            TargetMode::Instance(target) if local.path.is_some() => Some(Arc::clone(target)),
            // Other instances serve a neighbor's client until it has reconnected.
            TargetMode::Instance(target) if local.redirect.is_some() => worker
                .shared
                .config
                .read(|config| is_usable(config, target) || target.is_last_resort(config))
                .then(|| target.clone()),
            TargetMode::Instance(target) => target.follow_failover(worker, source),
            TargetMode::Fixed(_) | TargetMode::ByHost | TargetMode::Intercepted(_) => None,
        };
        match (local.neighbor(), &instance) {
            (Some(path), Some(_)) => path.add_to(&mut self.request.head.fields),
            (Some(_), None) => self.request.head.fields.remove(headers::MEMBER),
            (None, _) => {}
        }
        if let Some(standby) = instance.as_ref().filter(|target| target.service != *service) {
            found = worker.wait_for_routes(&standby.service).await?;
        }
        check_protocol(service, found.1.protocol.unwrap_or_default(), is_grpc)?;
        // Set this only after the service is known to exist, because a client-supplied name must
        // not become a metric label.
        self.info.service = Some(service.clone());
        let mut decision = match (self.site.as_ref().and_then(|site| site.subset), instance) {
            (Some(subset), _) => RouteDecision::without_route(found, Some(subset.clone())),
            (None, Some(target)) => RouteDecision {
                is_pinned: local.is_pinned(&target),
                ..RouteDecision::without_route(found, None)
                    .for_instance(Some(target), local.path.as_deref().copied())
            },
            // Routes describe the main port.
            (None, None) if local.port != 0 => RouteDecision::without_route(found, None),
            (None, None) => {
                route_request(worker, source, service, found, self.request, bound).await?
            }
        };
        if let Some(site) = &self.site {
            site.apply_to_decision(&mut decision);
        }
        decision.routed_subset.clone_from(&decision.subset);
        if worker.shared.config.canaries().is_used() {
            canary::split(worker, source, &mut decision, &self.request.head.fields, bound);
        }
        Ok(decision)
    }

    /// Makes the request agree with what the routes of the `requested` service saw, starts this
    /// hop's span, and applies the deadline of a gRPC client.
    fn follow_route(
        &mut self, requested: ServiceName, decision: &mut RouteDecision, is_grpc: bool,
    ) -> Result<(), RequestError> {
        let Self { local, source, request, body, info, .. } = self;
        if !decision.routes.routes.is_empty() || decision.session.is_some() {
            request.prepare(
                source,
                (&decision.routes, decision.routes.inspector()),
                false,
                body,
            )?;
        }
        let (Worker { recorder, ids, .. }, fields) = (&*local.worker, &mut request.head.fields);
        info.span = recorder.tracer.begin(info.trace, ids, || decision.routes.trace);
        match info.span {
            Some(span) => info.trace.child_of(span).inject(fields),
            None if info.trace.is_new() => {
                fields.set(headers::TRACE_ID, &info.trace.trace.digits())
            }
            None => {}
        }
        info.route = decision.route.map(|at| RouteRef(requested, at));
        info.service = Some(decision.service.clone());
        let timeout = is_grpc.then(|| decision.apply_grpc_timeout(fields)).flatten();
        self.client.grpc_timeout = timeout.map(|timeout| (self.started_at, timeout));
        Ok(())
    }

    async fn read_upgrade_body(&mut self, decision: &RouteDecision) -> Result<(), RequestError> {
        let fields = &mut self.request.head.fields;
        fields.remove(name::UPGRADE);
        let idle = pause_max(decision, fields, self.local.worker.shared.limits.idle);
        self.body = read_whole(self.take_body(), idle).await?;
        Ok(())
    }

    /// Applies the actions of the route. Returns the response if they give one.
    async fn apply_actions(
        &mut self, decision: &mut RouteDecision,
    ) -> Result<Option<Response<ProxyBody>>, RequestError> {
        self.info.actions = decision.actions.take();
        self.limit_body(self.info.actions.as_ref().and_then(|actions| actions.max_body_bytes()))?;
        let Self { local, source, request, body, info, .. } = self;
        let Some(actions) = &mut info.actions else { return Ok(None) };
        let body = std::mem::replace(body, ProxyBody::empty());
        let routed = (&mut **request, &mut info.flags);
        let outcome =
            actions.apply_to_request(&local.worker, source, decision, routed, body).await?;
        Ok(self.take_outcome(outcome))
    }

    /// Sends the request according to `decision`, or uses the standby or fallback of its policy.
    async fn send(
        &mut self, decision: &RouteDecision,
    ) -> Result<Response<ProxyBody>, RequestError> {
        let body = self.take_body();
        let (worker, source, client) = (&self.local.worker, self.source, self.client);
        let (head, info) = (&mut self.request.head, &mut *self.info);
        let new_session;
        let session = match &decision.session {
            Some(session) if decision.is_same_service => session,
            _ => {
                let balance = balance_of(decision.backend_routes());
                let caller = (&source.id, &decision.snapshot.host.node);
                new_session = SessionAffinity::of(balance, caller, Some(&head.fields));
                &new_session
            }
        };
        let request = OutboundRequest::new(worker, source, decision, session.key, client);
        let body = &mut RetryableBody::new(body, decision.resilience());
        let key = session.key.or(client.bound.map(|bound| bound.id as u64));
        let may_go_elsewhere = decision.instance.is_none() && head.target.port == 0;
        let sites = failover::sites(worker, source, &decision.service, key);
        let sent = match sites.filter(|_| may_go_elsewhere) {
            Some(sites) => Box::pin(failover::send(&request, sites, head, body, info)).await,
            None => match request.send(head, body, &mut info.attempts).await {
                Err(RequestError::NotHosted(_))
                    if body.is_sendable() && fallback::has_moved(&request) =>
                {
                    Box::pin(fallback::send_to_moved(&request, head, body, &mut info.attempts))
                        .await
                }
                sent => sent,
            },
        };
        match sent {
            Ok(mut response) => {
                // The session that selected this backend must select it again next time.
                let split = decision.session.as_ref().filter(|_| !decision.is_same_service);
                split.iter().for_each(|split| split.add_cookie(&mut response.fields));
                if split.is_none_or(|split| !split.sets_same_cookie(session)) {
                    session.add_cookie(&mut response.fields);
                }
                Ok(response)
            }
            Err(error) if may_go_elsewhere && fallback::applies_to(&error) => {
                let falling_back = fallback::fallback_response(&request, &error, head, body, info);
                let Some(response) = Box::pin(falling_back).await else { return Err(error) };
                info.fallback_cause = Some((decision.service.clone(), error));
                response
            }
            Err(error) => Err(error),
        }
    }

    fn take_body(&mut self) -> ProxyBody {
        std::mem::replace(&mut self.body, ProxyBody::empty())
    }

    /// Keeps the body that a route's actions have returned, or returns their response.
    fn take_outcome(&mut self, outcome: ActionOutcome) -> Option<Response<ProxyBody>> {
        self.client.is_validated = false;
        match outcome {
            ActionOutcome::Forward(body) => self.body = body,
            ActionOutcome::Respond(response) => return Some(response),
        }
        None
    }
}
