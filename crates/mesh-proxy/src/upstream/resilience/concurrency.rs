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
    taken: AtomicU32,
    /// Requests that are waiting for response headers, if the service has an adaptive limit. Only
    /// these count against that limit, so long-running streams do not crowd out other requests.
    awaited: AtomicU32,
    waiting: AtomicU32,
    freed: Notify,
    /// How many more requests may pass. `CIRCUIT_CLOSED` means all of them.
    gate: AtomicU32,
    /// The current adaptive concurrency limit.
    bears: AtomicU32,
    calls: OutcomeCounts,
    /// The outcomes of half-open probes.
    probes: OutcomeCounts,
    took_us: AtomicU64,
    /// Requests that timed out.
    late: AtomicU32,
}

#[derive(Debug, Default)]
struct OutcomeCounts {
    good: AtomicU32,
    failed: AtomicU32,
    spoiled: AtomicU32,
    lasting: AtomicU32,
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
            spoiled: take(&self.spoiled),
            lasting: self.lasting.load(Ordering::Relaxed),
        }
    }
}

/// The gate value of a closed circuit, which lets every request through.
const CIRCUIT_CLOSED: u32 = u32::MAX;

impl Default for ConcurrencyLimiter {
    fn default() -> Self {
        Self {
            taken: AtomicU32::new(0),
            awaited: AtomicU32::new(0),
            waiting: AtomicU32::new(0),
            freed: Notify::new(),
            gate: AtomicU32::new(CIRCUIT_CLOSED),
            bears: AtomicU32::new(AdaptiveLimit::default().get()),
            calls: OutcomeCounts::default(),
            probes: OutcomeCounts::default(),
            took_us: AtomicU64::new(0),
            late: AtomicU32::new(0),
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
    guard: Arc<ServiceResilience>,
    is_probe: bool,
    /// Whether the request counts as waiting for response headers.
    awaits: bool,
    took: PermitLatency,
    /// Whether the request succeeded, once that is known.
    judged: Option<bool>,
}

/// The maximum number of requests in flight.
#[derive(Clone, Copy, Debug)]
struct ConcurrencyLimit {
    all: u32,
    /// The adaptive limit on requests that are waiting for response headers, if enabled.
    awaited: Option<u32>,
}

/// The latency of a request.
#[derive(Clone, Copy, Debug)]
enum PermitLatency {
    /// Still waiting. The permit was granted at this instant.
    Since(Instant),
    /// The response started after this many microseconds.
    Us(u64),
}

impl ServiceResilience {
    /// Acquires a permit, waiting until `by` at the latest. Returns `None` if policy sets no limit.
    pub(crate) async fn acquire(
        self: &Arc<Self>, resilience: &Resilience, protocol: Protocol, by: Instant,
    ) -> Result<Option<Permit>, AcquireError> {
        let Some(circuit) = circuit_settings(resilience) else { return Ok(None) };
        let places = &self.places;
        let is_probe = places.pass_gate().ok_or(AcquireError::Open)?;
        let most = || places.limit(&circuit, protocol, resilience.adaptive);
        let awaits = most().awaited.is_some();
        if places.try_take(most()) {
            return Ok(Some(self.new_permit(is_probe, awaits)));
        }
        places.wait(most, circuit.max_pending, by).await?;
        let place = self.new_permit(is_probe, awaits);
        // The outcomes of other requests may have opened the circuit in the meantime.
        let is_open = !is_probe && places.gate.load(Ordering::Relaxed) != CIRCUIT_CLOSED;
        if is_open { Err(AcquireError::Open) } else { Ok(Some(place)) }
    }

    /// Like `acquire`, but fails instead of waiting.
    pub(crate) fn try_acquire(
        self: &Arc<Self>, resilience: &Resilience, protocol: Protocol,
    ) -> Result<Option<Permit>, AcquireError> {
        let Some(circuit) = circuit_settings(resilience) else { return Ok(None) };
        let places = &self.places;
        if places.gate.load(Ordering::Relaxed) != CIRCUIT_CLOSED {
            return Err(AcquireError::Open);
        }
        let most = places.limit(&circuit, protocol, resilience.adaptive);
        match places.try_take(most) {
            true => Ok(Some(self.new_permit(false, most.awaited.is_some()))),
            false => Err(AcquireError::Full),
        }
    }

    /// Creates the permit for a slot that has already been taken.
    fn new_permit(self: &Arc<Self>, is_probe: bool, awaits: bool) -> Permit {
        let took = PermitLatency::Since(Instant::now());
        Permit { guard: Arc::clone(self), is_probe, awaits, took, judged: None }
    }

    /// Returns the number of requests in flight and the limit, or `None` if policy sets no limit.
    pub(super) fn in_flight(
        &self, resilience: &Resilience, protocol: Protocol,
    ) -> Option<(u32, u32)> {
        let circuit = circuit_settings(resilience)?;
        let ConcurrencyLimit { all, awaited } =
            self.places.limit(&circuit, protocol, resilience.adaptive);
        let (now, most) = match awaited.filter(|awaited| *awaited < all) {
            Some(awaited) => (&self.places.awaited, awaited),
            None => (&self.places.taken, all),
        };
        Some((now.load(Ordering::Relaxed), most))
    }

    /// Returns and resets the request counts, probe counts and latency sample for the evaluator.
    pub(super) fn take_counts(&self) -> (Calls, Calls, Sample) {
        let places = &self.places;
        let (calls, probes) = (places.calls.take(), places.probes.take());
        let sample = Sample {
            answers: calls.good,
            took_us: places.took_us.swap(0, Ordering::Relaxed),
            late: places.late.swap(0, Ordering::Relaxed),
            in_flight: places.awaited.load(Ordering::Relaxed),
        };
        (calls, probes, sample)
    }

    /// Publishes the circuit state and the adaptive limit `bears` for subsequent requests.
    pub(super) fn publish(&self, state: State, probes: u32, bears: u32) {
        let gate = match state {
            State::Closed => CIRCUIT_CLOSED,
            State::Open { .. } => 0,
            State::HalfOpen { .. } => probes,
        };
        self.places.gate.store(gate, Ordering::Relaxed);
        let before = self.places.bears.swap(bears, Ordering::Relaxed);
        if bears > before {
            self.places.freed.notify_waiters();
        }
    }
}

/// Returns the circuit breaker settings that apply, or `None` if requests are not limited.
fn circuit_settings(resilience: &Resilience) -> Option<Cow<'_, Circuit>> {
    let usual = || resilience.adaptive.then(|| Cow::Owned(Circuit::default()));
    resilience.circuit.as_deref().map(Cow::Borrowed).or_else(usual)
}

impl ConcurrencyLimiter {
    /// Returns the current concurrency limit.
    fn limit(&self, circuit: &Circuit, protocol: Protocol, is_adaptive: bool) -> ConcurrencyLimit {
        if !protocol.is_http() {
            return ConcurrencyLimit { all: circuit.max_connections, awaited: None };
        }
        let awaited = is_adaptive.then(|| self.bears.load(Ordering::Relaxed));
        ConcurrencyLimit { all: circuit.max_requests, awaited }
    }

