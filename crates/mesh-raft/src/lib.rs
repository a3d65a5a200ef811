//! Raft replication of the mesh's state. This is the only crate that uses openraft.
//!
//! The log of commands is the durable source of truth, and the state is the result of applying it.
//! [`Node`] is the entry point.
//!
//! - Storage: [`wal`] is the write-ahead log and [`log_store`] adapts it to openraft. `checkpoint`
//!   stores the state, `backup` exports it, and `compaction` truncates the log.
//! - State: `state_machine` applies commands, and `state_hash` hashes the result incrementally.
//! - Consensus: `cluster` serves writes and linearizable reads, `leader_lease` tracks whether the
//!   leader has a quorum, `membership` adds and removes servers, and `recover` handles quorum loss.
//! - Transport: `wire` defines the messages, `server` and `service` receive them, and `peers` and
//!   `network` send them. Log entries use a dedicated `replication_stream`.
#![forbid(unsafe_code)]

pub mod log_store;
pub mod majority;
pub mod wal;

mod absence;
mod background;
mod backup;
mod checkpoint;
mod clones;
mod cluster;
mod coalesce;
mod codec;
mod commit_times;
mod compaction;
mod identity;
mod leader_lease;
mod membership;
mod network;
mod node;
mod options;
mod parts;
mod peers;
mod recover;
mod replication_stream;
mod server;
mod service;
mod state_hash;
mod state_machine;
mod types;
mod wire;

#[cfg(test)]
use mesh_core::testing;

#[cfg(feature = "testing")]
mod tamper;

#[cfg(test)]
mod tests;

pub use backup::{
    BackupError, Header, Inspection, decode_backup, decode_cluster_backup, encode_backup,
    encode_cluster_backup, inspect, peek,
};
pub use checkpoint::CheckpointError;
pub use cluster::{Clock, ProposeError, ReadError};
pub use codec::CodecError;
#[cfg(test)]
pub(crate) use codec::state_hash;
pub use identity::{IdentityError, ServerIdentity};
pub use log_store::released::{Request, TypeConfig};
pub use node::Node;
pub use options::{Options, Timing};
pub use parts::{Member, Metrics, NodeFailed, OpenError, Parts, Role, Start};
pub use peers::{CallError, is_listening};
pub use recover::{RecoverError, Recovery};
pub use service::AppHandler;
pub use state_machine::{AppliedState, LevelUnknown};
#[cfg(feature = "testing")]
pub use tamper::tamper;
pub use types::ServerNode;
