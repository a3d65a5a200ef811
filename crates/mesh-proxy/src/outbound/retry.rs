//! The retry and hedging loop of an outbound request: tries one endpoint after another, as policy
//! allows.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::Either;
use futures_util::stream::FuturesUnordered;
use mesh_core::name::ServiceName;
use mesh_core::resource::{Endpoint, ExternalService, Hedge, Resilience, Retry, ServiceEndpoints};
use mesh_http::message::{Body, Response};
use mesh_http::{Interim, NoInterim};
use mesh_link::RequestHead;
use mesh_traffic::retry;
use mesh_traffic::retry::Outcome;
use tokio::time::{Instant, sleep, timeout_at};

use super::CallerIdentity;
use super::attempt_log::AttemptLog;
use super::exchange::{AttemptedEndpoint, RouteDecision};
use super::send::{AttemptDeadline, FailedAttempt, outcome_of};
use crate::body::{ProxyBody, Replay};
use crate::error::RequestError;
use crate::http::grpc::Pushback;
use crate::http::{grpc, headers};
use crate::tcp::{ActivityCounter, StreamTimeouts};
use crate::telemetry::flags::RequestFlags;
use crate::upstream::binding::BoundConnection;
use crate::upstream::endpoints::PickParams;
use crate::upstream::resilience::{AcquireError, OutlierAttempt, Permit, ServiceResilience};
use crate::worker::Worker;

/// Maximum bytes of a request that are buffered while searching for a reachable address.
const KEPT_BYTES_MAX: usize = 64 << 10;

/// For a request body larger than this, the caller's timeout starts when the body ends.
const SHORT_REQUEST_BYTES: u64 = 64 << 10;

/// The first attempt of a gRPC call keeps its client's timeout unless it was delayed this long.
const NOTABLE_DELAY: Duration = Duration::from_millis(20);

/// What an outbound request needs to know about its client.
#[derive(Clone, Copy)]
pub(super) struct ClientContext<'a> {
    pub(super) interim: &'a dyn Interim,
    /// Set if the client's connection uses connection-bound authentication.
    pub(super) bound: Option<&'a BoundConnection>,
    /// When a gRPC client sent the call, and the timeout that it set.
    pub(super) grpc_timeout: Option<(Instant, Duration)>,
}

impl ClientContext<'_> {
    /// The context for a request whose response goes to no client.
    pub(super) const NONE: Self = Self { interim: &NoInterim, bound: None, grpc_timeout: None };
}

/// One outbound request, across all of its attempts.
pub(super) struct OutboundRequest<'a> {
    pub(super) proxy: &'a Arc<Worker>,
    pub(super) source: &'a CallerIdentity,
    pub(super) plan: &'a RouteDecision,
    /// The session affinity key, if any.
    key: Option<u64>,
    pub(super) client: ClientContext<'a>,
    /// The service's resilience state, if policy needs it.
    guard: Option<Arc<ServiceResilience>>,
    /// The deadline of the whole request.
    pub(super) deadline: Instant,
}

/// A request body, buffered up to the replay limit so that it can be retried.
pub(super) struct RetryableBody {
    /// The original body, if it has not been sent yet.
    whole: Option<ProxyBody>,
    is_empty: bool,
    /// Whether sending may take long, because the body is large or of unknown length.
    is_long: bool,
    /// Whether part of the body has yet to arrive from the client.
    is_pending: bool,
    kept: Option<Replay>,
}

