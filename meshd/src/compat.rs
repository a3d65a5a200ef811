//! Public paths of earlier releases. New code imports these items from where they are defined.
#![allow(missing_docs, reason = "hidden aliases")]

pub mod init {
    pub use crate::bootstrap::init::{InitAnswer, InitError, InitOptions, TOKEN_LIFE, init};
}

pub mod join {
    pub use crate::bootstrap::join::{JoinAnswer, JoinError, JoinOptions, join};
}

pub mod raft {
    pub use mesh_raft::{
        AppHandler, AppliedState as InForce, BackupError, CallError, CheckpointError, Clock,
        CodecError, Header, IdentityError, Inspection, LevelUnknown, Member, Metrics, Node,
        NodeFailed, OpenError, Options, Parts, ProposeError, ReadError, RecoverError, Recovery,
        Request, Role, ServerIdentity, ServerNode, Start, Timing, TypeConfig, decode_backup,
        encode_backup, inspect,
    };

    pub mod log_store {
        pub use mesh_raft::log_store::LogStore;
    }

    pub mod wal {
        pub use mesh_raft::wal::{
            Done, LogPosition as Mark, Options, RealVfs, Vfs, VfsFile, Wal, WalError, WalState,
        };
    }
}

pub mod recover {
    pub use crate::bootstrap::recover::{PlanError, RecoveryPlan as Plan, plan};
}

pub mod rescue {
    pub use crate::bootstrap::rescue::{RescueError, admin_token};
}

pub mod restore {
    pub use crate::bootstrap::restore::{RestoreError, RestorePlan as Plan, plan};
}

pub mod tokens {
    pub use crate::auth::tokens::{
        NewToken, NoRandomness, create, is_secret_of, is_valid, secret_hash,
    };
}

/// Re-exported by `crate::config`.
pub(crate) mod config_aliases {
    pub use crate::config::SettingProblem as Wrong;
}
