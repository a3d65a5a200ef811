//! Changes the host's files and units. Each function returns whether it had to.

use std::fs::{self, DirBuilder, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use mesh_net::files::write_like;
use mesh_net::telemetry::Chain;

use crate::error::CliError;
use crate::util::subprocess;

pub(super) const AGENT: &str = "/usr/bin/mesh-agent";

/// Writes the script that an engine runs instead of the OCI `runtime`. With a `platform`, it calls the hook.
pub(super) fn write_wrapper(
    path: &Path, platform: Option<&str>, runtime: &str,
) -> Result<bool, CliError> {
    let runtime = format!("'{}'", runtime.replace('\'', r"'\''"));
    let hook = platform.map(|platform| {
        format!(
            "case \" $* \" in *\" start \"* | *\" kill \"*)\n    \
             [ ! -x {AGENT} ] || {AGENT} container-hook {platform} {runtime} \"$@\" || exit\nesac\n"
        )
    });
    let head = "#!/bin/sh\n# Written by `mesh agent containers`.\n";
    write(
        path,
        format!("{head}{}exec {runtime} \"$@\"\n", hook.unwrap_or_default()).as_bytes(),
        0o755,
    )
}

pub(super) fn read(path: &Path) -> Result<Option<Vec<u8>>, CliError> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some).map_err(|error| CliError::file("read", path, error)),
    }
}

/// A new file gets `mode`, and another keeps its own.
pub(super) fn write(path: &Path, bytes: &[u8], mode: u32) -> Result<bool, CliError> {
    let before = read(path)?;
    if before.as_deref() == Some(bytes) {
        return Ok(false);
    }
    let set_mode = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode));
    if let Some(dir) = path.parent().filter(|dir| !dir.exists()) {
        let created = DirBuilder::new().recursive(true).mode(0o755).create(dir);
        created
            .and_then(|()| set_mode(dir, 0o755))
            .map_err(|it| CliError::file("create", dir, it))?;
    }
    write_like(path, bytes).map_err(|error| CliError::Refused(Chain(&error).to_string()))?;
    if before.is_none() {
        set_mode(path, mode).map_err(|error| CliError::file("write", path, error))?;
    }
    Ok(true)
}

/// Also removes the directory, if it is the mesh's and is now empty.
pub(super) fn remove(path: &Path) -> Result<bool, CliError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        other => other.map_err(|error| CliError::file("delete", path, error))?,
    }
    if let Some(dir) = path.parent().filter(|dir| dir.to_string_lossy().contains("/mesh")) {
        let _not_empty = fs::remove_dir(dir);
    }
    Ok(true)
}

/// Returns what `program` prints.
pub(super) async fn output(program: &str, args: &[&str]) -> Result<String, CliError> {
    let result = subprocess::run(program, args, None).await?;
    let failed = || format!("`{program} {}` failed: {}", args.join(" "), result.stderr.trim());
    result
        .success
        .then(|| result.stdout.trim().to_owned())
        .ok_or_else(|| CliError::Refused(failed()))
}

pub(super) async fn systemctl(args: &[&str]) -> Result<(), CliError> {
    output("systemctl", args).await.map(drop)
}