impl RetryableBody {
    /// Wraps `body`. `policy` determines how much of it is buffered.
    pub(super) fn new(body: ProxyBody, policy: &Resilience) -> Self {
        let is_empty = body.is_end();
        let is_long = !is_empty && body.length().is_none_or(|length| length > SHORT_REQUEST_BYTES);
        let is_pending = !body.is_fully_received();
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

    /// Returns whether the complete body can still be sent.
    pub(super) fn is_sendable(&self) -> bool {
        self.whole.is_some()
            || self.is_empty
            || self.kept.as_ref().is_some_and(Replay::is_replayable)
    }

    /// Buffers up to `max` bytes of a body that has not been sent yet, unless policy has already
    /// set up buffering.
    fn enable_replay(&mut self, max: usize) {
        if let Some(body) = self.whole.take_if(|_| !self.is_empty && self.kept.is_none()) {
            self.kept = Some(Replay::new(body, max));
        }
    }

    /// Returns a copy of the whole body for a hedged attempt, or `None` while it is still arriving.
    fn copy(&self) -> Option<ProxyBody> {
        let kept = || self.kept.as_ref().and_then(Replay::copy);
        self.is_empty.then(ProxyBody::empty).or_else(kept)
    }

    fn take(&mut self) -> Option<ProxyBody> {
        let again = || self.kept.as_ref().and_then(Replay::read);
        let empty = || self.is_empty.then(ProxyBody::empty);
        self.whole.take().or_else(empty).or_else(again)
    }

    fn restore(&mut self, body: ProxyBody) {
        if self.kept.is_none() {
            self.whole = Some(body);
        }
    }
}

/// An endpoint and the result of the attempt on it.
type AttemptResult<'e> = (&'e Endpoint, Result<Response<ProxyBody>, FailedAttempt>);

impl<'a> OutboundRequest<'a> {
    pub(super) fn new(
        proxy: &'a Arc<Worker>, source: &'a CallerIdentity, plan: &'a RouteDecision,
        key: Option<u64>, client: ClientContext<'a>,
    ) -> Self {
        let policy = plan.resilience();
        let guards = policy.retry.is_some() || policy.hedge.is_some();
        let watches = plan.backend_resilience().is_some_and(|service| {
            service.circuit.is_some() || service.outlier.is_some() || service.adaptive
        });
        let guard =
            (guards || watches).then(|| proxy.shared.resilience.get_or_create(&plan.service));
        let deadline = Instant::now() + plan.timeout;
        Self { proxy, source, plan, key, client, guard, deadline }
    }

    /// Acquires a concurrency permit if needed, and sends the request with the retries that policy
    /// allows.
    pub(super) async fn send(
        &self, head: &mut RequestHead, cargo: &mut RetryableBody, tries: &mut AttemptLog,
    ) -> Result<Response<ProxyBody>, RequestError> {
        match (&self.guard, self.plan.backend_resilience()) {
            (Some(guard), Some(policy)) => {
                self.send_with_permit((guard, policy), head, cargo, tries).await
            }
            _ => self.send_with_retries(head, cargo, tries).await,
        }
    }

    async fn send_with_permit(
        &self, (guard, policy): (&Arc<ServiceResilience>, &Resilience), head: &mut RequestHead,
        cargo: &mut RetryableBody, tries: &mut AttemptLog,
    ) -> Result<Response<ProxyBody>, RequestError> {
        let protocol = self.plan.routes.protocol.unwrap_or_default();
        let began = Instant::now();
        let entered = guard.acquire(policy, protocol, self.deadline).await;
        tries.waited += began.elapsed();
        let place = entered.map_err(|why| permit_error(why, &self.plan.service))?;
        let mut sent = self.send_with_retries(head, cargo, tries).await;
        if let Some(mut place) = place {
            let outcome = match &sent {
                Ok(response) if grpc::is_status_pending(response) => {
                    place.response_started();
                    None
                }
                Ok(response) => Some(outcome_of(response)),
                Err(refusal) => outcome_of_error(refusal),
            };
            if let Some(outcome) = outcome.filter(|outcome| !self.is_caller_deadline(*outcome)) {
                place.record_outcome(outcome);
            }
            if let Ok(response) = &mut sent {
                response.body.hold_permit(place);
            }
        }
        sent
    }

