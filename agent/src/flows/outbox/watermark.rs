//! [`Mark`]: a file that says up to when a process has reported what it counted. Its process holds it
//! locked, and removes it at a good end: so others know whether it still counts, ended well, or was
//! killed.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use mesh_core::time::UnixMillis;

/// See the module.
#[derive(Debug)]
pub(super) struct Mark {
    file: File,
    path: PathBuf,
}

/// What became of another process.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Counts,
    Ended,
    /// What it counted after that is lost.
    Killed(UnixMillis),
}

impl Mark {
    /// `process` counts from `now` on.
    pub(super) fn set(dir: &Path, process: u64, now: UnixMillis) -> io::Result<Self> {
        let path = path(dir, process);
        let mark = Self { file: File::create(&path)?, path };
        mark.file.try_lock()?;
        mark.told(now)?;
        Ok(mark)
    }

    /// All that was counted up to `now` is in reports.
    pub(super) fn told(&self, now: UnixMillis) -> io::Result<()> {
        // always as long, so that it replaces all that was there
        self.file.write_all_at(format!("{:020}", now.0).as_bytes(), 0)
    }

    /// The process counts no more.
    pub(super) fn remove(&self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// What became of `process`.
pub(super) fn fate(dir: &Path, process: u64) -> Fate {
    let path = path(dir, process);
    let Ok(file) = File::open(&path) else { return Fate::Ended };
    if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
        return Fate::Counts;
    }
    // read by its name: it may have been removed since it was opened
    let told = fs::read_to_string(&path).ok().and_then(|text| text.parse().ok());
    told.map_or(Fate::Ended, |told| Fate::Killed(UnixMillis(told)))
}

/// Forgets a process that was killed.
pub(super) fn forget(dir: &Path, process: u64) {
    let _ = fs::remove_file(path(dir, process));
}

fn path(dir: &Path, process: u64) -> PathBuf {
    dir.join(format!("{process}-counting"))
}
