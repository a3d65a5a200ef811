//! Load and latency tracking for a single endpoint.

use std::sync::atomic::{AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mesh_core::rollout::AttemptOutcome;
use mesh_http::message::Part;
use mesh_sys::sync::Unpoisoned;
use mesh_traffic::balance::choice::Cost;
use mesh_traffic::balance::ewma::{Ewma, FAILURE_NS};
use mesh_traffic::retry::Outcome;
use prometheus_client::metrics::counter::Counter;

use super::counters::AttemptCounters;
use crate::exchanges::RequestTimer;
use crate::http::grpc;
use crate::state::canaries::{GateAttempt, GateProbe};
use crate::upstream::resilience::{Permit, ResponseObserver};

/// How long an endpoint that refused a request is avoided. It is short because a restarted endpoint
/// may get no traffic for a while, and must be available when the next one restarts.
const REFUSED_COOLDOWN: Duration = Duration::from_secs(1);

/// The states of an endpoint: not seen yet, unusable and usable.
const STATE_NEW: u8 = 0;
const STATE_UNUSABLE: u8 = 1;
const STATE_USABLE: u8 = 2;

/// How an attempt is counted: not yet, as a success that may still fail, or for good.
const COUNT_PENDING: u8 = 0;
const COUNT_SUCCESS: u8 = 1;
const COUNT_FINAL: u8 = 2;

/// A sentinel timestamp meaning that no response has started.
const UNANSWERED: u64 = u64::MAX;

/// The load of one endpoint and what its responses have revealed.
#[derive(Debug)]
pub(super) struct EndpointLoad {
    outstanding: AtomicU32,
    ewma: Mutex<Ewma>,
    /// The end of the backoff that the endpoint requested.
    backoff_until_ns: AtomicU64,
    /// The time until which the endpoint counts as refusing requests.
    refusing_until_ns: AtomicU64,
    /// The end of the cooldown after an attempt could not reach a last resort.
    unreachable_until_ns: AtomicU64,
    /// When the endpoint became usable.
    usable_since_ns: AtomicU64,
    /// `STATE_NEW`, `STATE_UNUSABLE` or `STATE_USABLE`.
    state: AtomicU8,
    /// Counts responses that were aborted after they started, across all endpoints of the service.
    aborted_responses: Counter,
    /// The attempts that have not been reported to the servers yet.
    pub(super) attempts: AttemptCounters,
}

impl EndpointLoad {
    /// Creates the state for an endpoint that has not been seen yet.
    pub(super) fn new(now_ns: u64, aborted_responses: Counter) -> Self {
        Self {
            outstanding: AtomicU32::new(0),
            ewma: Mutex::new(Ewma::new(now_ns)),
            backoff_until_ns: AtomicU64::new(0),
            refusing_until_ns: AtomicU64::new(0),
            unreachable_until_ns: AtomicU64::new(0),
            usable_since_ns: AtomicU64::new(now_ns),
            state: AtomicU8::new(STATE_NEW),
            aborted_responses,
            attempts: AttemptCounters::new(),
        }
    }

    /// Records whether the endpoint is usable, and returns when it became usable.
    pub(super) fn set_usable(&self, usable: bool, now_ns: u64) -> u64 {
        let before =
            self.state.swap(if usable { STATE_USABLE } else { STATE_UNUSABLE }, Ordering::Relaxed);
        if usable && before != STATE_USABLE {
            self.usable_since_ns.store(now_ns, Ordering::Relaxed);
        }
        if usable && before == STATE_UNUSABLE {
            // The endpoint passes its health checks again, so its earlier latency is no longer
            // relevant.
            *self.ewma.lock().unpoisoned() = Ewma::new(now_ns);
        }
        self.since_ns()
    }

    /// Returns when the endpoint became usable.
    pub(super) fn since_ns(&self) -> u64 {
        self.usable_since_ns.load(Ordering::Relaxed)
    }

    /// Returns the number of requests in flight.
    pub(super) fn outstanding(&self) -> f64 {
        f64::from(self.outstanding.load(Ordering::Relaxed))
    }

    /// Returns the number of requests in flight and the current latency estimate in nanoseconds.
    pub(super) fn stats(&self, now_ns: u64) -> (u32, f64) {
        let ewma = *self.ewma.lock().unpoisoned();
        (self.outstanding.load(Ordering::Relaxed), ewma.decayed(now_ns))
    }

    /// Returns the cost of one more request for an endpoint with relative weight `share`.
    pub(super) fn cost(&self, share: f64, now_ns: u64) -> Cost {
        let ewma = *self.ewma.lock().unpoisoned();
        ewma.cost(self.outstanding() / share, now_ns)
    }

    /// Returns whether the most recent request failed to reach the endpoint a moment ago.
    pub(super) fn is_refusing(&self, now_ns: u64) -> bool {
        now_ns < self.refusing_until_ns.load(Ordering::Relaxed)
    }

    /// Returns whether an attempt has just failed to reach the endpoint as a last resort.
    pub(super) fn is_unreachable(&self, now_ns: u64) -> bool {
        now_ns < self.unreachable_until_ns.load(Ordering::Relaxed)
    }

    /// Returns whether the endpoint has asked callers to back off.
    pub(super) fn is_backing_off(&self, now_ns: u64) -> bool {
        self.backoff_remaining_ns(now_ns).is_some()
    }

    /// Returns the remaining nanoseconds of the backoff that the endpoint requested.
    pub(super) fn backoff_remaining_ns(&self, now_ns: u64) -> Option<u64> {
        let left = self.backoff_until_ns.load(Ordering::Relaxed).saturating_sub(now_ns);
        (left > 0).then_some(left)
    }
}

/// The timing breakdown of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AttemptTimings {
    /// Time spent opening or waiting for a link.
    pub(crate) connect: Duration,
    /// Time from the link being ready to the start of the response.
    pub(crate) response_time: Duration,
    /// The part of `took` that was spent in the application.
    pub(crate) app: Duration,
}

