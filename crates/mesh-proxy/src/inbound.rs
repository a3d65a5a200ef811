//! The inbound (callee) side of the proxy: accept → verify → authorize → forward to the
//! application.
//!
//! Access is decided here, on the request as received and against the service that was actually
//! chosen. Requests from the same host also go through `handle_inbound` and `accept_inbound_tcp`,
//! so they pass the same stages.

mod exchange;
pub(crate) mod metrics_endpoint;
pub(crate) mod native_client;
mod proxy_protocol;
mod rate_limit;
mod recorder;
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
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

pub(crate) use exchange::validate_link_request;
use mesh_core::access::{AccessRequest, Decision, decide};
use mesh_core::inspect::Forward;
use mesh_core::name::ServiceName;
use mesh_core::resource::{Protocol, ProxyOptions, ServiceAccess};
use mesh_http::http1::Sent;
use mesh_http::message::{Body, Request, Response, name};
use mesh_http::{
    HEAD_BYTES_MIN, Interim, PoolKey, RecvBody, Reject, Uploading, Upstream, declared_length,
    http1, http2,
};
use mesh_link::{Open, Responder, Target};
use mesh_telemetry::flow_table::FlowCounters;
use recorder::{InboundRecorder, InboundTrace, ResponseTelemetry};
use stream::INBOUND_IDLE_TIMEOUT;
pub(crate) use target::{LocalTarget, resolve_target};
use tokio::time::{Instant, timeout};
pub(crate) use upgrade::normalize_upgrade_for_policy;

use crate::body::ProxyBody;
use crate::connection::peer::{Peer, PeerTransport};
use crate::connection::tracker::{AuthzCheck, InboundRequest, Registration};
use crate::error::RequestError;
use crate::http::normalize::{Canonical, check_protocol, protocol_mismatch};
use crate::http::{grpc, headers};
use crate::state::config_store::ActiveConfig;
use crate::tcp::tunnel::AppStream;
use crate::telemetry::flow::ByteCounter;
use crate::upstream::binding::authenticates_connection;
use crate::upstream::external::AppConnection;
use crate::worker::Worker;
use crate::worker::task_pool::StreamJob;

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
}

/// Determines which application connections an authorized request may use, and how.
pub(crate) struct AppSendParams<'a> {
    arrival: &'a InboundContext<'a>,
    options: &'a ProxyOptions,
    /// The id of the client connection that the request is bound to.
    owner: Option<u128>,
    single_use: bool,
}

impl AppSendParams<'_> {
    pub(crate) fn upstream_for(&self, address: SocketAddr) -> Upstream<'_> {
        Upstream {
            key: PoolKey {
                address,
                caller: Some(Arc::clone(&self.arrival.peer.uri)),
                owner: self.owner,
            },
            single_use: self.single_use,
            max_header_bytes: self.options.max_header_bytes(),
            preserve_case: self.options.preserve_header_case,
            interim: self.arrival.interim,
        }
    }
}

/// The result of an inbound request.
pub(crate) enum InboundResponse {
    /// A regular HTTP response.
    Http(Response<ProxyBody>),
    /// The application upgraded the connection with a 101 response.
    Switched(Response<AppStream>),
}

impl Worker {
    async fn serve_stream(self: &Arc<Self>, job: StreamJob) {
        let StreamJob { incoming, peer, service } = job;
        match &incoming.open {
            Open::Http(_) => self.serve_exchange(incoming, &peer, &service).await,
            // Boxed, so that HTTP requests do not carry this future's state.
            Open::Tcp(_) => Box::pin(self.serve_tcp(incoming, &peer, &service)).await,
        }
    }

