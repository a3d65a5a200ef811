//! The writer thread. It writes the queued records as one batch, syncs once and runs the callbacks
//! in order. It stops at the first error.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use mesh_net::log_throttle::LogThrottle;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::watch;

use super::disk::Disk;
use super::image::Image;
use super::record::Record;
use super::{Options, WalError};

/// A vote is only counted if the voter has synced it within the shortest election timeout.
const SLOW_SYNC: Duration = Duration::from_millis(500);

/// A callback that runs once, on the writer thread, when a record is durable or has failed. It must
/// not block.
pub type Done = Box<dyn FnOnce(Result<(), WalError>) + Send>;

/// A queued record and its callback.
pub(super) struct PendingWrite {
    pub(super) record: Record,
    pub(super) done: Option<Done>,
}

impl PendingWrite {
    /// Returns whether the record must be written immediately. Only the commit index may wait to
    /// share a sync.
    fn is_urgent(&self) -> bool {
        !matches!(self.record, Record::Committed(_))
    }
}

/// State shared between the callers and the writer thread.
pub(super) struct Shared {
    pub(super) options: Options,
    state: Mutex<State>,
    work_available: Condvar,
    /// Set once, by the first error.
    pub(super) failed: watch::Sender<Option<WalError>>,
    /// Bytes queued or being written.
    pub(super) queued: watch::Sender<usize>,
}

/// The in-memory log and the write queue. They share one lock, so that their order cannot differ.
pub(super) struct State {
    pub(super) image: Image,
    pending: VecDeque<PendingWrite>,
    /// The deadline for writing the oldest commit index in `pending`, unless an urgent record comes
    /// first.
    commit_deadline: Option<Instant>,
    urgent: usize,
    /// When a sync last took `SLOW_SYNC` or longer.
    pub(super) slow_sync_at: Option<Instant>,
    writer: WriterActivity,
    closed: bool,
    failed: Option<WalError>,
}

/// What the writer thread is doing. Waking it costs as much as a write, so callers do so only when
/// necessary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriterActivity {
    /// The writer is busy and checks the queue when it finishes.
    Busy,
    /// The writer checks the queue within `Options::commit_delay`.
    Lingering,
    /// The writer checks the queue only when woken.
    Sleeping,
}

impl Shared {
    pub(super) fn new(options: Options, image: Image) -> Self {
        let state = State {
            image,
            pending: VecDeque::new(),
            commit_deadline: None,
            urgent: 0,
            slow_sync_at: None,
            writer: WriterActivity::Busy,
            closed: false,
            failed: None,
        };
        Self {
            options,
            state: Mutex::new(state),
            work_available: Condvar::new(),
            failed: watch::Sender::new(None),
            queued: watch::Sender::new(0),
        }
    }

    /// Locks the state. Fails if the log has failed or is closed.
    pub(super) fn lock(&self) -> Result<MutexGuard<'_, State>, WalError> {
        let state = self.state();
        match &state.failed {
            Some(error) => Err(error.clone()),
            None if state.closed => Err(WalError::Closed),
            None => Ok(state),
        }
    }

    /// Applies `ops` in memory and queues them, atomically with any checks made while holding
    /// `state`.
    pub(super) fn submit(&self, mut state: MutexGuard<'_, State>, ops: Vec<PendingWrite>) {
        let mut bytes = 0;
        for op in ops {
            bytes += op.record.len();
            state.push(op, &self.options);
        }
        // Add the bytes before the writer can see the records, or it could subtract them first.
        self.queued.send_modify(|queued| *queued += bytes);
        let should_wake = state.needs_waking();
        drop(state);
        if should_wake {
            self.work_available.notify_one();
        }
    }

    /// Makes the writer exit once the queue is empty.
    pub(super) fn close(&self) {
        self.state().closed = true;
        self.work_available.notify_one();
    }

    /// Locks the state, ignoring poisoning: no code under this lock panics in the middle of an
    /// update.
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unpoisoned()
    }

    /// Waits for the next batch, which has at most `batch_bytes` unless a single record is larger.
    /// Returns `None` once the log is closed and the queue is empty.
    fn next_batch(&self) -> Option<Vec<PendingWrite>> {
        let mut state = self.state();
        // A commit index usually follows entries. Use a timed wait first, so that it needs no
        // wakeup.
        let mut linger = Some(self.options.commit_delay);
        loop {
            let now = Instant::now();
            if state.is_ready(now) {
                state.writer = WriterActivity::Busy;
                return Some(state.drain(self.options.batch_bytes));
            }
            if state.closed {
                return None;
            }
            let due = state.commit_deadline.map(|due| due.saturating_duration_since(now));
            state = if let Some(time) = due.or_else(|| linger.take()) {
                state.writer = WriterActivity::Lingering;
                self.work_available.wait_timeout(state, time).unpoisoned().0
            } else {
                state.writer = WriterActivity::Sleeping;
                self.work_available.wait(state).unpoisoned()
            };
        }
    }

    /// Reports the result of a batch to its callbacks. Returns whether the log is still usable.
    pub(super) fn complete_batch(
        &self, disk: &mut Disk, batch: Vec<PendingWrite>, written: Result<(), WalError>,
    ) -> bool {
        let bytes: usize = batch.iter().map(|op| op.record.len()).sum();
        if let Err(error) = written {
            self.fail(&error, batch);
            return false;
        }
        run_callbacks(batch, &Ok(()));
        if let Err(error) = disk.drop_purged() {
            self.fail(&error, Vec::new());
            return false;
        }
        self.queued.send_modify(|queued| *queued = queued.saturating_sub(bytes));
        true
    }

    /// Like `next_batch`, but does not wait. Returns an empty batch if nothing is queued.
    #[cfg(test)]
    pub(super) fn take_now(&self) -> Vec<PendingWrite> {
        let mut state = self.state();
        state.writer = WriterActivity::Busy;
        if state.pending.is_empty() { Vec::new() } else { state.drain(self.options.batch_bytes) }
    }

    /// Marks the writer as idle after a batch from `take_now`.
    #[cfg(test)]
    pub(super) fn rest(&self) {
        self.state().writer = WriterActivity::Sleeping;
    }

    /// Fails the log: rejects new writes, then reports the error to `batch` and all queued writes
    /// in order.
    fn fail(&self, error: &WalError, batch: Vec<PendingWrite>) {
        let mut state = self.state();
        state.failed.get_or_insert_with(|| error.clone());
        let rest = std::mem::take(&mut state.pending);
        drop(state);
        self.failed.send_modify(|failed| {
            failed.get_or_insert_with(|| error.clone());
        });
        self.queued.send_replace(0);
        run_callbacks(batch.into_iter().chain(rest), &Err(error.clone()));
    }
}

