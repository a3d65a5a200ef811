//! The rules for a directory of host files that the agent and `mesh policy lint` share: which files are
//! read, which one wins a conflict, and which are reported because they are not read.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mesh_core::catalog::OutOfServiceReason;
use mesh_core::hostfile::{InstanceDefinition, InstanceFile};
use mesh_core::policy::Origin;

use super::conflicts::{find_conflict, take_listens, takes_listener};
use super::files::problem;
use super::ports::PortClaims;
use super::{DeclaredInstance, Exec, HostProblem, HostState};

/// The message for a host file below the directory that the agent reads.
pub const IN_SUBDIRECTORY: &str = "the agent does not read subdirectories: move the file up, or \
    start the subdirectory's name with a dot to hide it";
/// The message for a file for which `is_misnamed` is true.
pub const MISNAMED: &str =
    "only files named *.toml are read: rename the file, or start its name with a dot to hide it";

/// The maximum number of directory entries to search for files that the agent does not read.
const SEARCH_ENTRIES_MAX: usize = 4096;

/// Returns whether `path` looks like a configuration file that is skipped only because of its
/// extension. Backups such as `web.toml.bak` and documents do not.
pub fn is_misnamed(path: &Path) -> bool {
    const ENDINGS: [&str; 9] =
        [".toml", ".tml", ".tom", ".toml.txt", ".conf", ".hcl", ".json", ".yaml", ".yml"];
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let lower = name.trim_end().to_ascii_lowercase();
    !name.ends_with(".toml") && ENDINGS.iter().any(|ending| lower.ends_with(ending))
}

/// Returns the conflicts that the agent reports when these instances are in one directory, each
/// with the declaration that loses. An instance's `origin` must hold the path of its file.
pub fn find_conflicts(mut instances: Vec<InstanceFile>) -> Vec<(Origin, String)> {
    instances.sort_by(|a, b| {
        precedence(Path::new(&a.origin.file)).cmp(&precedence(Path::new(&b.origin.file)))
    });
    let (mut state, mut listens) = (HostState::default(), BTreeMap::new());
    let mut conflicts = Vec::new();
    for mut file in instances {
        let source = PathBuf::from(&file.origin.file);
        if let Some(conflict) = find_conflict(&state, &source, &file) {
            let line = format!("line {}: ", file.origin.line);
            conflicts.push((file.origin, conflict.message.trim_start_matches(&line).to_owned()));
            continue;
        }
        let taken = take_listens(&mut listens, &source, &mut file);
        conflicts.extend(taken.into_iter().map(|taken| (file.origin.clone(), taken.message)));
        let out = OutOfServiceReason::default();
        let declared = DeclaredInstance { file, source, exec: Exec::Refused, out };
        state.instances.insert(declared.file.id.clone(), Arc::new(declared));
    }
    conflicts
}

/// Like `find_conflicts`, for the instances that need the same port as a gateway.
pub fn find_gateway_conflicts(instances: &[InstanceDefinition]) -> Vec<(Origin, String)> {
    let mut sorted: Vec<_> = instances.iter().collect();
    sorted.sort_by_key(|one| precedence(Path::new(&one.file.origin.file)));
    let mut ports = PortClaims::default();
    sorted
        .into_iter()
        .filter_map(|one| Some((one.file.origin.clone(), ports.claim(one).err()?)))
        .collect()
}

/// Like `find_conflicts`, for the upstreams that listen on the port of an application.
pub fn find_listener_conflicts(instances: &[InstanceDefinition]) -> Vec<(Origin, String)> {
    let conflict = |caller: &InstanceDefinition| {
        let message = instances.iter().find_map(|one| takes_listener(one, caller))?;
        Some((caller.file.origin.clone(), message))
    };
    instances.iter().filter_map(conflict).collect()
}

/// Returns the sort key of a host file. The first file wins a conflict. The key has no extension,
/// so that a stray `web - Copy.toml` comes after `web.toml`.
pub(super) fn precedence(path: &Path) -> Option<&OsStr> {
    path.file_stem()
}

/// Returns a problem for each file in or below `dir` that looks like a host file but is not read.
/// Directories that contain `socket_dir` are the agent's own. Blocks on disk I/O.
pub(super) fn find_unread_files(dir: &Path, socket_dir: &Path) -> Vec<HostProblem> {
    let (mut problems, mut pending) = (Vec::new(), vec![dir.to_owned()]);
    let mut entries_left = SEARCH_ENTRIES_MAX;
    while let Some(current) = pending.pop() {
        // The caller reports it if `dir` itself cannot be listed.
        for entry in fs::read_dir(&current).into_iter().flatten().flatten().take(entries_left) {
            entries_left -= 1;
            let path = entry.path();
            if entry.file_name().as_encoded_bytes().starts_with(b".") {
                continue;
            }
            let is_top = current == dir;
            // Following symlinks only at the top rules out loops.
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) || (is_top && path.is_dir()) {
                pending.extend((!socket_dir.starts_with(&path)).then_some(path));
            } else if is_top && is_misnamed(&path) {
                problems.push(problem(&path, MISNAMED.to_owned()));
            } else if !is_top && path.extension().is_some_and(|extension| extension == "toml") {
                problems.push(problem(&path, IN_SUBDIRECTORY.to_owned()));
            }
        }
    }
    problems.sort_by(|a, b| a.file.cmp(&b.file));
    problems
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::Loader;

    const WEB: &str = "[instance.web]\nservice = \"web\"\nport = 8080\n";

    fn scan(files: &[(&str, &str)]) -> HostState {
        let (dir, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        for (name, text) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        Loader::new(dir.path(), data.path()).scan()
    }

    #[test]
    fn unread_files_are_reported() {
        let cases = [
            ("team/a/web.toml", Some(IN_SUBDIRECTORY)),
            ("web.TOML", Some(MISNAMED)),
            ("web.json", Some(MISNAMED)),
            ("web.toml.bak", None),
            ("README.md", None),
            (".disabled/web.toml", None),
        ];
        for (name, want) in cases {
            let state = scan(&[(name, WEB)]);
            assert!(state.instances.is_empty(), "{name}");
            assert_eq!(state.problems.first().map(|one| one.message.as_str()), want, "{name}");
        }
    }

    #[test]
    fn copy_does_not_displace_the_original() {
        let state = scan(&[("web.toml", WEB), ("web - Copy.toml", &WEB.replace("8080", "1"))]);
        assert_eq!(state.instances["web"].file.port, 8080);
        assert!(state.problems[0].file.ends_with("web - Copy.toml"), "{:?}", state.problems);
    }
}