    /// Authorizes a request, whose headers must include Host, and forwards it to the application.
    /// `Err` means that the application definitely never saw the request, so it may be retried
    /// elsewhere.
    pub(crate) async fn handle_inbound(
        self: &Arc<Self>, arrival: &InboundContext<'_>, mut request: Request<ProxyBody>,
        canonical: Canonical,
    ) -> Result<InboundResponse, RequestError> {
        let began = Instant::now();
        let InboundContext { peer, service, target, .. } = *arrival;
        let trusts_proxy =
            || self.shared.config.load_active().inspector(service).trusts_proxy(peer.id());
        let said = headers::to_app(&mut request.fields, &peer.uri, trusts_proxy);
        if !arrival.upgrade.is_empty() {
            upgrade::offer(
                &mut request.fields,
                arrival.upgrade,
                service,
                &self.shared.config.load_active(),
            );
        }
        let traced = InboundTrace::start(self, service, &mut request.fields, said.trace);
        let asked = Arc::new(self.build_policy_view(arrival, &request, canonical));
        let declared = || declared_length(&asked.fields);
        let size = if request.body.is_end() { Some(0) } else { declared() };
        if size != Some(0) {
            request.body = request.body.with_byte_counter(ByteCounter::Request(Arc::clone(&asked)));
        }
        let (of, wanted) = (service.clone(), Arc::clone(&asked));
        let check = AuthzCheck::Http { peer: Arc::clone(peer), service: of, asked: wanted };
        let (registered, in_force) = self.register_and_load(check);
        let snapshot = &*in_force.snapshot;
        let access = snapshot.rules(service);
        let decided = align_with_policy_view(arrival, &in_force, &asked, &mut request)
            .and_then(|()| self.authorize(access, peer, service, Some(&asked)));
        let counted = decided.as_ref().map_err(Clone::clone).and_then(|_| {
            let place = resolve_target(snapshot, service, target)?;
            Ok((place, self.charge_rate_limits((snapshot, access), peer, Some(&asked))?))
        });
        let mut told = InboundRecorder {
            proxy: self,
            peer,
            service,
            instance: &target.instance,
            asked: &asked,
            snapshot,
            decided: &decided,
            size,
            is_copy: said.is_copy,
            is_outside: matches!(counted, Ok((LocalTarget::Outside(..), _))),
            began,
            sent: Instant::now(),
            traced,
            is_told: false,
        };
        let (outcome, standing) = match counted {
            Err(refusal) => (Err(refusal), None),
            Ok((place, standing)) => {
                let declared = access.and_then(|access| access.protocol).unwrap_or_default();
                // There is no client connection id if the caller's agent is older, or if a route
                // sets `Authorization`.
                let single_use =
                    said.connection.is_none() && authenticates_connection(&request.fields);
                let owner = said.connection.or_else(|| single_use.then(|| self.ids.unique()));
                let sending = AppSendParams {
                    arrival,
                    options: in_force.options.of(service),
                    owner,
                    single_use,
                };
                (
                    self.forward_to_app(place, &sending, declared, request, &registered).await,
                    standing,
                )
            }
        };
        let ResponseTelemetry { weight, followed, ending, app } = told.record(&outcome);
        drop(told);
        match outcome {
            Ok(Sent::Answered(response)) => {
                if let Some(rest) = response.body.uploading() {
                    self.finish_upload(rest, registered.duplicate());
                }
                let mut response = wrap_app_response(response, registered, weight.zip(Some(asked)));
                if peer.way != PeerTransport::Plain {
                    headers::set_app_time(&mut response.fields, app);
                }
                response =
                    response.map(|body| body.with_tracker(followed).with_grpc_status(ending));
                standing
                    .iter()
                    .for_each(|standing| standing.add_rate_limit_headers(&mut response.fields));
                Ok(InboundResponse::Http(response))
            }
            Ok(Sent::Switched(response)) => {
                let rule = decided.map(|decision| decision.reason.id()).unwrap_or_default();
                let by = (rule, weight);
                let taken = |app| {
                    self.new_app_stream((app, Instant::now()), registered, (peer, service), by)
                };
                let mut response = response.map(taken);
                headers::switching_from_app(&mut response.fields);
                Ok(InboundResponse::Switched(response))
            }
            Err(
                refusal @ (RequestError::NotHosted(_)
                | RequestError::NoEndpoint(_)
                | RequestError::Connect(_)),
            ) => {
                if standing.is_some() {
                    self.refund_rate_limits((snapshot, access), peer, Some(&asked));
                }
                Err(refusal)
            }
            Err(refusal) => {
                let is_grpc = grpc::is_grpc_content_type(&asked.fields);
                Ok(InboundResponse::Http(refusal.response_to(is_grpc)))
            }
        }
    }

    /// Builds the view of `request` that access rules and rate limits match on.
    fn build_policy_view(
        &self, arrival: &InboundContext<'_>, request: &Request<ProxyBody>, canonical: Canonical,
    ) -> InboundRequest {
        let mut fields = request.fields.clone();
        if let Some(authority) = canonical.authority() {
            fields.set(name::HOST, authority.as_bytes());
        }
        if let Some(offered) =
            request.fields.get(name::UPGRADE).and_then(|all| str::from_utf8(all).ok())
        {
            self.shared.config.read_options(|all| {
                normalize_upgrade_for_policy(&mut fields, offered, all.of(arrival.service))
            });
        }
        InboundRequest {
            method: request.method.clone(),
            target: request.target.clone(),
            canonical,
            is_normalized: AtomicBool::new(false),
            fields,
            sent: AtomicU64::new(0),
        }
    }

