//! Counts one attempt for the gates of a rollout, and for the comparison of its outcomes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mesh_core::flow::Latency;
use mesh_core::name::{InstanceId, NodeName};
use mesh_core::resource::Endpoint;
use mesh_core::rollout::{
    AttemptOutcome, ClientShares, Comparison, Counts, RunOutcomes, SubsetOutcomes,
};

use super::GateCounter;
use crate::state::model::Rollout;

/// After this many milliseconds without a response, an attempt counts as hanging.
const HANGING_MS: u64 = 10_000;
/// A WebSocket that ends sooner was probably refused.
const EARLY_CLOSE: Duration = Duration::from_secs(1);
/// The reset of an older stream says more about its caller than about the release.
const RESET_WITHIN: Duration = Duration::from_secs(60);
/// The most instances of a canary that get time to warm up.
const INSTANCES_MAX: usize = 4_096;

/// The side that one request was sent to.
#[derive(Debug)]
pub(crate) struct GateProbe {
    pub(super) counter: Arc<GateCounter>,
    pub(super) is_canary: bool,
    /// Whether the stable subset could take this request of the canary.
    pub(super) has_stable: bool,
    pub(super) session: Option<u64>,
    pub(super) rollout: Arc<Rollout>,
}

impl GateProbe {
    /// Returns whether `endpoint` is on the request's side. Other attempts count for neither.
    pub(crate) fn covers(&self, endpoint: &Endpoint) -> bool {
        !self.is_canary || endpoint.subsets.contains(&self.rollout.canary)
    }

    /// Returns whether `endpoint` is of the canary, and the request could go to stable instead.
    pub(crate) fn may_avoid(&self, endpoint: &Endpoint) -> bool {
        self.has_stable && self.covers(endpoint)
    }
}

/// The outcomes of one run that have not been reported.
#[derive(Debug, Default)]
pub(super) struct Outcomes {
    unreported: RunOutcomes,
    /// The attempts without a response by number, each with its start, its side and its session.
    waiting: BTreeMap<u64, (u64, bool, Option<u64>)>,
    last_number: u64,
    clients: ClientShares,
    /// The same for whole exchanges, by their time, in classes of about a factor of three.
    exchange_clients: [ClientShares; Latency::BUCKETS / 3],
    instances: BTreeMap<(NodeName, InstanceId), Arc<InstanceUse>>,
}

/// How much this host has used an instance of the canary.
#[derive(Debug)]
struct InstanceUse {
    first_at: u64,
    exchanges: AtomicU64,
}

impl Outcomes {
    fn record(
        &mut self, outcome: (AttemptOutcome, u8), (is_canary, session): (bool, Option<u64>),
        now: u64,
    ) {
        if !is_canary || self.clients.admit(Some(outcome.0), session, now) {
            self.side(is_canary).record(outcome, 1);
        }
    }

    fn side(&mut self, is_canary: bool) -> &mut SubsetOutcomes {
        if is_canary { &mut self.unreported.canary } else { &mut self.unreported.stable }
    }
}

impl GateCounter {
    pub(super) fn take_outcomes(&self) -> Option<RunOutcomes> {
        let (now, mut sums) = (self.now(), self.lock());
        let outcomes = &mut sums.outcomes;
        while let Some(oldest) = outcomes.waiting.first_entry()
            && now.saturating_sub(oldest.get().0) >= HANGING_MS
        {
            let (_, is_canary, session) = oldest.remove();
            outcomes.record((AttemptOutcome::Hanging, 0), (is_canary, session), now);
        }
        let mut taken = std::mem::take(&mut outcomes.unreported);
        let is_empty = taken == RunOutcomes::default();
        taken.run = self.gates.id;
        (!is_empty).then_some(taken)
    }
}

/// One attempt of a request.
#[derive(Debug)]
pub(crate) struct GateAttempt {
    probe: Arc<GateProbe>,
    number: u64,
    /// Whether it counts if it is bad for a gate. That is decided once.
    is_admitted: OnceLock<bool>,
    has_outcome: AtomicBool,
    instance: Option<Arc<InstanceUse>>,
    /// Whether the time of its current exchange is not judged.
    is_warming_up: AtomicBool,
    /// The time that the gates have counted, in nanoseconds, or `u64::MAX` if none.
    counted_ns: AtomicU64,
}

impl GateAttempt {
    pub(crate) fn begin(probe: &Arc<GateProbe>, endpoint: &Endpoint) -> Arc<Self> {
        let (now, mut sums) = (probe.counter.now(), probe.counter.lock());
        let outcomes = &mut sums.outcomes;
        outcomes.last_number += 1;
        outcomes.side(probe.is_canary).attempts += 1;
        outcomes.waiting.insert(outcomes.last_number, (now, probe.is_canary, probe.session));
        if let Some(session) = probe.session.filter(|_| probe.is_canary) {
            outcomes.clients.note(session);
            outcomes.exchange_clients.iter_mut().for_each(|clients| clients.note(session));
        }
        let instance = (probe.is_canary && outcomes.instances.len() < INSTANCES_MAX).then(|| {
            let entry =
                outcomes.instances.entry((endpoint.node.clone(), endpoint.instance.clone()));
            Arc::clone(entry.or_insert_with(|| {
                Arc::new(InstanceUse { first_at: now, exchanges: AtomicU64::new(0) })
            }))
        });
        let (probe, number) = (Arc::clone(probe), outcomes.last_number);
        let attempt = Self {
            probe,
            number,
            is_admitted: OnceLock::new(),
            has_outcome: AtomicBool::new(false),
            instance,
            is_warming_up: AtomicBool::new(false),
            counted_ns: AtomicU64::new(u64::MAX),
        };
        attempt.begin_exchange();
        Arc::new(attempt)
    }

