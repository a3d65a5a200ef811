//! The write-ahead log: Raft's vote, entries, commit index and purge position on disk.
//!
//! This is durable state. Everything else that a server knows is derived from it.
//!
//! Invariants, each covered by a test:
//! - Acknowledged writes survive a power loss. The vote never regresses, and the log has no gaps.
//! - Records of all kinds reach the disk in the order in which they were submitted.
//! - A dedicated thread syncs all waiting records at once (group commit).
//! - The first write or sync error fails the log permanently. Nothing is retried, because after a
//!   failed sync the kernel may have dropped the data and still return `Ok` the next time.
//! - A write torn by a power loss is discarded. Damage to data that was already synced is an error.
//!
//! `Wal` is the handle, `image` is the in-memory log and `writer` is the thread. `disk` writes and
//! recovers segments, `segment` and `record` define the format, and `vfs` abstracts the file
//! system. docs/internals/decisions/0001-log-storage.md explains why the project has its own log.

mod error;

mod writer;

mod image;

mod disk;

mod segment;

mod record;

mod vfs;

#[cfg(test)]
pub(crate) mod sim;

#[cfg(test)]
mod tests;

use std::io;
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use disk::Disk;
pub use error::WalError;
use mesh_sys::sync::Unpoisoned;
pub use record::LogPosition;
use record::Record;
use tokio::sync::watch;
pub use vfs::{RealVfs, Vfs, VfsFile};
pub use writer::Done;
use writer::{PendingWrite, Shared, State};

/// Size limits and timeouts of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The target size of a segment. If a batch would exceed it, the segment is closed before that
    /// batch, or after it if preallocated zeros remain to be overwritten. Default 16 MiB.
    pub segment_bytes: u64,
    /// The maximum number of zero bytes preallocated past the end of the log. A sync within this
    /// space is much faster, because it need not persist a new file length or new blocks. Default 1
    /// MiB.
    pub zeroed_bytes: u64,
    /// The maximum size of a batch, unless a single record is larger. Default 4 MiB.
    pub batch_bytes: usize,
    /// `Wal::room` waits while more than this many bytes are queued. Default 64 MiB.
    pub queue_bytes: usize,
    /// How long a commit index may wait for other records to share their sync. Default 50 ms.
    pub commit_delay: Duration,
    /// How long a caller waits for the disk before it treats the log as stalled. Default 30 s.
    pub stall_max: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            zeroed_bytes: 1 << 20,
            batch_bytes: 4 << 20,
            queue_bytes: 64 << 20,
            commit_delay: Duration::from_millis(50),
            stall_max: Duration::from_secs(30),
        }
    }
}

/// The log's metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WalState {
    /// The last vote saved.
    pub vote: Option<Bytes>,
    /// The last commit index saved.
    pub committed: Option<LogPosition>,
    /// The last purged entry. All earlier entries are purged too.
    pub purged: Option<LogPosition>,
    /// Index of the first entry, if there is one.
    pub first: Option<u64>,
    /// Index and body of the last entry, if there is one.
    pub last: Option<LogPosition>,
    /// The total size of the entry bodies, all of which are held in memory.
    pub live_bytes: usize,
}

/// A handle to an open log. Clones share the log, and dropping the last one closes it.
///
/// Writes are visible to readers immediately; `done` is called once they are durable. Callers that
/// need their writes ordered must serialize them.
#[derive(Clone)]
pub struct Wal {
    inner: Arc<WriterHandle>,
}