    /// Sends the `rest` of a request body after the response has started, for as long as the
    /// request stays authorized.
    fn finish_upload(&self, rest: Uploading, registered: Registration) {
        self.spawn(async move {
            tokio::select! {
                () = rest => {}
                () = registered.close.closed() => {}
            }
            drop(registered);
        });
    }

    /// Forwards an authorized request to `place`, and aborts it if it loses its authorization.
    async fn forward_to_app(
        self: &Arc<Self>, place: LocalTarget<'_>, sending: &AppSendParams<'_>, declared: Protocol,
        mut request: Request<ProxyBody>, registered: &Registration,
    ) -> Result<Sent<AppConnection>, RequestError> {
        let service = sending.arrival.service;
        let is_http2 = matches!(declared, Protocol::Http2 | Protocol::Grpc);
        if is_http2 {
            grpc::set_te_trailers(&mut request.fields);
        } else {
            headers::declare_hop_by_hop(&mut request.fields);
        }
        let address = match place {
            LocalTarget::Here(instance) => instance.address,
            LocalTarget::Outside(outside, at) => {
                // Boxed, so that other requests do not carry this future's state.
                let mut asking =
                    Box::pin(self.forward_to_external(service, (outside, at), sending, request));
                return while_allowed(registered, service, asking.as_mut()).await;
            }
        };
        registered.close.set_port(address.port());
        let asking = pin!(async {
            let sent = if is_http2 {
                let connect = move || Box::pin(http1::connect(address)) as http2::Connecting<'_, _>;
                self.h2_apps
                    .send_to(sending.upstream_for(address), request, &connect)
                    .await
                    .map(Sent::Answered)
            } else {
                let apps =
                    if sending.owner.is_some() { &self.shared.bound_apps } else { &self.apps };
                apps.send_to(sending.upstream_for(address), request, async move || {
                    http1::connect(address).await
                })
                .await
            };
            sent.map_err(|why| RequestError::from_send_error(APPLICATION, &why))
        });
        while_allowed(registered, service, asking).await.map(|sent| sent.over(AppConnection::Plain))
    }

    /// Allows or denies a request or connection according to `access`, the rules of `service`. This
    /// is the only place that does so. A service that is not hosted here has no rules, so
    /// everything is rejected.
    fn authorize(
        &self, access: Option<&ServiceAccess>, peer: &Peer, service: &ServiceName,
        asked: Option<&InboundRequest>,
    ) -> Result<Decision, RequestError> {
        let access = access.ok_or_else(|| RequestError::NotHosted(service.to_string()))?;
        let declared = access.protocol.unwrap_or_default();
        match asked {
            Some(asked) => {
                check_protocol(service, declared, grpc::is_grpc_content_type(&asked.fields))?
            }
            None if declared.is_http() => return Err(protocol_mismatch(service, declared, "tcp")),
            None => {}
        }
        if self.shared.identities.trust().is_revoked(&peer.identity) {
            let (rule, caller) = ("revoked".to_owned(), peer.uri.to_string());
            return Err(RequestError::Denied { rule, caller, service: service.to_string() });
        }
        let headers = asked.filter(|_| access.looks_at_headers()).map(InboundRequest::headers);
        let http = asked.map(|asked| asked.request(headers.as_deref().unwrap_or_default()));
        let decision = decide(access, &AccessRequest { caller: peer.id(), http });
        self.recorder.metrics.record_decision(&peer.name, service.as_str(), &decision);
        if decision.allowed {
            return Ok(decision);
        }
        let (rule, caller) = (decision.reason.id(), peer.uri.to_string());
        Err(RequestError::Denied { rule, caller, service: service.to_string() })
    }
}