    /// Tries to acquire a permit for a hedged or mirrored request without waiting. Returns `None`
    /// if policy sets no limit.
    pub(super) fn try_acquire_permit(&self) -> Result<Option<Permit>, AcquireError> {
        let (Some(guard), Some(policy)) = (&self.guard, self.plan.backend_resilience()) else {
            return Ok(None);
        };
        guard.try_acquire(
            policy,
            self.plan.backend_routes().and_then(|of| of.protocol).unwrap_or_default(),
        )
    }

    /// Returns the idle timeout and maximum duration that apply once the response has started.
    pub(super) fn stream_timeouts(&self) -> StreamTimeouts {
        StreamTimeouts::from_policy(self.plan.resilience(), self.proxy.shared.limits.idle)
    }

    /// Returns whether `outcome` is a timeout caused by the caller's own short deadline.
    pub(super) fn is_caller_deadline(&self, outcome: Outcome) -> bool {
        self.plan.is_hurried && outcome == Outcome::TooSlow
    }

    /// Starts an attempt on `endpoint` that counts toward outlier detection, if that is enabled.
    pub(super) fn begin_outlier_attempt(&self, endpoint: &Endpoint) -> Option<OutlierAttempt> {
        let guard = self.guard.as_ref()?;
        Some(guard.begin(endpoint, **self.plan.backend_resilience()?.outlier.as_ref()?))
    }

