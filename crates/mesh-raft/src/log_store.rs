//! Adapts the write-ahead log to openraft's log storage traits.
//!
//! State kind: *durable*. Entries, votes and log IDs are encoded here (MessagePack with field
//! names) and stored in `Wal`.

mod arena;
mod entry_cache;
pub(crate) mod released;

use std::error::Error as _;
use std::fmt::{Debug, Display};
use std::io;
use std::ops::RangeBounds;
use std::sync::{Arc, Mutex, MutexGuard};

use arena::EntryArena;
use bytes::Bytes;
use entry_cache::EntryCache;
use mesh_sys::sync::Unpoisoned;
use openraft::OptionalSend;
use openraft::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
pub use released::LogStore;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::commit_times::Commits;
use crate::types::RaftConfig;
use crate::wal::{LogPosition, Wal, WalError};

/// The size limit for the entries of one replication message. At least one entry is always sent.
const REPLICATE_BYTES: usize = 1 << 20;

/// The Raft log store, which is also its own reader. Clones share the log.
#[derive(Clone, Debug)]
pub(crate) struct EntryStore {
    wal: Wal,
    cache: Arc<Mutex<EntryCache<EntryOf<RaftConfig>>>>,
    arena: EntryArena,
    pub(crate) commits: Arc<Commits>,
}

impl EntryStore {
    /// Creates a store over an open log.
    pub(crate) fn new(wal: Wal) -> Self {
        Self { wal, cache: Arc::default(), arena: EntryArena::default(), commits: Arc::default() }
    }

    fn entries(
        &self, range: impl RangeBounds<u64>, max_bytes: usize,
    ) -> io::Result<Vec<EntryOf<RaftConfig>>> {
        let found = self.wal.read(range, max_bytes)?;
        let entry = |(index, body): &(u64, Bytes)| {
            let cached = self.recent().get(*index, body).cloned();
            cached.map_or_else(|| decode_entry(*index, body), Ok)
        };
        found.iter().map(entry).collect()
    }

    /// Appends `entries`, and calls `done` once they are on disk.
    async fn write(
        &mut self, entries: impl IntoIterator<Item = EntryOf<RaftConfig>>,
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) -> io::Result<()> {
        let mut buffer = Vec::with_capacity(ENTRY_SIZE);
        let entries = entries.into_iter().map(|entry| {
            let body = encode_entry(&mut buffer, &entry)?;
            let (index, body) = (entry.index(), self.arena.alloc_copy(body));
            // The leader applies the original entry and its followers the decoded one, so they must
            // be equal.
            debug_assert!(decode_entry(index, &body).is_ok_and(|decoded| decoded == entry));
            self.recent().put(index, &body, entry);
            Ok((index, body))
        });
        let entries = entries.collect::<io::Result<Vec<_>>>()?;
        self.wal.room().await?;
        let done = move |outcome: Result<(), WalError>| done(outcome.map_err(io::Error::from));
        let is_batching = entries.len() > 1 || self.wal.is_busy();
        self.wal.append(entries, Box::new(done))?;
        // Each caller wakes openraft's task, which would run next and append that caller's entry
        // alone. Yielding lets all ready callers share one sync. A lone caller would only be
        // delayed.
        if is_batching {
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    fn recent(&self) -> MutexGuard<'_, EntryCache<EntryOf<RaftConfig>>> {
        self.cache.lock().unpoisoned()
    }
}

impl RaftLogReader<RaftConfig> for EntryStore {
    async fn try_get_log_entries<RB>(
        &mut self, range: RB,
    ) -> Result<Vec<EntryOf<RaftConfig>>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.entries(range, usize::MAX)
    }

    async fn limited_get_log_entries(
        &mut self, start: u64, end: u64,
    ) -> Result<Vec<EntryOf<RaftConfig>>, io::Error> {
        self.entries(start..end, REPLICATE_BYTES)
    }

    async fn read_vote(&mut self) -> Result<Option<VoteOf<RaftConfig>>, io::Error> {
        let vote = self.wal.state()?.vote;
        vote.map(|vote| decode("the vote", &vote)).transpose()
    }
}

