//! Outlier detection statistics for one endpoint, shared by all workers.

use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use mesh_core::resource::Outlier;
use mesh_sys::sync::Unpoisoned;
use mesh_traffic::outlier::{EjectionReason, EjectionState, IntervalStats, OutlierRecord};
use mesh_traffic::retry::Outcome;
use tokio::sync::Notify;

/// The outlier statistics and ejection state of one endpoint.
#[derive(Debug, Default)]
pub(super) struct EndpointStats {
    /// `ACTIVE`, `EJECTED` or `PROBING`.
    state: AtomicU8,
    /// The result of the probe: `PROBE_PENDING`, `PROBE_PASSED` or `PROBE_FAILED`.
    probe_result: AtomicU8,
    // Consecutive failures.
    server_errors: AtomicU32,
    gateway_errors: AtomicU32,
    local_errors: AtomicU32,
    /// Responses that started successfully and were then aborted.
    aborted: AtomicU32,
    /// Responses that started successfully and then ended with a gRPC error status.
    grpc_errors: AtomicU32,
    // Counts since the last evaluation.
    calls: AtomicU32,
    good: AtomicU32,
    failed_late: AtomicU32,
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
        self.state.load(Ordering::Relaxed) == EJECTED
    }

    /// Returns when the ejection ends, on the registry's clock, and its reason.
    pub(super) fn ejection(&self) -> Option<(u64, Option<EjectionReason>)> {
        let record = *self.record.lock().unpoisoned();
        match record.standing() {
            EjectionState::Out { until_ms } => Some((until_ms, record.fault())),
            EjectionState::In | EjectionState::Trial { .. } => None,
        }
    }

    /// Returns the current record and the statistics since the last call, and resets the interval
    /// counters.
    pub(super) fn take_interval(&self) -> (OutlierRecord, IntervalStats) {
        let interval = IntervalStats {
            server_errors: self
                .server_errors
                .load(Ordering::Relaxed)
                .max(self.grpc_errors.load(Ordering::Relaxed)),
            gateway_errors: self.gateway_errors.load(Ordering::Relaxed),
            // An aborted response counts as no response.
            unanswered: self
                .local_errors
                .load(Ordering::Relaxed)
                .max(self.aborted.load(Ordering::Relaxed)),
            calls: self.calls.swap(0, Ordering::Relaxed),
            good: self.good.swap(0, Ordering::Relaxed),
            spoiled: self.failed_late.swap(0, Ordering::Relaxed),
            trial: match self.probe_result.swap(PROBE_PENDING, Ordering::Relaxed) {
                PROBE_PASSED => Some(true),
                PROBE_FAILED => Some(false),
                _ => None,
            },
        };
        (*self.record.lock().unpoisoned(), interval)
    }

    /// Applies `next`, and returns whether the endpoint has just been ejected.
    pub(super) fn apply(&self, next: OutlierRecord) -> bool {
        let mut record = self.record.lock().unpoisoned();
        let before = std::mem::replace(&mut *record, next).standing();
        if before == next.standing() {
            return false;
        }
        // The failures that caused this transition no longer count.
        self.reset_failures();
        self.reset_late_failures();
        let (state, ejected) = match next.standing() {
            EjectionState::In => (ACTIVE, false),
            EjectionState::Out { .. } => (EJECTED, true),
            EjectionState::Trial { .. } => (PROBING, false),
        };
        self.state.store(state, Ordering::Relaxed);
        ejected
    }

    /// Resets the consecutive failure counts after a response started successfully.
    fn reset_failures(&self) {
        clear(&[&self.server_errors, &self.gateway_errors, &self.local_errors]);
    }

    /// Resets the late failure counts after a response ended successfully.
    fn reset_late_failures(&self) {
        clear(&[&self.aborted, &self.grpc_errors]);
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
    stats: Arc<EndpointStats>,
    policy: Outlier,
    /// Whether this is the probe that decides if the endpoint returns to service.
    is_probe: bool,
    wake_evaluator: Arc<Notify>,
}

impl OutlierAttempt {
    pub(super) fn new(
        stats: Arc<EndpointStats>, policy: Outlier, wake_evaluator: Arc<Notify>,
    ) -> Self {
        let relaxed = Ordering::Relaxed;
        let is_probe = stats.state.compare_exchange(PROBING, EJECTED, relaxed, relaxed).is_ok();
        Self { stats, policy, is_probe, wake_evaluator }
    }

