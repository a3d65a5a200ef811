//! Errors of the write-ahead log, worded for operators.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// An error opening, writing or reading the log. It is cheap to clone, because one failure is
/// reported to every waiter.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WalError {
    /// A file system operation failed. On an open log this is fatal and is not retried.
    #[error("cannot {op} {path:?}")]
    Io {
        /// The operation that failed, such as `append to`.
        op: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error, in an `Arc` because `io::Error` is not `Clone`.
        #[source]
        source: Arc<io::Error>,
    },
    /// Data that was already synced has changed, which a power loss cannot explain.
    #[error("segment {path:?} is corrupt, not torn: at byte {at} {what}; {REMEDY}")]
    Corrupt {
        /// The damaged segment.
        path: PathBuf,
        /// The offset of the first damaged record.
        at: u64,
        /// A description of the damage.
        what: String,
    },
    /// A segment is missing, either between two others or before the first entry still needed.
    #[error("segment {path:?} is missing; {REMEDY}")]
    Missing {
        /// The expected path of the segment.
        path: PathBuf,
    },
    /// Entries between the purged part and the first entry on disk are gone.
    #[error("log {dir:?} starts at entry {found}, expected {expected}; {REMEDY}")]
    Gap {
        /// The log's directory.
        dir: PathBuf,
        /// First entry on disk.
        found: u64,
        /// First entry that was not purged.
        expected: u64,
    },
    /// The segment was written in another format version.
    #[error("segment {path:?} has format version {found}, expected {expected}")]
    Version {
        /// The segment.
        path: PathBuf,
        /// Its version.
        found: u16,
        /// The version this program writes.
        expected: u16,
    },
    /// Another process holds the log.
    #[error("log {dir:?} is in use by another process")]
    Locked {
        /// The log's directory.
        dir: PathBuf,
    },
    /// An append would leave a gap or overwrite an entry.
    #[error("entry has index {found}, expected {expected}")]
    Hole {
        /// The index given.
        found: u64,
        /// The only index that can be next.
        expected: u64,
    },
    /// A record exceeds the size limit.
    #[error("record has {len} bytes, expected at most {max}")]
    TooLarge {
        /// The size of the record in bytes.
        len: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The disk made no progress before the timeout. Queued records may still be written.
    #[error("log made no progress for {0:?}")]
    Stalled(Duration),
    /// The log was closed, or its writer thread exited.
    #[error("log is closed")]
    Closed,
}

const REMEDY: &str = "acknowledged entries may be lost, so this server must not vote: keep a copy of \
    the directory, remove this server from the cluster, empty its data directory and let it join \
    under a new id; only if no majority is left, restore a backup";

impl WalError {
    pub(super) fn io(op: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io { op, path: path.to_owned(), source: Arc::new(source) }
    }

    pub(super) fn corrupt(path: &Path, offset: u64, reason: impl Into<String>) -> Self {
        Self::Corrupt { path: path.to_owned(), at: offset, what: reason.into() }
    }

    /// Returns the closest `io::ErrorKind`, so that callers can distinguish a full disk from a
    /// broken one.
    pub fn kind(&self) -> io::ErrorKind {
        match self {
            Self::Io { source, .. } => source.kind(),
            Self::Corrupt { .. } | Self::Missing { .. } | Self::Gap { .. } => {
                io::ErrorKind::InvalidData
            }
            Self::Version { .. } => io::ErrorKind::Unsupported,
            Self::Locked { .. } => io::ErrorKind::ResourceBusy,
            Self::Hole { .. } | Self::TooLarge { .. } => io::ErrorKind::InvalidInput,
            Self::Stalled(_) => io::ErrorKind::TimedOut,
            Self::Closed => io::ErrorKind::BrokenPipe,
        }
    }
}

impl From<WalError> for io::Error {
    fn from(error: WalError) -> Self {
        Self::new(error.kind(), error)
    }
}
