//! A call at the caller's side: tried at one endpoint after the other, as policy has it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::Either;
use futures_util::stream::FuturesUnordered;
use mesh_core::name::ServiceName;
use mesh_core::resource::{Endpoint, Hedge, Outside, Resilience, Retry, ServiceEndpoints};
use mesh_http::message::{Body, Response};
use mesh_http::{Interim, NoInterim};
use mesh_link::RequestHead;
use mesh_traffic::retry;
use mesh_traffic::retry::Outcome;
use tokio::time::{Instant, sleep, timeout_at};

use super::Source;
use super::attempt_log::Tries;
use super::exchange::{Plan, Upstream};
use super::send::{Failed, Limit, outcome_of};
use crate::body::{ProxyBody, Replay};
use crate::error::Refusal;
use crate::http::grpc::Pushback;
use crate::http::{grpc, headers};
use crate::tcp::{Lasting, Moved};
use crate::telemetry::flags::Marks;
use crate::upstream::binding::Bound;
use crate::upstream::endpoints::Choice;
use crate::upstream::resilience::{Attempt, Guard, NoPlace, Place};
use crate::worker::Worker;

/// How much of a request is kept while it is looked for one that can, in bytes.
const KEPT_BYTES_MAX: usize = 64 << 10;

/// Bytes of a request from which on its callers' patience begins with its end.
const SHORT_REQUEST_BYTES: u64 = 64 << 10;

/// The first attempt of a gRPC call keeps its client's timeout unless it was delayed this long.
const NOTABLE_DELAY: Duration = Duration::from_millis(20);

/// What a call needs to know of its client.
#[derive(Clone, Copy)]
pub(super) struct Client<'a> {
    pub(super) interim: &'a dyn Interim,
    /// Set if its connection has logged in.
    pub(super) bound: Option<&'a Bound>,
    /// When a gRPC client sent the call, and the timeout that it gave.
    pub(super) grpc_timeout: Option<(Instant, Duration)>,
}

impl Client<'_> {
    /// For a call whose response nobody reads.
    pub(super) const NONE: Self = Self { interim: &NoInterim, bound: None, grpc_timeout: None };
}

/// One call on its way to an endpoint.
pub(super) struct Call<'a> {
    pub(super) proxy: &'a Arc<Worker>,
    pub(super) source: &'a Source,
    pub(super) plan: &'a Plan,
    /// See [`Session::key`](super::sticky::Session::key).
    key: Option<u64>,
    pub(super) client: Client<'a>,
    /// What the host knows of the service, if policy wants to know.
    guard: Option<Arc<Guard>>,
    /// When the caller waits no longer.
    pub(super) deadline: Instant,
}

/// The body of a request, as often as it can be had.
pub(super) struct Cargo {
    /// As it came, if it was not sent yet.
    whole: Option<ProxyBody>,
    is_empty: bool,
    /// Whether it may take long to send: it is large, or nobody knows how large.
    is_long: bool,
    /// Whether some of it has yet to arrive from the client.
    is_pending: bool,
    kept: Option<Replay>,
}

impl Cargo {
    /// `policy` says how much of `body` is kept.
    pub(super) fn new(body: ProxyBody, policy: &Resilience) -> Self {
        let is_empty = body.is_end();
        let is_long = !is_empty && body.length().is_none_or(|length| length > SHORT_REQUEST_BYTES);
        let is_pending = !body.has_come();
        let retry = policy.retry.as_deref().filter(|retry| retry.attempts > 0);
        let usual = if policy.hedge.is_some() { Retry::REPLAY_KIB } else { 0 };
        let kib = retry.map_or(usual, |retry| retry.replay_kib);
        match if is_empty { 0 } else { kib as usize } {
            0 => Self { whole: Some(body), is_empty, is_long, is_pending, kept: None },
            kib => {
                let kept = Some(Replay::new(body, kib << 10));
                Self { whole: None, is_empty, is_long, is_pending, kept }
            }
        }
    }