    /// Returns `None` if the circuit rejects the request, and otherwise whether it passes as a
    /// probe.
    fn pass_gate(&self) -> Option<bool> {
        if self.gate.load(Ordering::Relaxed) == CIRCUIT_CLOSED {
            return Some(false);
        }
        let less = |left: u32| {
            if left == CIRCUIT_CLOSED { Some(CIRCUIT_CLOSED) } else { left.checked_sub(1) }
        };
        let before = self.gate.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less).ok()?;
        Some(before != CIRCUIT_CLOSED)
    }

    fn try_take(&self, most: ConcurrencyLimit) -> bool {
        // This must be sequentially consistent with `waiting`, or a releasing task and a waiting
        // task could miss each other.
        let one_of = |taken: &AtomicU32, most: u32| {
            let more = |taken: u32| (taken < most).then(|| taken + 1);
            taken.fetch_update(Ordering::SeqCst, Ordering::SeqCst, more).is_ok()
        };
        let Some(awaited) = most.awaited else { return one_of(&self.taken, most.all) };
        loop {
            if !one_of(&self.awaited, awaited) {
                return false;
            }
            if one_of(&self.taken, most.all) {
                return true;
            }
            self.awaited.fetch_sub(1, Ordering::SeqCst);
            // A task that released a slot in the meantime may have seen no waiter, so check again.
            if self.taken.load(Ordering::SeqCst) >= most.all {
                return false;
            }
        }
    }

