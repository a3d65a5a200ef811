//! Detects changes in watched directories. This is best effort, so the caller also rescans
//! periodically.

use std::path::PathBuf;

use notify::{EventKind, RecommendedWatcher, RecursiveMode, Watcher as _};
use tokio::sync::mpsc;

/// Watches directories, as far as the kernel allows.
pub(super) struct DirWatcher {
    dirs: Vec<PathBuf>,
    /// `None` if file watching is unavailable.
    inner: Option<RecommendedWatcher>,
    watched: Vec<PathBuf>,
    dirty: mpsc::Receiver<()>,
}

impl DirWatcher {
    pub(super) fn new(dirs: Vec<PathBuf>) -> Self {
        let (dirty_tx, dirty) = mpsc::channel(1);
        let inner = notify::recommended_watcher(move |event: notify::Result<notify::Event>| {
            // Ignore access events, which the agent's own scans cause.
            let is_access =
                matches!(&event, Ok(event) if matches!(event.kind, EventKind::Access(_)));
            if !is_access {
                // A full channel means that a change is already pending.
                let _ = dirty_tx.try_send(());
            }
        });
        let inner = inner
            .inspect_err(|error| tracing::warn!("cannot watch files, will only rescan: {error}"))
            .ok();
        let mut watcher = Self { dirs, inner, watched: Vec::new(), dirty };
        watcher.rewatch();
        watcher
    }

    /// Watches directories that could not be watched before, such as missing ones, and those that
    /// were replaced.
    pub(super) fn rewatch(&mut self) {
        let Some(inner) = &mut self.inner else { return };
        self.watched.retain(|dir| dir.is_dir());
        for dir in &self.dirs {
            if self.watched.contains(dir) || !dir.is_dir() {
                continue;
            }
            match inner.watch(dir, RecursiveMode::NonRecursive) {
                Ok(()) => self.watched.push(dir.clone()),
                Err(error) => tracing::debug!(dir = %dir.display(), "cannot watch: {error}"),
            }
        }
    }

    /// Waits for a change. Cancel safe.
    pub(super) async fn changed(&mut self) {
        if self.dirty.recv().await.is_none() {
            std::future::pending::<()>().await;
        }
    }

    /// Clears pending changes, because the caller is about to scan.
    pub(super) fn clear_pending(&mut self) {
        while self.dirty.try_recv().is_ok() {}
    }
}
