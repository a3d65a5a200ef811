//! The inbound (callee) side of the proxy: accept → verify → authenticate the end user →
//! authorize → rate limit → external authorization → forward to the application.
//!
//! Access is decided here, on the request as received and against the service that was actually
//! chosen. Requests from the same host also go through `handle_inbound` and `accept_inbound_tcp`,
//! so they pass the same stages.

mod admission;
mod claim_headers;
pub(crate) mod dialer;
mod egress;
pub(crate) mod end_user;
mod exchange;
mod ext_authz;
mod metering;
pub(crate) mod metrics_endpoint;
pub(crate) mod native_client;
mod pool_gate;
pub(crate) mod port_probe;
mod proxy_protocol;
mod rate_limit;
mod recorder;
mod recording;
mod response;
mod stream;
mod target;
mod upgrade;

mod dispatch;
use std::time::Duration;

use mesh_core::inspect::Inspector;
use mesh_http::message::{Fields, alias_of};
use mesh_net::tls::PeerIdentity;

use crate::upstream::pool;
mod external;
mod forward_proxy;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use admission::AdmissionChecks;
use dialer::DialTarget;
pub(crate) use exchange::validate_link_request;
use mesh_auth::Verified;
use mesh_core::access::Reason;
use mesh_core::access::{AccessRequest, Decision};
use mesh_core::adoption::CallEventKind;
use mesh_core::api::Condition;
use mesh_core::inspect::Forward;
use mesh_core::name::{InstanceId, ServiceName};
use mesh_core::remedy;
use mesh_core::resource::Protocol;
use mesh_http::http1::Sent;
use mesh_http::message::{Body, Request, Response, name};
use mesh_http::{
    HEAD_BYTES_MIN, Interim, PoolKey, Reject, Upstream, declared_length, end_stage, http2,
};
use mesh_link::{Responder, Target};
use recorder::InboundTrace;
pub(crate) use stream::INBOUND_IDLE_TIMEOUT;
pub(crate) use target::LocalTarget;
use tokio::time::Instant;
pub(crate) use upgrade::normalize_upgrade_for_policy;

use crate::body::ProxyBody;
use crate::connection::cut::Cut;
use crate::connection::peer::Peer;
use crate::connection::tracker::{AuthzCheck, InboundRequest, Registration};
use crate::container_sockets::NeighborPath;
use crate::error::{AuthFailure, RequestError};
use crate::http::headers::Annotations;
use crate::http::normalize::{Canonical, check_protocol, protocol_mismatch};
use crate::http::{grpc, headers};
use crate::state::meters::MeteredRequest;
use crate::state::model::{AppListener, ProxyConfig, ServiceConfig};
use crate::state::shares::Role;
use crate::tcp::tunnel::AppStream;
use crate::telemetry::flow::ByteCounter;
use crate::upstream::external::AppConnection;
use crate::worker::Worker;

/// How error messages refer to the local application.
const APPLICATION: &str = "the application";

/// The allowance on top of `max_header_size` for the headers that agents add.
const ADDED_HEADER_BYTES: usize = 4 << 10;

/// Describes how a request arrived at the callee's agent.
pub(crate) struct InboundContext<'a> {
    pub(crate) peer: &'a Peer,
    pub(crate) service: &'a ServiceName,
    /// The instance that the request is for.
    pub(crate) target: &'a Target,
    /// The protocols that the client offers to upgrade to. Empty if there are none.
    pub(crate) upgrade: &'a str,
    pub(crate) interim: &'a dyn Interim,
    /// The link stream's responder, if the request came over a link.
    pub(crate) link: Option<&'a Responder>,
    /// Whether it is forwarded in stages with other requests, as those of a local gateway are.
    pub(crate) is_batched: bool,
}

/// Determines which application connections an authorized request may use, and how.
pub(crate) struct AppSendParams<'a> {
    context: &'a InboundContext<'a>,
    settings: &'a ServiceConfig,
    /// The id of the client connection that the request is bound to.
    connection_id: Option<u128>,
    neighbor: Option<NeighborPath>,
    single_use: bool,
    usage: Option<&'a MeteredRequest>,
}

