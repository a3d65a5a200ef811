//! The starter's privileged side.
//!
//! The caller is not trusted. None of its text reaches systemd: the unit's name comes from a service
//! file that only the starter's own user, root, can write. The starter notes the unit that it starts
//! for a slot, so that it can still stop it after that file has changed.

use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, BufRead, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;

use mesh_core::hostfile::{Pool, parse_pools};
use mesh_core::limits::POLICY_FILE_BYTES_MAX;
use mesh_core::name::InstanceId;

use super::Action;

const SERVICES_DIR: &str = "/etc/mesh/services.d";
const REQUEST_BYTES_MAX: u64 = 128;
const WRITABLE_BY_OTHERS: u32 = 0o022;
const STICKY: u32 = 0o1000;

/// Runs `mesh-agent units` with the `args` after that word: serves one request on standard input.
pub fn main(args: &[OsString]) -> ExitCode {
    let dir = match args {
        [] => Path::new(SERVICES_DIR),
        [flag, dir] if flag == "--services-dir" => Path::new(dir),
        _ => {
            let _ = writeln!(io::stderr(), "usage: mesh-agent units [--services-dir DIR]");
            return ExitCode::from(2);
        }
    };
    let response = match serve(dir) {
        Ok(()) => "ok".to_owned(),
        Err(message) => {
            let line = format!("error {}", message.replace(char::is_control, " "));
            let _ = writeln!(io::stderr(), "{line}");
            line
        }
    };
    // The agent may have stopped waiting.
    let _ = writeln!(io::stdout(), "{response}");
    ExitCode::SUCCESS
}

fn serve(dir: &Path) -> Result<(), String> {
    let mut line = Vec::new();
    let read = io::stdin().lock().take(REQUEST_BYTES_MAX).read_until(b'\n', &mut line);
    read.map_err(|error| format!("cannot read the request: {error}"))?;
    let (action, name, port) =
        parse_request(&line).ok_or("malformed request, expected start|stop POOL PORT")?;
    let record = std::env::var_os("RUNTIME_DIRECTORY")
        .map(|at| Path::new(&at).join(format!("{name}@{port}")));
    let started = record
        .as_ref()
        .and_then(|path| fs::read_to_string(path).ok())
        .filter(|unit| !unit.is_empty());
    let declared = find_pool(dir, &name).and_then(|pool| {
        let settings = |slot| format!("SLOT={slot}\nDRAIN_TIMEOUT={}ms\n", pool.drain_timeout_ms);
        pool.unit_name(port)
            .zip(pool.slot_id(port).map(settings))
            .ok_or_else(|| format!("port {port} is not in the range of pool {name}"))
    });
    if let (Err(_), Action::Stop, Some(unit), Some(path)) = (&declared, action, &started, &record) {
        control(action, unit, "")?;
        return fs::remove_file(path)
            .map_err(|error| format!("cannot remove {}: {error}", path.display()));
    }
    let (unit, drain_settings) = declared?;
    if let Some(earlier) = started.filter(|earlier| *earlier != unit) {
        // This fails for a unit that is stopped and has been removed.
        let _ = control(Action::Stop, &earlier, "");
    }
    if let Some(path) = &record {
        let noted = fs::write(path, if action == Action::Start { unit.as_str() } else { "" });
        noted.map_err(|error| format!("cannot write {}: {error}", path.display()))?;
    }
    control(action, &unit, if action == Action::Start { &drain_settings } else { "" })
}

/// Starts or stops `unit` together with the `mesh-slot@.service` that drains it at shutdown.
fn control(action: Action, unit: &str, drain_settings: &str) -> Result<(), String> {
    if let Some(dir) = std::env::var_os("RUNTIME_DIRECTORY") {
        let path = Path::new(&dir).join(format!("{unit}.env"));
        let result = fs::write(&path, drain_settings)
            .map_err(|error| format!("cannot write {}: {error}", path.display()))
            // At boot, its job waits for the agent.
            .and_then(|()| systemctl(action, &["--no-block"], &format!("mesh-slot@{unit}")));
        if let Err(error) = result {
            // The slot serves without it, and `mesh doctor` reports that.
            let _ = writeln!(io::stderr(), "{error}");
        }
    }
    systemctl(action, &[], unit)
}

fn parse_request(line: &[u8]) -> Option<(Action, InstanceId, u16)> {
    let words: Vec<&str> = str::from_utf8(line).ok()?.strip_suffix('\n')?.split(' ').collect();
    let [verb, pool, port] = words[..] else { return None };
    let action = [Action::Start, Action::Stop].into_iter().find(|action| action.verb() == verb)?;
    Some((action, pool.parse().ok()?, port.parse().ok()?))
}

