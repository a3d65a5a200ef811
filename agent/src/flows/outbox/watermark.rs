//! A watermark file records up to when a process has reported its counts. The process keeps the
//! file locked and removes it on a clean exit, so others can tell whether it is running, exited
//! cleanly or was killed.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use mesh_core::time::UnixMillis;

/// This process's locked watermark file.
#[derive(Debug)]
pub(super) struct Watermark {
    file: File,
    path: PathBuf,
}

/// The state of another agent process.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ProcessState {
    Counts,
    Ended,
    /// The process was killed, and its counts after this time are lost.
    Killed(UnixMillis),
}

impl Watermark {
    /// Creates and locks the watermark of `process`, starting at `now`.
    pub(super) fn set(dir: &Path, process: u64, now: UnixMillis) -> io::Result<Self> {
        let path = path(dir, process);
        let mark = Self { file: File::create(&path)?, path };
        mark.file.try_lock()?;
        mark.advance_to(now)?;
        Ok(mark)
    }

    /// Records that everything counted up to `now` is in reports.
    pub(super) fn advance_to(&self, now: UnixMillis) -> io::Result<()> {
        // The fixed width ensures that the previous value is fully overwritten.
        self.file.write_all_at(format!("{:020}", now.0).as_bytes(), 0)
    }

    /// Removes the file on a clean exit.
    pub(super) fn remove(&self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Returns the state of `process`.
pub(super) fn process_state(dir: &Path, process: u64) -> ProcessState {
    let path = path(dir, process);
    let Ok(file) = File::open(&path) else { return ProcessState::Ended };
    if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
        return ProcessState::Counts;
    }
    // Read by path, because the file may have been removed since it was opened.
    let told = fs::read_to_string(&path).ok().and_then(|text| text.parse().ok());
    told.map_or(ProcessState::Ended, |told| ProcessState::Killed(UnixMillis(told)))
}

/// Removes the watermark of a process that was killed.
pub(super) fn forget(dir: &Path, process: u64) {
    let _ = fs::remove_file(path(dir, process));
}

fn path(dir: &Path, process: u64) -> PathBuf {
    dir.join(format!("{process}-counting"))
}