    /// Sends to one endpoint after another, until one responds or no retry is allowed.
    async fn send_with_retries(
        &self, head: &mut RequestHead, cargo: &mut RetryableBody, tries: &mut AttemptLog,
    ) -> Result<Response<ProxyBody>, RequestError> {
        let RouteDecision { snapshot, service, subset, .. } = self.plan;
        let policy = self.plan.resilience();
        let none = || RequestError::NoEndpoint(service.to_string());
        let called = self.plan.backend_routes();
        let outside = match called.and_then(|routes| routes.outside.as_deref()) {
            // Boxed, so that requests within the mesh do not carry this future's state.
            Some(at) => Some(Box::pin(self.resolve_external_endpoints(at, cargo)).await?),
            None => None,
        };
        let choice =
            PickParams::for_service(snapshot, (service, called), subset.as_ref(), self.key);
        let choice = &choice.ok_or_else(none)?.with_external(outside.as_ref());
        // Even without a retry policy, a request that never reached the application is retried.
        // Buffer its body if another endpoint could take it.
        let has_other = choice.endpoints.endpoints.len() > 1 || self.guard.is_some();
        if policy.retry.is_none() && !cargo.is_long && has_other {
            cargo.enable_replay((Retry::REPLAY_KIB as usize) << 10);
        }
        if let Some(guard) = &self.guard {
            let percent = policy.retry.as_ref().map(|retry| retry.budget_percent);
            guard.budget.earn(percent.unwrap_or(Retry::BUDGET_PERCENT));
            if guard.has_ejections() {
                tries.marks.add(RequestFlags::EJECTED);
            }
        }
        // A streaming gRPC client expects responses while it is still sending.
        let is_grpc = grpc::is_grpc_content_type(&head.fields);
        let from_end = (cargo.is_long || cargo.is_pending) && !is_grpc;
        let moved = (policy.is_bounded() || from_end).then(ActivityCounter::default);
        let mut tried: Vec<&Endpoint> = Vec::new();
        let (mut last, mut bad) = (None, None);
        for number in 0.. {
            let Some(endpoint) = self.pick(choice, &mut tried) else { break };
            let Some(mut body) = cargo.take() else { break };
            // There is another attempt, so the previous response is no longer needed.
            drop(bad.take());
            if let Some(moved) = &moved {
                body = body.with_activity(moved);
            }
            if is_grpc {
                self.update_grpc_headers(head, u64::from(number > 0));
            }
            let limit = AttemptDeadline { from_end, ..self.attempt_deadline() };
            let (endpoint, sent) = match policy.hedge {
                Some(hedge) if self.may_repeat(head) && self.client.bound.is_none() => {
                    tried.push(endpoint);
                    let first = tried.len();
                    let sending = self.send_hedge(head.clone(), endpoint, body, limit);
                    let hedged =
                        self.send_with_hedging(hedge, (head, cargo), sending, choice, &mut tried);
                    let sent = Box::pin(hedged).await;
                    if tried.len() > first {
                        tries.marks.add(RequestFlags::HEDGED);
                    }
                    sent
                }
                Some(_) | None => {
                    head.target.instance = endpoint.instance.as_str().to_owned();
                    (endpoint, self.send_to(endpoint, head, body, limit).await)
                }
            };
            tries.upstream =
                Some(AttemptedEndpoint(endpoint.node.clone(), endpoint.instance.clone()));
            let pushback = sent.as_ref().ok().and_then(|response| grpc::pushback(&response.fields));
            let (outcome, wait) = match sent {
                Ok(response) => match self.retryable_outcome(&response, choice, (&tried, endpoint))
                {
                    Some(fault) => {
                        let wait = headers::retry_after(&response);
                        bad = Some(response);
                        (Some(fault), wait.unwrap_or_default())
                    }
                    None => return Ok(self.apply_body_timeouts(response, moved)),
                },
                Err(FailedAttempt { refusal, body, outcome, .. }) => {
                    if let Some(body) = body {
                        cargo.restore(*body);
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
            let again = |why| {
                Some((why, self.next_backoff(why, number, (head, cargo), others, asked_pause)?))
            };
            let Some((outcome, pause)) = outcome.and_then(again) else { break };
            self.proxy.shared.resilience.metrics.retried(service, outcome);
            tries.record_retry(outcome);
            if !pause.is_zero() {
                sleep(pause).await;
            }
        }
        match bad {
            Some(response) => Ok(self.apply_body_timeouts(response, moved)),
            None => Err(last.unwrap_or_else(none)),
        }
    }

    /// Updates the `head` of a gRPC call with the remaining time and `more` previous attempts.
    fn update_grpc_headers(&self, head: &mut RequestHead, more: u64) {
        if more > 0 {
            grpc::add_attempts(&mut head.fields, more);
        }
        if let Some((sent, timeout)) = self.client.grpc_timeout
            && (more > 0 || sent.elapsed() >= NOTABLE_DELAY)
        {
            grpc::set_deadline(&mut head.fields, sent + timeout);
        }
    }

    /// Resolves the addresses of the external service `outside`. The first may be unreachable, so
    /// enough of `cargo` is buffered to try another.
    async fn resolve_external_endpoints(
        &self, outside: &ExternalService, cargo: &mut RetryableBody,
    ) -> Result<Arc<ServiceEndpoints>, RequestError> {
        cargo.enable_replay(KEPT_BYTES_MAX);
        let RouteDecision { snapshot, service, timeout, .. } = self.plan;
        let finding = self.proxy.resolve_external(snapshot, service, outside);
        timeout_at(self.deadline, finding).await.unwrap_or_else(|_| {
            let ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
            Err(RequestError::Timeout { what: format!("the DNS resolver for {service}"), ms })
        })
    }

    /// Returns the outcome of a response from the `last` endpoint if policy wants it retried. A
    /// long `Retry-After` only prevents the retry if every endpoint has been `tried`.
    fn retryable_outcome(
        &self, response: &Response<ProxyBody>, choice: &PickParams<'_>,
        (tried, last): (&[&Endpoint], &Endpoint),
    ) -> Option<Outcome> {
        let policy = self.plan.resilience().retry.as_ref()?;
        let outcome = outcome_of(response);
        let may_come_back = || retry::retry_after_fits(policy, response.fields.get("retry-after"));
        let has_other = || self.proxy.pick(choice, &[tried, &[last]].concat()).is_some();
        let is_wanted = retry::is_retryable(policy, outcome) && (may_come_back() || has_other());
        is_wanted.then_some(outcome)
    }

    /// Applies the idle timeout and maximum duration to the response body, using the activity
    /// counter `moved`.
    fn apply_body_timeouts(
        &self, response: Response<ProxyBody>, moved: Option<ActivityCounter>,
    ) -> Response<ProxyBody> {
        match moved.filter(|_| self.plan.resilience().is_bounded()) {
            Some(moved) => response.map(|body| body.with_timeouts(moved, self.stream_timeouts())),
            None => response,
        }
    }

    /// Picks an endpoint that is not in `tried`. With a retry policy, reuses a tried one if no
    /// other is left.
    fn pick<'e>(
        &self, choice: &PickParams<'e>, tried: &mut Vec<&'e Endpoint>,
    ) -> Option<&'e Endpoint> {
        if let Some(pinned) =
            self.client.bound.filter(|_| tried.is_empty()).and_then(|bound| bound.endpoint(choice))
        {
            return Some(pinned);
        }
        let pick = |tried: &[&Endpoint]| self.proxy.pick(choice, tried);
        pick(tried).or_else(|| {
            self.plan.resilience().retry.as_ref()?;
            // Avoid the most recent endpoint if there is another.
            tried.drain(..tried.len().saturating_sub(1));
            pick(tried).or_else(|| {
                tried.clear();
                pick(tried)
            })
        })
    }

    /// Returns the deadline for an attempt that starts now.
    fn attempt_deadline(&self) -> AttemptDeadline {
        let (by, allowed) = (self.deadline, self.plan.timeout);
        let each = self.plan.resilience().per_try_timeout_ms.map(Duration::from_millis);
        match each.filter(|each| *each < allowed).map(|each| (Instant::now() + each, each)) {
            Some((by, allowed)) if by <= self.deadline => AttemptDeadline::new(by, allowed),
            each => AttemptDeadline { is_cut: each.is_some(), ..AttemptDeadline::new(by, allowed) },
        }
    }

    /// Returns whether the request may be repeated even if it has already had an effect.
    fn may_repeat(&self, head: &RequestHead) -> bool {
        let policy = self.plan.resilience().retry.as_ref();
        head.upgrade.is_empty()
            && (retry::is_idempotent(head.method.as_str())
                || policy.is_some_and(|p| p.unsafe_methods))
    }

    /// Returns the backoff before retrying the zero-based attempt `number`, and charges the retry
    /// budget. Returns `None` if there is no retry. A gRPC server may have `asked` for a specific
    /// delay.
    fn next_backoff(
        &self, outcome: Outcome, number: u32, (head, cargo): (&RequestHead, &RetryableBody),
        others: (&PickParams<'_>, &[&Endpoint], Duration), asked: Option<Duration>,
    ) -> Option<Duration> {
        let policy = self.plan.resilience().retry.as_deref();
        let (is_whole, may_repeat) = (cargo.is_sendable(), self.may_repeat(head));
        let all_refuse = self.proxy.all_refusing(others.0);
        let failed = retry::RetryCandidate { number, outcome, is_whole, may_repeat, all_refuse };
        let price = retry::retry_cost(policy, failed)?;
        let Some(policy) = policy else {
            // Without a policy, no endpoint is tried twice.
            self.proxy.pick(others.0, others.1)?;
            let budget = &self.proxy.shared.resilience.get_or_create(&self.plan.service).budget;
            // Requests to a service without a resilience policy only earn budget when they need it.
            if number == 0 && self.guard.is_none() {
                budget.earn(Retry::BUDGET_PERCENT);
            }
            return budget.pay(price).then_some(Duration::ZERO);
        };
        let left = self.deadline.saturating_duration_since(Instant::now());
        let pause = asked.unwrap_or_else(|| self.backoff_delay(policy, outcome, number, others));
        // Do not retry if the backoff would leave no time for the attempt.
        let is_paid = || self.guard.as_ref().is_some_and(|guard| guard.budget.pay(price));
        (pause < left && is_paid()).then_some(pause)
    }

    /// Returns the delay before the next attempt. It is zero if this attempt never reached the
    /// application and another endpoint is available. If there is no other endpoint, it is at least
    /// the last response's `Retry-After`.
    fn backoff_delay(
        &self, policy: &Retry, outcome: Outcome, number: u32,
        (choice, tried, wait): (&PickParams<'_>, &[&Endpoint], Duration),
    ) -> Duration {
        let is_unseen = matches!(outcome, Outcome::Unseen | Outcome::Crowded);
        let another = (is_unseen || !wait.is_zero()) && self.proxy.pick(choice, tried).is_some();
        if is_unseen && another {
            return Duration::ZERO;
        }
        let draw = self.proxy.endpoints.draw();
        let pause = Duration::from_millis(retry::backoff_ms(policy, number, draw));
        if another { pause } else { pause.max(wait) }
    }

    /// Awaits `first`, and sends hedged attempts to other endpoints while there is no response,
    /// once the whole body has arrived. The first successful response wins and the other attempts
    /// are cancelled.
    async fn send_with_hedging<'e>(
        &self, hedge: Hedge, (head, cargo): (&RequestHead, &RetryableBody),
        first: impl Future<Output = AttemptResult<'e>>, choice: &PickParams<'e>,
        tried: &mut Vec<&'e Endpoint>,
    ) -> AttemptResult<'e> {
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
                    if let (Some(other), Ok(place)) = (other, self.try_acquire_permit())
                        && paid()
                    {
                        places.push(place);
                        self.proxy.shared.resilience.metrics.hedged(&self.plan.service);
                        tried.push(other);
                        let mut head = head.clone();
                        if grpc::is_grpc_content_type(&head.fields) {
                            self.update_grpc_headers(&mut head, places.len() as u64);
                        }
                        let sending = self.send_hedge(head, other, body, self.attempt_deadline());
                        under_way.push(Either::Right(sending));
                    }
                }
            }
        }
    }

    /// Sends one of several concurrent attempts of the same request.
    async fn send_hedge<'e>(
        &self, mut head: RequestHead, endpoint: &'e Endpoint, body: ProxyBody,
        limit: AttemptDeadline,
    ) -> AttemptResult<'e> {
        endpoint.instance.as_str().clone_into(&mut head.target.instance);
        (endpoint, self.send_to(endpoint, &head, body, limit).await)
    }
}