impl AppSendParams<'_> {
    pub(crate) fn upstream_for(&self, address: SocketAddr) -> Upstream<'_> {
        // Until now, the request may have been waiting for an instance to start.
        self.usage.iter().for_each(|usage| usage.set_sent(true));
        Upstream {
            key: PoolKey {
                address,
                caller: Some(Arc::clone(&self.context.peer.uri)),
                owner: self.connection_id,
            },
            single_use: self.single_use,
            max_header_bytes: self.settings.max_header_bytes(),
            preserve_case: self.settings.preserve_header_case,
            interim: self.context.interim,
        }
    }
}

/// The result of an inbound request.
pub(crate) enum InboundResponse {
    /// A regular HTTP response.
    Http(Response<ProxyBody>),
    /// The application upgraded the connection with a 101 response.
    Upgraded(Response<AppStream>),
}

impl Worker {
    /// Authorizes a request, whose headers must include Host, and forwards it to the application.
    /// `Err` means that the application definitely never saw the request, so it may be retried
    /// elsewhere.
    pub(crate) async fn handle_inbound(
        self: &Arc<Self>, context: &InboundContext<'_>, mut request: Request<ProxyBody>,
        canonical: Canonical,
    ) -> Result<InboundResponse, RequestError> {
        let (started_at, service) = (Instant::now(), context.service);
        let account = self.shared.shares.host.account(Role::Callee, service.as_str());
        if let Some(turn) = account.turn(self.links.worker) {
            turn.await;
        }
        let annotations = self.prepare_headers(context, &mut request.fields);
        let trace = InboundTrace::start(self, service, &mut request.fields, annotations.trace);
        let authentication = self.authenticate(service, &mut request.fields).await;
        let user = (authentication.user.clone(), annotations.requires_user);
        let policy_view =
            Arc::new(self.build_policy_view(context, &request, canonical, user, started_at));
        let size = count_request_body(&mut request.body, &policy_view);

        // Authorize.
        let (registration, config) = self.register_request(context, &policy_view, &annotations);
        let checks = AdmissionChecks::new(self, context, &config, &policy_view);
        let authz_result = checks.authorize(authentication, &mut request);
        let seated = self.seat_callee(account, &context.peer.name, checks.settings, &registration);
        let mut admission =
            seated.and_then(|()| checks.charge_rate_limits(&authz_result, &annotations));
        let mut recorder =
            checks.recorder((&authz_result, &admission), &annotations, size, (started_at, trace));
        let mut cookies = None;
        if let Some(hook) = checks.settings.authorize.as_ref().filter(|_| admission.is_ok()) {
            let (hook, seen) = ((hook, &**checks.settings), (&*policy_view, &annotations));
            // Boxed, so that other requests do not carry this future's state.
            let mut check = Box::pin(self.authorize_externally(hook, context, seen, &mut request));
            match while_allowed(&registration, service, check.as_mut()).await {
                Ok(offered) => cookies = offered,
                Err(error) => admission = Err(error),
            }
            recorder.sent_at = Instant::now();
        }
        let usage = checks.charge_quotas(&mut admission, &annotations, &mut request.body);

        // Forward.
        let (outcome, rate_limit) = match admission {
            Err(error) => (Err(error), None),
            Ok((destination, rate_limit)) => {
                let params = checks.send_params(&annotations, &request.fields, usage.as_ref());
                let sent = self.forward_to_app(destination, &params, request, &registration);
                (sent.await, rate_limit)
            }
        };

        // Respond.
        let telemetry = recorder.record(&outcome);
        drop(recorder);
        end_user::note_response(&policy_view, &outcome);
        let mut response = match outcome {
            Ok(Sent::Answered(response)) => {
                let (tracking, charges) = ((telemetry, policy_view), (rate_limit.as_ref(), usage));
                Ok(self.relay_response(response, context, registration, tracking, charges))
            }
            Ok(Sent::Switched(response)) => {
                let rule = authz_result.map(|decision| decision.reason.id()).unwrap_or_default();
                let accounting = (rule, telemetry.flow_counters);
                Ok(self.relay_upgrade(response, context, registration, accounting, usage))
            }
            Err(error) => checks.reject(error, rate_limit.as_ref(), usage.as_ref()),
        };
        if let (Some(cookies), Ok(response)) = (cookies, &mut response) {
            ext_authz::add_cookies(&cookies, response);
        }
        response
    }