/// A file that is rejected does not affect the pools of other files.
fn find_pool(dir: &Path, name: &InstanceId) -> Result<Arc<Pool>, String> {
    let paths =
        service_files(dir).map_err(|error| format!("cannot use {}: {error}", dir.display()))?;
    let (mut found, mut skipped) = (Vec::new(), Vec::new());
    for path in paths {
        match read_pools(&path) {
            Ok(pools) => found.extend(pools.into_iter().filter(|pool| pool.name == *name)),
            Err(error) => skipped.push(format!("; skipped {}: {error}", path.display())),
        }
    }
    match found.as_slice() {
        [pool] => Ok(Arc::clone(pool)),
        [] => Err(format!("pool {name} is not declared in {}{}", dir.display(), skipped.concat())),
        _ => Err(format!("pool {name} is declared more than once in {}", dir.display())),
    }
}

fn service_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(trusted_path(dir)?)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.ends_with(".toml") && !name.starts_with('.') {
            paths.push(path);
        }
    }
    Ok(paths)
}

fn read_pools(path: &Path) -> io::Result<Vec<Arc<Pool>>> {
    let (path, mut bytes) = (trusted_path(path)?, Vec::new());
    if !path.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    File::open(&path)?.take(POLICY_FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    // Diagnostics quote the file, which the caller may have no right to read.
    parse_pools(&path.to_string_lossy(), &bytes)
        .map_err(|_| io::Error::other("it has errors, which `mesh policy lint` shows"))
}

/// Resolves links, and checks that no other user can change or replace the result.
pub(crate) fn trusted_path(path: &Path) -> io::Result<PathBuf> {
    let path = path.canonicalize()?;
    // From the root down, so that a part cannot be exchanged after its check.
    for part in path.ancestors().collect::<Vec<_>>().into_iter().rev() {
        if !is_trusted(&fs::symlink_metadata(part)?, part != path) {
            return Err(io::Error::other(format!(
                "users other than root can write {}; fix that with `chown root` and `chmod go-w`",
                part.display()
            )));
        }
    }
    Ok(path)
}

fn is_trusted(meta: &Metadata, is_ancestor: bool) -> bool {
    let is_own = [0, rustix::process::geteuid().as_raw()].contains(&meta.uid());
    is_own && (meta.mode() & WRITABLE_BY_OTHERS == 0 || (is_ancestor && meta.mode() & STICKY != 0))
}

fn systemctl(action: Action, flags: &[&str], unit: &str) -> Result<(), String> {
    let output = Command::new("systemctl")
        .arg(action.verb())
        .args(flags)
        .args(["--", unit])
        .stdin(Stdio::null())
        .output();
    let output = output.map_err(|error| format!("cannot run systemctl: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let cause = String::from_utf8_lossy(&output.stderr);
    Err(format!("cannot {} {unit}: {}", action.verb(), cause.trim()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn chmod(path: &Path, mode: u32) {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    /// Returns a directory that declares the pool `orders`, and its file.
    fn declare() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("orders.toml");
        let text =
            "[pool.orders]\nservice = 'orders'\nunit = 'orders@.service'\nports = '8101-8102'";
        fs::write(&file, text).unwrap();
        chmod(dir.path(), 0o755);
        chmod(&file, 0o644);
        (dir, file)
    }

    fn find(dir: &Path) -> Result<Arc<Pool>, String> {
        find_pool(dir, &"orders".parse().unwrap())
    }

    #[test]
    fn no_mutation_of_a_request_reaches_another_unit() {
        let (pool, request) = (find(declare().0.path()).unwrap(), b"start orders 8101\n");
        let mut units = std::collections::BTreeSet::new();
        for (at, byte) in (0..request.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            for rest in [at, at + 1] {
                let line = [&request[..at], &[byte], &request[rest..]].concat();
                let parsed = parse_request(&line).filter(|(_, name, _)| *name == pool.name);
                units.extend(parsed.and_then(|(_, _, port)| pool.unit_name(port)));
            }
        }
        assert_eq!(Vec::from_iter(units), ["orders@8101.service", "orders@8102.service"]);
    }

    #[test]
    fn files_that_others_can_change_declare_nothing() {
        for (dir_mode, file_mode) in
            [(0o755, 0o664), (0o755, 0o646), (0o775, 0o644), (0o1777, 0o644)]
        {
            let (dir, file) = declare();
            chmod(dir.path(), dir_mode);
            chmod(&file, file_mode);
            assert!(find(dir.path()).unwrap_err().contains("other than root can write"));
        }
    }

    #[test]
    fn a_link_is_as_trusted_as_its_target() {
        let ((dir, link), (other, target)) = (declare(), declare());
        fs::remove_file(&link).unwrap();
        symlink(target, link).unwrap();
        fs::write(dir.path().join("broken.toml"), "[").unwrap();
        assert!(find(dir.path()).is_ok());
        chmod(other.path(), 0o777);
        assert!(find(dir.path()).is_err());
    }
}