    /// Releases one of the slots that `taken` counts.
    fn release(&self, taken: &AtomicU32) {
        taken.fetch_sub(1, Ordering::SeqCst);
        if self.waiting.load(Ordering::SeqCst) > 0 {
            self.freed.notify_one();
        }
    }

    async fn wait(
        &self, most: impl Fn() -> ConcurrencyLimit, pending: u32, by: Instant,
    ) -> Result<(), AcquireError> {
        let more = |waiting: u32| (waiting < pending).then(|| waiting + 1);
        if self.waiting.fetch_update(Ordering::SeqCst, Ordering::SeqCst, more).is_err() {
            return Err(AcquireError::Full);
        }
        let _waiting = PendingGuard(&self.waiting);
        loop {
            let mut freed = pin!(self.freed.notified());
            freed.as_mut().enable();
            if self.try_take(most()) {
                return Ok(());
            }
            timeout_at(by, freed).await.map_err(|_| AcquireError::Full)?;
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
        self.took = PermitLatency::Us(self.took.micros());
        self.release_adaptive_slot();
    }

    fn release_adaptive_slot(&mut self) {
        if std::mem::take(&mut self.awaits) {
            let places = &self.guard.places;
            places.release(&places.awaited);
        }
    }

    /// Records the request's outcome. Only the first outcome counts, except that a later failure
    /// overrides a success.
    pub(crate) fn record_outcome(&mut self, outcome: Outcome) {
        self.release_adaptive_slot();
        let places = &self.guard.places;
        let good = outcome.is_good();
        match self.judged.replace(good) {
            None if self.is_probe && good => {
                // A probe only counts as a success once it has finished.
                places.probes.lasting.fetch_add(1, Ordering::Relaxed);
                return;
            }
            None => {}
            Some(true) if !good => {
                if self.is_probe {
                    places.probes.lasting.fetch_sub(1, Ordering::Relaxed);
                    places.probes.count(false);
                } else {
                    places.calls.spoiled.fetch_add(1, Ordering::Relaxed);
                }
                return self.guard.seen.notify_one();
            }
            Some(before) => {
                self.judged = Some(before);
                return;
            }
        }
        if self.is_probe {
            places.probes.count(false);
            return self.guard.seen.notify_one();
        }
        places.calls.count(good);
        if good {
            places.took_us.fetch_add(self.took.micros(), Ordering::Relaxed);
            return;
        }
        if outcome == Outcome::TooSlow {
            places.late.fetch_add(1, Ordering::Relaxed);
        }
        self.guard.seen.notify_one();
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.release_adaptive_slot();
        let places = &self.guard.places;
        if self.is_probe && self.judged == Some(true) {
            places.probes.lasting.fetch_sub(1, Ordering::Relaxed);
            places.probes.count(true);
            self.guard.seen.notify_one();
        }
        places.release(&places.taken);
    }
}

impl PermitLatency {
    fn micros(self) -> u64 {
        match self {
            Self::Since(began) => u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX),
            Self::Us(us) => us,
        }
    }
}