    /// Removes the headers that the caller may not set, and adds its identity and the upgrades that
    /// the service allows. Returns what the caller's agent attached to the request.
    fn prepare_headers(&self, context: &InboundContext<'_>, fields: &mut Fields) -> Annotations {
        let InboundContext { peer, service, upgrade: offered, .. } = *context;
        let trusts_proxy = || {
            self.shared
                .config
                .read_service(service, |settings| settings.inspector().trusts_proxy(peer.id()))
        };
        let annotations = headers::to_app(fields, &peer.uri, trusts_proxy);
        if !offered.is_empty() {
            upgrade::offer(fields, offered, service, &self.shared.config.current());
        }
        annotations
    }

    /// Builds the view of `request` that access rules and rate limits match on.
    fn build_policy_view(
        &self, context: &InboundContext<'_>, request: &Request<ProxyBody>, canonical: Canonical,
        (user, requires_user): (Option<Arc<Verified>>, bool), arrived_at: Instant,
    ) -> InboundRequest {
        let mut fields = request.fields.clone();
        if let Some(authority) = canonical.authority() {
            fields.set(name::HOST, authority.as_bytes());
        }
        if let Some(offered) =
            request.fields.get(name::UPGRADE).and_then(|all| str::from_utf8(all).ok())
        {
            self.shared.config.read_service(context.service, |settings| {
                normalize_upgrade_for_policy(&mut fields, offered, settings)
            });
        }
        InboundRequest {
            method: request.method.clone(),
            target: request.target.clone(),
            canonical,
            is_normalized: AtomicBool::new(false),
            fields,
            user,
            requires_user,
            stream_since: OnceLock::new(),
            sent_bytes: AtomicU64::new(0),
            arrived_at,
            has_response: AtomicBool::new(false),
        }
    }

    /// Registers a request, so that a policy change can end it, and loads the configuration that
    /// decides it.
    fn register_request(
        &self, context: &InboundContext<'_>, policy_view: &Arc<InboundRequest>,
        annotations: &Annotations,
    ) -> (Registration, Arc<ProxyConfig>) {
        let (registration, config) = self.register_and_load(AuthzCheck::Http {
            peer: Arc::clone(context.peer),
            service: context.service.clone(),
            request: Arc::clone(policy_view),
        });
        registration.close.set_by_address(annotations.is_for_member);
        (registration, config)
    }

    /// Forwards an authorized request to `destination`, and aborts it if it loses its authorization.
    async fn forward_to_app(
        self: &Arc<Self>, destination: LocalTarget<'_>, params: &AppSendParams<'_>,
        mut request: Request<ProxyBody>, registration: &Registration,
    ) -> Result<Sent<AppConnection>, RequestError> {
        let service = params.context.service;
        let declared = params.settings.rules().and_then(|rules| rules.protocol);
        let is_http2 = matches!(declared, Some(Protocol::Http2 | Protocol::Grpc));
        if is_http2 {
            grpc::set_te_trailers(&mut request.fields);
        } else {
            headers::declare_hop_by_hop(&mut request.fields);
        }
        let dialer = match destination {
            LocalTarget::Instance(instance) => {
                let address = match self.shared.config.pools().get(&instance.id) {
                    None => instance.address,
                    Some(gate) => Box::pin(pool_gate::pass(gate, instance, registration)).await?,
                };
                let InboundContext { peer, target, .. } = *params.context;
                let dialed = DialTarget { instance, address, port: target.port };
                let mut dialer = self.app_dialer(dialed, Some(peer), params.settings)?;
                // No other host may choose the address that the application sees.
                let is_local = peer.address.is_none() && target.instance == instance.id.as_str();
                dialer.neighbor = params.neighbor.filter(|_| is_local);
                registration.close.set_port(dialer.counted_port);
                dialer
            }
            LocalTarget::External(external, address_name) => {
                // Boxed, so that other requests do not carry this future's state.
                let mut future = Box::pin(self.forward_to_external(
                    service,
                    (external, address_name),
                    params,
                    request,
                ));
                return while_allowed(registration, service, future.as_mut()).await;
            }
        };
        // The HTTP/1.1 client queues a request that it can retry, which ends the stage too.
        let is_queued = !is_http2 && request.body.is_end() && request.method.is_idempotent();
        let future = pin!(async {
            end_stage(params.context.is_batched && !is_queued).await;
            let (dialer, address) = (&dialer, dialer.pool_address());
            let sent = if is_http2 {
                let connect =
                    move || Box::pin(dialer.clone().connect()) as http2::Connecting<'_, _>;
                self.h2_apps
                    .send_to(params.upstream_for(address), request, &connect)
                    .await
                    .map(Sent::Answered)
            } else {
                let apps = if params.connection_id.is_some() {
                    &self.shared.bound_apps
                } else {
                    &self.apps
                };
                apps.send_to(params.upstream_for(address), request, async move || {
                    dialer.clone().connect().await
                })
                .await
            };
            end_stage(params.context.is_batched).await;
            sent.map_err(|error| RequestError::from_send_error(APPLICATION, &error))
        });
        let sent = while_allowed(registration, service, future).await;
        sent.map(|sent| sent.over(AppConnection::Plain))
    }