    /// Records the outcome when the response starts, or when it is clear that none will. After a
    /// successful start, returns an observer for the rest of the response.
    pub(crate) fn finish(self, outcome: Outcome) -> Option<ResponseObserver> {
        let observer = outcome
            .is_good()
            .then(|| ResponseObserver(Some(ObserverState::Counted(Arc::clone(&self.stats)))));
        self.count(outcome);
        observer
    }

    /// Records that the response has started but its outcome is not known yet. A probe passes at
    /// this point, because the first message of a stream may take a long time.
    pub(crate) fn defer(self) -> Option<ResponseObserver> {
        match self.is_probe {
            true => self.finish(GOOD),
            false => Some(ResponseObserver(Some(ObserverState::Pending(Box::new(self))))),
        }
    }

    fn count(self, outcome: Outcome) {
        let Self { stats, policy, is_probe, wake_evaluator } = self;
        let good = outcome.is_good();
        if is_probe {
            stats
                .probe_result
                .store(if good { PROBE_PASSED } else { PROBE_FAILED }, Ordering::Relaxed);
            return wake_evaluator.notify_one();
        }
        stats.calls.fetch_add(1, Ordering::Relaxed);
        if good {
            stats.good.fetch_add(1, Ordering::Relaxed);
            return stats.reset_failures();
        }
        let reached = |count: &AtomicU32, limit: u32| {
            let now = count.fetch_add(1, Ordering::Relaxed).saturating_add(1);
            limit > 0 && now >= limit
        };
        let limit_reached = match outcome {
            Outcome::Unseen | Outcome::Crowded | Outcome::Broken | Outcome::TooSlow => {
                reached(&stats.local_errors, policy.consecutive_local)
            }
            Outcome::Answered(502..=504, _) | Outcome::Answered(_, Some(UNAVAILABLE)) => {
                let gateway = reached(&stats.gateway_errors, policy.consecutive_gateway);
                reached(&stats.server_errors, policy.consecutive_5xx) || gateway
            }
            Outcome::Answered(..) => {
                stats.gateway_errors.store(0, Ordering::Relaxed);
                reached(&stats.server_errors, policy.consecutive_5xx)
            }
        };
        if limit_reached {
            wake_evaluator.notify_one();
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
    Pending(Box<OutlierAttempt>),
    /// The response has already been counted as a success.
    Counted(Arc<EndpointStats>),
}

impl ResponseObserver {
    /// Discards the observation, because the proxy ended the response and the endpoint is not
    /// responsible.
    pub(crate) fn discard(mut self) {
        self.0 = None;
    }

    /// Observes a body part, or the end of the response with the outcome `failure`.
    pub(crate) fn observe(&mut self, failure: Option<Outcome>) {
        match (&self.0, failure) {
            (Some(ObserverState::Pending(_)), _) | (Some(ObserverState::Counted(_)), Some(_)) => {}
            (Some(ObserverState::Counted(_)), None) | (None, _) => return,
        }
        match self.0.take() {
            Some(ObserverState::Pending(attempt)) => {
                *self = attempt.finish(failure.unwrap_or(GOOD)).unwrap_or(Self(None));
            }
            Some(ObserverState::Counted(stats)) => {
                let counter = match failure {
                    Some(Outcome::Answered(..)) => &stats.grpc_errors,
                    Some(
                        Outcome::Unseen | Outcome::Crowded | Outcome::Broken | Outcome::TooSlow,
                    )
                    | None => &stats.aborted,
                };
                counter.fetch_add(1, Ordering::Relaxed);
                // The response was counted as a success when it started.
                stats.failed_late.fetch_add(1, Ordering::Relaxed);
            }
            None => {}
        }
    }
}

impl Drop for ResponseObserver {
    fn drop(&mut self) {
        match self.0.take() {
            Some(ObserverState::Pending(attempt)) => attempt.count(GOOD),
            Some(ObserverState::Counted(stats)) => stats.reset_late_failures(),
            None => {}
        }
    }
}

const GOOD: Outcome = Outcome::Answered(200, None);
/// The gRPC status for an unavailable server.
const UNAVAILABLE: u8 = 14;
