//! Checks the host files of each directory together, with the agent's own rules.
//!
//! In a directory named `services.d`, whatever the agent would report is an error. Any other
//! directory may hold the files of several hosts, so there it is a warning.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mesh_agent::registry::validate::{
    IN_SUBDIRECTORY, find_conflicts, find_gateway_conflicts, find_listener_conflicts,
};
use mesh_core::hostfile::{Diagnostic, InstanceDefinition};

use super::{CheckedFiles, InputFile};

/// A valid host file and its instances.
pub(super) type HostFile<'a> = (&'a InputFile, Vec<InstanceDefinition>);

/// Adds the conflicts between `files`, and the files that the agent would not find, to `checked`.
pub(super) fn check(files: &[HostFile<'_>], checked: &mut CheckedFiles) {
    let mut dirs: BTreeMap<PathBuf, Vec<&HostFile<'_>>> = BTreeMap::new();
    for file in files {
        if file.0.bytes.trim_ascii().is_empty() {
            let message = "is empty, so the agent keeps any instances that it had: delete the file";
            report(file.0, 1, message.to_owned(), false, checked);
        }
        dirs.entry(directory(file.0)).or_default().push(file);
    }
    for (dir, files) in &dirs {
        let is_error = dir.ancestors().any(is_services_dir);
        let is_below_host_files = dir.ancestors().skip(1).any(|above| dirs.contains_key(above));
        if !is_services_dir(dir) && (is_error || is_below_host_files) {
            for (file, _) in files.iter().copied() {
                report(file, 1, IN_SUBDIRECTORY.to_owned(), is_error, checked);
            }
            continue;
        }
        let by_path: BTreeMap<String, &InputFile> =
            files.iter().map(|file| (file.0.path.display().to_string(), file.0)).collect();
        let definitions: Vec<_> = files.iter().flat_map(|file| file.1.iter().cloned()).collect();
        let mut conflicts =
            find_conflicts(definitions.iter().map(|one| one.file.clone()).collect());
        conflicts.extend(find_gateway_conflicts(&definitions));
        conflicts.extend(mesh_core::hostfile::pool_overlaps(&definitions));
        // On different hosts, it is usual to call a service on its own port.
        if is_error {
            conflicts.extend(find_listener_conflicts(&definitions));
        }
        for (origin, message) in conflicts {
            if let Some(file) = by_path.get(&origin.file) {
                report(file, origin.line, message, is_error, checked);
            }
        }
    }
}

/// Returns whether `file` is directly in a `services.d`, where the agent reads it as a host file.
pub(super) fn is_in_services_dir(file: &InputFile) -> bool {
    is_services_dir(&directory(file))
}

fn is_services_dir(dir: &Path) -> bool {
    dir.ends_with("services.d")
}

/// Returns the real path of the directory of `file`, or an empty path for standard input.
fn directory(file: &InputFile) -> PathBuf {
    let path = Path::new(".").join(&file.path);
    let dir = path.parent().filter(|_| path.exists());
    // A `services.d` may be a symlink to a directory with another name.
    let resolve = |dir: &Path| match is_services_dir(dir) {
        true => std::path::absolute(dir),
        false => dir.canonicalize(),
    };
    dir.and_then(|dir| resolve(dir).ok()).unwrap_or_default()
}

fn report(
    file: &InputFile, line: u32, message: String, is_error: bool, checked: &mut CheckedFiles,
) {
    let path = file.path.display().to_string();
    if !is_error {
        return checked.warnings.push(format!("{path}:{line}: {message}"));
    }
    let text = String::from_utf8_lossy(&file.bytes);
    let before = text.split_inclusive('\n').take((line as usize).saturating_sub(1));
    let start = before.map(str::len).sum();
    checked.errors.push(Diagnostic::at(&path, &text, start..text.len(), message));
}