    /// Allows or denies a request or connection according to the rules of `service`. This
    /// is the only place that does so. A service that is not hosted here has no rules, so
    /// everything is rejected. A bad `credential` is rejected even where no rule requires a user.
    fn authorize(
        &self, settings: &Arc<ServiceConfig>, peer: &Peer, service: &ServiceName,
        traffic: Traffic<'_>, credential: Result<(), AuthFailure>,
    ) -> Result<Arc<Decision>, RequestError> {
        let rules = settings.rules().ok_or_else(|| RequestError::NotHosted(service.to_string()))?;
        let declared = rules.protocol.unwrap_or_default();
        let denied = |rule: &str| {
            let (rule, caller) = (rule.to_owned(), peer.uri.to_string());
            Err(RequestError::Denied { rule, caller, service: service.to_string() })
        };
        // A cluster may span peers. Its rules still have to admit their members.
        let is_member = || {
            *peer.id() == rules.id
                || settings.clustered
                    && peer.id().as_service().is_some_and(|(_, name)| name == service)
        };
        let policy_view = match traffic {
            Traffic::Http(policy_view) => {
                check_protocol(service, declared, grpc::is_grpc_content_type(&policy_view.fields))?;
                Some(policy_view)
            }
            Traffic::Tcp if declared.is_http() => {
                return Err(protocol_mismatch(service, declared, "tcp"));
            }
            Traffic::MemberPort if !is_member() => return denied("member_ports"),
            Traffic::Tcp | Traffic::MemberPort => None,
        };
        let identities = &self.shared.identities;
        if !peer.is_verified_in(identities.generation()) && peer.is_revoked(&identities.trust()) {
            return denied("revoked");
        }
        let headers = policy_view.filter(|_| rules.looks_at_headers()).map(InboundRequest::headers);
        let http = policy_view
            .map(|policy_view| policy_view.request(headers.as_deref().unwrap_or_default()));
        let request = AccessRequest { caller: peer.id(), http };
        let context = || policy_view.map(InboundRequest::context).unwrap_or_default();
        let mut decision = peer.decision(settings, || rules.decide(&request, context()));
        if !decision.allowed || decision.reason == Reason::AuditOnly {
            self.review_adopted_call(peer, service, Arc::make_mut(&mut decision));
        }
        recording::record(self, rules, &request, policy_view, !decision.allowed);
        if decision.allowed {
            credential?;
            if policy_view.is_some_and(|policy_view| policy_view.requires_user)
                && !rules.allow_as_user(&request, context())
            {
                return match context().user {
                    Some(_) => denied("login (without a session, a rule must require the user)"),
                    None => Err(AuthFailure::MissingCredential(service.clone()).into()),
                };
            }
        } else if http.is_some() && rules.need_user(&request, context()) {
            credential?;
            return Err(AuthFailure::MissingCredential(service.clone()).into());
        }
        self.recorder.metrics.record_decision(&peer.name, service.as_str(), &decision);
        if decision.allowed {
            return Ok(decision);
        }
        if settings.is_transparent() && decision.reason == Reason::NoRule {
            self.report_missing_rule(peer, service);
        }
        denied(&decision.reason.id())
    }

