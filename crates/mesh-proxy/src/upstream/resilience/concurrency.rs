//! Limits this host's concurrent requests to one service. The count is exact across all workers.

use std::borrow::Cow;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use mesh_core::resource::{Circuit, Protocol, Resilience};
use mesh_traffic::breaker::{Calls, State};
use mesh_traffic::concurrency::{AdaptiveLimit, Sample};
use mesh_traffic::retry::Outcome;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::ServiceResilience;

/// The in-flight counters, pending queue and circuit gate of one service.
#[derive(Debug)]
pub(super) struct ConcurrencyLimiter {
    in_flight: AtomicU32,
    /// Requests that are waiting for response headers, if the service has an adaptive limit. Only
    /// these count against that limit, so long-running streams do not crowd out other requests.
    awaiting_headers: AtomicU32,
    waiting: AtomicU32,
    freed: Notify,
    /// How many more requests may pass. `CIRCUIT_CLOSED` means all of them.
    gate: AtomicU32,
    /// The current adaptive concurrency limit.
    adaptive_limit: AtomicU32,
    calls: OutcomeCounts,
    /// The outcomes of half-open probes.
    probes: OutcomeCounts,
    latency_us: AtomicU64,
    /// Requests that timed out.
    timeouts: AtomicU32,
}

#[derive(Debug, Default)]
struct OutcomeCounts {
    good: AtomicU32,
    failed: AtomicU32,
    failed_late: AtomicU32,
    in_progress: AtomicU32,
}

impl OutcomeCounts {
    fn count(&self, good: bool) {
        let count = if good { &self.good } else { &self.failed };
        count.fetch_add(1, Ordering::Relaxed);
    }

    fn take(&self) -> Calls {
        let take = |count: &AtomicU32| count.swap(0, Ordering::Relaxed);
        Calls {
            good: take(&self.good),
            failed: take(&self.failed),
            spoiled: take(&self.failed_late),
            lasting: self.in_progress.load(Ordering::Relaxed),
        }
    }
}

/// The gate value of a closed circuit, which lets every request through.
const CIRCUIT_CLOSED: u32 = u32::MAX;

impl Default for ConcurrencyLimiter {
    fn default() -> Self {
        Self {
            in_flight: AtomicU32::new(0),
            awaiting_headers: AtomicU32::new(0),
            waiting: AtomicU32::new(0),
            freed: Notify::new(),
            gate: AtomicU32::new(CIRCUIT_CLOSED),
            adaptive_limit: AtomicU32::new(AdaptiveLimit::default().get()),
            calls: OutcomeCounts::default(),
            probes: OutcomeCounts::default(),
            latency_us: AtomicU64::new(0),
            timeouts: AtomicU32::new(0),
        }
    }
}

/// The reason a request did not get a permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AcquireError {
    /// The circuit is open because the service is failing.
    Open,
    /// The concurrency limit is reached, and the pending queue is full or the wait timed out.
    Full,
}

/// A concurrency permit, released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    resilience: Arc<ServiceResilience>,
    is_probe: bool,
    /// Whether the request counts as waiting for response headers.
    awaits_headers: bool,
    latency: PermitLatency,
    /// Whether the request succeeded, once that is known.
    succeeded: Option<bool>,
}

/// The maximum number of requests in flight.
#[derive(Clone, Copy, Debug)]
struct ConcurrencyLimit {
    total: u32,
    /// The adaptive limit on requests that are waiting for response headers, if enabled.
    awaiting_headers: Option<u32>,
}

/// The latency of a request.
#[derive(Clone, Copy, Debug)]
enum PermitLatency {
    /// Still waiting. The permit was granted at this instant.
    Pending(Instant),
    /// The response started after this many microseconds.
    Micros(u64),
}

impl ServiceResilience {
    /// Acquires a permit, waiting until `deadline` at the latest. Returns `None` if policy sets no limit.
    pub(crate) async fn acquire(
        self: &Arc<Self>, resilience: &Resilience, protocol: Protocol, deadline: Instant,
    ) -> Result<Option<Permit>, AcquireError> {
        let Some(circuit) = circuit_settings(resilience) else { return Ok(None) };
        let limiter = &self.limiter;
        let is_probe = limiter.pass_gate().ok_or(AcquireError::Open)?;
        let limit = || limiter.limit(&circuit, protocol, resilience.adaptive);
        let awaits_headers = limit().awaiting_headers.is_some();
        if limiter.try_take(limit()) {
            return Ok(Some(self.new_permit(is_probe, awaits_headers)));
        }
        limiter.wait(limit, circuit.max_pending, deadline).await?;
        let permit = self.new_permit(is_probe, awaits_headers);
        // The outcomes of other requests may have opened the circuit in the meantime.
        let is_open = !is_probe && limiter.gate.load(Ordering::Relaxed) != CIRCUIT_CLOSED;
        if is_open { Err(AcquireError::Open) } else { Ok(Some(permit)) }
    }

