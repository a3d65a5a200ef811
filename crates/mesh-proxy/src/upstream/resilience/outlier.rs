//! Outlier detection statistics for one endpoint, shared by all workers.

use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use mesh_core::resource::Outlier;
use mesh_traffic::outlier::{EjectionReason, EjectionState, IntervalStats, OutlierRecord};
use mesh_traffic::retry::Outcome;
use tokio::sync::Notify;

/// The outlier statistics and ejection state of one endpoint.
#[derive(Debug, Default)]
pub(super) struct EndpointStats {
    /// `ACTIVE`, `EJECTED` or `PROBING`.
    standing: AtomicU8,
    /// The result of the probe: `PROBE_PENDING`, `PROBE_PASSED` or `PROBE_FAILED`.
    trial: AtomicU8,
    // Consecutive failures.
    server_errors: AtomicU32,
    gateway_errors: AtomicU32,
    unanswered: AtomicU32,
    /// Responses that started successfully and were then aborted.
    cut: AtomicU32,
    /// Responses that started successfully and then ended with a gRPC error status.
    failed: AtomicU32,
    // Counts since the last evaluation.
    calls: AtomicU32,
    good: AtomicU32,
    spoiled: AtomicU32,
    /// Only updated by the evaluator.
    record: Mutex<OutlierRecord>,
}

/// The endpoint receives requests.
const ACTIVE: u8 = 0;
/// The endpoint receives no requests.
const EJECTED: u8 = 1;
/// The endpoint receives a single probe request.
const PROBING: u8 = 2;

/// The probe has no result yet.
const PROBE_PENDING: u8 = 0;
const PROBE_PASSED: u8 = 1;
const PROBE_FAILED: u8 = 2;

impl EndpointStats {
    pub(super) fn is_ejected(&self) -> bool {
        self.standing.load(Ordering::Relaxed) == EJECTED
    }

    /// Returns when the ejection ends, on the registry's clock, and its reason.
    pub(super) fn ejection(&self) -> Option<(u64, Option<EjectionReason>)> {
        let record = *self.record.lock().unwrap_or_else(PoisonError::into_inner);
        match record.standing() {
            EjectionState::Out { until_ms } => Some((until_ms, record.fault())),
            EjectionState::In | EjectionState::Trial { .. } => None,
        }
    }

    /// Returns the current record and the statistics since the last call, and resets the interval
    /// counters.
    pub(super) fn take_interval(&self) -> (OutlierRecord, IntervalStats) {
        let seen = IntervalStats {
            server_errors: self
                .server_errors
                .load(Ordering::Relaxed)
                .max(self.failed.load(Ordering::Relaxed)),
            gateway_errors: self.gateway_errors.load(Ordering::Relaxed),
            // An aborted response counts as no response.
            unanswered: self
                .unanswered
                .load(Ordering::Relaxed)
                .max(self.cut.load(Ordering::Relaxed)),
            calls: self.calls.swap(0, Ordering::Relaxed),
            good: self.good.swap(0, Ordering::Relaxed),
            spoiled: self.spoiled.swap(0, Ordering::Relaxed),
            trial: match self.trial.swap(PROBE_PENDING, Ordering::Relaxed) {
                PROBE_PASSED => Some(true),
                PROBE_FAILED => Some(false),
                _ => None,
            },
        };
        (*self.record.lock().unwrap_or_else(PoisonError::into_inner), seen)
    }

    /// Applies `next`, and returns whether the endpoint has just been ejected.
    pub(super) fn apply(&self, next: OutlierRecord) -> bool {
        let mut record = self.record.lock().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::replace(&mut *record, next).standing();
        if before == next.standing() {
            return false;
        }
        // The failures that caused this transition no longer count.
        self.reset_failures();
        self.reset_late_failures();
        let (standing, ejected) = match next.standing() {
            EjectionState::In => (ACTIVE, false),
            EjectionState::Out { .. } => (EJECTED, true),
            EjectionState::Trial { .. } => (PROBING, false),
        };
        self.standing.store(standing, Ordering::Relaxed);
        ejected
    }

    /// Resets the consecutive failure counts after a response started successfully.
    fn reset_failures(&self) {
        clear(&[&self.server_errors, &self.gateway_errors, &self.unanswered]);
    }

    /// Resets the late failure counts after a response ended successfully.
    fn reset_late_failures(&self) {
        clear(&[&self.cut, &self.failed]);
    }
}

/// Zeroes the counters that are not zero already. This avoids needless writes to memory that many
/// threads read.
fn clear(counts: &[&AtomicU32]) {
    let counts = counts.iter().filter(|count| count.load(Ordering::Relaxed) != 0);
    counts.for_each(|count| count.store(0, Ordering::Relaxed));
}

/// One attempt on an endpoint that is subject to outlier detection.
#[derive(Debug)]
pub(crate) struct OutlierAttempt {
    watched: Arc<EndpointStats>,
    policy: Outlier,
    /// Whether this is the probe that decides if the endpoint returns to service.
    is_trial: bool,
    seen: Arc<Notify>,
}

