//! Limits a process to a part of a core, with a cgroup of either version.

use std::path::{Path, PathBuf};
use std::{fs, io};

const PERIOD_US: u64 = 20_000;

/// The limit, which ends when it is dropped.
#[derive(Debug)]
pub struct CpuLimit {
    folder: PathBuf,
    /// The cgroup that the process came from.
    home: PathBuf,
    pid: i32,
}

impl CpuLimit {
    /// Limits `pid` to this many `cores`, at least 0.05.
    ///
    /// # Errors
    /// Fails without root, or without the CPU controller.
    pub fn new(pid: i32, cores: f64) -> io::Result<Self> {
        let is_unified = Path::new("/sys/fs/cgroup/cgroup.controllers").exists();
        let root = Path::new(if is_unified { "/sys/fs/cgroup" } else { "/sys/fs/cgroup/cpu" });
        let memberships = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
        let home = memberships.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            let is_wanted = is_unified || controllers.split(',').any(|name| name == "cpu");
            is_wanted.then(|| root.join(path))
        });
        let home = home.ok_or_else(|| io::Error::other("the kernel has no CPU controller"))?;
        let limit = Self { folder: root.join(format!("mesh-test-{pid}")), home, pid };
        fs::create_dir(&limit.folder)?;
        let write = |file: &str, text: String| fs::write(limit.folder.join(file), text);
        let quota_us = (cores * PERIOD_US as f64) as u64;
        if is_unified {
            write("cpu.max", format!("{quota_us} {PERIOD_US}"))?;
        } else {
            write("cpu.cfs_period_us", PERIOD_US.to_string())?;
            write("cpu.cfs_quota_us", quota_us.to_string())?;
        }
        write("cgroup.procs", pid.to_string())?;
        Ok(limit)
    }
}

impl Drop for CpuLimit {
    fn drop(&mut self) {
        // The process may have ended.
        let _ = fs::write(self.home.join("cgroup.procs"), self.pid.to_string());
        let _ = fs::remove_dir(&self.folder);
    }
}
