//! Notices the host's full file systems, which `mesh status` shows beside an incident on that host.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_core::api::Condition;
use mesh_core::diagnosis::DISK_FULL;
use mesh_core::remedy;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A file system is full with less than this many bytes free, and less than one part in fifty.
const FREE_BYTES_MIN: u64 = 32 << 20;
/// The types that cannot hang on a network.
const LOCAL_TYPES: [&str; 8] = ["ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "tmpfs"];
const MOUNTS_MAX: usize = 256;
const REPORTED_MAX: usize = 4;

/// Reports the full file systems from time to time.
pub(crate) async fn watch(data_dir: PathBuf, report: impl Fn(Vec<Condition>)) {
    loop {
        let data_dir = data_dir.clone();
        report(tokio::task::spawn_blocking(move || check(&data_dir)).await.unwrap_or_default());
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns a warning for the agent's own file system. Another may be full by design, so it is a notice.
fn check(data_dir: &Path) -> Vec<Condition> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mut devices = BTreeSet::new();
    // What is mounted below /tmp is some program's scratch space.
    let lasting = writable_mounts(&mounts)
        .filter(|path| !path.parent().is_some_and(|it| it.starts_with("/tmp")));
    let paths = [data_dir].into_iter().chain(lasting.take(MOUNTS_MAX));
    let full = paths.filter(|path| {
        is_full(path)
            && path.metadata().is_ok_and(|found| found.is_dir() && devices.insert(found.dev()))
    });
    let describe = |path: &Path| {
        let (shown, message) = (path.display(), format!("the disk of {} is full", path.display()));
        match path == data_dir {
            true => Condition::warning(DISK_FULL, None, message, remedy::free_disk(&shown).into()),
            false => Condition::notice(DISK_FULL, None, message),
        }
        .about(shown)
    };
    full.take(REPORTED_MAX).map(describe).collect()
}

/// Returns the mount points in a `mountinfo` table (proc_pid_mountinfo(5)) whose file system is local and
/// writable, even if the agent's sandbox makes them read-only.
fn writable_mounts(table: &str) -> impl Iterator<Item = &Path> {
    table.lines().filter_map(|line| {
        let (mount, source) = line.split_once(" - ")?;
        let mut source = source.split(' ');
        let (kind, options) = (source.next()?, source.nth(1)?);
        let is_writable = options.split(',').next() == Some("rw");
        mount
            .split(' ')
            .nth(4)
            .filter(|_| is_writable && LOCAL_TYPES.contains(&kind))
            .map(Path::new)
    })
}

fn is_full(path: &Path) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|disk| {
        let is_small = disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES_MIN;
        is_small && disk.f_bavail < disk.f_blocks / 50 || disk.f_files > 0 && disk.f_favail == 0
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_local_writable_mounts_are_checked() {
        let table = "\
1 0 8:1 / / ro,relatime shared:1 - ext4 /dev/sda1 rw,errors=remount-ro
2 1 0:40 / /mnt/share rw - nfs4 files:/share rw
3 1 7:0 / /media/image ro - ext4 /dev/loop0 ro
4 1 8:2 / /var/lib/postgresql ro - xfs /dev/sdb rw,noquota";
        assert!(writable_mounts(table).eq(["/", "/var/lib/postgresql"].map(Path::new)));
    }
}
