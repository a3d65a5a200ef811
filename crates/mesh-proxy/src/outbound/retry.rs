//! The retry and hedging loop of an outbound request: tries one endpoint after another, as policy
//! allows.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::Either;
use futures_util::stream::FuturesUnordered;
use mesh_core::name::{ServiceName, SubsetName};
use mesh_core::resource::{Endpoint, Hedge, Resilience, Retry, ServiceEndpoints, ServiceRoutes};
use mesh_http::message::{Body, Response};
use mesh_http::{Interim, NoInterim};
use mesh_link::RequestHead;
use mesh_traffic::retry;
use mesh_traffic::retry::Outcome;
use tokio::time::{Instant, sleep, timeout_at};

use super::CallerIdentity;
use super::attempt::{AttemptDeadline, FailedAttempt, outcome_of};
use super::attempt_log::{AttemptLog, AttemptedEndpoint};
use super::canary::{fall_back, retry_on_stable};
use super::routing::RouteDecision;
use crate::body::{ProxyBody, Replay};
use crate::error::RequestError;
use crate::http::grpc::Pushback;
use crate::http::{grpc, headers};
use crate::tcp::StreamEnd;
use crate::tcp::{ActivityCounter, StreamTimeouts};
use crate::telemetry::flags::RequestFlags;
use crate::telemetry::metrics::Side;
use crate::upstream::binding::BoundConnection;
use crate::upstream::endpoints::PickParams;
use crate::upstream::resilience::{AcquireError, OutlierAttempt, Permit, ServiceResilience};
use crate::worker::Worker;

/// Maximum bytes of a request that are buffered while searching for a reachable address.
const KEPT_BYTES_MAX: usize = 64 << 10;

/// For a request body larger than this, the caller's timeout starts when the body ends.
pub(super) const SHORT_REQUEST_BYTES: u64 = 64 << 10;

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
    pub(super) is_mirror: bool,
    /// Whether the request line and the host are as they were validated, and canonical.
    pub(super) is_validated: bool,
}

impl ClientContext<'_> {
    /// The context for a request whose response goes to no client.
    pub(super) const MIRROR: Self = Self {
        interim: &NoInterim,
        bound: None,
        grpc_timeout: None,
        is_mirror: true,
        is_validated: false,
    };
}

/// One outbound request, across all of its attempts.
pub(super) struct OutboundRequest<'a> {
    pub(super) worker: &'a Arc<Worker>,
    pub(super) source: &'a CallerIdentity,
    pub(super) decision: &'a RouteDecision,
    /// The session affinity key, if any.
    pub(super) affinity_key: Option<u64>,
    pub(super) client: ClientContext<'a>,
    /// The service's resilience state, if policy needs it.
    resilience_state: Option<Arc<ServiceResilience>>,
    /// The deadline of the whole request.
    pub(super) deadline: Instant,
}

/// A request body, buffered up to the replay limit so that it can be retried.
pub(super) struct RetryableBody {
    /// The original body, if it has not been sent yet.
    unsent: Option<ProxyBody>,
    is_empty: bool,
    /// Whether sending may take long, because the body is large or of unknown length.
    is_long: bool,
    /// Whether part of the body has yet to arrive from the client.
    is_pending: bool,
    replay: Option<Replay>,
}

impl RetryableBody {
    /// Wraps `body`. `policy` determines how much of it is buffered.
    pub(super) fn new(body: ProxyBody, policy: &Resilience) -> Self {
        let is_empty = body.is_end();
        let is_long = !is_empty && body.length().is_none_or(|length| length > SHORT_REQUEST_BYTES);
        let is_pending = !body.is_fully_received();
        let retry = policy.retry.as_deref().filter(|retry| retry.attempts > 0);
        let default_kib = if policy.hedge.is_some() { Retry::REPLAY_KIB } else { 0 };
        let kib = retry.map_or(default_kib, |retry| retry.replay_kib);
        match if is_empty { 0 } else { kib as usize } {
            0 => Self { unsent: Some(body), is_empty, is_long, is_pending, replay: None },
            kib => {
                let replay = Some(Replay::new(body, kib << 10));
                Self { unsent: None, is_empty, is_long, is_pending, replay }
            }
        }
    }

