//! The state shared by all parts of a Raft node: proposals, linearizable reads and forwarding to
//! the leader.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mesh_core::command::{Command, CommandKind, LogEntry, Outcome, Rejected};
use mesh_core::name::ServerName;
use mesh_core::time::UnixMillis;
use mesh_core::trust::Principal;
use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, LinearizableReadError, RaftError};
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::codec::{self, CodecError};
use crate::commit_times::Commits;
use crate::leader_lease::Quorum;
use crate::peers::{CallError, Peer, Peers, describe};
use crate::state_machine::{Machine, PublishedState};
use crate::types::{Payload, RaftConfig, Response, ServerNode};
use crate::wire::{
    self, ChangeReply, MembershipChange, ProposeReply, ReadIndex, ReadReply, millis,
};

pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The reason why a write has no outcome.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// Not applied, because there is no leader or it is unreachable.
    #[error("no leader within {0:?}")]
    NoLeader(Duration),
    /// Not applied, because the write was not accepted.
    #[error("the write was not accepted: {0}")]
    Unavailable(String),
    /// The write may have been applied, or may still be. Read the state before retrying.
    #[error("it is not known whether the write was applied: {0}")]
    Unknown(String),
    /// Not applied, because the command is too large for the log.
    #[error("command has {found} bytes, expected at most {max}")]
    TooLarge {
        /// The size in bytes.
        found: usize,
        /// The size limit.
        max: usize,
    },
    /// The command is in the log, and every replica rejected it in the same way.
    #[error(transparent)]
    Rejected(#[from] Rejected),
}

/// The reason why a linearizable read is not possible right now.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// There is no leader, or it could not reach a majority.
    #[error("no leader with a majority within {0:?}")]
    NoLeader(Duration),
    /// This server has not caught up.
    #[error("this server did not catch up within {0:?}")]
    Behind(Duration),
}

/// The Raft handle and everything needed to propose, read and forward to the leader.
pub(crate) struct Cluster {
    pub(crate) raft: openraft::Raft<RaftConfig, Machine>,
    pub(crate) published: Arc<PublishedState>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) quorum: Arc<Quorum>,
    pub(crate) commits: Arc<Commits>,
    pub(crate) clock: Clock,
    pub(crate) changes: mpsc::Sender<(MembershipChange, oneshot::Sender<ChangeReply>)>,
    /// The highest feature level that this server supports.
    pub(crate) level: u32,
    /// The number with which this process has last asked for itself. See `clones`.
    pub(crate) own_probe: std::sync::atomic::AtomicU64,
    /// Whether another process has responded to that.
    pub(crate) is_clone: Arc<std::sync::atomic::AtomicBool>,
}

/// The clock that timestamps commands.
pub type Clock = Arc<dyn Fn() -> UnixMillis + Send + Sync>;

/// The location of the leader.
enum Leader {
    Me,
    Other(Arc<Peer>),
    Unknown,
}

impl Cluster {
    /// Implements `Node::propose_within`.
    pub(crate) async fn propose(
        &self, entry: LogEntry, limit: Duration,
    ) -> Result<Response, ProposeError> {
        let deadline = Instant::now() + limit;
        let mut last_error = ProposeError::NoLeader(limit);
        let mut command = Arc::new(entry);
        while Instant::now() < deadline {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let reply = match self.leader() {
                Leader::Me => self.write(&mut command, remaining).await,
                Leader::Other(peer) => {
                    let (route, body) = wire::encode_proposal(&command, millis(remaining));
                    match call_peer(&peer, route, body, remaining).await {
                        Ok(reply) => reply,
                        Err(error) if error.was_not_done() => {
                            ProposeReply::Unavailable(error.to_string())
                        }
                        Err(error) => ProposeReply::Unknown(error.to_string()),
                    }
                }
                Leader::Unknown => ProposeReply::NotLeader,
            };
            match reply {
                ProposeReply::Done(Outcome::Rejected(reason)) => return Err(reason.into()),
                ProposeReply::Done(outcome) => return Ok((outcome, None)),
                ProposeReply::Replied(outcome, reply) => return Ok((outcome, Some(reply))),
                ProposeReply::Unknown(reason) => return Err(ProposeError::Unknown(reason)),
                ProposeReply::Unavailable(reason) => last_error = ProposeError::Unavailable(reason),
                ProposeReply::NotLeader => {}
            }
            self.pause(deadline).await;
        }
        Err(last_error)
    }

