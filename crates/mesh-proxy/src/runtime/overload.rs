//! Load shedding. The proxy stops accepting work before the kernel would kill it for its memory
//! use, or before it runs out of file descriptors. When the load subsides, it returns memory to the
//! system.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::wording::words;
use mesh_sys::process;
use mesh_traffic::idle_trim::{Clocks, IdleTrim};
use mesh_traffic::overload::{AdmissionLevel, LoadShedder, ResourceUsage};
use rustix::process::{Resource, getrlimit};
use tokio::time::{Instant, sleep};

use crate::shares::ShareMonitor;
use crate::worker::Worker;

/// The minimum interval between measurements of the process's memory and file descriptor use.
const OVERLOAD_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Monitors the process's resource usage until the worker stops.
pub(crate) async fn monitor_overload(workers: Arc<[Arc<Worker>]>) {
    let state = &workers[0].shared.overload;
    let limits = memory_limits(Path::new(CGROUPS));
    let measure = || {
        let files = file_usage();
        files.into_iter().for_each(|files| ShareMonitor::set_files(&workers[0], files));
        files.into_iter().chain(memory_usage(&limits))
    };
    let (mut shedder, mut shares) =
        (LoadShedder::default().step(measure(), 0), ShareMonitor::default());
    // The steps since the last measurement, and the number of connections that were open then.
    let (mut steps, mut last_open) = (0, 0);
    let (started_at, mut idle_trim) = (Instant::now(), IdleTrim::default());
    loop {
        let open: usize =
            workers.iter().map(|worker| worker.connections.open_without_links()).sum();
        steps += 1;
        if shedder.is_due(steps, open.saturating_sub(last_open)) {
            shedder = shedder.step(measure(), open);
            (steps, last_open) = (0, open);
        }
        let level = shedder.takes(open);
        if state.set_level(level) {
            tracing::warn!(takes = %words(&level), open, "overload protection changed the admission level");
        }
        shares.step(&workers[0], level != AdmissionLevel::All);
        idle_trim = idle_trim.step(clocks(started_at));
        if idle_trim.is_due() {
            workers.iter().for_each(|worker| worker.connections.shrink());
            process::trim_heap();
            idle_trim = idle_trim.trimmed(clocks(started_at));
        }
        sleep(OVERLOAD_CHECK_INTERVAL).await;
    }
}

fn clocks(started_at: Instant) -> Clocks {
    Clocks { wall: started_at.elapsed(), cpu: process::cpu_time() }
}

fn limit(resource: Resource) -> u64 {
    getrlimit(resource).current.unwrap_or(u64::MAX)
}

fn file_usage() -> Option<ResourceUsage> {
    open_files().map(|now| ResourceUsage { now, max: limit(Resource::Nofile) })
}

/// Returns this process's usage of each limit on its memory.
fn memory_usage(memory_limits: &[PathBuf]) -> Vec<ResourceUsage> {
    let mut usage = Vec::with_capacity(2);
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    usage.extend(
        status_bytes(&status, "VmSize:").map(|now| ResourceUsage { now, max: limit(Resource::As) }),
    );
    let number = |path: &PathBuf| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok();
    let max = memory_limits.iter().filter_map(number).min().unwrap_or(u64::MAX);
    // Only anonymous memory counts, because file-backed pages can be reclaimed.
    usage.extend(status_bytes(&status, "RssAnon:").map(|now| ResourceUsage { now, max }));
    usage
}

/// Parses the value of `key` in `/proc/self/status`, such as `VmSize:   10 kB`, into bytes.
fn status_bytes(status: &str, key: &str) -> Option<u64> {
    let rest = status.lines().find_map(|line| line.strip_prefix(key))?;
    Some(rest.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}

fn open_files() -> Option<u64> {
    // Since Linux 6.2, the directory's size is the number of open files.
    let size = fs::metadata(FILES).ok()?.len();
    if size > 0 { Some(size) } else { Some(fs::read_dir(FILES).ok()?.count() as u64) }
}

/// Returns the `memory.max` files of this process's cgroup and its ancestors.
fn memory_limits(root: &Path) -> Vec<PathBuf> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let Some(own) = groups.lines().find_map(|line| line.strip_prefix("0::/")) else {
        return Vec::new();
    };
    let within = |path: &&Path| path.starts_with(root);
    root.join(own).ancestors().take_while(within).map(|path| path.join("memory.max")).collect()
}

const FILES: &str = "/proc/self/fd";
const CGROUPS: &str = "/sys/fs/cgroup";

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    #[test]
    fn usage_is_read_from_the_kernel() {
        let files = open_files().unwrap();
        let _more: Vec<_> = (0..10).map(|_| fs::File::open("/dev/null").unwrap()).collect();
        assert!(open_files().unwrap() >= files + 5, "other tests may close some");
        let found = Vec::from_iter(file_usage().into_iter().chain(memory_usage(&[])));
        assert_eq!(found.len(), 3);
        assert!(found.iter().all(|one| one.now > 0 && one.now <= one.max), "{found:?}");
        assert_eq!(status_bytes("A: 1\nVmSize:\t   10 kB\n", "VmSize:"), Some(10 << 10));
    }

    #[test]
    fn ancestor_cgroup_limits_apply() {
        let found = memory_limits(Path::new(CGROUPS));
        let is_limit = |path: &PathBuf| path.ends_with("memory.max") && path.starts_with(CGROUPS);
        assert!(found.iter().all(is_limit), "{found:?}");
    }
}