    /// Whether the body can be sent, once more or at all.
    pub(super) fn is_whole(&self) -> bool {
        self.whole.is_some() || self.is_empty || self.kept.as_ref().is_some_and(Replay::is_whole)
    }

    /// Keeps up to `max` bytes of what was not sent yet, unless policy says how much.
    fn keep(&mut self, max: usize) {
        if let Some(body) = self.whole.take_if(|_| !self.is_empty && self.kept.is_none()) {
            self.kept = Some(Replay::new(body, max));
        }
    }

    /// All of the body, for a request beside the one that has it; `None` while it still comes.
    fn copy(&self) -> Option<ProxyBody> {
        let kept = || self.kept.as_ref().and_then(Replay::copy);
        self.is_empty.then(ProxyBody::empty).or_else(kept)
    }

    fn take(&mut self) -> Option<ProxyBody> {
        let again = || self.kept.as_ref().and_then(Replay::read);
        let empty = || self.is_empty.then(ProxyBody::empty);
        self.whole.take().or_else(empty).or_else(again)
    }

    fn give_back(&mut self, body: ProxyBody) {
        if self.kept.is_none() {
            self.whole = Some(body);
        }
    }
}

/// An endpoint, and what came of the try there.
type Sent<'e> = (&'e Endpoint, Result<Response<ProxyBody>, Failed>);

impl<'a> Call<'a> {
    pub(super) fn new(
        proxy: &'a Arc<Worker>, source: &'a Source, plan: &'a Plan, key: Option<u64>,
        client: Client<'a>,
    ) -> Self {
        let policy = plan.resilience();
        let guards = policy.retry.is_some() || policy.hedge.is_some();
        let watches = plan.guarded().is_some_and(|service| {
            service.circuit.is_some() || service.outlier.is_some() || service.adaptive
        });
        let guard = (guards || watches).then(|| proxy.guards.of(&plan.service));
        let deadline = Instant::now() + plan.timeout;
        Self { proxy, source, plan, key, client, guard, deadline }
    }

    /// Sends the call once it has a place among those of the host, and again as policy has it.
    pub(super) async fn send(
        &self, head: &mut RequestHead, cargo: &mut Cargo, tries: &mut Tries,
    ) -> Result<Response<ProxyBody>, Refusal> {
        match (&self.guard, self.plan.guarded()) {
            (Some(guard), Some(policy)) => {
                self.send_guarded((guard, policy), head, cargo, tries).await
            }
            _ => self.try_each(head, cargo, tries).await,
        }
    }

    async fn send_guarded(
        &self, (guard, policy): (&Arc<Guard>, &Resilience), head: &mut RequestHead,
        cargo: &mut Cargo, tries: &mut Tries,
    ) -> Result<Response<ProxyBody>, Refusal> {
        let protocol = self.plan.routes.protocol.unwrap_or_default();
        let began = Instant::now();
        let entered = guard.enter(policy, protocol, self.deadline).await;
        tries.waited += began.elapsed();
        let place = entered.map_err(|why| refused(why, &self.plan.service))?;
        let mut sent = self.try_each(head, cargo, tries).await;
        if let Some(mut place) = place {
            let outcome = match &sent {
                Ok(response) if grpc::is_open(response) => {
                    place.answered();
                    None
                }
                Ok(response) => Some(outcome_of(response)),
                Err(refusal) => outcome_of_refusal(refusal),
            };
            if let Some(outcome) = outcome.filter(|outcome| !self.is_own_fault(*outcome)) {
                place.judge(outcome);
            }
            if let Ok(response) = &mut sent {
                response.body.hold(place);
            }
        }
        sent
    }