    /// Returns whether the complete body can still be sent.
    pub(super) fn is_sendable(&self) -> bool {
        self.unsent.is_some()
            || self.is_empty
            || self.replay.as_ref().is_some_and(Replay::is_replayable)
    }

    /// Buffers a short body, so that another endpoint can take it.
    pub(super) fn keep_if_short(&mut self) {
        if !self.is_long {
            self.enable_replay((Retry::REPLAY_KIB as usize) << 10);
        }
    }

    /// Buffers up to `max` bytes of a body that has not been sent yet, unless policy has already
    /// set up buffering.
    fn enable_replay(&mut self, max: usize) {
        if let Some(body) = self.unsent.take_if(|_| !self.is_empty && self.replay.is_none()) {
            self.replay = Some(Replay::new(body, max));
        }
    }

    /// Returns a copy of the whole body for a hedged attempt, or `None` while it is still arriving.
    fn copy(&self) -> Option<ProxyBody> {
        let replay = || self.replay.as_ref().and_then(Replay::copy);
        self.is_empty.then(ProxyBody::empty).or_else(replay)
    }

    fn take(&mut self) -> Option<ProxyBody> {
        let replayed = || self.replay.as_ref().and_then(Replay::read);
        let empty = || self.is_empty.then(ProxyBody::empty);
        self.unsent.take().or_else(empty).or_else(replayed)
    }

    /// Recovers the request body for a retry, if the failed attempt returned it in `unread`.
    fn restore(&mut self, unread: Option<Box<ProxyBody>>) {
        if let Some(body) = unread.filter(|_| self.replay.is_none()) {
            self.unsent = Some(*body);
        }
    }
}

/// How the attempts of a request are timed while its body is sent.
struct UploadPlan {
    is_grpc: bool,
    /// Whether the timeout of an attempt starts at the end of the body.
    starts_after_upload: bool,
    /// Counts the progress of the exchange, if a timeout depends on it.
    activity: Option<ActivityCounter>,
}

/// An endpoint and the result of the attempt on it.
type AttemptResult<'e> = (&'e Endpoint, Result<Response<ProxyBody>, FailedAttempt>);

impl<'a> OutboundRequest<'a> {
    pub(super) fn new(
        worker: &'a Arc<Worker>, source: &'a CallerIdentity, decision: &'a RouteDecision,
        affinity_key: Option<u64>, client: ClientContext<'a>,
    ) -> Self {
        let policy = decision.resilience();
        let needs_budget = policy.retry.is_some() || policy.hedge.is_some();
        let tracks_health = decision.backend_resilience().is_some_and(|service| {
            service.circuit.is_some() || service.outlier.is_some() || service.adaptive
        });
        let resilience_state = (needs_budget || tracks_health)
            .then(|| worker.shared.resilience.get_or_create(&decision.service));
        let deadline = Instant::now() + decision.timeout;
        Self { worker, source, decision, affinity_key, client, resilience_state, deadline }
    }

    /// Acquires a concurrency permit if needed, and sends the request with the retries that policy
    /// allows.
    pub(super) async fn send(
        &self, head: &mut RequestHead, retryable_body: &mut RetryableBody,
        attempts: &mut AttemptLog,
    ) -> Result<Response<ProxyBody>, RequestError> {
        match (&self.resilience_state, self.decision.backend_resilience()) {
            (Some(resilience_state), Some(policy)) => {
                self.send_with_permit((resilience_state, policy), head, retryable_body, attempts)
                    .await
            }
            _ => self.send_with_retries(head, retryable_body, attempts).await,
        }
    }

