//! The callee's side: accept → verify → decide → send to the application.
//!
//! Access is decided here, on the request as received and against the service actually chosen.
//! Calls from the same host come through [`Proxy::answer`] and [`Proxy::take_tcp`] as well, so
//! they pass the same stages.

mod hands;
mod handshake;
mod hello;
mod limits;
mod own;
mod place;
mod plain;
mod port;
mod stream;
mod told;
mod upload;

use std::borrow::Cow;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use http::Method;
use mesh_core::access::{AccessRequest, Decision, decide};
use mesh_core::name::ServiceName;
use mesh_core::path::{self, Spellings};
use mesh_core::resource::{Protocol, ServiceAccess};
use mesh_core::snapshot::HostedInstance;
use tokio::time::{Instant, timeout};

use super::Proxy;
use super::admit::{is_plain, is_taken, mismatch, speaks};
use super::body::ProxyBody;
use super::connections::{Asked, Check, Registered};
use super::flow::Weighed;
use super::outside::Wire;
use super::peer::{Peer, Way};
use super::refusal::Refusal;
use super::{grpc, headers};
use crate::edge::http1::{SendError, Sent, Upgrade};
use crate::edge::{RecvBody, declared_length};
use crate::flows::Weight;
use crate::limits::proxy::TAKEN_IDLE;
use crate::link::{Incoming, Open, RequestHead, Responder, ResponseHead, Target};
use crate::message::{self, Body, Request, Response, name};

pub(super) use hands::Hands;
use hands::Job;
pub(super) use limits::Standing;
pub use own::MakePage;
use place::{Place, place};
use port::life;
pub(super) use port::{acceptor, serve};
pub(super) use stream::Taken;
use told::{Rest, Told, Traced};

/// What came of a request.
pub(super) enum Answer {
    /// An answer of HTTP.
    Http(Response<ProxyBody>),
    /// The application left HTTP, under a head with status 101.
    Switched(Response<Taken>),
}

impl Proxy {
    async fn serve_stream(self: &Arc<Self>, job: Job) {
        let Job { incoming, peer, service } = job;
        match &incoming.open {
            Open::Http(_) => self.serve_exchange(incoming, &peer, &service).await,
            // boxed, for calls of HTTP need not carry its state
            Open::Tcp(_) => Box::pin(self.serve_tcp(incoming, &peer, &service)).await,
        }
    }

    async fn serve_exchange(
        self: &Arc<Self>, incoming: Incoming, peer: &Peer, service: &ServiceName,
    ) {
        let Incoming { open, body, mut responder } = incoming;
        let Open::Http(head) = open else { return };
        // who asks for another protocol sends no body: what comes is of that protocol, or nothing
        let (body, switched) = if head.upgrade.is_empty() {
            (ProxyBody::requested(body, &head.fields), None)
        } else {
            (ProxyBody::empty(), Some(body))
        };
        let answer = match request_of(head, body) {
            Err(refusal) => Ok(Answer::Http(refusal.response())),
            Ok((target, request)) => {
                // pinned first: `select!` would copy all of its state
                let answering = pin!(self.answer(peer, service, &target, request));
                tokio::select! {
                    biased;
                    _ = responder.cancelled() => return,
                    answer = answering => answer,
                }
            }
        };
        match answer {
            Ok(Answer::Http(response)) => respond(responder, response).await,
            Ok(Answer::Switched(response)) => match switched {
                Some(body) => self.switch(responder, body, response),
                None => debug_assert!(false, "nobody asked for another protocol"),
            },
            // the caller's agent may try another instance: this one saw nothing
            Err(refusal) => responder.reset(refusal.link_code()),
        }
    }

    /// Decides a request and has the application answer it. `Err` is a call that the application
    /// surely never saw, which may be tried elsewhere.
    pub(super) async fn answer(
        self: &Arc<Self>, peer: &Peer, service: &ServiceName, target: &Target,
        mut request: Request<ProxyBody>,
    ) -> Result<Answer, Refusal> {
        let began = Instant::now();
        // what is decided on is what the application will see
        let spoken = || self.load().rules(service).and_then(|access| access.protocol);
        let takes_grpc = || spoken() == Some(Protocol::Grpc);
        let is_copy = headers::to_app(&mut request.fields, &peer.uri, takes_grpc);
        headers::ask(&mut request.fields, request.upgrade);
        let traced = Traced::enter(self, service, &mut request.fields);
        let asked = Arc::new(Asked {
            method: request.method.clone(),
            target: request.target.clone(),
            fields: request.fields.clone(),
            sent: AtomicU64::new(0),
        });
        let declared = || declared_length(&asked.fields);
        let size = if request.body.is_end() { Some(0) } else { declared() };
        if size != Some(0) {
            request.body = request.body.weighed(Weighed::Request(Arc::clone(&asked)));
        }
        let (of, wanted) = (service.clone(), Arc::clone(&asked));
        let check = Check::Http { peer: Arc::clone(peer), service: of, asked: wanted };
        let (mut registered, snapshot) = self.enter(check);
        let access = snapshot.rules(service);
        let decided = self.decide(access, peer, service, Some(&asked));
        let counted = decided.as_ref().map_err(Clone::clone).and_then(|_| {
            let place = place(&snapshot, service, target)?;
            Ok((place, self.limit((&snapshot, access), peer, Some(&asked))?))
        });
        let mut told = Told {
            proxy: self,
            peer,
            service,
            instance: &target.instance,
            asked: &asked,
            snapshot: &snapshot,
            decided: &decided,
            size,
            is_copy,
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
                (self.ask(place, service, declared, request, &registered).await, standing)
            }
        };
        let Rest { weight, followed, ending, app } = told.tell(&outcome);
        drop(told);
        match outcome {
            Ok(Sent::Answered(response)) => {
                if let Some(rest) = response.body.uploading() {
                    self.send_on(rest, &mut registered);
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
                headers::from_app(&mut response.fields);
                Ok(Answer::Switched(response))
            }
            Err(
                refusal @ (Refusal::NotHosted(_) | Refusal::NoEndpoint(_) | Refusal::Connect(_)),
            ) => {
                if standing.is_some() {
                    self.uncount((&snapshot, access), peer, Some(&asked));
                }
                Err(refusal)
            }
            Err(refusal) => {
                let is_grpc = grpc::is_call(&asked.fields);
                Ok(Answer::Http(refusal.response_to(is_grpc)))
            }
        }
    }

