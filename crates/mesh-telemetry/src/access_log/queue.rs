//! The queue between the proxy's workers and a sink's writer. *Ephemeral*.

use std::mem;
use std::sync::{Mutex, MutexGuard};

use mesh_core::time::UnixMillis;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::Notify;

use super::client::ClientRecord;
use super::entry::{AccessRecord, EntryBatch, QueueMode};

/// A bounded queue of access log records. A worker holds the lock while it copies one record, and
/// the writer while it swaps out the whole batch.
#[derive(Debug, Default)]
pub(super) struct SinkQueue {
    mode: QueueMode,
    pending: Mutex<EntryBatch>,
    /// Notified when the queue becomes non-empty.
    non_empty: Notify,
    /// Notified when the queue should be flushed.
    flush_ready: Notify,
}

impl SinkQueue {
    /// Creates a queue that stores records in the given form.
    pub(super) fn new(mode: QueueMode) -> Self {
        Self { mode, ..Self::default() }
    }

    pub(super) fn mode(&self) -> QueueMode {
        self.mode
    }

    /// Enqueues a record. Returns `false` if the queue is full. A service that `is_quiet` gets more room.
    pub(super) fn put(
        &self, at: UnixMillis, (record, client): (&AccessRecord<'_>, Option<&ClientRecord<'_>>),
        is_quiet: bool,
    ) -> bool {
        let mut pending = self.lock();
        if pending.is_full(is_quiet) {
            return false;
        }
        let was_flushable = pending.should_flush();
        pending.push_with_client(at, (record, client), self.mode);
        let (is_first, is_flushable) = (pending.len() == 1, pending.should_flush());
        drop(pending);
        // Later records accumulate while the writer wakes up.
        if is_first {
            self.non_empty.notify_one();
        }
        if is_flushable && !was_flushable {
            self.flush_ready.notify_one();
        }
        true
    }

    /// Waits until enough records are queued that they should be flushed. Cancel safe.
    pub(super) async fn wait_for_flush_threshold(&self) {
        while !self.lock().should_flush() {
            self.flush_ready.notified().await;
        }
    }

    /// Waits for records and replaces the contents of `batch` with them. Cancel safe.
    pub(super) async fn take(&self, batch: &mut EntryBatch) {
        batch.clear();
        while !self.try_take(batch) {
            // Release the buffers while idle.
            *batch = EntryBatch::default();
            self.non_empty.notified().await;
        }
    }

    /// Like `take`, but does not wait. Returns whether there were any records.
    pub(super) fn try_take(&self, batch: &mut EntryBatch) -> bool {
        let mut pending = self.lock();
        if pending.is_empty() {
            *pending = EntryBatch::default();
            return false;
        }
        pending.flush_recent();
        mem::swap(&mut *pending, batch);
        true
    }

    fn lock(&self) -> MutexGuard<'_, EntryBatch> {
        self.pending.lock().unpoisoned()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::access_log::limits::QUEUE_MAX;
    use crate::access_log::testing::sample_record;

    #[test]
    fn writer_wakes_well_before_queue_is_full() {
        let queue = SinkQueue::new(QueueMode::Line);
        let mut ripe = Box::pin(queue.wait_for_flush_threshold());
        let mut count = 0;
        while (&mut ripe).now_or_never().is_none() {
            assert!(
                queue.put(UnixMillis(0), (&sample_record("/"), None), false),
                "the queue filled up without waking the writer"
            );
            count += 1;
        }
        assert!((1_000..=QUEUE_MAX / 4).contains(&count), "{count}");
        assert!(queue.try_take(&mut EntryBatch::default()));
        assert!(queue.wait_for_flush_threshold().now_or_never().is_none());
    }
}
