//! A temporary cgroup inside a service's unit.
//!
//! The command gets a cgroup of its own because the unit's may not accept processes: that of a
//! slice, for example, has controllers enabled for its children.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use mesh_core::unit::UnitPath;
use mesh_net::telemetry::Chain;
use mesh_proxy::attest::find_cgroup_root;

use crate::error::CliError;

/// A cgroup that this process has entered. Dropping it leaves and removes the cgroup.
#[derive(Debug)]
pub(super) struct TemporaryCgroup {
    /// The cgroup that this process came from.
    original: Option<PathBuf>,
    /// The directories that were created, innermost first. They include the unit's own if the unit
    /// is not running.
    created: Vec<PathBuf>,
}

impl TemporaryCgroup {
    /// Creates a cgroup in `unit` and moves this process into it, so that a child starts there.
    /// `root` is the agent's cgroup root.
    pub(super) fn enter(root: Option<PathBuf>, unit: &UnitPath) -> Result<Self, CliError> {
        // The agent is unprivileged, so check that its path is a cgroup before writing there.
        let root = find_cgroup_root(root).map_err(|e| CliError::Refused(Chain(&e).to_string()))?;
        let root = root.ok_or_else(|| {
            CliError::Refused(format!("cannot enter {unit}: cgroup v2 is not mounted"))
        })?;
        let unit = root.join(unit.as_str().trim_start_matches('/'));
        let path = unit.join(format!("mesh-exec-{}", std::process::id()));
        let missing = path.ancestors().take_while(|dir| !dir.exists());
        let created = missing.map(Path::to_owned).collect();
        let cgroup = Self { original: current_cgroup(), created };
        fs::create_dir_all(&path).map_err(|error| CliError::file("create", &path, error))?;
        // The agent must be able to list the directories, whatever root's umask is.
        for dir in &cgroup.created {
            fs::set_permissions(dir, Permissions::from_mode(0o755))
                .map_err(|error| CliError::file("set the mode of", dir, error))?;
        }
        move_into(&path).map_err(|error| CliError::file("enter", &path, error))?;
        Ok(cgroup)
    }

    /// Moves this process back. If that fails, an empty cgroup is left behind, which is harmless.
    pub(super) fn leave(&self) {
        if let Some(original) = &self.original {
            let _ = move_into(original);
        }
    }
}

impl Drop for TemporaryCgroup {
    fn drop(&mut self) {
        self.leave();
        for dir in &self.created {
            // The kernel refuses this while the command's children or the unit itself run there.
            let _ = fs::remove_dir(dir);
        }
    }
}

fn move_into(cgroup: &Path) -> std::io::Result<()> {
    fs::write(cgroup.join("cgroup.procs"), std::process::id().to_string())
}

fn current_cgroup() -> Option<PathBuf> {
    let mount = find_cgroup_root(None).ok().flatten()?;
    let memberships = fs::read_to_string("/proc/self/cgroup").ok()?;
    memberships.lines().find_map(|line| line.strip_prefix("0::/")).map(|path| mount.join(path))
}
