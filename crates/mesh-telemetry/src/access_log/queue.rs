//! [`Queue`]: the way of calls to whoever writes them. *Ephemeral*.

use std::mem;
use std::sync::{Mutex, MutexGuard, PoisonError};

use mesh_core::time::UnixMillis;
use tokio::sync::Notify;

use super::entry::{Batch, Ended, Keeps};

/// See the module. Workers lock it for as long as it takes to copy what a line says; the writer to take
/// all that is there.
#[derive(Debug, Default)]
pub(super) struct Queue {
    keeps: Keeps,
    waiting: Mutex<Batch>,
    /// There is something where nothing was.
    came: Notify,
    /// There is much.
    ripened: Notify,
}

impl Queue {
    /// Of calls of which that is kept.
    pub(super) fn new(keeps: Keeps) -> Self {
        Self { keeps, ..Self::default() }
    }

    pub(super) fn keeps(&self) -> Keeps {
        self.keeps
    }

    /// Leaves a call in it; says whether there was room.
    pub(super) fn put(&self, at: UnixMillis, call: &Ended<'_>) -> bool {
        let mut waiting = self.lock();
        if waiting.is_full() {
            return false;
        }
        let was_ripe = waiting.is_ripe();
        waiting.push(at, call, self.keeps);
        let (is_first, is_ripe) = (waiting.len() == 1, waiting.is_ripe());
        drop(waiting);
        // further ones come while the writer is on its way
        if is_first {
            self.came.notify_one();
        }
        if is_ripe && !was_ripe {
            self.ripened.notify_one();
        }
        true
    }

    /// Waits until so many calls are there that they should be taken. Cancel safe.
    pub(super) async fn ripe(&self) {
        while !self.lock().is_ripe() {
            self.ripened.notified().await;
        }
    }

    /// Waits until there are calls, and has them in place of what `batch` was. Cancel safe.
    pub(super) async fn take(&self, batch: &mut Batch) {
        batch.clear();
        while !self.try_take(batch) {
            // at rest nothing is kept for later
            *batch = Batch::default();
            self.came.notified().await;
        }
    }

    /// The same without waiting; says whether there were any.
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
    fn its_writer_is_woken_long_before_it_is_full() {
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