    /// Writes as the leader. Never forwards, so that requests cannot loop.
    pub(crate) async fn propose_here(&self, entry: LogEntry, limit: Duration) -> ProposeReply {
        self.write(&mut Arc::new(entry), limit).await
    }

    /// Timestamps `command` and appends it to the log.
    async fn write(&self, command: &mut Arc<LogEntry>, limit: Duration) -> ProposeReply {
        // Check this before appending, because a server that cannot read an entry has to halt.
        let state = self.published.load();
        let (now, found) = (state.feature_level, command.level());
        if state.mesh.is_some() && found > now {
            return ProposeReply::Done(Outcome::Rejected(Rejected::FeatureLevel { now, found }));
        }
        // Otherwise every pending write would keep an old state alive.
        drop(state);
        Arc::make_mut(command).set_time((self.clock)());
        match timeout(limit, self.raft.client_write(Payload(Arc::clone(command)))).await {
            Ok(Ok(written)) => match written.data {
                (outcome, None) => ProposeReply::Done(outcome),
                (outcome, Some(reply)) => ProposeReply::Replied(outcome, reply),
            },
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => {
                ProposeReply::NotLeader
            }
            Ok(Err(RaftError::APIError(error @ ClientWriteError::LogEntryDiscarded(_)))) => {
                ProposeReply::Unknown(describe(&error))
            }
            Ok(Err(RaftError::APIError(
                error @ (ClientWriteError::ChangeMembershipError(_)
                | ClientWriteError::PreconditionFailed(_)),
            ))) => ProposeReply::Unavailable(describe(&error)),
            // It may have been written before the node failed.
            Ok(Err(RaftError::Fatal(error))) => ProposeReply::Unknown(describe(&error)),
            Err(_) => ProposeReply::Unknown(format!("no majority within {limit:?}")),
        }
    }