/// Counts a request as in flight on an endpoint until dropped. Report the outcome with `done`.
#[derive(Debug)]
pub(crate) struct InFlight {
    load: Arc<EndpointLoad>,
    origin: Instant,
    /// When the attempt was created, relative to `origin`.
    created_ns: u64,
    /// When the request could be sent and when the response started (or `UNANSWERED`), relative to
    /// `origin`.
    started_ns: AtomicU64,
    responded_ns: AtomicU64,
    /// `COUNT_PENDING`, `COUNT_SUCCESS` or `COUNT_FINAL`.
    counted: AtomicU8,
    /// The application's processing time in microseconds, as reported by the endpoint's agent.
    app_us: u64,
    /// The request's concurrency permit.
    permit: Option<Permit>,
    /// Observes the rest of the response, if policy tracks endpoint health.
    observer: Option<ResponseObserver>,
    /// Counts the attempt for the gates of a rollout.
    gate: Option<Arc<GateAttempt>>,
    /// Times a request until its response ends.
    timer: Option<RequestTimer>,
}

impl InFlight {
    pub(super) fn new(load: Arc<EndpointLoad>, origin: Instant, created_ns: u64) -> Self {
        load.outstanding.fetch_add(1, Ordering::Relaxed);
        Self {
            load,
            origin,
            created_ns,
            started_ns: AtomicU64::new(created_ns),
            responded_ns: AtomicU64::new(UNANSWERED),
            counted: AtomicU8::new(COUNT_PENDING),
            app_us: 0,
            permit: None,
            observer: None,
            gate: None,
            timer: None,
        }
    }

    /// Holds the permit `permit` until the request ends.
    pub(crate) fn hold_permit(&mut self, permit: Permit) {
        self.permit = Some(permit);
    }

    /// Makes the attempt on `endpoint` count for a rollout, if there is one, and returns what counts it.
    pub(crate) fn set_gate_probe(
        &mut self, probe: Option<&Arc<GateProbe>>, endpoint: &mesh_core::resource::Endpoint,
    ) -> Option<Arc<GateAttempt>> {
        self.gate = Some(GateAttempt::begin(probe.filter(|it| it.covers(endpoint))?, endpoint));
        self.gate.clone()
    }

