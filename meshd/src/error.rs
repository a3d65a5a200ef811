//! The errors that prevent a server from starting or make it exit.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use mesh_net::tasks::TaskError;
use mesh_raft::{NodeFailed, OpenError};

pub use crate::bind::ListenError;
use crate::ca::KekError;
pub use crate::disk::DiskError;

/// The reason why a server did not start or has exited. The message, its causes and
/// `RunError::remedy` say what to do.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The key-encryption key cannot be read.
    #[error(
        "cannot read the key-encryption key, without which this server cannot sign certificates; every server of the mesh holds the same one, so it can be copied from another"
    )]
    Kek(#[from] Box<KekError>),
    /// A port cannot be opened.
    #[error(transparent)]
    Listen(#[from] Box<ListenError>),
    /// Raft cannot start.
    #[error("cannot start Raft")]
    Open(#[from] Box<OpenError>),
    /// The server joined, but its certificate expired before a leader admitted it.
    #[error(
        "this server joined more than a day ago but was never admitted to the cluster, and its certificate has expired: stop it, empty the data directory {} and join with a new token",
        .0.display()
    )]
    NeverTakenIn(PathBuf),
    /// Raft stopped, usually because the disk is full or failing.
    #[error(transparent)]
    Node(#[from] NodeFailed),
    /// A background task of the server failed.
    #[error("a background task of this server failed")]
    Task(#[source] TaskError<std::convert::Infallible>),
    /// The state on disk did not yield a CA in time.
    #[error("the state on this server did not become readable within {0:?}")]
    NoState(std::time::Duration),
    /// A thread for blocking work failed.
    #[error("a disk operation was aborted")]
    Thread(#[from] tokio::task::JoinError),
    /// The log could not be closed.
    #[error("the Raft log was not closed cleanly: {0}")]
    Close(String),
}

impl RunError {
    /// Returns the process exit code: 74 (`EX_IOERR`) if the disk failed, 78 (`EX_CONFIG`) for a
    /// clone, and 1 otherwise.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Node(NodeFailed::Cloned(_)) => 78,
            _ if self.is_disk() => 74,
            _ => 1,
        }
    }

    /// Returns advice for a failing disk. Other errors include their advice in the message.
    pub fn remedy(&self) -> Option<&'static str> {
        self.is_disk().then_some(
            "check the disk (`df`, `dmesg`): free some space or repair it, then start this server again",
        )
    }

    fn is_disk(&self) -> bool {
        let by_disk =
            matches!(self, Self::Node(NodeFailed::Raft(_)) | Self::Close(_)) || has_io_error(self);
        by_disk && !matches!(self, Self::Listen(_))
    }
}

fn has_io_error(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut next = Some(error);
    while let Some(error) = next {
        // The log wraps its errors in `Arc` to share them between waiters.
        let shared = error.downcast_ref::<Arc<io::Error>>().map(Arc::as_ref);
        if let Some(io) = error.downcast_ref::<io::Error>().or(shared) {
            let kind = io.kind();
            return kind != io::ErrorKind::NotFound && kind != io::ErrorKind::PermissionDenied;
        }
        next = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use mesh_raft::wal::WalError;

    use super::*;

    #[test]
    fn a_failing_disk_has_its_own_exit_code() {
        let disk = |kind| {
            let (action, path) = ("read", "/var/lib/meshd".into());
            let source = io::Error::from(kind);
            RunError::Disk(DiskError::Directory { action, path, source })
        };
        assert_eq!(disk(io::ErrorKind::StorageFull).exit_code(), 74);
        assert_eq!(disk(io::ErrorKind::PermissionDenied).exit_code(), 1);
        let full = RunError::Node(NodeFailed::Raft("no space".to_owned()));
        assert_eq!(full.exit_code(), 74);
        assert!(full.remedy().is_some_and(|text| text.contains("free some space")));
        let halted = RunError::Node(NodeFailed::Halted("entry 7 ...".to_owned()));
        assert_eq!((halted.exit_code(), halted.remedy()), (1, None));
        let log = |kind| {
            let (op, path) = ("write", "/var/lib/meshd".into());
            let source = Arc::new(io::Error::from(kind));
            let error = OpenError::Wal(WalError::Io { op, path, source });
            RunError::Open(Box::new(error))
        };
        assert_eq!(log(io::ErrorKind::StorageFull).exit_code(), 74);
        assert_eq!(log(io::ErrorKind::PermissionDenied).exit_code(), 1);
        let address = ([127, 0, 0, 1], 7300).into();
        let source = io::Error::from(io::ErrorKind::AddrInUse);
        let taken = ListenError::Bind { what: "api", address, source };
        let taken = RunError::Listen(Box::new(taken));
        assert_eq!((taken.exit_code(), taken.remedy()), (1, None));
    }
}
