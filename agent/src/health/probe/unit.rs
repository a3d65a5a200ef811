//! The `unit` check, which tests whether a systemd unit's cgroup has processes.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use mesh_core::unit::UnitPath;
use mesh_net::telemetry::Chain;

/// Checks whether `unit` is running, using the cgroup v2 tree at `root`.
///
/// This is deliberately synchronous, because reading one line from cgroupfs takes microseconds.
pub(super) fn check_running(root: Option<&Path>, unit: Option<&str>) -> Result<String, String> {
    let root = root.ok_or("cannot check the unit because no cgroup v2 tree is mounted")?;
    let unit = unit.ok_or("the instance names no unit")?;
    let path: UnitPath = unit.parse().map_err(|error| Chain(&error).to_string())?;
    let events = root.join(path.as_str().trim_start_matches('/')).join("cgroup.events");
    match std::fs::read_to_string(&events) {
        Ok(contents) if contents.lines().any(|line| line == "populated 1") => {
            Ok(format!("{unit} is running"))
        }
        Ok(_) => Err(format!("{unit} is not running")),
        // A stopped unit has no cgroup, and that of a unit that is stopping cannot be read.
        Err(error)
            if error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(ENODEV) =>
        {
            Err(format!("{unit} is not running"))
        }
        Err(error) => Err(format!("cannot read {}: {error}", events.display())),
    }
}

/// Returns the id of the current invocation of `unit`, if it is running. This is its cgroup id,
/// which changes on every start.
pub(super) fn invocation_id(root: Option<&Path>, unit: Option<&str>) -> Option<u64> {
    check_running(root, unit).ok()?;
    let path: UnitPath = unit?.parse().ok()?;
    let cgroup = root?.join(path.as_str().trim_start_matches('/'));
    std::fs::metadata(cgroup).ok().map(|metadata| metadata.ino())
}

/// The errno(3) for reading a file of a cgroup that has been removed.
const ENODEV: i32 = 19;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn a_unit_runs_while_its_cgroup_has_processes() {
        let root = tempfile::tempdir().unwrap();
        let runs = |unit: &str| check_running(Some(root.path()), Some(unit));
        assert_eq!(runs("web.service"), Err("web.service is not running".to_owned()));
        let cgroup = root.path().join("system.slice/web.service");
        std::fs::create_dir_all(&cgroup).unwrap();
        let events = cgroup.join("cgroup.events");
        std::fs::write(&events, "populated 1\nfrozen 0\n").unwrap();
        assert_eq!(runs("web.service"), Ok("web.service is running".to_owned()));
        assert!(runs("/system.slice/web.service").is_ok());
        std::fs::write(&events, "populated 0\nfrozen 0\n").unwrap();
        assert!(runs("web.service").is_err());
        assert!(runs("web").unwrap_err().contains("expected a name such as web.service"));
        assert!(check_running(None, Some("web.service")).unwrap_err().contains("cgroup v2"));
    }
}