    async fn send_with_permit(
        &self, (resilience_state, policy): (&Arc<ServiceResilience>, &Resilience),
        head: &mut RequestHead, retryable_body: &mut RetryableBody, attempts: &mut AttemptLog,
    ) -> Result<Response<ProxyBody>, RequestError> {
        let protocol = self.decision.routes.protocol.unwrap_or_default();
        let started_at = Instant::now();
        let acquired = resilience_state.acquire(policy, protocol, self.deadline).await;
        attempts.queue_time += started_at.elapsed();
        let permit = acquired.map_err(|cause| permit_error(cause, &self.decision.service))?;
        let mut sent = self.send_with_retries(head, retryable_body, attempts).await;
        if let Some(mut permit) = permit {
            let outcome = match &sent {
                Ok(response) if grpc::is_status_pending(response) => {
                    permit.response_started();
                    None
                }
                Ok(response) => Some(outcome_of(response)),
                Err(error) => outcome_of_error(error),
            };
            if let Some(outcome) = outcome.filter(|outcome| !self.is_caller_deadline(*outcome)) {
                permit.record_outcome(outcome);
            }
            if let Ok(response) = &mut sent {
                response.body.hold_permit(permit);
            }
        }
        sent
    }

    /// Tries to acquire a permit for a hedged or mirrored request without waiting. Returns `None`
    /// if policy sets no limit.
    pub(super) fn try_acquire_permit(&self) -> Result<Option<Permit>, AcquireError> {
        let (Some(resilience_state), Some(policy)) =
            (&self.resilience_state, self.decision.backend_resilience())
        else {
            return Ok(None);
        };
        resilience_state.try_acquire(
            policy,
            self.decision.backend_routes().and_then(|of| of.protocol).unwrap_or_default(),
        )
    }

    /// Returns the idle timeout and maximum duration that apply once the response has started.
    fn stream_timeouts(&self, is_grpc: bool) -> StreamTimeouts {
        let (policy, idle) = (self.decision.resilience(), self.worker.shared.limits.idle);
        match is_grpc {
            true => StreamTimeouts::of_stream(policy, idle, self.decision.site_scheme.is_some()),
            false => StreamTimeouts::from_policy(policy, idle),
        }
    }

    /// Returns whether `outcome` is a timeout caused by the caller's own short deadline.
    pub(super) fn is_caller_deadline(&self, outcome: Outcome) -> bool {
        self.decision.is_timeout_shortened && outcome == Outcome::TooSlow
    }

    /// Starts an attempt on `endpoint` that counts toward outlier detection, if that is enabled.
    pub(super) fn begin_outlier_attempt(&self, endpoint: &Endpoint) -> Option<OutlierAttempt> {
        let resilience_state = self.resilience_state.as_ref()?;
        Some(
            resilience_state
                .begin(endpoint, **self.decision.backend_resilience()?.outlier.as_ref()?),
        )
    }

