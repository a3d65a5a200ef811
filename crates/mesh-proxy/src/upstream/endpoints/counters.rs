//! Counts one worker's attempts on one endpoint, until the agent reports them.
//!
//! Counting an attempt is one uncontended atomic addition: the total is derived from the others.

use std::sync::atomic::{AtomicU32, Ordering};

use mesh_core::flow::{Latency, Traffic};

/// The attempts since the last [`take`](Self::take).
#[derive(Debug)]
pub(super) struct AttemptCounters {
    /// Successful and abandoned attempts, by latency bucket.
    timed: [AtomicU32; Latency::BUCKETS],
    failed: AtomicU32,
    denied: AtomicU32,
    /// Attempts in `timed` whose response failed after it had started.
    failed_late: AtomicU32,
}

impl AttemptCounters {
    pub(super) fn new() -> Self {
        Self {
            timed: std::array::from_fn(|_| AtomicU32::new(0)),
            failed: AtomicU32::new(0),
            denied: AtomicU32::new(0),
            failed_late: AtomicU32::new(0),
        }
    }

    pub(super) fn count_timed(&self, took_ns: u64) {
        if let Some(bucket) = self.timed.get(Latency::bucket(took_ns / 1_000)) {
            bucket.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn count_failed(&self) {
        self.failed.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_denied(&self) {
        self.denied.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_failed_late(&self) {
        self.failed_late.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the counts and resets them, or `None` if there were no attempts.
    pub(super) fn take(&self) -> Option<Traffic> {
        // Most counters are zero, and reading one leaves it in the worker's cache.
        let take = |counter: &AtomicU32| match counter.load(Ordering::Relaxed) {
            0 => 0,
            _ => counter.swap(0, Ordering::Relaxed),
        };
        let latency = Latency::of(&self.timed.each_ref().map(take));
        let [failed, denied, failed_late] =
            [&self.failed, &self.denied, &self.failed_late].map(take).map(u64::from);
        let (calls, failed) = (latency.calls() + failed + denied, failed + failed_late);
        let traffic = Traffic { calls, failed, denied, latency, ..Traffic::default() };
        (!traffic.is_none()).then_some(traffic)
    }
}