/// Awaits `asking` for as long as the request stays authorized. The future is passed pinned,
/// because passing it by value would store it twice and copy all of the request's state.
async fn while_allowed<T>(
    registered: &Registration, service: &ServiceName,
    asking: Pin<&mut impl Future<Output = Result<T, RequestError>>>,
) -> Result<T, RequestError> {
    let answer = tokio::select! {
        biased;
        () = registered.close.closed() => return Err(RequestError::Withdrawn(service.to_string())),
        answer = timeout(INBOUND_IDLE_TIMEOUT, asking) => answer,
    };
    let ms = u64::try_from(INBOUND_IDLE_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
    answer.map_err(|_| RequestError::Timeout { what: APPLICATION.to_owned(), ms })?
}

/// Rewrites or rejects anything in `request` that could make the application see something other
/// than `asked`, which is what policy saw.
fn align_with_policy_view(
    arrival: &InboundContext<'_>, in_force: &ActiveConfig, asked: &InboundRequest,
    request: &mut Request<ProxyBody>,
) -> Result<(), RequestError> {
    let InboundContext { peer, service, .. } = *arrival;
    let Request { target, fields, body, .. } = request;
    let options = || in_force.options.of(service);
    let size = fields.block().len() + target.path_and_query.len();
    if size > HEAD_BYTES_MIN && size > options().max_header_bytes() + ADDED_HEADER_BYTES {
        return Err(RequestError::Rejected(Reject::HEAD_TOO_LARGE));
    }
    if fields.style().is_some() && !options().preserve_header_case {
        fields.clear_style();
    }
    let Some(access) = in_force.snapshot.rules(service) else { return Ok(()) };
    let names_headers = access.looks_at_headers() || !access.limits.is_empty();
    if !names_headers && arrival.upgrade.is_empty() && !asked.needs_spelling_check() {
        return Ok(());
    }
    let inspector = in_force.inspector(service);
    if !asked.may_upgrade(&inspector) {
        return Err(RequestError::Withdrawn(service.to_string()));
    }
    if asked.check_spelling(&inspector, peer.id())? == Forward::Canonical {
        asked.is_normalized.store(true, Ordering::Relaxed);
        target.path_and_query = asked.canonical.target(&target.path_and_query);
    }
    if names_headers {
        if inspector.restricts_by_forwarding_header()
            && inspector.trusts_proxy(peer.id())
            && arrival.link.is_some_and(|link| !link.is_extended())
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
            asked.canonical.authority().filter(|_| inspector.inspects_header(b"host"))
        {
            fields.set(name::HOST, host.as_bytes());
        }
        drop_policy_aliases(fields, body, &inspector, access.protocol == Some(Protocol::Grpc));
    }
    Ok(())
}

/// Prepares the application's response for the next hop. `weight` counts the remaining bytes of the
/// exchange.
fn wrap_app_response(
    response: Response<RecvBody>, registered: Registration,
    weight: Option<(Arc<FlowCounters>, Arc<InboundRequest>)>,
) -> Response<ProxyBody> {
    let mut response = response.map(|body| ProxyBody::from_app(body).while_allowed(registered));
    if let Some((weight, asked)) = weight {
        if response.body.is_end() && grpc::has_failed(&response.fields) {
            weight.fail();
        }
        response = response.map(|body| body.with_byte_counter(ByteCounter::Answer(weight, asked)));
    }
    headers::from_app(&mut response.fields);
    response
}

/// Drops fields that an application could mistake for a header that the policy of `inspector`
/// matches on, but that policy did not see: other spellings of the name, and trailers.
///
/// gRPC servers distinguish `a_b` from `a-b`, so no headers are dropped if `is_grpc` is set.
pub(crate) fn drop_policy_aliases(
    fields: &mut Fields, body: &mut ProxyBody, inspector: &Inspector<'_>, is_grpc: bool,
) {
    let named: Vec<&[u8]> = inspector.header_names().map(str::as_bytes).collect();
    if named.is_empty() {
        return;
    }
    let hyphenated = |name: &[u8]| alias_of(name).unwrap_or_else(|| name.to_vec());
    let screened: Vec<Vec<u8>> = named.iter().map(|name| hyphenated(name)).collect();
    if !is_grpc {
        fields.retain(|name, _| named.contains(&name) || !headers::is_any_of(&screened, name));
    }
    if !body.is_end() {
        body.drop_trailers(screened);
    }
}

/// Returns how long a connection from `peer` to `service` may last, which is until either
/// certificate expires.
pub(crate) fn max_connection_age(
    proxy: &Worker, peer: &PeerIdentity, service: &ServiceName,
) -> Duration {
    let own_end = proxy.shared.identities.service(service).map(|source| source.current().not_after);
    pool::remaining(own_end.map_or(peer.not_after, |end| end.min(peer.not_after)))
}