    /// Sends to one endpoint after another, until one responds or no retry is allowed.
    async fn send_with_retries(
        &self, head: &mut RequestHead, retryable_body: &mut RetryableBody,
        attempts: &mut AttemptLog,
    ) -> Result<Response<ProxyBody>, RequestError> {
        let mut external = None;
        if let Some(routes) = self.decision.backend_routes().filter(|it| it.outside.is_some()) {
            // Boxed, so that requests within the mesh do not carry this future's state.
            external =
                Some(Box::pin(self.resolve_external_endpoints(routes, retryable_body)).await?);
        }
        let mut candidates = self.pick_params(external.as_ref())?;
        let routed = self.routed_subset();
        self.prepare_retries(&candidates, retryable_body, attempts);
        let upload = self.plan_upload(head, retryable_body);
        let (mut tried, mut retries): (Vec<&Endpoint>, _) = (Vec::new(), 0);
        let (mut last_error, mut retryable_response) = (None, None);
        let mut metered = self.tag_if_metered(head);
        for number in 0.. {
            let (port, pick_params) = (head.target.port, &candidates);
            let Some(endpoint) = self.pick(pick_params, port, &mut tried) else { break };
            let Some(body) = retryable_body.take() else { break };
            // There is another attempt, so the previous response is no longer needed.
            drop(retryable_response.take());
            metered.iter_mut().for_each(|metered| metered.note_attempt(head, endpoint));
            let (body, deadline) = self.start_attempt(number, (head, body), &upload);
            // The caller may give up, and its log must still name the endpoint.
            attempts.upstream = Some(AttemptedEndpoint::of(endpoint));
            let (endpoint, sent) = if let Some(hedge) = self.hedge_policy(head, endpoint) {
                let (request, first) = ((&*head, &*retryable_body), (endpoint, body, deadline));
                let candidates = (pick_params, &mut tried);
                Box::pin(self.send_hedged(hedge, request, first, candidates, attempts)).await
            } else {
                head.target.instance = endpoint.instance.as_str().to_owned();
                (endpoint, self.send_to(endpoint, head, body, deadline).await)
            };
            let outcome = match sent {
                Ok(response) => {
                    let outcome =
                        self.retryable_outcome(&response, pick_params, (&tried, endpoint));
                    if outcome.is_none() {
                        self.report_outcome(metered, (head, attempts), Ok(&response));
                        return Ok(self.apply_body_timeouts(response, upload));
                    }
                    retryable_response = Some(response);
                    outcome
                }
                Err(FailedAttempt { error, body, outcome, .. }) => {
                    retryable_body.restore(body);
                    last_error = Some(error);
                    outcome
                }
            };
            tried.push(endpoint);
            let mut turns = |it| fall_back(self.worker, &mut candidates, routed, &tried, it);
            if let Some(outcome) = outcome.filter(|it| retryable_body.is_sendable() && turns(*it)) {
                attempts.record_retry(outcome);
                mark_retry(head, outcome, None);
                continue;
            }
            let (failure, params) = ((retries, outcome, retryable_response.as_ref()), &candidates);
            match self.plan_retry(failure, (head, retryable_body), (params, &tried), attempts) {
                Some(Duration::ZERO) => {}
                Some(pause) => sleep(pause).await,
                None => break,
            }
            retries += 1;
            retry_on_stable(self.worker, &mut candidates, routed, &tried);
        }
        let result = retryable_response.ok_or_else(|| self.final_error(last_error));
        self.report_outcome(metered, (head, attempts), result.as_ref());
        // A fallback service has not seen the request.
        [headers::RETRY, headers::REQUEST_ID].into_iter().for_each(|it| head.fields.remove(it));
        result.map(|response| self.apply_body_timeouts(response, upload))
    }

    /// Returns the subset before any split. No rollout splits a mirrored request.
    fn routed_subset(&self) -> Option<&SubsetName> {
        let RouteDecision { subset, routed_subset, .. } = self.decision;
        if self.client.is_mirror { subset } else { routed_subset }.as_ref()
    }

    fn final_error(&self, last: Option<RequestError>) -> RequestError {
        last.unwrap_or_else(|| self.no_endpoint())
    }

    fn no_endpoint(&self) -> RequestError {
        RequestError::no_endpoint(&self.decision.service, self.decision.subset.as_ref())
    }

