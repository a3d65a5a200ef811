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
    Running,
    Exited,
    /// The process was killed, and its counts after this time are lost.
    Killed(UnixMillis),
}

impl Watermark {
    /// Creates and locks the watermark of `process`, starting at `now`.
    pub(super) fn set(dir: &Path, process: u64, now: UnixMillis) -> io::Result<Self> {
        let path = path(dir, process);
        let watermark = Self { file: File::create(&path)?, path };
        watermark.file.try_lock()?;
        watermark.advance_to(now)?;
        Ok(watermark)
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
    let Ok(file) = File::open(&path) else { return ProcessState::Exited };
    if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
        return ProcessState::Running;
    }
    // Read by path, because the file may have been removed since it was opened.
    let millis = fs::read_to_string(&path).ok().and_then(|text| text.parse().ok());
    millis.map_or(ProcessState::Exited, |millis| ProcessState::Killed(UnixMillis(millis)))
}

/// Removes the watermark of a process that was killed.
pub(super) fn forget(dir: &Path, process: u64) {
    let _ = fs::remove_file(path(dir, process));
}

fn path(dir: &Path, process: u64) -> PathBuf {
    dir.join(format!("{process}-counting"))
}