/// Converts a failure to acquire a permit into the error for the caller.
pub(super) fn permit_error(why: AcquireError, service: &ServiceName) -> RequestError {
    match why {
        AcquireError::Open => RequestError::CircuitOpen(service.to_string()),
        AcquireError::Full => RequestError::CircuitFull(service.to_string()),
    }
}

/// Returns what a proxy error says about the service, or `None` if it says nothing.
pub(super) fn outcome_of_error(refusal: &RequestError) -> Option<Outcome> {
    match refusal {
        RequestError::Connect(_) => Some(Outcome::Unseen),
        RequestError::Broken(_) => Some(Outcome::Broken),
        RequestError::Timeout { .. } => Some(Outcome::TooSlow),
        RequestError::BadRequest(_)
        | RequestError::Rejected(_)
        | RequestError::CallerUnknown(_)
        | RequestError::CallerNoService(_)
        | RequestError::PortOfOther(_)
        | RequestError::Denied { .. }
        | RequestError::Over(_)
        | RequestError::Limited(_)
        | RequestError::Fault { .. }
        | RequestError::Withdrawn(_)
        | RequestError::NoService(..)
        | RequestError::NoRoutes(_)
        | RequestError::CircuitOpen(_)
        | RequestError::CircuitFull(_)
        | RequestError::Shed
        | RequestError::CallerGone
        | RequestError::Protocol { .. }
        | RequestError::NoIdentity(_)
        // No endpoint was contacted.
        | RequestError::NoEndpoint(_)
        | RequestError::NotHosted(_) => None,
    }
}