    /// Records a call to an adopted service that no rule allows. Calls through the mesh skip the
    /// host's firewall, so audit mode admits only the hosts that the firewall has admitted.
    fn review_adopted_call(&self, peer: &Peer, service: &ServiceName, decision: &mut Decision) {
        let (store, host) =
            (&self.shared.config, peer.address.map(|from| from.ip().to_canonical()));
        let is_admitted = store.read(|config| {
            let admitted = config.local.adopted.get(service)?;
            if decision.reason == Reason::NoRule && config.local.auditing.contains(service) {
                (decision.allowed, decision.reason) = (true, Reason::AuditOnly);
            }
            Some(host.is_none_or(|host| admitted.contains(&host)))
        });
        let kind = match is_admitted {
            None => return,
            Some(true) if decision.allowed => CallEventKind::Audited,
            Some(true) => CallEventKind::Denied,
            Some(false) if decision.allowed => {
                (decision.allowed, decision.reason) = (false, Reason::NoRule);
                return;
            }
            Some(false) => return,
        };
        let at = host.map(|host| format!(" at {host}")).unwrap_or_default();
        store.record_call(kind, service, format!("{}{at}", peer.name));
    }

    /// Returns whether `target` is one of the `member_ports` of its instance.
    fn is_member_port(&self, service: &ServiceName, target: &Target) -> bool {
        let is_listed = |of: &AppListener| of.attributes.has_member_port(target.port);
        target.port != 0 && {
            let (store, snapshot) = (&self.shared.config, self.load());
            let dialed = target::dialed_instance(store, &snapshot, service, target);
            // Without an instance, any may be picked.
            let is_requested = |id: &InstanceId| {
                target.instance.is_empty() || dialed.is_some_and(|instance| instance.id == *id)
            };
            store
                .app_listeners()
                .iter()
                .any(|(id, listener)| is_listed(listener) && is_requested(id))
        }
    }

    /// Tells `mesh status` that no rule lets `peer` call the transparent `service`. Such a caller
    /// may not know that it is in a mesh, and only sees its connection refused.
    #[cold]
    fn report_missing_rule(&self, peer: &Peer, service: &ServiceName) {
        const SHOWN_FOR: Duration = Duration::from_secs(900);
        let (caller, subject) = (&peer.name, format!("denied {} {service}", peer.name));
        let from = peer.address.map(|address| format!(" at {}", address.ip())).unwrap_or_default();
        let message =
            format!("{caller}{from} was denied a call to {service}, because no rule allows it");
        // An adopted caller gets another name, so nothing shows that its denials have ended.
        let is_adopted = self.shared.config.destinations().adopted.contains_key(service);
        let (fix, shown_for) = match is_adopted {
            true => (remedy::adopt_caller().into(), SHOWN_FOR / 3),
            false => (remedy::allow_caller(caller, service).into(), SHOWN_FOR),
        };
        let condition = Condition::warning("call_denied", Some(service.clone()), message, fix);
        self.shared.members.report(&subject, shown_for, condition.about(caller));
    }
}

/// What a caller asks to be authorized for.
#[derive(Clone, Copy)]
enum Traffic<'a> {
    Http(&'a InboundRequest),
    Tcp,
    /// A TCP connection to one of `member_ports`, which only the service itself may open.
    MemberPort,
}