    /// Has whoever is at `place` answer a request that was allowed, for as long as it stays so.
    async fn ask(
        self: &Arc<Self>, place: Place<'_>, service: &ServiceName, declared: Protocol,
        request: Request<ProxyBody>, registered: &Registered,
    ) -> Result<Sent<Wire>, Refusal> {
        match place {
            Place::Here(instance) => {
                registered.close.reaches(instance.address.port());
                let sent = self.ask_app(instance, service, declared, request, registered).await;
                sent.map(|sent| sent.over(Wire::Plain))
            }
            Place::Outside(outside, at) => {
                // boxed, for other calls need not carry its state
                let mut asking = Box::pin(self.ask_outside(service, (outside, at), request));
                while_allowed(registered, service, asking.as_mut()).await
            }
        }
    }

    /// Has the application answer a request that was allowed, for as long as it stays so.
    async fn ask_app(
        self: &Arc<Self>, instance: &HostedInstance, service: &ServiceName, declared: Protocol,
        mut request: Request<ProxyBody>, registered: &Registered,
    ) -> Result<Sent, Refusal> {
        let sending = pin!(async {
            let sent = match declared {
                Protocol::Tcp | Protocol::Http => self.apps.send(instance.address, request).await,
                Protocol::Http2 | Protocol::Grpc => {
                    grpc::take_trailers(&mut request.fields);
                    self.h2_apps.send(instance.address, request).await.map(Sent::Answered)
                }
            };
            sent.map_err(|why| refused(&why))
        });
        while_allowed(registered, service, sending).await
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
            Some(asked) => {
                speaks(service, declared, grpc::is_call(&asked.fields))?;
                is_taken(asked.path(), access.path_allows)?;
            }
            None if declared.is_http() => return Err(mismatch(service, declared, "tcp")),
            None => {}
        }
        if self.identities.trust().is_revoked(&peer.identity) {
            let (rule, caller) = ("revoked".to_owned(), peer.uri.clone());
            return Err(Refusal::Denied { rule, caller, service: service.to_string() });
        }
        let headers = asked.filter(|_| access.looks_at_headers()).map(Asked::headers);
        let http = asked.map(|asked| asked.request(headers.as_deref().unwrap_or_default()));
        let decision = decide(access, &AccessRequest { caller: peer.id(), http });
        self.metrics.decided(&peer.name, service.as_str(), &decision);
        if decision.allowed {
            return Ok(decision);
        }
        let (rule, caller) = (decision.reason.id(), peer.uri.clone());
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
    answer.map_err(|_| Refusal::Timeout { what: "the application".to_owned(), ms })?
}

/// The request as it came over the link, and the instance that it is for; its path and host are
/// checked to be canonical: the other agent is a peer, not a friend.
fn request_of(head: RequestHead, body: ProxyBody) -> Result<(Target, Request<ProxyBody>), Refusal> {
    let bad = |why: &str| Refusal::BadRequest(why.to_owned());
    let RequestHead { target, method, path, authority, upgrade, mut fields } = head;
    if method == Method::CONNECT || !is_plain(&method) {
        return Err(bad("method is CONNECT or not upper case"));
    }
    let bodiless = method == Method::GET && !fields.contains(name::CONTENT_LENGTH);
    if !upgrade.is_empty() && !bodiless {
        return Err(bad("another protocol is asked for by no GET, or by one with a body"));
    }
    let path = message::Target::path(path.ok_or_else(|| bad("CONNECT is not served here"))?);
    let canonical = path::canonical_as(path.parts().0, Spellings::ALL)
        .map_err(|why| Refusal::BadRequest(format!("path: {why}")))?;
    if matches!(canonical, Cow::Owned(_)) {
        return Err(bad("path is not in canonical form"));
    }
    drop(canonical);
    let authority = authority.ok_or_else(|| bad("Host is missing"))?;
    let (host, _) = path::host_and_port(&authority)
        .map_err(|why| Refusal::BadRequest(format!("Host: {why}")))?;
    if !authority.strip_prefix(&*host).is_some_and(|port| port.is_empty() || port.starts_with(':'))
    {
        return Err(bad("Host is not in canonical form"));
    }
    fields.set(name::HOST, authority.as_bytes());
    let mut request = Request::new(method, path, body);
    request.fields = fields;
    // one that is not known is not asked for: the answer is of HTTP then
    request.upgrade = Upgrade::named(&upgrade);
    Ok((target, request))
}

fn refused(why: &SendError) -> Refusal {
    match why {
        SendError::Connect { address, source } => {
            Refusal::Connect(format!("the application on {address}: {source}"))
        }
        _ => {
            tracing::debug!(%why, "call failed at the application");
            Refusal::Broken("the application".to_owned())
        }
    }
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

/// Sends an answer over the link.
async fn respond(responder: Responder, response: Response<ProxyBody>) {
    let Response { status, fields, body } = response;
    let head = ResponseHead { status, fields };
    if let Err(error) = responder.send(&head, body).await {
        tracing::debug!(%error, "answer was not sent to its end");
    }
}