    /// Implements `Node::linearizable`.
    pub(crate) async fn linearizable(&self, limit: Duration) -> Result<(), ReadError> {
        let deadline = Instant::now() + limit;
        let index = loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(ReadError::NoLeader(limit));
            }
            let reply = match self.leader() {
                Leader::Me => self.read_index_here(remaining).await,
                Leader::Other(peer) => {
                    let body = ReadIndex { timeout_ms: millis(remaining) };
                    let reply =
                        call_peer(&peer, wire::READ_INDEX, codec::encode(&body), remaining).await;
                    reply.unwrap_or_else(|error| ReadReply::Failed(error.to_string()))
                }
                Leader::Unknown => ReadReply::NotLeader,
            };
            match reply {
                ReadReply::Index(index) => break index,
                ReadReply::Failed(reason) => tracing::debug!(why = reason, "no read index"),
                ReadReply::NotLeader => {}
            }
            self.pause(deadline).await;
        };
        let remaining = deadline.saturating_duration_since(Instant::now());
        let applied =
            self.raft.wait(Some(remaining)).applied_index_at_least(Some(index), "read").await;
        applied.map(drop).map_err(|_| ReadError::Behind(limit))
    }

    /// Returns the log index that must be applied for a linearizable read, if this server is the
    /// leader.
    pub(crate) async fn read_index_here(&self, limit: Duration) -> ReadReply {
        match timeout(limit, self.raft.get_read_log_id(ReadPolicy::ReadIndex)).await {
            Ok(Ok((id, _))) => ReadReply::Index(id.index()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_)))) => {
                ReadReply::NotLeader
            }
            Ok(Err(error)) => ReadReply::Failed(describe(&error)),
            Err(_) => ReadReply::Failed(format!("no majority within {limit:?}")),
        }
    }

    /// Asks the leader to change the membership, retrying while there is no leader.
    pub(crate) async fn change(
        &self, change: MembershipChange, limit: Duration,
    ) -> Result<(), String> {
        let deadline = Instant::now() + limit;
        let mut last_error = format!("no leader within {limit:?}");
        while Instant::now() < deadline {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let reply = match self.leader() {
                Leader::Me => timeout(remaining, self.change_here(change.clone()))
                    .await
                    .unwrap_or_else(|_| ChangeReply::Failed(format!("not done in {limit:?}"))),
                Leader::Other(peer) => {
                    match call_peer(&peer, wire::MEMBERS, codec::encode(&change), remaining).await {
                        Ok(reply) => reply,
                        Err(error) if error.was_not_done() => {
                            last_error = error.to_string();
                            ChangeReply::NotLeader
                        }
                        Err(error) => ChangeReply::Failed(error.to_string()),
                    }
                }
                Leader::Unknown => ChangeReply::NotLeader,
            };
            match reply {
                ChangeReply::Done => return Ok(()),
                ChangeReply::Failed(reason) => return Err(reason),
                ChangeReply::NotLeader => self.pause(deadline).await,
            }
        }
        Err(last_error)
    }

    /// Queues a change for the single task that makes membership changes.
    pub(crate) async fn change_here(&self, change: MembershipChange) -> ChangeReply {
        let (tx, rx) = oneshot::channel();
        if self.changes.try_send((change, tx)).is_err() {
            return ChangeReply::Failed("too many membership changes are waiting".to_owned());
        }
        match timeout(wire::FORWARD_MAX, rx).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(_)) => ChangeReply::Failed("the server is stopping".to_owned()),
            Err(_) => ChangeReply::Failed(format!("not done in {:?}", wire::FORWARD_MAX)),
        }
    }

    /// Sends an RPC to the member with the given name.
    pub(crate) async fn call(
        &self, to: &ServerName, name: &str, body: Bytes, limit: Duration,
    ) -> Result<Bytes, CallError> {
        let found = self.nodes().into_iter().find(|(_, node)| node.name == *to);
        let Some((id, node)) = found else {
            let reason = "it is not a member of the cluster".to_owned();
            return Err(CallError::Unreachable { peer: to.clone(), why: reason });
        };
        let route = format!("{}{name}", wire::CALL);
        self.peers.for_calls(id, &node).call(&route, body, wire::CALL_BYTES_MAX, limit).await
    }

    /// Returns the ID and node of the known leader, as long as it has a quorum.
    pub(crate) fn leader_node(&self) -> Option<(u64, ServerNode)> {
        let id = self.quorum.leader()?;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        Some((id, metrics.membership_config.get_node(&id)?.clone()))
    }

    /// Returns whether this server is the leader and has a quorum.
    pub(crate) fn is_leader(&self) -> bool {
        self.quorum.leader() == Some(self.peers.me().id)
    }

    /// Returns all members, both voters and learners.
    pub(crate) fn nodes(&self) -> Vec<(u64, ServerNode)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.nodes().map(|(id, node)| (*id, node.clone())).collect()
    }

    fn leader(&self) -> Leader {
        match self.leader_node() {
            Some((id, _)) if id == self.peers.me().id => Leader::Me,
            Some((id, node)) => Leader::Other(self.peers.get(id, &node)),
            None => Leader::Unknown,
        }
    }

    /// Waits briefly for a change in the cluster's state.
    async fn pause(&self, deadline: Instant) {
        let mut metrics = self.raft.server_metrics();
        // A new receiver treats the current value as unseen. Mark it as seen, or this would never
        // wait.
        drop(metrics.borrow_and_update());
        let wake_at = deadline.min(Instant::now() + RETRY_PAUSE);
        // Cancel safe. An error means that Raft has stopped, which the next attempt reports more
        // clearly.
        if !matches!(timeout_at(wake_at, metrics.changed()).await, Ok(Ok(()))) {
            sleep_until(wake_at).await;
        }
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("me", self.peers.me()).finish_non_exhaustive()
    }
}

/// Returns the entry by which `by` proposes `kind`. The leader sets its time.
pub(crate) fn entry_of(by: Principal, kind: CommandKind) -> LogEntry {
    LogEntry::Command(Command { at: UnixMillis::default(), by, kind })
}

/// Rejects a command that is too large for the log.
pub(crate) fn check_size(entry: &LogEntry) -> Result<(), ProposeError> {
    let found = match entry {
        LogEntry::Command(command) => mesh_net::msgpack::len(&command.kind),
        _ => mesh_net::msgpack::len(entry),
    };
    let found = found.map_err(|e| ProposeError::Unavailable(e.to_string()))?;
    let max = wire::COMMAND_BYTES_MAX - ENVELOPE_BYTES;
    if found <= max { Ok(()) } else { Err(ProposeError::TooLarge { found, max }) }
}

async fn call_peer<B: DeserializeOwned>(
    peer: &Peer, route: &str, message: Result<Vec<u8>, CodecError>, limit: Duration,
) -> Result<B, CallError> {
    let peer_name = || peer.name().clone();
    let body =
        message.map_err(|e| CallError::Unreachable { peer: peer_name(), why: e.to_string() })?;
    let response = peer.call(route, body.into(), wire::META_BYTES_MAX, limit).await?;
    codec::decode(&response).map_err(|e| CallError::Lost { peer: peer_name(), why: describe(&e) })
}

/// Headroom for the envelope around a command in a log entry and in a request.
const ENVELOPE_BYTES: usize = 4096;