impl OutlierAttempt {
    pub(super) fn new(watched: Arc<EndpointStats>, policy: Outlier, seen: Arc<Notify>) -> Self {
        let relaxed = Ordering::Relaxed;
        let is_trial =
            watched.standing.compare_exchange(PROBING, EJECTED, relaxed, relaxed).is_ok();
        Self { watched, policy, is_trial, seen }
    }

    /// Records the outcome when the response starts, or when it is clear that none will. After a
    /// successful start, returns an observer for the rest of the response.
    pub(crate) fn finish(self, outcome: Outcome) -> Option<ResponseObserver> {
        let rest = outcome
            .is_good()
            .then(|| ResponseObserver(Some(ObserverState::Judged(Arc::clone(&self.watched)))));
        self.count(outcome);
        rest
    }

    /// Records that the response has started but its outcome is not known yet. A probe passes at
    /// this point, because the first message of a stream may take a long time.
    pub(crate) fn defer(self) -> Option<ResponseObserver> {
        match self.is_trial {
            true => self.finish(GOOD),
            false => Some(ResponseObserver(Some(ObserverState::Open(Box::new(self))))),
        }
    }

    fn count(self, outcome: Outcome) {
        let Self { watched, policy, is_trial, seen } = self;
        let good = outcome.is_good();
        if is_trial {
            watched.trial.store(if good { PROBE_PASSED } else { PROBE_FAILED }, Ordering::Relaxed);
            return seen.notify_one();
        }
        watched.calls.fetch_add(1, Ordering::Relaxed);
        if good {
            watched.good.fetch_add(1, Ordering::Relaxed);
            return watched.reset_failures();
        }
        let reached = |count: &AtomicU32, limit: u32| {
            let now = count.fetch_add(1, Ordering::Relaxed).saturating_add(1);
            limit > 0 && now >= limit
        };
        let due = match outcome {
            Outcome::Unseen | Outcome::Crowded | Outcome::Broken | Outcome::TooSlow => {
                reached(&watched.unanswered, policy.consecutive_local)
            }
            Outcome::Answered(502..=504, _) | Outcome::Answered(_, Some(UNAVAILABLE)) => {
                let gateway = reached(&watched.gateway_errors, policy.consecutive_gateway);
                reached(&watched.server_errors, policy.consecutive_5xx) || gateway
            }
            Outcome::Answered(..) => {
                watched.gateway_errors.store(0, Ordering::Relaxed);
                reached(&watched.server_errors, policy.consecutive_5xx)
            }
        };
        if due {
            seen.notify_one();
        }
    }
}

/// Observes the rest of a response that started successfully. If it is dropped, the response counts
/// as complete, because a client that leaves early says nothing about the endpoint.
#[derive(Debug)]
pub(crate) struct ResponseObserver(Option<ObserverState>);

#[derive(Debug)]
enum ObserverState {
    /// The first part decides the outcome. It is either a gRPC message or a status without any
    /// message.
    Open(Box<OutlierAttempt>),
    /// The response has already been counted as a success.
    Judged(Arc<EndpointStats>),
}

impl ResponseObserver {
    /// Discards the observation, because the proxy ended the response and the endpoint is not
    /// responsible.
    pub(crate) fn discard(mut self) {
        self.0 = None;
    }

    /// Observes a body part, or the end of the response with the outcome `failed`.
    pub(crate) fn observe(&mut self, failed: Option<Outcome>) {
        match (&self.0, failed) {
            (Some(ObserverState::Open(_)), _) | (Some(ObserverState::Judged(_)), Some(_)) => {}
            (Some(ObserverState::Judged(_)), None) | (None, _) => return,
        }
        match self.0.take() {
            Some(ObserverState::Open(attempt)) => {
                *self = attempt.finish(failed.unwrap_or(GOOD)).unwrap_or(Self(None));
            }
            Some(ObserverState::Judged(watched)) => {
                let kind = match failed {
                    Some(Outcome::Answered(..)) => &watched.failed,
                    Some(
                        Outcome::Unseen | Outcome::Crowded | Outcome::Broken | Outcome::TooSlow,
                    )
                    | None => &watched.cut,
                };
                kind.fetch_add(1, Ordering::Relaxed);
                // The response was counted as a success when it started.
                watched.spoiled.fetch_add(1, Ordering::Relaxed);
            }
            None => {}
        }
    }
}

impl Drop for ResponseObserver {
    fn drop(&mut self) {
        match self.0.take() {
            Some(ObserverState::Open(attempt)) => attempt.count(GOOD),
            Some(ObserverState::Judged(watched)) => watched.reset_late_failures(),
            None => {}
        }
    }
}

const GOOD: Outcome = Outcome::Answered(200, None);
/// The gRPC status for an unavailable server.
const UNAVAILABLE: u8 = 14;