/// Owns the writer thread.
struct WriterHandle {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Wal {
    /// Returns whether `dir` contains any log segment. Blocks.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub fn is_at(vfs: &dyn Vfs, dir: &Path) -> io::Result<bool> {
        match vfs.list(dir) {
            Ok(names) => Ok(names.iter().any(|name| segment::parse_name(name).is_some())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Locks the log in `dir`, so that it cannot be opened until the guard is dropped.
    ///
    /// # Errors
    /// `WalError::Locked` if another handle or process has the log open; `Io` if it does not exist.
    pub(crate) fn lock_dir(vfs: &dyn Vfs, dir: &Path) -> Result<Box<dyn Send + Sync>, WalError> {
        disk::lock(vfs, dir)
    }

    /// Opens or creates the log in `dir` on the local file system. Blocks during replay.
    ///
    /// # Errors
    /// `WalError::Locked` if another handle or process has the log open; `Corrupt`, `Missing`,
    /// `Gap` or `Version` if the log is unusable; `Io` on a file system error.
    pub fn open(dir: &Path, options: Options) -> Result<Self, WalError> {
        Self::open_on(Arc::new(RealVfs), dir, options)
    }

    /// Like `Wal::open`, but on the given file system.
    ///
    /// # Errors
    /// See `Wal::open`.
    pub fn open_on(vfs: Arc<dyn Vfs>, dir: &Path, options: Options) -> Result<Self, WalError> {
        #[cfg(test)]
        let pacing = vfs.pace();
        let (disk, image) = Disk::open(vfs, dir, &options)?;
        let shared = Arc::new(Shared::new(options, image));
        let writer_shared = Arc::clone(&shared);
        #[cfg(test)]
        if let Some(pacing) = pacing {
            pacing.start(writer_shared, disk);
            return Ok(Self { inner: Arc::new(WriterHandle { shared, thread: Mutex::new(None) }) });
        }
        let thread = std::thread::Builder::new()
            .name("wal-writer".to_owned())
            .spawn(move || writer::run(&writer_shared, disk))
            .map_err(|error| WalError::io("start a writer for", dir, error))?;
        Ok(Self { inner: Arc::new(WriterHandle { shared, thread: Mutex::new(Some(thread)) }) })
    }

    /// Saves the vote, replacing the previous one.
    ///
    /// # Errors
    /// `WalError::TooLarge`, or the error that stopped the log. In that case `done` is not called.
    pub fn save_vote(&self, vote: Bytes, done: Done) -> Result<(), WalError> {
        let record = Record::Vote(vote);
        record.check_len()?;
        self.submit(self.shared().lock()?, record, Some(done));
        Ok(())
    }

    /// Appends entries with consecutive indices and calls `done` once the last one is durable. If
    /// `entries` is empty, `done` is called after the next sync.
    ///
    /// # Errors
    /// `WalError::Hole` if the indices do not continue the log consecutively, `WalError::TooLarge`,
    /// or the error that stopped the log. In that case nothing is appended and `done` is not
    /// called.
    pub fn append(&self, entries: Vec<(u64, Bytes)>, done: Done) -> Result<(), WalError> {
        let state = self.shared().lock()?;
        let mut expected = None;
        let mut ops = Vec::with_capacity(entries.len());
        for (index, body) in entries {
            match expected {
                None => state.image.check_next(index)?,
                Some(expected) if expected != index => {
                    return Err(WalError::Hole { found: index, expected });
                }
                Some(_) => {}
            }
            expected = Some(index.saturating_add(1));
            let record = Record::Entry { index, body };
            record.check_len()?;
            ops.push(PendingWrite { record, done: None });
        }
        match ops.last_mut() {
            Some(last) => last.done = Some(done),
            // Attach the callback to a no-op record, so that it keeps its place in the order.
            None => {
                let record = Record::TruncateAfter(Some(u64::MAX));
                ops.push(PendingWrite { record, done: Some(done) });
            }
        }
        self.shared().submit(state, ops);
        Ok(())
    }

    /// Returns whether a write is queued or in progress.
    pub fn is_busy(&self) -> bool {
        self.shared().lock().is_ok_and(|state| state.is_busy())
    }

    /// Removes the entries after `last`, or all entries if it is `None`.
    ///
    /// # Errors
    /// Fails if the log has failed or is closed.
    pub fn truncate_after(&self, last: Option<u64>) -> Result<(), WalError> {
        self.submit(self.shared().lock()?, Record::TruncateAfter(last), None);
        Ok(())
    }

    /// Removes the entries up to and including `position`, which may be past the last entry. Does
    /// nothing if they are already purged.
    ///
    /// # Errors
    /// `WalError::TooLarge`, or the error that stopped the log.
    pub fn purge(&self, position: LogPosition) -> Result<(), WalError> {
        let state = self.shared().lock()?;
        if state.image.metadata.purged_index() >= Some(position.index) {
            return Ok(());
        }
        let record = Record::Purge(position);
        record.check_len()?;
        self.submit(state, record, None);
        Ok(())
    }

    /// Saves the commit index within `Options::commit_delay`. A crash may lose the latest value.
    ///
    /// # Errors
    /// `WalError::TooLarge`, or the error that stopped the log.
    pub fn save_committed(&self, position: Option<LogPosition>) -> Result<(), WalError> {
        let record = Record::Committed(position);
        record.check_len()?;
        self.submit(self.shared().lock()?, record, None);
        Ok(())
    }

    /// Returns a consistent view of the entries in `range`, in order.
    ///
    /// `max_bytes` limits the total size of their bodies. The first entry is returned regardless of
    /// its size.
    ///
    /// # Errors
    /// Fails if the log has failed or is closed.
    pub fn read(
        &self, range: impl RangeBounds<u64>, max_bytes: usize,
    ) -> Result<Vec<(u64, Bytes)>, WalError> {
        let state = self.shared().lock()?;
        if is_empty(&range) {
            return Ok(Vec::new());
        }
        let mut bytes = 0;
        let entries = state.image.entries.range(range);
        let fitting = entries.take_while(|(_, body)| {
            let first = bytes == 0;
            bytes += body.len().max(1);
            first || bytes <= max_bytes
        });
        Ok(fitting.map(|(index, body)| (*index, body.clone())).collect())
    }

    /// Returns the total size of the entries after `index`, or of all entries if it is `None`.
    /// Takes linear time.
    ///
    /// # Errors
    /// Fails if the log has failed or is closed.
    pub fn bytes_after(&self, index: Option<u64>) -> Result<usize, WalError> {
        let state = self.shared().lock()?;
        let first = index.map_or(0, |index| index.saturating_add(1));
        Ok(state.image.entries.range(first..).map(|(_, body)| body.len()).sum())
    }

    /// Returns how long ago a sync last took too long for an election, if one has.
    pub(crate) fn slow_sync_age(&self) -> Option<Duration> {
        Some(self.shared().lock().ok()?.slow_sync_at?.elapsed())
    }

    /// Returns the vote, the commit and purge positions, and the first and last entry.
    ///
    /// # Errors
    /// Fails if the log has failed or is closed.
    pub fn state(&self) -> Result<WalState, WalError> {
        let state = self.shared().lock()?;
        let image = &state.image;
        let last = image.entries.last_key_value();
        Ok(WalState {
            vote: image.metadata.vote.clone(),
            committed: image.metadata.committed.clone(),
            purged: image.metadata.purged.clone(),
            first: image.entries.keys().next().copied(),
            last: last.map(|(index, body)| LogPosition { index: *index, body: body.clone() }),
            live_bytes: image.live_bytes,
        })
    }

    /// Returns a channel whose value becomes `Some` when the log fails. The server must then exit.
    pub fn failed(&self) -> watch::Receiver<Option<WalError>> {
        self.shared().failed.subscribe()
    }

    /// Waits until at most `Options::queue_bytes` are queued. Cancel safe.
    ///
    /// # Errors
    /// `WalError::Stalled` after `Options::stall_max`.
    pub async fn room(&self) -> Result<(), WalError> {
        let Options { queue_bytes, stall_max, .. } = self.shared().options;
        if *self.shared().queued.borrow() <= queue_bytes {
            return Ok(());
        }
        let mut queued = self.shared().queued.subscribe();
        let enough = queued.wait_for(|queued| *queued <= queue_bytes);
        match tokio::time::timeout(stall_max, enough).await {
            Ok(_) => Ok(()),
            Err(_) => Err(WalError::Stalled(stall_max)),
        }
    }

    /// Like `Wal::save_vote`, but blocks until the vote is durable.
    ///
    /// # Errors
    /// Those of `Wal::save_vote`, and `WalError::Stalled`, after which the vote may still be saved.
    pub fn save_vote_blocking(&self, vote: Bytes) -> Result<(), WalError> {
        self.submit_and_wait(|done| self.save_vote(vote, done))
    }

    /// Like `Wal::append`, but blocks until the entries and all earlier writes are durable.
    ///
    /// # Errors
    /// Those of `Wal::append`, and `WalError::Stalled`, after which the entries may still be
    /// written.
    pub fn append_blocking(&self, entries: Vec<(u64, Bytes)>) -> Result<(), WalError> {
        self.submit_and_wait(|done| self.append(entries, done))
    }

    /// Flushes the queue, stops the writer and blocks until it has exited. Later operations return
    /// `WalError::Closed`.
    ///
    /// # Errors
    /// Fails if the log has already failed or the final write fails.
    pub fn close(&self) -> Result<(), WalError> {
        self.inner.join();
        match &*self.shared().failed.borrow() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// How long a caller should wait for `done`.
    pub fn stall_max(&self) -> Duration {
        self.shared().options.stall_max
    }

    fn submit_and_wait(
        &self, start: impl FnOnce(Done) -> Result<(), WalError>,
    ) -> Result<(), WalError> {
        let (tx, rx) = mpsc::sync_channel(1);
        start(Box::new(move |outcome| {
            // The caller may have timed out.
            let _ = tx.send(outcome);
        }))?;
        match rx.recv_timeout(self.stall_max()) {
            Ok(outcome) => outcome,
            Err(mpsc::RecvTimeoutError::Timeout) => Err(WalError::Stalled(self.stall_max())),
            Err(mpsc::RecvTimeoutError::Disconnected) => Err(WalError::Closed),
        }
    }

    fn submit(&self, state: MutexGuard<'_, State>, record: Record, done: Option<Done>) {
        self.shared().submit(state, vec![PendingWrite { record, done }]);
    }

    fn shared(&self) -> &Shared {
        &self.inner.shared
    }
}

impl WriterHandle {
    fn join(&self) {
        self.shared.close();
        let thread = self.thread.lock().unpoisoned().take();
        let current_thread = std::thread::current().id();
        if let Some(thread) = thread.filter(|thread| thread.thread().id() != current_thread) {
            // A panic in the writer has already been reported through `failed`.
            let _ = thread.join();
        }
    }
}

impl Drop for WriterHandle {
    fn drop(&mut self) {
        self.join();
    }
}

impl std::fmt::Debug for Wal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Wal").finish_non_exhaustive()
    }
}

/// Returns whether `range` is empty. `BTreeMap::range` panics on some empty ranges.
fn is_empty(range: &impl RangeBounds<u64>) -> bool {
    use std::ops::Bound::{Excluded, Included, Unbounded};
    match (range.start_bound(), range.end_bound()) {
        (Included(start), Included(end)) => start > end,
        (Included(start) | Excluded(start), Excluded(end)) | (Excluded(start), Included(end)) => {
            start >= end
        }
        (Unbounded, _) | (_, Unbounded) => false,
    }
}
