//! Detects changes in watched directories. This is best effort, so the caller also rescans
//! periodically.

use std::path::{Path, PathBuf};

use notify::{EventKind, RecommendedWatcher, RecursiveMode, Watcher as _};
use tokio::sync::mpsc;

/// Watches directories, as far as the kernel allows. Their parents are watched too, to notice when a
/// directory or a symlink to it is created or replaced.
pub(super) struct DirWatcher {
    dirs: Vec<PathBuf>,
    /// `None` if file watching is unavailable.
    inner: Option<RecommendedWatcher>,
    dirty: mpsc::Receiver<()>,
}

impl DirWatcher {
    pub(super) fn new(dirs: Vec<PathBuf>) -> Self {
        let (dirty_tx, dirty) = mpsc::channel(1);
        let watched = dirs.clone();
        let inner = notify::recommended_watcher(move |event: notify::Result<notify::Event>| {
            // After an error, a change may have been missed.
            if event.ok().is_none_or(|event| is_change(&event, &watched)) {
                // A full channel means that a change is already pending.
                let _ = dirty_tx.try_send(());
            }
        });
        let inner = inner
            .inspect_err(|error| tracing::warn!("cannot watch files, will only rescan: {error}"))
            .ok();
        let mut watcher = Self { dirs, inner, dirty };
        watcher.rewatch();
        watcher
    }

    /// Renews the watches, because a watch follows a directory that is renamed, and not its path.
    /// The caller must scan afterwards.
    pub(super) fn rewatch(&mut self) {
        let Some(inner) = &mut self.inner else { return };
        for dir in &self.dirs {
            // This fails if the directory was not watched.
            let _ = inner.unwatch(dir);
        }
        for dir in self.dirs.iter().flat_map(|dir| dir.ancestors().take(2)) {
            if let Err(error) = inner.watch(dir, RecursiveMode::NonRecursive) {
                tracing::trace!(dir = %dir.display(), "cannot watch: {error}");
            }
        }
    }

    /// Waits for a change. Cancel safe.
    pub(super) async fn changed(&mut self) {
        if self.dirty.recv().await.is_none() {
            std::future::pending::<()>().await;
        }
    }

    /// Clears pending changes and renews the watches, because the caller is about to scan.
    pub(super) fn clear_pending(&mut self) {
        while self.dirty.try_recv().is_ok() {}
        self.rewatch();
    }
}

/// Returns whether `event` changes one of `dirs` or a file in it. The agent's own scans cause access
/// events, and an event without a path means that events were lost.
fn is_change(event: &notify::Event, dirs: &[PathBuf]) -> bool {
    let is_watched = |path: &Path| dirs.iter().any(|dir| dir == path);
    let is_affected = |path: &PathBuf| path.ancestors().take(2).any(is_watched);
    !matches!(event.kind, EventKind::Access(_))
        && (event.paths.is_empty() || event.paths.iter().any(is_affected))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Duration;

    use super::*;

    /// Waits for a change, and then for the rest of its events, as the registry does.
    async fn expect_change(watcher: &mut DirWatcher) {
        tokio::time::timeout(Duration::from_secs(10), watcher.changed()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
        watcher.clear_pending();
    }

    #[tokio::test]
    async fn replaced_directory_is_watched() {
        let root = tempfile::tempdir().unwrap();
        let [dir, old, new] = ["services.d", "old", "new"].map(|name| root.path().join(name));
        fs::create_dir(&dir).unwrap();
        fs::create_dir(&new).unwrap();
        let mut watcher = DirWatcher::new(vec![dir.clone()]);
        fs::rename(&dir, &old).unwrap();
        expect_change(&mut watcher).await;
        fs::rename(&new, &dir).unwrap();
        expect_change(&mut watcher).await;
        fs::write(dir.join("web.toml"), "").unwrap();
        expect_change(&mut watcher).await;
    }
}
