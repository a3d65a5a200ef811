//! Stores the last valid contents of each host file, so that an agent that starts while a file is
//! broken does not treat its instances as removed.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use mesh_core::hostfile::{self, InstanceFile};
use mesh_core::limits::POLICY_FILE_BYTES_MAX;
use mesh_net::files::{read_checked, write_checked};
use mesh_net::telemetry::Chain;

/// A directory with the last valid copy of each host file.
#[derive(Debug)]
pub(super) struct LastGoodFiles(PathBuf);

impl LastGoodFiles {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("good-services"))
    }

    /// Stores `bytes` as the last valid contents of `path`.
    pub(super) fn put(&self, path: &Path, bytes: &[u8]) {
        let Some(copy) = self.copy_of(path) else { return };
        if read_checked(&copy, POLICY_FILE_BYTES_MAX as u64).is_ok_and(|stored| stored == bytes) {
            return;
        }
        if let Err(error) = fs::create_dir_all(&self.0) {
            tracing::warn!(dir = %self.0.display(), why = %error, "cannot save the last valid copy of a host file");
        } else if let Err(error) = write_checked(&copy, bytes) {
            tracing::warn!(why = %Chain(&error), "cannot save the last valid copy of a host file");
        }
    }

    /// Returns the last valid declarations of `path`, if any are stored.
    pub(super) fn get(&self, path: &Path) -> Option<Vec<InstanceFile>> {
        let bytes = read_checked(&self.copy_of(path)?, POLICY_FILE_BYTES_MAX as u64).ok()?;
        hostfile::parse_bytes(&path.display().to_string(), &bytes).ok()
    }

    /// Returns the files of `dir` that have a stored copy, sorted by name.
    pub(super) fn paths(&self, dir: &Path) -> Vec<PathBuf> {
        let copies = fs::read_dir(&self.0).into_iter().flatten().flatten();
        // Skip hidden files, which interrupted writes leave behind.
        let names = copies.map(|copy| copy.file_name());
        let names = names.filter(|name| !name.as_encoded_bytes().starts_with(b"."));
        let mut paths: Vec<PathBuf> = names.map(|name| dir.join(name)).collect();
        paths.sort();
        paths
    }

    /// Deletes the copies of files that are not in `paths`, so that removed files stay removed.
    pub(super) fn retain(&self, paths: &[PathBuf]) {
        let entries = match fs::read_dir(&self.0) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            Err(error) => {
                return tracing::warn!(dir = %self.0.display(), why = %error, "cannot list");
            }
        };
        for copy in entries.flatten().map(|entry| entry.path()) {
            let exists = paths.iter().any(|path| path.file_name() == copy.file_name());
            if !exists && let Err(error) = fs::remove_file(&copy) {
                tracing::warn!(file = %copy.display(), why = %error, "cannot delete the copy of a removed host file");
            }
        }
    }

    fn copy_of(&self, path: &Path) -> Option<PathBuf> {
        path.file_name().map(|name: &OsStr| self.0.join(name))
    }
}