    /// Like `acquire`, but fails instead of waiting.
    pub(crate) fn try_acquire(
        self: &Arc<Self>, resilience: &Resilience, protocol: Protocol,
    ) -> Result<Option<Permit>, AcquireError> {
        let Some(circuit) = circuit_settings(resilience) else { return Ok(None) };
        let limiter = &self.limiter;
        if limiter.gate.load(Ordering::Relaxed) != CIRCUIT_CLOSED {
            return Err(AcquireError::Open);
        }
        let limit = limiter.limit(&circuit, protocol, resilience.adaptive);
        match limiter.try_take(limit) {
            true => Ok(Some(self.new_permit(false, limit.awaiting_headers.is_some()))),
            false => Err(AcquireError::Full),
        }
    }

    /// Creates the permit for a slot that has already been taken.
    fn new_permit(self: &Arc<Self>, is_probe: bool, awaits_headers: bool) -> Permit {
        let latency = PermitLatency::Pending(Instant::now());
        Permit { resilience: Arc::clone(self), is_probe, awaits_headers, latency, succeeded: None }
    }

    /// Returns the number of requests in flight and the limit, or `None` if policy sets no limit.
    pub(super) fn in_flight(
        &self, resilience: &Resilience, protocol: Protocol,
    ) -> Option<(u32, u32)> {
        let circuit = circuit_settings(resilience)?;
        let ConcurrencyLimit { total: all, awaiting_headers } =
            self.limiter.limit(&circuit, protocol, resilience.adaptive);
        let (count, limit) =
            match awaiting_headers.filter(|awaiting_headers| *awaiting_headers < all) {
                Some(awaiting_headers) => (&self.limiter.awaiting_headers, awaiting_headers),
                None => (&self.limiter.in_flight, all),
            };
        Some((count.load(Ordering::Relaxed), limit))
    }

    /// Returns and resets the request counts, probe counts and latency sample for the evaluator.
    pub(super) fn take_counts(&self) -> (Calls, Calls, Sample) {
        let limiter = &self.limiter;
        let (calls, probes) = (limiter.calls.take(), limiter.probes.take());
        let sample = Sample {
            answers: calls.good,
            took_us: limiter.latency_us.swap(0, Ordering::Relaxed),
            late: limiter.timeouts.swap(0, Ordering::Relaxed),
            in_flight: limiter.awaiting_headers.load(Ordering::Relaxed),
        };
        (calls, probes, sample)
    }

    /// Publishes the circuit state and the adaptive limit `adaptive_limit` for subsequent requests.
    pub(super) fn publish(&self, state: State, probes: u32, adaptive_limit: u32) {
        let gate = match state {
            State::Closed => CIRCUIT_CLOSED,
            State::Open { .. } => 0,
            State::HalfOpen { .. } => probes,
        };
        self.limiter.gate.store(gate, Ordering::Relaxed);
        let before = self.limiter.adaptive_limit.swap(adaptive_limit, Ordering::Relaxed);
        if adaptive_limit > before {
            self.limiter.freed.notify_waiters();
        }
    }
}

/// Returns the circuit breaker settings that apply, or `None` if requests are not limited.
fn circuit_settings(resilience: &Resilience) -> Option<Cow<'_, Circuit>> {
    let default = || resilience.adaptive.then(|| Cow::Owned(Circuit::default()));
    resilience.circuit.as_deref().map(Cow::Borrowed).or_else(default)
}

impl ConcurrencyLimiter {
    /// Returns the current concurrency limit.
    fn limit(&self, circuit: &Circuit, protocol: Protocol, is_adaptive: bool) -> ConcurrencyLimit {
        if !protocol.is_http() {
            return ConcurrencyLimit { total: circuit.max_connections, awaiting_headers: None };
        }
        let awaiting_headers = is_adaptive.then(|| self.adaptive_limit.load(Ordering::Relaxed));
        ConcurrencyLimit { total: circuit.max_requests, awaiting_headers }
    }

    /// Returns `None` if the circuit rejects the request, and otherwise whether it passes as a
    /// probe.
    fn pass_gate(&self) -> Option<bool> {
        if self.gate.load(Ordering::Relaxed) == CIRCUIT_CLOSED {
            return Some(false);
        }
        let decrement = |left: u32| {
            if left == CIRCUIT_CLOSED { Some(CIRCUIT_CLOSED) } else { left.checked_sub(1) }
        };
        let before = self.gate.try_update(Ordering::Relaxed, Ordering::Relaxed, decrement).ok()?;
        Some(before != CIRCUIT_CLOSED)
    }

