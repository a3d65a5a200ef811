//! Stores the last valid contents of each host file, so that an agent that starts while a file is
//! broken does not treat its instances as removed.

use std::path::{Path, PathBuf};
use std::{fs, io};

use mesh_core::hostfile::{self, InstanceDefinition};
use mesh_core::limits::POLICY_FILE_BYTES_MAX;
use mesh_net::files::{read_checked, write_checked};
use mesh_net::telemetry::Chain;

use super::Exec;

/// The last valid copy of each host file, and whether its commands were allowed to run.
#[derive(Debug)]
pub(super) struct LastGoodFiles {
    copies: CopyDir,
    /// A second copy of each file whose commands were allowed. It vouches only for identical
    /// contents, so neither a crash nor a release that ignores it can extend it to others.
    exec_allowed: CopyDir,
    /// Whether another process writes them.
    pub(super) is_read_only: bool,
}

impl LastGoodFiles {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self {
            copies: CopyDir(data_dir.join("good-services")),
            exec_allowed: CopyDir(data_dir.join("good-services-exec")),
            is_read_only: false,
        }
    }

    /// Stores `bytes` as the last valid contents of `path`. `runs_commands` is whether they have
    /// commands that are allowed to run.
    pub(super) fn put(&self, path: &Path, bytes: &[u8], runs_commands: bool) {
        if self.is_read_only {
            return;
        }
        if runs_commands {
            self.exec_allowed.put(path, bytes);
        } else if let Some(copy) = self.exec_allowed.copy_of(path).filter(|copy| copy.exists()) {
            delete(&copy);
        }
        self.copies.put(path, bytes);
    }

    pub(super) fn has(&self, path: &Path, bytes: &[u8]) -> bool {
        self.copies.get(path).is_some_and(|stored| stored == bytes)
    }

    /// Gives `to` the last valid contents of `from`.
    pub(super) fn copy(&self, from: &Path, to: &Path) {
        if let Some(bytes) = self.copies.get(from) {
            self.put(to, &bytes, self.exec(from) == Exec::Allowed);
        }
    }

    /// Returns the last valid declarations of `path`, if any are stored.
    pub(super) fn get(&self, path: &Path) -> Option<Vec<InstanceDefinition>> {
        hostfile::parse_definitions_bytes(&path.display().to_string(), &self.copies.get(path)?).ok()
    }

    /// Returns whether the commands in the stored copy of `path` may run. The file's current owner
    /// says nothing about who wrote the copy.
    pub(super) fn exec(&self, path: &Path) -> Exec {
        let allowed = self.exec_allowed.get(path);
        if allowed.is_some() && allowed == self.copies.get(path) {
            Exec::Allowed
        } else {
            Exec::Refused
        }
    }

    /// Returns the files of `dir` that have a stored copy, sorted by name.
    pub(super) fn paths(&self, dir: &Path) -> Vec<PathBuf> {
        let copies = fs::read_dir(&self.copies.0).into_iter().flatten().flatten();
        // Skip hidden files, which interrupted writes leave behind.
        let names = copies.map(|copy| copy.file_name());
        let names = names.filter(|name| !name.as_encoded_bytes().starts_with(b"."));
        let mut paths: Vec<PathBuf> = names.map(|name| dir.join(name)).collect();
        paths.sort();
        paths
    }

    /// Deletes the copies of files that are not in `paths`, so that removed files stay removed.
    pub(super) fn retain(&self, paths: &[PathBuf]) {
        if !self.is_read_only {
            self.exec_allowed.retain(paths);
            self.copies.retain(paths);
        }
    }
}

/// A directory with copies of host files, under their own names.
#[derive(Debug)]
struct CopyDir(PathBuf);

impl CopyDir {
    fn put(&self, path: &Path, bytes: &[u8]) {
        let Some(copy) = self.copy_of(path) else { return };
        if self.get(path).is_some_and(|stored| stored == bytes) {
            return;
        }
        if let Err(error) = fs::create_dir_all(&self.0) {
            tracing::warn!(dir = %self.0.display(), why = %error, "cannot save the last valid copy of a host file");
        } else if let Err(error) = write_checked(&copy, bytes) {
            tracing::warn!(why = %Chain(&error), "cannot save the last valid copy of a host file");
        }
    }

    fn get(&self, path: &Path) -> Option<Vec<u8>> {
        read_checked(&self.copy_of(path)?, POLICY_FILE_BYTES_MAX as u64).ok()
    }

    fn retain(&self, paths: &[PathBuf]) {
        let entries = match fs::read_dir(&self.0) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            Err(error) => {
                return tracing::warn!(dir = %self.0.display(), why = %error, "cannot list");
            }
        };
        for copy in entries.flatten().map(|entry| entry.path()) {
            let exists = paths.iter().any(|path| path.file_name() == copy.file_name());
            if !exists {
                delete(&copy);
            }
        }
    }

    fn copy_of(&self, path: &Path) -> Option<PathBuf> {
        path.file_name().map(|name| self.0.join(name))
    }
}

fn delete(copy: &Path) {
    if let Err(error) = fs::remove_file(copy) {
        tracing::warn!(file = %copy.display(), why = %error, "cannot delete the copy of a host file");
    }
}
