//! A fake wall clock for all processes of a mesh, implemented with libfaketime. Monotonic time, and
//! therefore every timeout, is unaffected.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tempfile::TempDir;

use crate::net::Net;

/// The wall clock of one mesh. Only `Clock::jump` and `Clock::drift` can set it back.
#[derive(Debug)]
pub struct Clock {
    home: TempDir,
    ahead: Duration,
}

impl Clock {
    /// Installs a clock for all processes subsequently started on the hosts of `net`. Returns
    /// `None` if libfaketime is not installed.
    ///
    /// # Panics
    /// If its file cannot be created.
    pub fn install(net: &mut Net) -> Option<Self> {
        let library = library()?;
        let home = tempfile::tempdir().expect("temporary directory");
        let clock = Self { home, ahead: Duration::ZERO };
        clock.write();
        let file = clock.file();
        let text = |path: &Path| path.to_str().expect("a path in UTF-8").to_owned();
        net.set_env("LD_PRELOAD", &text(&library));
        net.set_env("FAKETIME_TIMESTAMP_FILE", &text(&file));
        // Reread the file on every clock access, so that all processes see the same time.
        net.set_env("FAKETIME_NO_CACHE", "1");
        net.set_env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        net.set_env("FAKETIME_DISABLE_SHM", "1");
        net.set_env("NO_FAKE_STAT", "1");
        Some(clock)
    }

    /// Returns a second clock, which only the processes on `host` follow.
    ///
    /// # Panics
    /// If its file cannot be created.
    pub fn split(&self, net: &mut Net, host: &str) -> Self {
        let clock = Self { home: tempfile::tempdir().expect("temporary directory"), ..*self };
        clock.write();
        net.set_env_of(host, "FAKETIME_TIMESTAMP_FILE", crate::cluster::path(&clock.file()));
        clock
    }

    /// Advances the clock.
    ///
    /// # Panics
    /// If its file cannot be written.
    pub fn advance(&mut self, by: Duration) {
        self.ahead += by;
        self.write();
    }

    /// Sets the clock's offset from real time, which may be negative.
    ///
    /// # Panics
    /// If its file cannot be written.
    pub fn jump(&self, seconds: i64) {
        self.put(&format!("{seconds:+}"));
    }

    /// Makes the clock run at `rate` times real speed, counted from the start of each process.
    ///
    /// # Panics
    /// If its file cannot be written.
    pub fn drift(&self, rate: f64) {
        self.put(&format!("+0 x{rate}"));
    }

    /// Returns how far the clock has been advanced.
    pub fn ahead(&self) -> Duration {
        self.ahead
    }

    fn file(&self) -> PathBuf {
        self.home.path().join("clock")
    }

    /// Replaces the file atomically, because a process may read it at any time.
    fn write(&self) {
        self.put(&format!("+{}", self.ahead.as_secs()));
    }

    fn put(&self, offset: &str) {
        let next = self.home.path().join("next");
        fs::write(&next, format!("{offset}\n")).expect("clock");
        fs::rename(next, self.file()).expect("clock");
    }
}

/// Finds libfaketime in `/usr/lib/TRIPLET/faketime`, where Debian and others install it.
fn library() -> Option<PathBuf> {
    let folders = fs::read_dir("/usr/lib").ok()?.flatten().map(|entry| entry.path());
    let mut files = folders.map(|folder| folder.join("faketime/libfaketimeMT.so.1"));
    files.find(|file| file.is_file())
}