    /// Notes a request, or a further turn of a TCP connection.
    pub(crate) fn begin_exchange(&self) {
        let Some(InstanceUse { first_at, exchanges }) = self.instance.as_deref() else { return };
        let age_ms = self.probe.counter.now().saturating_sub(*first_at);
        let is_warming_up =
            self.probe.rollout.is_warming_up(age_ms, exchanges.fetch_add(1, Ordering::Relaxed));
        self.is_warming_up.store(is_warming_up, Ordering::Relaxed);
    }

    pub(crate) fn is_warming_up(&self) -> bool {
        self.is_warming_up.load(Ordering::Relaxed)
    }

    /// Returns whether an exchange is compared. It is not if one session has most of those like it.
    pub(crate) fn admits(&self, outcome: Option<AttemptOutcome>, time_us: Option<u64>) -> bool {
        let GateProbe { counter, is_canary: true, session: session @ Some(_), .. } = &*self.probe
        else {
            return true;
        };
        let class = time_us.map_or(0, Latency::bucket) / 3;
        counter.lock().outcomes.exchange_clients[class].admit(outcome, *session, counter.now())
    }

    /// Counts a response for the gates that only its body has made it too slow for.
    pub(crate) fn count_body(&self, took: Duration) {
        let head_ns = self.counted_ns.load(Ordering::Relaxed);
        let whole_ns = head_ns.saturating_add(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX));
        let [head, whole] = [head_ns, whole_ns].map(|ns| self.counts(ns, false).bad);
        if head != whole {
            let bad = std::array::from_fn(|gate| whole[gate].saturating_sub(head[gate]));
            self.add(Counts { bad, ..Counts::default() });
        }
    }

    /// Counts an attempt whose response started, or that failed, after `took_ns`.
    pub(crate) fn count(&self, took_ns: u64, has_failed: bool) {
        self.stop_waiting();
        self.counted_ns.store(took_ns, Ordering::Relaxed);
        self.add(self.counts(took_ns, has_failed));
    }

    /// Turns a counted success into a failure, after a reset or an error in gRPC trailers.
    pub(crate) fn count_late_failure(&self) {
        self.add(Counts { requests: 0, ..self.counts(0, true) });
    }

    /// Counts an attempt that the caller or a hedge cancelled. The gates count it only if it was
    /// already too slow.
    pub(crate) fn count_abandoned(&self, waited_ns: u64) {
        self.count_outcome((AttemptOutcome::Abandoned, 0));
        let counts = self.counts(waited_ns, false);
        if counts.has_bad() {
            self.add(counts);
        }
    }

    /// Counts the HTTP `status` and the `grpc` status of the response or of its trailers.
    pub(crate) fn count_response(&self, status: u16, grpc: Option<u8>) {
        if let Some(outcome) = AttemptOutcome::of_response(status, grpc) {
            self.count_outcome(outcome);
        }
    }

    /// Counts the end of a stream that `lasted` so long. `received` is `None` for a WebSocket, and
    /// for a TCP connection says whether the instance sent anything.
    pub(crate) fn count_stream_end(
        &self, lasted: Duration, is_reset: bool, received: Option<bool>,
    ) {
        if is_reset && lasted < RESET_WITHIN {
            self.count_outcome((AttemptOutcome::Reset, 0));
        } else if lasted < EARLY_CLOSE && received != Some(true) {
            self.count_outcome((AttemptOutcome::ClosedEarly, 0));
        }
    }

    /// Counts `outcome`, unless the attempt has one.
    pub(crate) fn count_outcome(&self, outcome: (AttemptOutcome, u8)) {
        let GateProbe { counter, is_canary, session, .. } = &*self.probe;
        if !self.has_outcome.swap(true, Ordering::Relaxed) {
            counter.lock().outcomes.record(outcome, (*is_canary, *session), counter.now());
        }
    }

    fn is_admitted(&self) -> bool {
        let GateProbe { counter, is_canary, session, .. } = &*self.probe;
        !is_canary
            || *self.is_admitted.get_or_init(|| {
                counter.lock().outcomes.clients.admit(None, *session, counter.now())
            })
    }

    fn stop_waiting(&self) {
        self.probe.counter.lock().outcomes.waiting.remove(&self.number);
    }

    fn counts(&self, took_ns: u64, has_failed: bool) -> Counts {
        let latency_us = took_ns / 1000;
        let judged_us = if self.is_warming_up() { 0 } else { latency_us };
        Counts {
            latency_us,
            ..Counts::of_attempt(&self.probe.counter.gates.gates, judged_us, has_failed)
        }
    }

    fn add(&self, counts: Counts) {
        if counts.has_bad() && !self.is_admitted() {
            return;
        }
        let mut sides = Comparison::default();
        *if self.probe.is_canary { &mut sides.canary } else { &mut sides.stable } = counts;
        self.probe.counter.add(&sides);
    }
}

impl Drop for GateAttempt {
    fn drop(&mut self) {
        self.stop_waiting();
    }
}