    /// Returns what counts the attempt for a rollout, if there is one.
    pub(crate) fn gate(&self) -> Option<&GateAttempt> {
        self.gate.as_deref()
    }

    /// Makes `timer` follow the rest of the response.
    pub(crate) fn time_body(&mut self, timer: Option<RequestTimer>) {
        self.timer = timer;
    }

    /// Records that the response has ended, or was cut through no fault of the endpoint.
    pub(crate) fn record_end(&mut self) {
        self.timer.take().into_iter().for_each(RequestTimer::finish);
    }

    fn record_outcome(&mut self, outcome: Option<(AttemptOutcome, u8)>) {
        self.gate.iter().zip(outcome).for_each(|(gate, outcome)| gate.count_outcome(outcome));
        self.timer.iter_mut().for_each(|timer| timer.set_outcome(outcome));
    }

    /// Sets the observer for the rest of the response.
    pub(crate) fn observe_body(&mut self, observer: Option<ResponseObserver>) {
        self.observer = observer;
    }

    /// Observes a part of the response. A gRPC call whose status was still pending is classified by
    /// the first part, and the status in its trailers may count against the endpoint.
    pub(crate) fn observe_part(&mut self, part: &Part, is_end: bool) {
        let outcome = match part {
            Part::Data(data) => {
                self.timer.iter_mut().for_each(|timer| timer.observe_data(data.len(), is_end));
                None
            }
            Part::Trailers(fields) => grpc::outcome_in(fields),
        };
        if let Some(permit) = &mut self.permit {
            permit.record_outcome(outcome.unwrap_or(Outcome::Answered(200, None)));
        }
        if let Some(Outcome::Answered(status, grpc)) = outcome {
            self.record_outcome(AttemptOutcome::of_response(status, grpc));
        }
        let failed = outcome.filter(|outcome| !outcome.is_good());
        if failed.is_some() {
            self.count_failed();
            self.observe(FAILURE_NS);
        }
        if let Some(observer) = &mut self.observer {
            observer.observe(failed);
        }
        if is_end {
            self.record_end();
        }
    }

    /// Records that policy ended the response, which counts neither for nor against the endpoint.
    pub(crate) fn record_timeout(&mut self) {
        self.record_outcome(Some((AttemptOutcome::NoResponse, 0)));
        if let Some(observer) = self.observer.take() {
            observer.discard();
        }
    }

    /// Records that the response was aborted after it started, which is as bad as no response.
    pub(crate) fn record_aborted(&mut self) {
        self.load.aborted_responses.inc();
        self.record_outcome(Some((AttemptOutcome::Reset, 0)));
        self.count_failed();
        self.observe(FAILURE_NS);
        if let Some(permit) = &mut self.permit {
            permit.record_outcome(Outcome::Broken);
        }
        if let Some(observer) = &mut self.observer {
            observer.observe(Some(Outcome::Broken));
        }
    }

    /// Starts the latency measurement. The time to open a link is not the endpoint's fault, and
    /// counting it would steer requests away from an endpoint merely because it was cold.
    pub(crate) fn link_ready(&self) {
        self.started_ns.store(elapsed_ns(self.origin), Ordering::Relaxed);
    }

    /// Records that the response has started, and whether it is a success.
    pub(crate) fn done(&self, ok: bool) {
        let now = elapsed_ns(self.origin);
        self.responded_ns.store(now, Ordering::Relaxed);
        let took = now.saturating_sub(self.started_ns.load(Ordering::Relaxed));
        self.observe_at(if ok { took } else { took.max(FAILURE_NS) }, now);
        if ok {
            self.counted.store(COUNT_SUCCESS, Ordering::Relaxed);
            self.load.attempts.count_timed(took);
            self.gate.iter().for_each(|gate| gate.count(took, false));
        } else {
            self.count_failed();
        }
        self.load.refusing_until_ns.store(0, Ordering::Relaxed);
    }

