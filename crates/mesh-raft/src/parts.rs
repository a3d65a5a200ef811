//! The inputs needed to open a `Node`, and the types that describe its status.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mesh_net::tls::{SvidSource, TlsError, TrustStore};
use tokio::net::TcpListener;

use crate::checkpoint::CheckpointError;
use crate::cluster::Clock;
use crate::identity::{IdentityError, ServerIdentity};
use crate::options::Options;
use crate::state_machine::LevelUnknown;
use crate::types::ServerNode;
use crate::wal::{Vfs, WalError};

/// How a server starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// As the first server of a new cluster. If the directory already holds a cluster, this acts
    /// like `Start::Resume`.
    Init,
    /// As a new server that waits for the leader to add it, or from its directory if it has been
    /// added.
    Join,
    /// From its existing directory.
    Resume,
}

/// The inputs needed to open a node.
pub struct Parts {
    /// The directory `<data>/raft`, which is created if missing.
    pub dir: PathBuf,
    /// This server's identity.
    pub identity: ServerIdentity,
    /// The address at which members reach `listener`, as `host:port`.
    pub raft_address: String,
    /// The address at which agents and operators reach the API, as `host:port`.
    pub api_address: String,
    /// The Raft port.
    pub listener: TcpListener,
    /// This server's certificate, which the caller keeps up to date.
    pub svid: Arc<SvidSource>,
    /// The trust store, which the caller keeps up to date.
    pub trust: Arc<TrustStore>,
    /// The clock that timestamps commands.
    pub clock: Clock,
    /// Timings and sizes.
    pub options: Options,
    /// The file system for the log: `RealVfs`, except in tests of faulty disks.
    pub disk: Arc<dyn Vfs>,
    /// Partitions this server from the others, in tests.
    #[cfg(test)]
    pub(crate) partitioned: Arc<std::sync::atomic::AtomicBool>,
    /// This server's port in a simulated network.
    #[cfg(test)]
    pub(crate) port: Option<crate::tests::simulation::Port>,
}

/// Why a node cannot start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The directory belongs to another server or is incomplete.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// `Start::Resume` was requested, but there is nothing to resume.
    #[error("data directory {0:?} is empty, expected a server that was initialised or has joined")]
    Empty(PathBuf),
    /// The log cannot be used.
    #[error("cannot open the log")]
    Wal(#[from] WalError),
    /// No checkpoint matches the log.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The state on disk was written by a newer release.
    #[error(transparent)]
    Level(#[from] LevelUnknown),
    /// TLS cannot be set up on the Raft port.
    #[error("cannot set up TLS on the Raft port")]
    Tls(#[from] TlsError),
    /// Any error from Raft itself.
    #[error("cannot start Raft: {0}")]
    Raft(String),
}

/// The reason why a running node must exit. Its state may no longer match that of the others.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NodeFailed {
    /// Raft or its log stopped, usually because the disk failed.
    #[error("Raft stopped: {0}")]
    Raft(String),
    /// The disk is fine, but the server has received or holds data that it must not continue with.
    #[error("this server has halted: {0}")]
    Halted(String),
    /// The server is the clone of one that runs, which no restart changes.
    #[error("this server has halted: {0}")]
    Cloned(String),
}

/// A member of the cluster, as this server sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's Raft ID.
    pub id: u64,
    /// The member's name and addresses.
    pub node: ServerNode,
    /// Whether the member votes. A learner only replicates the log.
    pub voter: bool,
    /// Whether the member is the leader.
    pub leader: bool,
    /// The last log index that the member is known to have. Only the leader knows this for other
    /// members.
    pub matched: Option<u64>,
    /// The time since the member last responded. Only the leader knows this for other members.
    pub heard: Option<Duration>,
}

/// A server's Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The server accepts writes and has a quorum.
    Leader,
    /// The server votes and replicates the log.
    Follower,
    /// The server is standing for election, or is a leader without a quorum.
    Candidate,
    /// The server replicates without voting, or is not a member.
    Learner,
    /// The server is stopping.
    Stopped,
}

/// A snapshot of the Raft metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Metrics {
    /// The current term.
    pub term: u64,
    /// This server's role.
    pub role: Role,
    /// The last index in the log.
    pub last_log: Option<u64>,
    /// The last index applied.
    pub applied: Option<u64>,
    /// The last index in a checkpoint.
    pub checkpoint: Option<u64>,
    /// The size of the newest checkpoint in bytes, or 0 before the first.
    pub checkpoint_bytes: u64,
    /// The last index purged from the log.
    pub purged: Option<u64>,
    /// The total size of the log's entries in bytes.
    pub log_bytes: usize,
    /// Whether a membership change was interrupted halfway. `Node::settle` completes it.
    pub joint: bool,
}