    /// A place for one more request of this call, or for its copy; `None` if policy does not count.
    pub(super) fn enter_now(&self) -> Result<Option<Place>, NoPlace> {
        let (Some(guard), Some(policy)) = (&self.guard, self.plan.guarded()) else {
            return Ok(None);
        };
        guard.enter_now(policy, self.plan.called().and_then(|of| of.protocol).unwrap_or_default())
    }

    /// How long it may last once the answer began.
    pub(super) fn lasting(&self) -> Lasting {
        Lasting::of(self.plan.resilience(), self.proxy.limits.idle)
    }

    /// Whether the caller left no time for a better outcome.
    pub(super) fn is_own_fault(&self, outcome: Outcome) -> bool {
        self.plan.is_hurried && outcome == Outcome::TooSlow
    }

    /// Has a try at `endpoint` count for whether it is left out.
    pub(super) fn watched(&self, endpoint: &Endpoint) -> Option<Attempt> {
        let guard = self.guard.as_ref()?;
        Some(guard.begin(endpoint, **self.plan.guarded()?.outlier.as_ref()?))
    }

    /// Sends to one endpoint after the other, until one answers or no more may be tried.
    async fn try_each(
        &self, head: &mut RequestHead, cargo: &mut Cargo, tries: &mut Tries,
    ) -> Result<Response<ProxyBody>, Refusal> {
        let Plan { snapshot, service, subset, .. } = self.plan;
        let policy = self.plan.resilience();
        let none = || Refusal::NoEndpoint(service.to_string());
        let called = self.plan.called();
        let outside = match called.and_then(|routes| routes.outside.as_deref()) {
            // boxed, for calls within the mesh need not carry its state
            Some(at) => Some(Box::pin(self.find_outside(at, cargo)).await?),
            None => None,
        };
        let choice = Choice::of(snapshot, (service, called), subset.as_ref(), self.key);
        let choice = &choice.ok_or_else(none)?.or_outside(outside.as_ref());
        // without a policy what nobody saw is sent again too: where somebody else may take it, with its body
        let has_other = choice.endpoints.endpoints.len() > 1 || self.guard.is_some();
        if policy.retry.is_none() && !cargo.is_long && has_other {
            cargo.keep((Retry::REPLAY_KIB as usize) << 10);
        }
        if let Some(guard) = &self.guard {
            let percent = policy.retry.as_ref().map(|retry| retry.budget_percent);
            guard.budget.earn(percent.unwrap_or(Retry::BUDGET_PERCENT));
            if guard.ejects() {
                tries.marks.add(Marks::EJECTED);
            }
        }
        // who sends a message at a time wants its answers meanwhile
        let is_grpc = grpc::is_call(&head.fields);
        let from_end = (cargo.is_long || cargo.is_pending) && !is_grpc;
        let moved = (policy.is_bounded() || from_end).then(Moved::default);
        let mut tried: Vec<&Endpoint> = Vec::new();
        let (mut last, mut bad) = (None, None);
        for number in 0.. {
            let Some(endpoint) = self.pick(choice, &mut tried) else { break };
            let Some(mut body) = cargo.take() else { break };
            // another try is made: the answer of the last one is of no use any more
            drop(bad.take());
            if let Some(moved) = &moved {
                body = body.moving(moved);
            }
            if is_grpc {
                self.update_grpc(head, u64::from(number > 0));
            }
            let limit = Limit { from_end, ..self.limit() };
            let (endpoint, sent) = match policy.hedge {
                Some(hedge) if self.may_repeat(head) && self.client.bound.is_none() => {
                    tried.push(endpoint);
                    let first = tried.len();
                    let sending = self.send_beside(head.clone(), endpoint, body, limit);
                    let hedged = self.hedged(hedge, (head, cargo), sending, choice, &mut tried);
                    let sent = Box::pin(hedged).await;
                    if tried.len() > first {
                        tries.marks.add(Marks::HEDGED);
                    }
                    sent
                }
                Some(_) | None => {
                    head.target.instance = endpoint.instance.as_str().to_owned();
                    (endpoint, self.send_to(endpoint, head, body, limit).await)
                }
            };
            tries.upstream = Some(Upstream(endpoint.node.clone(), endpoint.instance.clone()));
            let pushback = sent.as_ref().ok().and_then(|response| grpc::pushback(&response.fields));
            let (outcome, wait) = match sent {
                Ok(response) => match self.fault(&response, choice, (&tried, endpoint)) {
                    Some(fault) => {
                        let wait = headers::retry_after(&response);
                        bad = Some(response);
                        (Some(fault), wait.unwrap_or_default())
                    }
                    None => return Ok(self.bounded(response, moved)),
                },
                Err(Failed { refusal, body, outcome, .. }) => {
                    if let Some(body) = body {
                        cargo.give_back(*body);
                    }
                    last = Some(refusal);
                    (outcome, Duration::ZERO)
                }
            };
            tried.push(endpoint);
            let asked_pause = match pushback {
                Some(Pushback::Stop) => break,
                Some(Pushback::Wait(pause)) => Some(pause),
                None => None,
            };
            let others = (choice, tried.as_slice(), wait);
            let again =
                |why| Some((why, self.again(why, number, (head, cargo), others, asked_pause)?));
            let Some((outcome, pause)) = outcome.and_then(again) else { break };
            self.proxy.guards.metrics.retried(service, outcome);
            tries.again(outcome);
            if !pause.is_zero() {
                sleep(pause).await;
            }
        }
        match bad {
            Some(response) => Ok(self.bounded(response, moved)),
            None => Err(last.unwrap_or_else(none)),
        }
    }

