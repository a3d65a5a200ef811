//! Public paths of earlier releases. New code imports these items from where they are defined.
#![allow(missing_docs, reason = "hidden aliases")]


pub mod init {
pub use crate::bootstrap::init::{InitAnswer, InitError, InitOptions, TOKEN_LIFE, init};
}

pub mod join {
pub use crate::bootstrap::join::{JoinAnswer, JoinError, JoinOptions, join};
}

pub mod raft {
pub use mesh_raft::{AppHandler, BackupError, CallError, CheckpointError, Clock, CodecError, Header, IdentityError, AppliedState as InForce, Inspection, LevelUnknown, Member, Metrics, Node, NodeFailed, OpenError, Options, Parts, ProposeError, ReadError, RecoverError, Recovery, Request, Role, ServerIdentity, ServerNode, Start, Timing, TypeConfig, decode_backup, encode_backup, inspect};

pub mod log_store {
pub use mesh_raft::log_store::{LogStore};
}

pub mod wal {
pub use mesh_raft::wal::{Done, LogPosition as Mark, Options, RealVfs, Vfs, VfsFile, Wal, WalError, WalState};
}
}

pub mod recover {
pub use crate::bootstrap::recover::{RecoveryPlan as Plan, PlanError, plan};
}

pub mod rescue {
pub use crate::bootstrap::rescue::{RescueError, admin_token};
}

pub mod restore {
pub use crate::bootstrap::restore::{RestorePlan as Plan, RestoreError, plan};
}

pub mod tokens {
pub use crate::auth::tokens::{NewToken, NoRandomness, create, is_secret_of, is_valid, secret_hash};
}