    /// Returns the candidates of the load balancer: the backend's endpoints, or the `external`
    /// addresses that its names resolved to.
    fn pick_params<'e>(
        &'e self, external: Option<&'e Arc<ServiceEndpoints>>,
    ) -> Result<PickParams<'e>, RequestError> {
        let RouteDecision { snapshot, service, subset, .. } = self.decision;
        let backend = (service, self.decision.backend_routes());
        let params = PickParams::for_service(snapshot, backend, subset.as_ref(), self.affinity_key);
        Ok(params.ok_or_else(|| self.no_endpoint())?.with_external(external))
    }

    /// Buffers the body if a retry may need it, and earns this request's share of the retry budget.
    fn prepare_retries(
        &self, pick_params: &PickParams<'_>, retryable_body: &mut RetryableBody,
        attempts: &mut AttemptLog,
    ) {
        let policy = self.decision.resilience().retry.as_ref();
        // Even without a retry policy, a request that never reached the application is retried.
        // Buffer its body if another endpoint could take it.
        let has_other =
            pick_params.endpoints.endpoints.len() > 1 || self.resilience_state.is_some();
        if policy.is_none() && has_other {
            retryable_body.keep_if_short();
        }
        if let Some(resilience_state) = &self.resilience_state {
            let percent = policy.map(|retry| retry.budget_percent);
            resilience_state.budget.earn(percent.unwrap_or(Retry::BUDGET_PERCENT));
            if resilience_state.has_ejections() {
                attempts.flags.add(RequestFlags::EJECTED);
            }
        }
    }

    /// Decides how the attempts of a request are timed while its body is sent.
    fn plan_upload(&self, head: &RequestHead, retryable_body: &RetryableBody) -> UploadPlan {
        // A streaming gRPC client expects responses while it is still sending.
        let is_grpc = grpc::is_grpc_content_type(&head.fields);
        let starts_after_upload = (retryable_body.is_long || retryable_body.is_pending) && !is_grpc;
        let is_watched = self.decision.resilience().is_bounded() || starts_after_upload;
        let activity = is_watched.then(ActivityCounter::default);
        UploadPlan { is_grpc, starts_after_upload, activity }
    }

    /// Prepares the request for the zero-based attempt `number`. Returns its body and its deadline.
    fn start_attempt(
        &self, number: u32, (head, mut body): (&mut RequestHead, ProxyBody), upload: &UploadPlan,
    ) -> (ProxyBody, AttemptDeadline) {
        if let Some(activity) = &upload.activity {
            body = body.with_activity(activity);
        }
        if upload.is_grpc {
            self.update_grpc_headers(head, u64::from(number > 0));
        }
        let starts_after_upload = upload.starts_after_upload;
        (body, AttemptDeadline { starts_after_upload, ..self.attempt_deadline() })
    }

    /// Returns the hedging policy, if an attempt on `endpoint` may be hedged.
    fn hedge_policy(&self, head: &RequestHead, endpoint: &Endpoint) -> Option<Hedge> {
        self.decision.resilience().hedge.filter(|_| {
            self.may_repeat(head)
                // A hedge would start a second instance of a service that is scaled to zero.
                && !endpoint.is_idle_pool()
                && self.client.bound.is_none()
                && self.decision.instance.is_none()
        })
    }

    /// Decides whether to retry after the attempt `number`, which failed with `outcome` and may have
    /// got a `response`. If so, records the retry and returns the pause before it.
    fn plan_retry(
        &self, (number, outcome, response): (u32, Option<Outcome>, Option<&Response<ProxyBody>>),
        (head, retryable_body): (&mut RequestHead, &RetryableBody),
        (pick_params, tried): (&PickParams<'_>, &[&Endpoint]), attempts: &mut AttemptLog,
    ) -> Option<Duration> {
        let outcome = outcome.filter(|_| self.decision.instance.is_none())?;
        let pushback_delay = match response.and_then(|response| grpc::pushback(&response.fields)) {
            Some(Pushback::Stop) => return None,
            Some(Pushback::Wait(pause)) => Some(pause),
            None => None,
        };
        let retry_after = response.and_then(headers::retry_after).unwrap_or_default();
        let (request, candidates) = ((&*head, retryable_body), (pick_params, tried, retry_after));
        let pause = self.next_backoff(outcome, number, request, candidates, pushback_delay)?;
        self.worker.shared.resilience.metrics.retried(&self.decision.service, outcome);
        attempts.record_retry(outcome);
        mark_retry(head, outcome, response);
        Some(pause)
    }

    /// Updates the `head` of a gRPC call with the remaining time and `previous_attempts` previous attempts.
    fn update_grpc_headers(&self, head: &mut RequestHead, previous_attempts: u64) {
        if previous_attempts > 0 {
            grpc::add_attempts(&mut head.fields, previous_attempts);
        }
        if let Some((sent_at, timeout)) = self.client.grpc_timeout
            && (previous_attempts > 0 || sent_at.elapsed() >= NOTABLE_DELAY)
        {
            grpc::set_deadline(&mut head.fields, sent_at + timeout);
        }
    }

    /// Finds the addresses or the gateways of an external service. The first may be unreachable, so
    /// enough of `retryable_body` is buffered to try another.
    async fn resolve_external_endpoints(
        &self, routes: &ServiceRoutes, retryable_body: &mut RetryableBody,
    ) -> Result<Arc<ServiceEndpoints>, RequestError> {
        retryable_body.enable_replay(KEPT_BYTES_MAX);
        let RouteDecision { snapshot, service, timeout, .. } = self.decision;
        let resolving = self.worker.external_endpoints(snapshot, routes, false);
        timeout_at(self.deadline, resolving).await.unwrap_or_else(|_| {
            let ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
            Err(RequestError::Timeout { what: format!("the DNS resolver for {service}"), ms })
        })
    }

    /// Returns the outcome of a response from the `last` endpoint if policy wants it retried. A
    /// long `Retry-After` only prevents the retry if every endpoint has been `tried`.
    fn retryable_outcome(
        &self, response: &Response<ProxyBody>, pick_params: &PickParams<'_>,
        (tried, last): (&[&Endpoint], &Endpoint),
    ) -> Option<Outcome> {
        let policy = self.decision.resilience().retry.as_ref()?;
        let outcome = outcome_of(response);
        let may_come_back = || retry::retry_after_fits(policy, response.fields.get("retry-after"));
        let has_other = || self.worker.pick(pick_params, &[tried, &[last]].concat()).is_some();
        let is_wanted = retry::is_retryable(policy, outcome) && (may_come_back() || has_other());
        is_wanted.then_some(outcome)
    }

    /// Applies the idle timeout and maximum duration to the response body.
    fn apply_body_timeouts(
        &self, response: Response<ProxyBody>, upload: UploadPlan,
    ) -> Response<ProxyBody> {
        match upload.activity.filter(|_| self.decision.resilience().is_bounded()) {
            Some(activity) => {
                let (cuts, src) =
                    (self.worker.connections.cuts.clone(), Arc::clone(&self.source.name));
                let dst = self.decision.service.clone();
                let record = move |ended: StreamEnd| {
                    let ends = (&*src, dst.as_str());
                    ended
                        .cut()
                        .into_iter()
                        .for_each(|cut| cuts.record(Side::Outbound.as_str(), ends, cut, 1));
                };
                response.map(|body| {
                    body.with_timeouts(activity, self.stream_timeouts(upload.is_grpc), record)
                })
            }
            None => response,
        }
    }

    /// Picks an endpoint that is not in `tried` and has the further `port`, unless that is 0. With
    /// a retry policy, reuses a tried one if no other is left.
    fn pick<'e>(
        &self, pick_params: &PickParams<'e>, port: u16, tried: &mut Vec<&'e Endpoint>,
    ) -> Option<&'e Endpoint> {
        if let Some(target) = &self.decision.instance {
            return target.pick(self.worker, pick_params, self.decision.is_pinned);
        }
        if let Some(pinned) = self
            .client
            .bound
            .filter(|_| tried.is_empty())
            .and_then(|bound| bound.endpoint(pick_params))
        {
            return Some(pinned);
        }
        let lacking = self.worker.excluded_endpoints(pick_params, port);
        let pick = |tried: &[&Endpoint]| match lacking.is_empty() {
            true => self.worker.pick(pick_params, tried),
            false => self.worker.pick(pick_params, &[tried, &lacking].concat()),
        };
        pick(tried).or_else(|| {
            self.decision.resilience().retry.as_ref()?;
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
        let (expires_at, timeout) = (self.deadline, self.decision.timeout);
        let per_try = self.decision.resilience().per_try_timeout_ms.map(Duration::from_millis);
        match per_try
            .filter(|per_try| *per_try < timeout)
            .map(|per_try| (Instant::now() + per_try, per_try))
        {
            Some((expires_at, timeout)) if expires_at <= self.deadline => {
                AttemptDeadline::new(expires_at, timeout)
            }
            per_try => AttemptDeadline {
                is_shortened: per_try.is_some(),
                ..AttemptDeadline::new(expires_at, timeout)
            },
        }
    }

    /// Returns whether the request may be repeated even if it has already had an effect.
    pub(super) fn may_repeat(&self, head: &RequestHead) -> bool {
        let policy = self.decision.resilience().retry.as_ref();
        head.upgrade.is_empty()
            && (retry::is_idempotent(head.method.as_str())
                || policy.is_some_and(|p| p.unsafe_methods))
    }

    /// Returns the backoff before retrying the zero-based attempt `number`, and charges the retry
    /// budget. Returns `None` if there is no retry. A gRPC server may have `pushback_delay` for a specific
    /// delay.
    fn next_backoff(
        &self, outcome: Outcome, number: u32,
        (head, retryable_body): (&RequestHead, &RetryableBody),
        candidates: (&PickParams<'_>, &[&Endpoint], Duration), pushback_delay: Option<Duration>,
    ) -> Option<Duration> {
        let policy = self.decision.resilience().retry.as_deref();
        let (is_whole, may_repeat) = (retryable_body.is_sendable(), self.may_repeat(head));
        let all_refuse = self.worker.all_refusing(candidates.0);
        let failed = retry::RetryCandidate { number, outcome, is_whole, may_repeat, all_refuse };
        let cost = retry::retry_cost(policy, failed)?;
        let Some(policy) = policy else {
            // Without a policy, no endpoint is tried twice.
            self.worker.pick(candidates.0, candidates.1)?;
            let budget =
                &self.worker.shared.resilience.get_or_create(&self.decision.service).budget;
            // Requests to a service without a resilience policy only earn budget when they need it.
            if number == 0 && self.resilience_state.is_none() {
                budget.earn(Retry::BUDGET_PERCENT);
            }
            return budget.pay(cost).then_some(Duration::ZERO);
        };
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        let pause = pushback_delay
            .unwrap_or_else(|| self.backoff_delay(policy, outcome, number, candidates));
        // Do not retry if the backoff would leave no time for the attempt.
        let is_paid = || {
            self.resilience_state
                .as_ref()
                .is_some_and(|resilience_state| resilience_state.budget.pay(cost))
        };
        (pause < remaining && is_paid()).then_some(pause)
    }

    /// Returns the delay before the next attempt. It is zero if this attempt never reached the
    /// application and another endpoint is available. If there is no other endpoint, it is at least
    /// the last response's `Retry-After`.
    fn backoff_delay(
        &self, policy: &Retry, outcome: Outcome, number: u32,
        (pick_params, tried, retry_after): (&PickParams<'_>, &[&Endpoint], Duration),
    ) -> Duration {
        let is_not_sent = matches!(outcome, Outcome::Unseen | Outcome::Crowded);
        let has_other = (is_not_sent || !retry_after.is_zero())
            && self.worker.pick(pick_params, tried).is_some();
        if is_not_sent && has_other {
            return Duration::ZERO;
        }
        let draw = self.worker.balancer.draw();
        let pause = Duration::from_millis(retry::backoff_ms(policy, number, draw));
        if has_other { pause } else { pause.max(retry_after) }
    }

    /// Sends an attempt to `endpoint` with hedging, and flags the request if a hedge was sent.
    async fn send_hedged<'e>(
        &self, hedge: Hedge, (head, retryable_body): (&RequestHead, &RetryableBody),
        (endpoint, body, deadline): (&'e Endpoint, ProxyBody, AttemptDeadline),
        (pick_params, tried): (&PickParams<'e>, &mut Vec<&'e Endpoint>), attempts: &mut AttemptLog,
    ) -> AttemptResult<'e> {
        tried.push(endpoint);
        let tried_before = tried.len();
        let first = self.send_hedge(head.clone(), endpoint, body, deadline);
        let request = (head, retryable_body);
        let sent = self.send_with_hedging(hedge, request, first, pick_params, tried).await;
        if tried.len() > tried_before {
            attempts.flags.add(RequestFlags::HEDGED);
        }
        attempts.upstream = Some(AttemptedEndpoint::of(sent.0));
        sent
    }

    /// Awaits `first`, and sends hedged attempts to other endpoints while there is no response,
    /// once the whole body has arrived. The first successful response wins and the other attempts
    /// are cancelled.
    async fn send_with_hedging<'e>(
        &self, hedge: Hedge, (head, retryable_body): (&RequestHead, &RetryableBody),
        first: impl Future<Output = AttemptResult<'e>>, pick_params: &PickParams<'e>,
        tried: &mut Vec<&'e Endpoint>,
    ) -> AttemptResult<'e> {
        let (mut in_flight, mut permits) = (FuturesUnordered::new(), Vec::new());
        in_flight.push(Either::Left(first));
        let mut hedges_left = hedge.max;
        loop {
            let hedge_timer = sleep(Duration::from_millis(hedge.after_ms));
            tokio::select! {
                Some((endpoint, sent)) = in_flight.next() => {
                    let is_good = sent.as_ref().is_ok_and(|response| outcome_of(response).is_good());
                    if is_good || in_flight.is_empty() {
                        return (endpoint, sent);
                    }
                    if sent.is_ok_and(|response| grpc::pushback(&response.fields).is_some()) {
                        hedges_left = 0;
                    }
                }
                () = hedge_timer, if hedges_left > 0 => {
                    let Some(body) = retryable_body.copy() else { continue };
                    hedges_left -= 1;
                    let other = self.worker.pick(pick_params, tried);
                    let paid = || self.resilience_state.as_ref().is_some_and(|resilience_state| resilience_state.budget.spend());
                    if let (Some(other), Ok(permit)) = (other, self.try_acquire_permit())
                        && paid()
                    {
                        permits.push(permit);
                        self.worker.shared.resilience.metrics.hedged(&self.decision.service);
                        tried.push(other);
                        let mut head = head.clone();
                        head.fields.set(headers::RETRY, b"1");
                        if grpc::is_grpc_content_type(&head.fields) {
                            self.update_grpc_headers(&mut head, permits.len() as u64);
                        }
                        let sending = self.send_hedge(head, other, body, self.attempt_deadline());
                        in_flight.push(Either::Right(sending));
                    }
                }
            }
        }
    }

    /// Sends one of several concurrent attempts of the same request.
    async fn send_hedge<'e>(
        &self, mut head: RequestHead, endpoint: &'e Endpoint, body: ProxyBody,
        deadline: AttemptDeadline,
    ) -> AttemptResult<'e> {
        endpoint.instance.as_str().clone_into(&mut head.target.instance);
        (endpoint, self.send_to(endpoint, &head, body, deadline).await)
    }
}

