//! The queue between the proxy's workers and a sink's writer. *Ephemeral*.

use std::mem;
use std::sync::{Mutex, MutexGuard, PoisonError};

use mesh_core::time::UnixMillis;
use tokio::sync::Notify;

use super::entry::{Batch, Ended, Keeps};

/// A bounded queue of access log records. A worker holds the lock while it copies one record, and
/// the writer while it swaps out the whole batch.
#[derive(Debug, Default)]
pub(super) struct Queue {
    keeps: Keeps,
    waiting: Mutex<Batch>,
    /// Notified when the queue becomes non-empty.
    came: Notify,
    /// Notified when the queue should be flushed.
    ripened: Notify,
}

impl Queue {
    /// Creates a queue that stores records in the given form.
    pub(super) fn new(keeps: Keeps) -> Self {
        Self { keeps, ..Self::default() }
    }

    pub(super) fn keeps(&self) -> Keeps {
        self.keeps
    }

    /// Enqueues a record. Returns `false` if the queue is full.
    pub(super) fn put(&self, at: UnixMillis, call: &Ended<'_>) -> bool {
        let mut waiting = self.lock();
        if waiting.is_full() {
            return false;
        }
        let was_ripe = waiting.is_ripe();
        waiting.push(at, call, self.keeps);
        let (is_first, is_ripe) = (waiting.len() == 1, waiting.is_ripe());
        drop(waiting);
        // Later records accumulate while the writer wakes up.
        if is_first {
            self.came.notify_one();
        }
        if is_ripe && !was_ripe {
            self.ripened.notify_one();
        }
        true
    }

    /// Waits until enough records are queued that they should be flushed. Cancel safe.
    pub(super) async fn ripe(&self) {
        while !self.lock().is_ripe() {
            self.ripened.notified().await;
        }
    }

    /// Waits for records and replaces the contents of `batch` with them. Cancel safe.
    pub(super) async fn take(&self, batch: &mut Batch) {
        batch.clear();
        while !self.try_take(batch) {
            // Release the buffers while idle.
            *batch = Batch::default();
            self.came.notified().await;
        }
    }

    /// Like `take`, but does not wait. Returns whether there were any records.
    pub(super) fn try_take(&self, batch: &mut Batch) -> bool {
        let mut waiting = self.lock();
        if waiting.is_empty() {
            *waiting = Batch::default();
            return false;
        }
        waiting.settle();
        mem::swap(&mut *waiting, batch);
        true
    }

    fn lock(&self) -> MutexGuard<'_, Batch> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::access_log::limits::QUEUE_MAX;
    use crate::access_log::testing::seen;

    #[test]
    fn writer_wakes_well_before_queue_is_full() {
        let queue = Queue::new(Keeps::Line);
        let mut ripe = Box::pin(queue.ripe());
        let mut count = 0;
        while (&mut ripe).now_or_never().is_none() {
            assert!(queue.put(UnixMillis(0), &seen("/")), "full, and nobody was told");
            count += 1;
        }
        assert!((1_000..=QUEUE_MAX / 4).contains(&count), "{count}");
        assert!(queue.try_take(&mut Batch::default()));
        assert!(queue.ripe().now_or_never().is_none());
    }
}