    /// Counts the attempt as failed, at most once. Load balancing is not affected.
    pub(crate) fn count_failed(&self) {
        match self.counted.swap(COUNT_FINAL, Ordering::Relaxed) {
            COUNT_PENDING => {
                self.load.attempts.count_failed();
                if let Some(gate) = &self.gate {
                    let started = self.started_ns.load(Ordering::Relaxed);
                    gate.count(elapsed_ns(self.origin).saturating_sub(started), true);
                    gate.count_outcome((AttemptOutcome::NoResponse, 0));
                }
            }
            COUNT_SUCCESS => {
                self.load.attempts.count_failed_late();
                self.gate.iter().for_each(|gate| gate.count_late_failure());
            }
            _ => {}
        }
    }

    /// Counts the attempt as rejected by a rule or a rate limit. Load balancing is not affected.
    pub(crate) fn count_denied(&self) {
        if self.counted.swap(COUNT_FINAL, Ordering::Relaxed) == COUNT_PENDING {
            self.load.attempts.count_denied();
        }
    }

    /// Records that the request never reached the application, because the endpoint refused it or
    /// is unreachable.
    pub(crate) fn record_not_sent(&self) {
        self.done(false);
        let until = (self.origin.elapsed() + REFUSED_COOLDOWN).as_nanos();
        self.load
            .refusing_until_ns
            .store(u64::try_from(until).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Keeps the endpoint from being a last resort for `cooldown`, unless its host responds.
    pub(crate) fn record_unreachable(&self, cooldown: Duration) {
        let until = u64::try_from((self.origin.elapsed() + cooldown).as_nanos());
        self.load.unreachable_until_ns.store(until.unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Records that the mesh itself rejected the caller, which says nothing about the endpoint.
    pub(crate) fn record_rejected(&self) {
        self.count_denied();
        self.responded_ns.store(elapsed_ns(self.origin), Ordering::Relaxed);
    }

    /// Records the application's processing time, as reported by the endpoint's agent.
    pub(crate) fn set_app_time(&mut self, app_us: u64) {
        self.app_us = app_us;
    }

    /// Returns the timings up to the start of the response.
    pub(crate) fn times(&self) -> AttemptTimings {
        let began = self.started_ns.load(Ordering::Relaxed);
        let answered = self.responded_ns.load(Ordering::Relaxed);
        let answered = if answered == UNANSWERED { began } else { answered };
        AttemptTimings {
            connect: Duration::from_nanos(began.saturating_sub(self.created_ns)),
            response_time: Duration::from_nanos(answered.saturating_sub(began)),
            app: Duration::from_micros(self.app_us),
        }
    }

    fn observe(&self, latency: u64) {
        self.observe_at(latency, elapsed_ns(self.origin));
    }

    fn observe_at(&self, latency: u64, now: u64) {
        let mut ewma = self.load.ewma.lock().unpoisoned();
        *ewma = ewma.observe(latency, now);
    }

    pub(super) fn back_off_until(&self, until_ns: u64) {
        self.load.backoff_until_ns.store(until_ns, Ordering::Relaxed);
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.load.outstanding.fetch_sub(1, Ordering::Relaxed);
        if *self.responded_ns.get_mut() == UNANSWERED {
            // Count the abandoned wait as a lower bound on latency. Otherwise an endpoint that
            // hangs would look fast forever.
            let now = elapsed_ns(self.origin);
            let waited = now.saturating_sub(*self.started_ns.get_mut());
            if *self.counted.get_mut() == COUNT_PENDING {
                self.load.attempts.count_timed(waited);
                self.gate.iter().for_each(|gate| gate.count_abandoned(waited));
            }
            let waited = waited.min(FAILURE_NS);
            let mut ewma = self.load.ewma.lock().unpoisoned();
            *ewma = ewma.observe_least(waited, now);
        }
    }
}

pub(super) fn elapsed_ns(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_nanos()).unwrap_or(u64::MAX)
}