/// Marks later attempts as retries if the one with this result reached an application.
fn mark_retry(head: &mut RequestHead, outcome: Outcome, response: Option<&Response<ProxyBody>>) {
    let was_seen = match outcome {
        Outcome::Unseen | Outcome::Crowded => false,
        Outcome::Broken | Outcome::TooSlow => true,
        Outcome::Answered(..) => {
            response.is_some_and(|it| !it.fields.contains(crate::error::ERROR_HEADER))
        }
    };
    if was_seen {
        head.fields.set(headers::RETRY, b"1");
    }
}

/// Converts a failure to acquire a permit into the error for the caller.
pub(super) fn permit_error(error: AcquireError, service: &ServiceName) -> RequestError {
    match error {
        AcquireError::Open => RequestError::CircuitOpen(service.to_string()),
        AcquireError::Full => RequestError::CircuitFull(service.to_string()),
    }
}

/// Returns what a proxy error says about the service, or `None` if it says nothing.
pub(super) fn outcome_of_error(error: &RequestError) -> Option<Outcome> {
    match error {
        RequestError::Connect(_) => Some(Outcome::Unseen),
        RequestError::ExchangeFailed(_) => Some(Outcome::Broken),
        RequestError::Timeout { .. } => Some(Outcome::TooSlow),
        RequestError::BadRequest(_)
        | RequestError::Rejected(_)
        | RequestError::CallerUnknown(_)
        | RequestError::CallerNoService(_)
        | RequestError::PortOfOtherService(..)
        | RequestError::PortOfContainers(_)
        | RequestError::Denied { .. }
        | RequestError::RateLimited(_)
        | RequestError::ConnectionRateLimited(_)
        | RequestError::Fault { .. }
        | RequestError::Withdrawn(_)
        | RequestError::NoService(..) | RequestError::NoHost(_)
        | RequestError::NoRoutes(_)
        | RequestError::CircuitOpen(_)
        | RequestError::CircuitFull(_)
        | RequestError::Shed
        | RequestError::CallerGone
        | RequestError::Protocol { .. }
        | RequestError::NoIdentity(_)
        // No endpoint was contacted.
        | RequestError::NoEndpoint(_)
        | RequestError::Auth(_) | RequestError::SecretUnavailable(_) | RequestError::Gateway { .. } | RequestError::NotHosted(_) => None,
    }
}