/// Awaits `future` for as long as the request stays authorized. The future is passed pinned,
/// because passing it by value would store it twice and copy all of the request's state.
fn while_allowed<T>(
    registration: &Registration, service: &ServiceName,
    mut future: Pin<&mut impl Future<Output = Result<T, RequestError>>>,
) -> impl Future<Output = Result<T, RequestError>> {
    poll_fn(move |cx| {
        let close = &registration.close;
        if !close.is_closed()
            && let Poll::Ready(result) = future.as_mut().poll(cx)
        {
            return Poll::Ready(result);
        }
        close.poll_closed(cx).map(|()| match close.cut() {
            Cut::Evicted => Err(RequestError::Shed),
            Cut::IdleTimeout => {
                let ms = u64::try_from(INBOUND_IDLE_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
                Err(RequestError::Timeout { what: APPLICATION.to_owned(), ms })
            }
            _ => Err(RequestError::Withdrawn(service.to_string())),
        })
    })
}

/// Rewrites or rejects anything in `request` that could make the application see something other
/// than `policy_view`, which is what policy saw.
fn align_with_policy_view(
    context: &InboundContext<'_>, settings: &ServiceConfig, policy_view: &InboundRequest,
    request: &mut Request<ProxyBody>,
) -> Result<(), RequestError> {
    let InboundContext { peer, service, .. } = *context;
    let Request { target, fields, body, .. } = request;
    let size = fields.block().len() + target.path_and_query.len();
    if size > HEAD_BYTES_MIN && size > settings.max_header_bytes() + ADDED_HEADER_BYTES {
        return Err(RequestError::Rejected(Reject::HEAD_TOO_LARGE));
    }
    if fields.style().is_some() && !settings.preserve_header_case {
        fields.clear_style();
    }
    let Some(rules) = settings.rules() else { return Ok(()) };
    // `authorize` arrives with the routes, so the rules and the edge can be newer.
    if let Some(hook) = settings.edge.as_ref().and_then(|edge| edge.authorize.as_ref())
        && settings.authorize.is_none()
    {
        let reason = format!("the agent has not received all settings of {service} yet");
        return Err(AuthFailure::AuthzUnavailable { service: hook.service.clone(), reason }.into());
    }
    let inspects_headers = rules.looks_at_headers()
        || !rules.limits.is_empty()
        || settings.authorize.is_some()
        || !settings.claim_headers.is_empty()
        || settings.metering.as_ref().is_some_and(|it| it.header_names().next().is_some());
    if !inspects_headers && context.upgrade.is_empty() && !policy_view.needs_spelling_check() {
        return Ok(());
    }
    let inspector = settings.inspector();
    if !policy_view.may_upgrade(&inspector) {
        return Err(RequestError::Withdrawn(service.to_string()));
    }
    if policy_view.check_spelling(&inspector, peer.id())? == Forward::Canonical {
        policy_view.is_normalized.store(true, Ordering::Relaxed);
        target.path_and_query = policy_view.canonical.target(&target.path_and_query);
    }
    if inspects_headers {
        if inspector.restricts_by_forwarding_header()
            && inspector.trusts_proxy(peer.id())
            && context.link.is_some_and(|link| !link.is_extended())
        {
            let rule = "trusted_proxies (the caller's agent drops forwarding headers; upgrade it)"
                .to_owned();
            return Err(RequestError::Denied {
                rule,
                caller: peer.uri.to_string(),
                service: service.to_string(),
            });
        }
        if let Some(host) =
            policy_view.canonical.authority().filter(|_| inspector.inspects_header(b"host"))
        {
            fields.set(name::HOST, host.as_bytes());
        }
        drop_policy_aliases(fields, body, &inspector, rules.protocol == Some(Protocol::Grpc));
    }
    Ok(())
}

/// Lets `policy_view` count the bytes of a request's `body`. Returns its size, if it declares one.
fn count_request_body(body: &mut ProxyBody, policy_view: &Arc<InboundRequest>) -> Option<u64> {
    let size = if body.is_end() { Some(0) } else { declared_length(&policy_view.fields) };
    if size != Some(0) {
        let counter = ByteCounter::Request(Arc::clone(policy_view));
        *body = std::mem::replace(body, ProxyBody::empty()).with_byte_counter(counter);
    }
    size
}

/// Drops fields that an application could mistake for a header that the policy of `inspector`
/// matches on, but that policy did not see: other spellings of the name, and trailers.
///
/// gRPC servers distinguish `a_b` from `a-b`, so no headers are dropped if `is_grpc` is set.
pub(crate) fn drop_policy_aliases(
    fields: &mut Fields, body: &mut ProxyBody, inspector: &Inspector<'_>, is_grpc: bool,
) {
    let policy_headers: Vec<&[u8]> = inspector.header_names().map(str::as_bytes).collect();
    if policy_headers.is_empty() {
        return;
    }
    let hyphenated = |name: &[u8]| alias_of(name).unwrap_or_else(|| name.to_vec());
    let hyphenated_names: Vec<Vec<u8>> =
        policy_headers.iter().map(|name| hyphenated(name)).collect();
    if !is_grpc {
        fields.retain(|name, _| {
            policy_headers.contains(&name) || !headers::is_any_of(&hyphenated_names, name)
        });
    }
    if !body.is_end() {
        body.drop_trailers(hyphenated_names);
    }
}

/// Returns how long the connection of `peer`, a client without an agent, to `service` may last, which is until either
/// certificate expires.
pub(crate) fn max_connection_age(
    worker: &Worker, peer: &PeerIdentity, service: &ServiceName,
) -> Duration {
    let own_expiry =
        worker.shared.identities.service(service).map(|source| source.current().not_after);
    pool::remaining(own_expiry.map_or(peer.not_after, |end| end.min(peer.not_after)))
}