    /// Has the `head` of a gRPC call say how much time is left, and that there were `more` attempts.
    fn update_grpc(&self, head: &mut RequestHead, more: u64) {
        if more > 0 {
            grpc::add_attempts(&mut head.fields, more);
        }
        if let Some((sent, timeout)) = self.client.grpc_timeout
            && (more > 0 || sent.elapsed() >= NOTABLE_DELAY)
        {
            grpc::set_deadline(&mut head.fields, sent + timeout);
        }
    }

    /// The addresses of a service `outside` of the mesh. The first may be out of reach: of `cargo`
    /// enough is kept to try another.
    async fn find_outside(
        &self, outside: &Outside, cargo: &mut Cargo,
    ) -> Result<Arc<ServiceEndpoints>, Refusal> {
        cargo.keep(KEPT_BYTES_MAX);
        let Plan { snapshot, service, timeout, .. } = self.plan;
        let finding = self.proxy.found_outside(snapshot, service, outside);
        timeout_at(self.deadline, finding).await.unwrap_or_else(|_| {
            let ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
            Err(Refusal::Timeout { what: format!("the name of {service}"), ms })
        })
    }

    /// What is wrong with an answer of the `last` endpoint that policy would have made again. Who asks to
    /// be left alone for long says nothing of endpoints that were not `tried`.
    fn fault(
        &self, response: &Response<ProxyBody>, choice: &Choice<'_>,
        (tried, last): (&[&Endpoint], &Endpoint),
    ) -> Option<Outcome> {
        let policy = self.plan.resilience().retry.as_ref()?;
        let outcome = outcome_of(response);
        let may_come_back = || retry::may_come_back(policy, response.fields.get("retry-after"));
        let has_other = || self.proxy.pick(choice, &[tried, &[last]].concat()).is_some();
        let is_wanted = retry::wants(policy, outcome) && (may_come_back() || has_other());
        is_wanted.then_some(outcome)
    }

    /// The answer, whose body ends if it lasts too long by what `moved`.
    fn bounded(&self, response: Response<ProxyBody>, moved: Option<Moved>) -> Response<ProxyBody> {
        match moved.filter(|_| self.plan.resilience().is_bounded()) {
            Some(moved) => response.map(|body| body.lasting_at_most(moved, self.lasting())),
            None => response,
        }
    }