    fn try_take(&self, limit: ConcurrencyLimit) -> bool {
        // This must be sequentially consistent with `waiting`, or a releasing task and a waiting
        // task could miss each other.
        let try_increment = |counter: &AtomicU32, limit: u32| {
            let increment = |counter: u32| (counter < limit).then(|| counter + 1);
            counter.try_update(Ordering::SeqCst, Ordering::SeqCst, increment).is_ok()
        };
        let Some(awaiting_headers) = limit.awaiting_headers else {
            return try_increment(&self.in_flight, limit.total);
        };
        loop {
            if !try_increment(&self.awaiting_headers, awaiting_headers) {
                return false;
            }
            if try_increment(&self.in_flight, limit.total) {
                return true;
            }
            self.awaiting_headers.fetch_sub(1, Ordering::SeqCst);
            // A task that released a slot in the meantime may have seen no waiter, so check again.
            if self.in_flight.load(Ordering::SeqCst) >= limit.total {
                return false;
            }
        }
    }

    /// Releases one of the slots that `counter` counts.
    fn release(&self, counter: &AtomicU32) {
        counter.fetch_sub(1, Ordering::SeqCst);
        if self.waiting.load(Ordering::SeqCst) > 0 {
            self.freed.notify_one();
        }
    }

    async fn wait(
        &self, limit: impl Fn() -> ConcurrencyLimit, max_pending: u32, deadline: Instant,
    ) -> Result<(), AcquireError> {
        let increment = |waiting: u32| (waiting < max_pending).then(|| waiting + 1);
        if self.waiting.try_update(Ordering::SeqCst, Ordering::SeqCst, increment).is_err() {
            return Err(AcquireError::Full);
        }
        let _waiting = PendingGuard(&self.waiting);
        loop {
            let mut freed = pin!(self.freed.notified());
            freed.as_mut().enable();
            if self.try_take(limit()) {
                return Ok(());
            }
            timeout_at(deadline, freed).await.map_err(|_| AcquireError::Full)?;
        }
    }
}

/// Counts a request as pending until dropped.
struct PendingGuard<'a>(&'a AtomicU32);

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Permit {
    /// Records that the response has started but its outcome is not known yet.
    pub(crate) fn response_started(&mut self) {
        self.latency = PermitLatency::Micros(self.latency.micros());
        self.release_adaptive_slot();
    }

    fn release_adaptive_slot(&mut self) {
        if std::mem::take(&mut self.awaits_headers) {
            let limiter = &self.resilience.limiter;
            limiter.release(&limiter.awaiting_headers);
        }
    }

    /// Records the request's outcome. Only the first outcome counts, except that a later failure
    /// overrides a success.
    pub(crate) fn record_outcome(&mut self, outcome: Outcome) {
        self.release_adaptive_slot();
        let limiter = &self.resilience.limiter;
        let good = outcome.is_good();
        match self.succeeded.replace(good) {
            None if self.is_probe && good => {
                // A probe only counts as a success once it has finished.
                limiter.probes.in_progress.fetch_add(1, Ordering::Relaxed);
                return;
            }
            None => {}
            Some(true) if !good => {
                if self.is_probe {
                    limiter.probes.in_progress.fetch_sub(1, Ordering::Relaxed);
                    limiter.probes.count(false);
                } else {
                    limiter.calls.failed_late.fetch_add(1, Ordering::Relaxed);
                }
                return self.resilience.wake_evaluator.notify_one();
            }
            Some(before) => {
                self.succeeded = Some(before);
                return;
            }
        }
        if self.is_probe {
            limiter.probes.count(false);
            return self.resilience.wake_evaluator.notify_one();
        }
        limiter.calls.count(good);
        if good {
            limiter.latency_us.fetch_add(self.latency.micros(), Ordering::Relaxed);
            return;
        }
        if outcome == Outcome::TooSlow {
            limiter.timeouts.fetch_add(1, Ordering::Relaxed);
        }
        self.resilience.wake_evaluator.notify_one();
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.release_adaptive_slot();
        let limiter = &self.resilience.limiter;
        if self.is_probe && self.succeeded == Some(true) {
            limiter.probes.in_progress.fetch_sub(1, Ordering::Relaxed);
            limiter.probes.count(true);
            self.resilience.wake_evaluator.notify_one();
        }
        limiter.release(&limiter.in_flight);
    }
}

impl PermitLatency {
    fn micros(self) -> u64 {
        match self {
            Self::Pending(started_at) => {
                u64::try_from(started_at.elapsed().as_micros()).unwrap_or(u64::MAX)
            }
            Self::Micros(us) => us,
        }
    }
}
