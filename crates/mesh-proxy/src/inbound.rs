//! The callee's side: accept → verify → decide → send to the application.
//!
//! Access is decided here, on the request as received and against the service actually chosen.
//! Calls from the same host come through [`Proxy::answer`] and [`Proxy::take_tcp`] as well, so
//! they pass the same stages.

mod exchange;
mod metrics_endpoint;
mod native_client;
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

pub(crate) use exchange::admit;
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
use mesh_telemetry::flow_table::Weight;
use recorder::{Rest, Told, Traced};
use stream::TAKEN_IDLE;
pub(crate) use target::{Place, place};
use tokio::time::{Instant, timeout};
pub(crate) use upgrade::show_to_policy;

use crate::body::ProxyBody;
use crate::connection::peer::{Peer, Way};
use crate::connection::tracker::{Asked, Check, Registered};
use crate::error::Refusal;
use crate::http::normalize::{Canonical, mismatch, speaks};
use crate::http::{grpc, headers};
use crate::state::config_store::InForce;
use crate::tcp::tunnel::Taken;
use crate::telemetry::flow::Weighed;
use crate::upstream::binding::authenticates_connection;
use crate::upstream::external::Wire;
use crate::worker::Worker;
use crate::worker::task_pool::{Hand, Job};

/// What errors call the local application.
const APPLICATION: &str = "the application";

/// Room beyond `max_header_size` for the headers that agents add.
const ADDED_HEADER_BYTES: usize = 4 << 10;

/// How a request arrives at the agent of its service.
pub(crate) struct Arrival<'a> {
    pub(crate) peer: &'a Peer,
    pub(crate) service: &'a ServiceName,
    /// The instance that it is for.
    pub(crate) target: &'a Target,
    /// The protocols that its client offers to switch to; empty for none.
    pub(crate) upgrade: &'a str,
    pub(crate) interim: &'a dyn Interim,
    /// The other end, if it came over a link.
    pub(crate) link: Option<&'a Responder>,
}

/// Which connections to the application an allowed request may use, and how.
pub(crate) struct Sending<'a> {
    arrival: &'a Arrival<'a>,
    options: &'a ProxyOptions,
    /// The client connection that it is bound to.
    owner: Option<u128>,
    single_use: bool,
}

impl Sending<'_> {
    pub(crate) fn to(&self, address: SocketAddr) -> Upstream<'_> {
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

/// What came of a request.
pub(crate) enum Answer {
    /// An answer of HTTP.
    Http(Response<ProxyBody>),
    /// The application left HTTP, under a head with status 101.
    Switched(Response<Taken>),
}

impl Worker {
    async fn serve_stream(self: &Arc<Self>, job: Job) {
        let Job { incoming, peer, service } = job;
        match &incoming.open {
            Open::Http(_) => self.serve_exchange(incoming, &peer, &service).await,
            // boxed, for calls of HTTP need not carry its state
            Open::Tcp(_) => Box::pin(self.serve_tcp(incoming, &peer, &service)).await,
        }
    }

