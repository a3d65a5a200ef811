//! The Raft cluster: the one place that knows openraft.
//!
//! State kind: *ground* (the log of commands) and its fold, *replicated* state.
//!
//! Reading order: [`Node`] is the handle. [`wal`] keeps the log on disk and [`log_store`] shows it
//! to openraft; `machine` folds it into the state (`fold` keeps the hash), `checkpoint` keeps that on disk and `backup`
//! carries it elsewhere. `quorum` tells whether the leader has a majority behind it, `cluster` writes
//! and reads through it, `members` changes who takes part, `compact` keeps
//! the log short, `recover` goes on with one server where a majority is lost. `wire` says what goes over the Raft port, `server` and `service` answer there,
//! `peers` and `network` ask; entries go by a `lane`.

mod types;

mod coalesce;
mod codec;

mod options;

mod identity;

pub mod wal;

pub mod log_store;

mod checkpoint;

mod backup;

mod fold;

mod background;

#[cfg(test)]
pub(crate) use mesh_core::testing;

mod machine;

pub(crate) mod votes;

mod wire;

mod peers;

mod lane;

mod quorum;

mod commits;

mod network;

mod cluster;

mod members;

mod compact;

mod service;

mod server;

mod parts;

mod recover;

mod node;

#[cfg(test)]
mod tamper;

#[cfg(test)]
mod tests;

pub(crate) use self::backup::peek;
pub use self::backup::{BackupError, Header, Inspection, decode_backup, encode_backup, inspect};
pub use self::checkpoint::CheckpointError;
pub use self::cluster::{Clock, ProposeError, ReadError};
pub use self::codec::CodecError;
#[cfg(test)]
pub(crate) use self::codec::state_hash;
pub use self::identity::{IdentityError, ServerIdentity};
pub use self::machine::{InForce, LevelUnknown};
pub use self::node::Node;
pub use self::options::{Options, Timing};
pub use self::parts::{Member, Metrics, NodeFailed, OpenError, Parts, Role, Start};
pub use self::peers::CallError;
pub(crate) use self::peers::listens;
pub use self::recover::{RecoverError, Recovery};
pub use self::service::AppHandler;
#[cfg(test)]
pub(crate) use self::tamper::tamper;
pub use self::types::{Request, ServerNode, TypeConfig};
