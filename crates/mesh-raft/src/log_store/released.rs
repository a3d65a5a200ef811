//! The released openraft types, whose payload can hold only a `Command`. They use the same log as
//! the server does, and fail to read an entry above feature level 4.

use std::fmt::{self, Debug};
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;

use mesh_core::command::{Command, Outcome};
use openraft::OptionalSend;
use openraft::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{EntryStore, decode, encode};
use crate::types::{RaftConfig, Runtime, ServerNode};
use crate::wal::{Wal, WalError};

openraft::declare_raft_types!(
    /// The openraft type configuration.
    pub TypeConfig:
        D = Request,
        R = Outcome,
        NodeId = u64,
        Node = ServerNode,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = Runtime,
);

/// A `Command` as the payload of a log entry. It is encoded as the bare command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Request(pub Arc<Command>);

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} at {}", self.0.by, self.0.at)
    }
}

/// The Raft log store, which is also its own reader. Clones share the log.
#[derive(Clone, Debug)]
pub struct LogStore(EntryStore);

impl LogStore {
    /// Creates a store over an open log.
    pub fn new(wal: Wal) -> Self {
        Self(EntryStore::new(wal))
    }

    /// Returns a channel that becomes `Some` when the log fails, after which the server must exit.
    pub fn failed(&self) -> watch::Receiver<Option<WalError>> {
        self.0.wal.failed()
    }

    /// Returns the underlying write-ahead log.
    pub fn wal(&self) -> &Wal {
        &self.0.wal
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<EntryOf<TypeConfig>>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        convert(&self.0.try_get_log_entries(range).await?)
    }

    async fn limited_get_log_entries(
        &mut self, start: u64, end: u64,
    ) -> io::Result<Vec<EntryOf<TypeConfig>>> {
        convert(&self.0.limited_get_log_entries(start, end).await?)
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<TypeConfig>>> {
        self.0.read_vote().await
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let LogState { last_purged_log_id, last_log_id } = self.0.get_log_state().await?;
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<TypeConfig>) -> io::Result<()> {
        self.0.save_vote(vote).await
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<TypeConfig>>) -> io::Result<()> {
        self.0.save_committed(committed).await
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<TypeConfig>>> {
        self.0.read_committed().await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<TypeConfig>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<EntryOf<RaftConfig>> = convert(&Vec::from_iter(entries))?;
        self.0.write(entries, move |outcome| callback.io_completed(outcome)).await
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<TypeConfig>>) -> io::Result<()> {
        self.0.truncate_after(last).await
    }

    async fn purge(&mut self, log_id: LogIdOf<TypeConfig>) -> io::Result<()> {
        self.0.purge(log_id).await
    }
}

/// Converts between the entries of the two configurations, which have the same encoding.
fn convert<T: DeserializeOwned>(entries: &impl Serialize) -> io::Result<T> {
    decode("an entry", &encode(entries)?)
}