    /// Decides a request, whose Host is among its fields, and has the application answer it. `Err` is a
    /// call that the application surely never saw, which may be tried elsewhere.
    pub(crate) async fn answer(
        self: &Arc<Self>, arrival: &Arrival<'_>, mut request: Request<ProxyBody>,
        canonical: Canonical,
    ) -> Result<Answer, Refusal> {
        let began = Instant::now();
        let Arrival { peer, service, target, .. } = *arrival;
        let trusts_proxy = || self.live.in_force().inspector(service).trusts_proxy(peer.id());
        let said = headers::to_app(&mut request.fields, &peer.uri, trusts_proxy);
        if !arrival.upgrade.is_empty() {
            upgrade::offer(&mut request.fields, arrival.upgrade, service, &self.live.in_force());
        }
        let traced = Traced::enter(self, service, &mut request.fields, said.trace);
        let asked = Arc::new(self.as_policy_sees(arrival, &request, canonical));
        let declared = || declared_length(&asked.fields);
        let size = if request.body.is_end() { Some(0) } else { declared() };
        if size != Some(0) {
            request.body = request.body.weighed(Weighed::Request(Arc::clone(&asked)));
        }
        let (of, wanted) = (service.clone(), Arc::clone(&asked));
        let check = Check::Http { peer: Arc::clone(peer), service: of, asked: wanted };
        let (registered, in_force) = self.enter(check);
        let snapshot = &*in_force.snapshot;
        let access = snapshot.rules(service);
        let decided = prepare(arrival, &in_force, &asked, &mut request)
            .and_then(|()| self.decide(access, peer, service, Some(&asked)));
        let counted = decided.as_ref().map_err(Clone::clone).and_then(|_| {
            let place = place(snapshot, service, target)?;
            Ok((place, self.limit((snapshot, access), peer, Some(&asked))?))
        });
        let mut told = Told {
            proxy: self,
            peer,
            service,
            instance: &target.instance,
            asked: &asked,
            snapshot,
            decided: &decided,
            size,
            is_copy: said.is_copy,
            is_outside: matches!(counted, Ok((Place::Outside(..), _))),
            began,
            sent: Instant::now(),
            traced,
            is_told: false,
        };
        let (outcome, standing) = match counted {
            Err(refusal) => (Err(refusal), None),
            Ok((place, standing)) => {
                let declared = access.and_then(|access| access.protocol).unwrap_or_default();
                // An older agent, or a route that sets `Authorization`, names no client connection.
                let single_use =
                    said.connection.is_none() && authenticates_connection(&request.fields);
                let owner = said.connection.or_else(|| single_use.then(|| self.ids.unique()));
                let sending =
                    Sending { arrival, options: in_force.options.of(service), owner, single_use };
                (self.ask(place, &sending, declared, request, &registered).await, standing)
            }
        };
        let Rest { weight, followed, ending, app } = told.tell(&outcome);
        drop(told);
        match outcome {
            Ok(Sent::Answered(response)) => {
                if let Some(rest) = response.body.uploading() {
                    self.finish_upload(rest, registered.duplicate());
                }
                let mut response = answer_of(response, registered, weight.zip(Some(asked)));
                if peer.way != Way::Plain {
                    headers::tell_app_took(&mut response.fields, app);
                }
                response = response.map(|body| body.followed(followed).ending(ending));
                standing.iter().for_each(|standing| standing.tell(&mut response.fields));
                Ok(Answer::Http(response))
            }
            Ok(Sent::Switched(response)) => {
                let rule = decided.map(|decision| decision.reason.id()).unwrap_or_default();
                let by = (rule, weight);
                let taken =
                    |app| self.taken((app, Instant::now()), registered, (peer, service), by);
                let mut response = response.map(taken);
                headers::switching_from_app(&mut response.fields);
                Ok(Answer::Switched(response))
            }
            Err(
                refusal @ (Refusal::NotHosted(_) | Refusal::NoEndpoint(_) | Refusal::Connect(_)),
            ) => {
                if standing.is_some() {
                    self.uncount((snapshot, access), peer, Some(&asked));
                }
                Err(refusal)
            }
            Err(refusal) => {
                let is_grpc = grpc::is_call(&asked.fields);
                Ok(Answer::Http(refusal.response_to(is_grpc)))
            }
        }
    }

    /// What rules and limits see of `request`.
    fn as_policy_sees(
        &self, arrival: &Arrival<'_>, request: &Request<ProxyBody>, canonical: Canonical,
    ) -> Asked {
        let mut fields = request.fields.clone();
        if let Some(authority) = canonical.authority() {
            fields.set(name::HOST, authority.as_bytes());
        }
        if let Some(offered) =
            request.fields.get(name::UPGRADE).and_then(|all| str::from_utf8(all).ok())
        {
            self.live
                .read_options(|all| show_to_policy(&mut fields, offered, all.of(arrival.service)));
        }
        Asked {
            method: request.method.clone(),
            target: request.target.clone(),
            canonical,
            is_normalized: AtomicBool::new(false),
            fields,
            sent: AtomicU64::new(0),
        }
    }

    /// Sends the `rest` of a request whose response has begun, for as long as the call is allowed.
    fn finish_upload(&self, rest: Uploading, registered: Registered) {
        self.spawn(async move {
            tokio::select! {
                () = rest => {}
                () = registered.close.closed() => {}
            }
            drop(registered);
        });
    }

    /// Has whoever is at `place` answer a request that was allowed, for as long as it stays so.
    async fn ask(
        self: &Arc<Self>, place: Place<'_>, sending: &Sending<'_>, declared: Protocol,
        mut request: Request<ProxyBody>, registered: &Registered,
    ) -> Result<Sent<Wire>, Refusal> {
        let service = sending.arrival.service;
        let is_http2 = matches!(declared, Protocol::Http2 | Protocol::Grpc);
        if is_http2 {
            grpc::take_trailers(&mut request.fields);
        } else {
            headers::declare_hop_by_hop(&mut request.fields);
        }
        let address = match place {
            Place::Here(instance) => instance.address,
            Place::Outside(outside, at) => {
                // Boxed, so that other calls need not carry its state.
                let mut asking =
                    Box::pin(self.ask_outside(service, (outside, at), sending, request));
                return while_allowed(registered, service, asking.as_mut()).await;
            }
        };
        registered.close.reaches(address.port());
        let asking = pin!(async {
            let sent = if is_http2 {
                let connect = move || Box::pin(http1::connect(address)) as http2::Connecting<'_, _>;
                self.h2_apps
                    .send_to(sending.to(address), request, &connect)
                    .await
                    .map(Sent::Answered)
            } else {
                let apps = if sending.owner.is_some() { &self.bound_apps } else { &self.apps };
                apps.send_to(sending.to(address), request, async move || {
                    http1::connect(address).await
                })
                .await
            };
            sent.map_err(|why| Refusal::of_exchange(APPLICATION, &why))
        });
        while_allowed(registered, service, asking).await.map(|sent| sent.over(Wire::Plain))
    }