    /// An endpoint that was not `tried`; if policy retries, one that was is better than none.
    fn pick<'e>(&self, choice: &Choice<'e>, tried: &mut Vec<&'e Endpoint>) -> Option<&'e Endpoint> {
        if let Some(pinned) =
            self.client.bound.filter(|_| tried.is_empty()).and_then(|bound| bound.endpoint(choice))
        {
            return Some(pinned);
        }
        let pick = |tried: &[&Endpoint]| self.proxy.pick(choice, tried);
        pick(tried).or_else(|| {
            self.plan.resilience().retry.as_ref()?;
            // not the last one, if there is another
            tried.drain(..tried.len().saturating_sub(1));
            pick(tried).or_else(|| {
                tried.clear();
                pick(tried)
            })
        })
    }

    /// How long one try may take that begins now.
    fn limit(&self) -> Limit {
        let (by, allowed) = (self.deadline, self.plan.timeout);
        let each = self.plan.resilience().per_try_timeout_ms.map(Duration::from_millis);
        match each.filter(|each| *each < allowed).map(|each| (Instant::now() + each, each)) {
            Some((by, allowed)) if by <= self.deadline => Limit::new(by, allowed),
            each => Limit { is_cut: each.is_some(), ..Limit::new(by, allowed) },
        }
    }

    /// Whether the request may be made twice though it had an effect.
    fn may_repeat(&self, head: &RequestHead) -> bool {
        let policy = self.plan.resilience().retry.as_ref();
        head.upgrade.is_empty()
            && (retry::is_idempotent(head.method.as_str())
                || policy.is_some_and(|p| p.unsafe_methods))
    }

    /// The pause before another try after try `number`, from 0, which is paid for then; `None` if
    /// there is none. A gRPC server may have `asked` for a pause.
    fn again(
        &self, outcome: Outcome, number: u32, (head, cargo): (&RequestHead, &Cargo),
        others: (&Choice<'_>, &[&Endpoint], Duration), asked: Option<Duration>,
    ) -> Option<Duration> {
        let policy = self.plan.resilience().retry.as_deref();
        let (is_whole, may_repeat) = (cargo.is_whole(), self.may_repeat(head));
        let all_refuse = self.proxy.all_refuse(others.0);
        let failed = retry::Failed { number, outcome, is_whole, may_repeat, all_refuse };
        let price = retry::again(policy, failed)?;
        let Some(policy) = policy else {
            // then none is tried twice
            self.proxy.pick(others.0, others.1)?;
            let budget = &self.proxy.guards.of(&self.plan.service).budget;
            // calls of a service without a guard earn only where they need it
            if number == 0 && self.guard.is_none() {
                budget.earn(Retry::BUDGET_PERCENT);
            }
            return budget.pay(price).then_some(Duration::ZERO);
        };
        let left = self.deadline.saturating_duration_since(Instant::now());
        let pause = asked.unwrap_or_else(|| self.pause(policy, outcome, number, others));
        // after it there would be no time for the try
        let is_paid = || self.guard.as_ref().is_some_and(|guard| guard.budget.pay(price));
        (pause < left && is_paid()).then_some(pause)
    }

    /// How long to wait before the next try: not at all if that is for another endpoint and nobody
    /// saw this one; and as long as the last answer asks if there is no other.
    fn pause(
        &self, policy: &Retry, outcome: Outcome, number: u32,
        (choice, tried, wait): (&Choice<'_>, &[&Endpoint], Duration),
    ) -> Duration {
        let is_unseen = matches!(outcome, Outcome::Unseen | Outcome::Crowded);
        let another = (is_unseen || !wait.is_zero()) && self.proxy.pick(choice, tried).is_some();
        if is_unseen && another {
            return Duration::ZERO;
        }
        let draw = self.proxy.endpoints.draw();
        let pause = Duration::from_millis(retry::pause_ms(policy, number, draw));
        if another { pause } else { pause.max(wait) }
    }

    /// Waits for `first`, and sends to others while no answer comes, once the body is there as a whole.
    /// The first good answer counts, and the other calls are cancelled.
    async fn hedged<'e>(
        &self, hedge: Hedge, (head, cargo): (&RequestHead, &Cargo),
        first: impl Future<Output = Sent<'e>>, choice: &Choice<'e>, tried: &mut Vec<&'e Endpoint>,
    ) -> Sent<'e> {
        let (mut under_way, mut places) = (FuturesUnordered::new(), Vec::new());
        under_way.push(Either::Left(first));
        let mut more = hedge.max;
        loop {
            let after = sleep(Duration::from_millis(hedge.after_ms));
            tokio::select! {
                Some((endpoint, sent)) = under_way.next() => {
                    let is_good = sent.as_ref().is_ok_and(|answer| outcome_of(answer).is_good());
                    if is_good || under_way.is_empty() {
                        return (endpoint, sent);
                    }
                    if sent.is_ok_and(|answer| grpc::pushback(&answer.fields).is_some()) {
                        more = 0;
                    }
                }
                () = after, if more > 0 => {
                    let Some(body) = cargo.copy() else { continue };
                    more -= 1;
                    let other = self.proxy.pick(choice, tried);
                    let paid = || self.guard.as_ref().is_some_and(|guard| guard.budget.spend());
                    if let (Some(other), Ok(place)) = (other, self.enter_now())
                        && paid()
                    {
                        places.push(place);
                        self.proxy.guards.metrics.hedged(&self.plan.service);
                        tried.push(other);
                        let mut head = head.clone();
                        if grpc::is_call(&head.fields) {
                            self.update_grpc(&mut head, places.len() as u64);
                        }
                        let sending = self.send_beside(head, other, body, self.limit());
                        under_way.push(Either::Right(sending));
                    }
                }
            }
        }
    }