impl RaftLogStorage<RaftConfig> for EntryStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<RaftConfig>, io::Error> {
        let state = self.wal.state()?;
        let last_purged_log_id = state.purged.map(|position| decode_mark("the purge", &position));
        let last_purged_log_id = last_purged_log_id.transpose()?;
        let last_log_id = match state.last {
            Some(last) => Some(decode_entry(last.index, &last.body)?.log_id()),
            None => last_purged_log_id,
        };
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    /// Returns once the vote and all earlier writes are on disk. This is not cancel safe in
    /// openraft's sense: a dropped call may still save the vote, which Raft allows.
    async fn save_vote(&mut self, vote: &VoteOf<RaftConfig>) -> Result<(), io::Error> {
        let (tx, rx) = oneshot::channel();
        let done = move |outcome| {
            // The caller may be gone if the server is shutting down.
            let _ = tx.send(outcome);
        };
        self.wal.save_vote(encode(vote)?, Box::new(done))?;
        let max = self.wal.stall_max();
        match tokio::time::timeout(max, rx).await {
            Ok(Ok(outcome)) => Ok(outcome?),
            Ok(Err(_)) => Err(WalError::Closed.into()),
            Err(_) => Err(WalError::Stalled(max).into()),
        }
    }

    async fn save_committed(
        &mut self, committed: Option<LogIdOf<RaftConfig>>,
    ) -> Result<(), io::Error> {
        if let Some(committed) = committed {
            self.commits.note(committed.index(), Instant::now());
        }
        let position = committed.map(|log_id| encode_mark(&log_id)).transpose()?;
        Ok(self.wal.save_committed(position)?)
    }

    async fn read_committed(&mut self) -> Result<Option<LogIdOf<RaftConfig>>, io::Error> {
        let position = self.wal.state()?.committed;
        position.map(|position| decode_mark("the commit index", &position)).transpose()
    }

    async fn append<I>(
        &mut self, entries: I, callback: IOFlushed<RaftConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = EntryOf<RaftConfig>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.write(entries, move |outcome| callback.io_completed(outcome)).await
    }

    async fn truncate_after(
        &mut self, last_log_id: Option<LogIdOf<RaftConfig>>,
    ) -> Result<(), io::Error> {
        Ok(self.wal.truncate_after(last_log_id.map(|log_id| log_id.index()))?)
    }

    async fn purge(&mut self, log_id: LogIdOf<RaftConfig>) -> Result<(), io::Error> {
        Ok(self.wal.purge(encode_mark(&log_id)?)?)
    }
}

/// Large enough for most entries.
const ENTRY_SIZE: usize = 1 << 10;

fn encode(value: &impl Serialize) -> io::Result<Bytes> {
    mesh_net::msgpack::to_vec(value).map(Bytes::from).map_err(io::Error::other)
}

fn encode_mark(log_id: &LogIdOf<RaftConfig>) -> io::Result<LogPosition> {
    Ok(LogPosition { index: log_id.index(), body: encode(log_id)? })
}

fn decode_mark(what: &str, position: &LogPosition) -> io::Result<LogIdOf<RaftConfig>> {
    let log_id: LogIdOf<RaftConfig> = decode(what, &position.body)?;
    same_index(position.index, log_id.index()).map(|()| log_id)
}

fn encode_entry<'a>(buffer: &'a mut Vec<u8>, entry: &EntryOf<RaftConfig>) -> io::Result<&'a [u8]> {
    mesh_net::msgpack::to_buffer(buffer, entry).map_err(io::Error::other)
}

fn decode_entry(index: u64, body: &[u8]) -> io::Result<EntryOf<RaftConfig>> {
    let entry: EntryOf<RaftConfig> = decode(format_args!("entry {index}"), body)?;
    same_index(index, entry.index()).map(|()| entry)
}

fn same_index(expected: u64, found: u64) -> io::Result<()> {
    if expected == found {
        return Ok(());
    }
    let text = format!("a log id has index {found}, expected {expected}");
    Err(io::Error::new(io::ErrorKind::InvalidData, text))
}

/// The bytes passed their checksum, so a failure here means that another release wrote them.
fn decode<T: DeserializeOwned>(what: impl Display, bytes: &[u8]) -> io::Result<T> {
    mesh_net::msgpack::from_slice(bytes).map_err(|error| {
        let cause = error.source().unwrap_or(&error);
        let text = format!("{what} in the log cannot be decoded by this release: {cause}");
        io::Error::new(io::ErrorKind::InvalidData, text)
    })
}

#[cfg(test)]
mod tests;