    /// The one place where a call is allowed or denied, by `access`, the rules of `service`. None are
    /// known of one that is not hosted here, and then nothing is allowed.
    fn decide(
        &self, access: Option<&ServiceAccess>, peer: &Peer, service: &ServiceName,
        asked: Option<&Asked>,
    ) -> Result<Decision, Refusal> {
        let access = access.ok_or_else(|| Refusal::NotHosted(service.to_string()))?;
        let declared = access.protocol.unwrap_or_default();
        match asked {
            Some(asked) => speaks(service, declared, grpc::is_call(&asked.fields))?,
            None if declared.is_http() => return Err(mismatch(service, declared, "tcp")),
            None => {}
        }
        if self.identities.trust().is_revoked(&peer.identity) {
            let (rule, caller) = ("revoked".to_owned(), peer.uri.to_string());
            return Err(Refusal::Denied { rule, caller, service: service.to_string() });
        }
        let headers = asked.filter(|_| access.looks_at_headers()).map(Asked::headers);
        let http = asked.map(|asked| asked.request(headers.as_deref().unwrap_or_default()));
        let decision = decide(access, &AccessRequest { caller: peer.id(), http });
        self.metrics.decided(&peer.name, service.as_str(), &decision);
        if decision.allowed {
            return Ok(decision);
        }
        let (rule, caller) = (decision.reason.id(), peer.uri.to_string());
        Err(Refusal::Denied { rule, caller, service: service.to_string() })
    }
}

/// What comes of `asking` for as long as the call stays allowed. It stays where it is: given by value it
/// would be held twice, and copied with all of a call's state.
async fn while_allowed<T>(
    registered: &Registered, service: &ServiceName,
    asking: Pin<&mut impl Future<Output = Result<T, Refusal>>>,
) -> Result<T, Refusal> {
    let answer = tokio::select! {
        biased;
        () = registered.close.closed() => return Err(Refusal::Withdrawn(service.to_string())),
        answer = timeout(TAKEN_IDLE, asking) => answer,
    };
    let ms = u64::try_from(TAKEN_IDLE.as_millis()).unwrap_or(u64::MAX);
    answer.map_err(|_| Refusal::Timeout { what: APPLICATION.to_owned(), ms })?
}

/// Changes or rejects what in `request` could make the application see something other than what policy
/// saw, which is `asked`.
fn prepare(
    arrival: &Arrival<'_>, in_force: &InForce, asked: &Asked, request: &mut Request<ProxyBody>,
) -> Result<(), Refusal> {
    let Arrival { peer, service, .. } = *arrival;
    let Request { target, fields, body, .. } = request;
    let options = || in_force.options.of(service);
    let size = fields.block().len() + target.path_and_query.len();
    if size > HEAD_BYTES_MIN && size > options().max_header_bytes() + ADDED_HEADER_BYTES {
        return Err(Refusal::Rejected(Reject::HEAD_TOO_LARGE));
    }
    if fields.style().is_some() && !options().preserve_header_case {
        fields.clear_style();
    }
    let Some(access) = in_force.snapshot.rules(service) else { return Ok(()) };
    let names_headers = access.looks_at_headers() || !access.limits.is_empty();
    if !names_headers && arrival.upgrade.is_empty() && !asked.is_unusual() {
        return Ok(());
    }
    let inspector = in_force.inspector(service);
    if !asked.may_upgrade(&inspector) {
        return Err(Refusal::Withdrawn(service.to_string()));
    }
    if asked.spelling(&inspector, peer.id())? == Forward::Canonical {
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
            return Err(Refusal::Denied {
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
        screen(fields, body, &inspector, access.protocol == Some(Protocol::Grpc));
    }
    Ok(())
}

/// The application's answer as the next hop may have it; `weight` counts the rest of what was asked.
fn answer_of(
    response: Response<RecvBody>, registered: Registered, weight: Option<(Arc<Weight>, Arc<Asked>)>,
) -> Response<ProxyBody> {
    let mut response = response.map(|body| ProxyBody::app(body).while_allowed(registered));
    if let Some((weight, asked)) = weight {
        if response.body.is_end() && grpc::has_failed(&response.fields) {
            weight.fail();
        }
        response = response.map(|body| body.weighed(Weighed::Answer(weight, asked)));
    }
    headers::from_app(&mut response.fields);
    response
}

/// Drops what an application could take for a header that the policy of `inspector` names, although
/// policy did not see it: other spellings of the name, and trailers.
///
/// gRPC servers keep `a_b` and `a-b` apart, so the headers of a service that `is_grpc` all stay.
pub(crate) fn screen(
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

/// How long a connection of `peer` to `service` may last: until a certificate of either ends.
pub(crate) fn life(proxy: &Worker, peer: &PeerIdentity, service: &ServiceName) -> Duration {
    let own_end = proxy.identities.service(service).map(|source| source.current().not_after);
    pool::remaining(own_end.map_or(peer.not_after, |end| end.min(peer.not_after)))
}