impl State {
    fn push(&mut self, op: PendingWrite, options: &Options) {
        self.image.apply(&op.record);
        if op.is_urgent() {
            self.urgent += 1;
        } else {
            self.commit_deadline.get_or_insert_with(|| Instant::now() + options.commit_delay);
        }
        self.pending.push_back(op);
    }

    /// Returns whether a write is queued or in progress.
    pub(super) fn is_busy(&self) -> bool {
        self.writer == WriterActivity::Busy || self.urgent > 0
    }

    fn needs_waking(&self) -> bool {
        match self.writer {
            WriterActivity::Busy => false,
            WriterActivity::Lingering => self.urgent > 0,
            WriterActivity::Sleeping => true,
        }
    }

    fn is_ready(&self, now: Instant) -> bool {
        let due = self.closed || self.commit_deadline.is_some_and(|due| due <= now);
        self.urgent > 0 || (due && !self.pending.is_empty())
    }

    fn drain(&mut self, batch_bytes: usize) -> Vec<PendingWrite> {
        let mut bytes = 0;
        let fitting = self.pending.iter().take_while(|op| {
            bytes += op.record.len();
            bytes <= batch_bytes
        });
        let count = fitting.count();
        let batch: Vec<PendingWrite> =
            self.pending.drain(..count.clamp(1, self.pending.len())).collect();
        self.urgent -= batch.iter().filter(|op| op.is_urgent()).count();
        if self.pending.iter().all(PendingWrite::is_urgent) {
            self.commit_deadline = None;
        }
        batch
    }
}

/// The writer thread's body.
pub(super) fn run(shared: &Shared, mut disk: Disk) {
    let _guard = FailOnPanic(shared);
    let slow_syncs = LogThrottle::per_minute(1);
    while let Some(batch) = shared.next_batch() {
        let started_at = Instant::now();
        let written = disk.commit(batch.iter().map(|op| &op.record));
        let took = started_at.elapsed();
        if took >= SLOW_SYNC
            && let Ok(mut state) = shared.lock()
        {
            state.slow_sync_at = Some(Instant::now());
        }
        if took >= SLOW_SYNC
            && let Some(suppressed) = slow_syncs.allow()
        {
            tracing::warn!(
                suppressed,
                "the disk took {} ms to sync the Raft log, which can keep the servers from \
                 electing a leader: give the data directory a faster or less busy disk",
                took.as_millis()
            );
        }
        if !shared.complete_batch(&mut disk, batch, written) {
            return;
        }
    }
    if let Err(error) = disk.seal() {
        shared.fail(&error, Vec::new());
    }
}

fn run_callbacks(ops: impl IntoIterator<Item = PendingWrite>, outcome: &Result<(), WalError>) {
    for done in ops.into_iter().filter_map(|op| op.done) {
        done(outcome.clone());
    }
}

/// Fails the log if a `done` callback panics, so that other callers do not wait for a dead thread.
struct FailOnPanic<'a>(&'a Shared);

impl Drop for FailOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail(&WalError::Closed, Vec::new());
        }
    }
}