    /// One try among others of the same call.
    async fn send_beside<'e>(
        &self, mut head: RequestHead, endpoint: &'e Endpoint, body: ProxyBody, limit: Limit,
    ) -> Sent<'e> {
        endpoint.instance.as_str().clone_into(&mut head.target.instance);
        (endpoint, self.send_to(endpoint, &head, body, limit).await)
    }
}

/// Why a call got no place, as its caller is told.
pub(super) fn refused(why: NoPlace, service: &ServiceName) -> Refusal {
    match why {
        NoPlace::Open => Refusal::CircuitOpen(service.to_string()),
        NoPlace::Full => Refusal::CircuitFull(service.to_string()),
    }
}

/// What a refusal says of the service; `None` if nothing.
pub(super) fn outcome_of_refusal(refusal: &Refusal) -> Option<Outcome> {
    match refusal {
        Refusal::Connect(_) => Some(Outcome::Unseen),
        Refusal::Broken(_) => Some(Outcome::Broken),
        Refusal::Timeout { .. } => Some(Outcome::TooSlow),
        Refusal::BadRequest(_)
        | Refusal::Rejected(_)
        | Refusal::CallerUnknown(_)
        | Refusal::CallerNoService(_)
        | Refusal::PortOfOther(_)
        | Refusal::Denied { .. }
        | Refusal::Over(_)
        | Refusal::Limited(_)
        | Refusal::Fault { .. }
        | Refusal::Withdrawn(_)
        | Refusal::NoService(..)
        | Refusal::NoRoutes(_)
        | Refusal::CircuitOpen(_)
        | Refusal::CircuitFull(_)
        | Refusal::Shed
        | Refusal::CallerGone
        | Refusal::Protocol { .. }
        | Refusal::NoIdentity(_)
        // nobody was asked
        | Refusal::NoEndpoint(_)
        | Refusal::NotHosted(_) => None,
    }
}
