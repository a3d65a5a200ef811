//! Scheduled backups. Every server that has a backup directory writes its own.
//!
//! This is not left to the leader, because leaders change and disks fail, and a directory on each
//! of three hosts gives three copies. A backup has the same content as `mesh server snapshot save`: the
//! whole state, with the CA keys sealed. A single task writes the backups, so they never overlap.

use std::convert::Infallible;
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mesh_core::api::{BackupDone, BackupInfo};
use mesh_core::limits::RESTORE_BYTES_MAX;
use mesh_core::name::ServerName;
use mesh_core::revision::Revision;
use mesh_core::state::Mesh;
use mesh_core::time::UnixMillis;
use mesh_net::clock;
use mesh_net::files::{self, FileError};
use mesh_net::tasks::Stop;
use mesh_net::telemetry::Chain;
use mesh_raft::{BackupError, Node, ReadError, decode_backup, peek};
use mesh_sys::sync::Unpoisoned;

use crate::config::Backups as Settings;
use crate::metrics::Metrics;

const FRESH_MAX: Duration = Duration::from_secs(10);
/// The longest sleep. The wall clock may be adjusted, which can make a backup due sooner.
const SLEEP_MAX: Duration = Duration::from_secs(60);
/// The delay before a failed backup is retried.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// The reason why a scheduled backup failed.
#[derive(Debug, thiserror::Error)]
enum ScheduledBackupError {
    #[error("this server has not caught up with the others")]
    Behind(#[from] ReadError),
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error("cannot {op} {}", path.display())]
    Directory {
        op: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the data read back from {} differs from what was written: the disk may be faulty", .0.display())]
    ReadBackMismatch(PathBuf),
    #[error("the backup write was aborted")]
    Thread(#[from] tokio::task::JoinError),
}

/// The settings and status of this server's scheduled backups.
pub(crate) struct Backups {
    settings: Settings,
    status: Mutex<BackupStatus>,
}

#[derive(Default)]
struct BackupStatus {
    last: Option<BackupDone>,
    error: Option<String>,
}

impl Backups {
    pub(crate) fn new(settings: Settings) -> Self {
        Self { settings, status: Mutex::default() }
    }

    /// Returns the backup status that `mesh status` shows.
    pub(crate) fn info(&self) -> BackupInfo {
        let Settings { folder: directory, every: interval, keep } = &self.settings;
        let status = self.lock_status();
        BackupInfo {
            folder: directory.display().to_string(),
            every_seconds: interval.as_secs(),
            keep: *keep as u64,
            last: status.last.clone(),
            error: status.error.clone(),
        }
    }

    fn lock_status(&self) -> MutexGuard<'_, BackupStatus> {
        self.status.lock().unpoisoned()
    }
}

/// Returns a warning if the state is larger than half of the backup size limit.
pub(crate) fn warning(checkpoint_bytes: u64) -> Option<String> {
    let max = RESTORE_BYTES_MAX as u64;
    (checkpoint_bytes > max / 2).then(|| {
        format!(
            "the last checkpoint has {} MiB: beyond {} MiB no backup can be made and no server can join; `mesh node prune` removes nodes that are gone",
            checkpoint_bytes >> 20,
            max >> 20
        )
    })
}

/// Writes backups when they are due, until `stop`.
pub(crate) async fn run(
    backups: Option<Arc<Backups>>, node: Node, metrics: Metrics, mut stop: Stop,
) -> Result<(), Infallible> {
    let Some(backups) = &backups else {
        stop.requested().await;
        return Ok(());
    };
    let mut retry = Duration::ZERO;
    loop {
        let settings = backups.settings.clone();
        let mesh = node.state().mesh.clone();
        let wait = time_until_due(backups, node.name(), mesh).await.max(retry);
        // Both branches are cancel safe. Long waits are split up, so that a clock adjustment takes
        // effect soon.
        tokio::select! {
            () = stop.requested() => return Ok(()),
            () = tokio::time::sleep(wait.min(SLEEP_MAX)) => {}
        }
        if wait > SLEEP_MAX {
            retry = retry.saturating_sub(SLEEP_MAX);
            continue;
        }
        let result = tokio::select! {
            // An interrupted backup only leaves a temporary file, whose name marks it as not a
            // backup.
            () = stop.requested() => return Ok(()),
            result = make_backup(&node, &settings) => result,
        };
        retry = match result {
            Ok(done) => {
                tracing::info!(file = done.file, bytes = done.bytes, "made a backup");
                metrics.backed_up(done.at, done.bytes);
                *backups.lock_status() = BackupStatus { last: Some(done), error: None };
                Duration::ZERO
            }
            // The missing leader is reported by itself, and so is a backup that becomes overdue.
            Err(error @ ScheduledBackupError::Behind(_)) => {
                tracing::warn!(error = %Chain(&error), "the scheduled backup is postponed");
                FRESH_MAX
            }
            Err(error) => {
                let error = Chain(&error).to_string();
                tracing::error!(reported = true, error, "the scheduled backup failed");
                metrics.backups_failed.inc();
                backups.lock_status().error = Some(error);
                RETRY_AFTER
            }
        };
    }
}

/// Returns the time until the next backup is due, based on the newest backup of `mesh` in the
/// directory.
async fn time_until_due(
    backups: &Backups, server: &ServerName, mesh: Option<Arc<Mesh>>,
) -> Duration {
    let (directory, server, now) = (backups.settings.folder.clone(), server.clone(), clock::now());
    let newest = move || newest(&directory, &server, mesh.as_deref(), now);
    let newest = tokio::task::spawn_blocking(newest).await.ok().flatten();
    let mut status = backups.lock_status();
    // A backup written by this process counts by this host's clock. The directory's timestamps may
    // come from another host's clock, which would make the next backup due immediately and push out
    // all retained ones.
    let last_written_at = status.last.as_ref().map(|last| last.at).filter(|at| *at <= now);
    let at = newest.as_ref().map(|newest| newest.at).max(last_written_at);
    // A backup written by an earlier process counts too.
    status.last = status.last.take().or(newest);
    due(now, at, backups.settings.every)
}

fn due(now: UnixMillis, newest: Option<UnixMillis>, interval: Duration) -> Duration {
    let Some(newest) = newest else { return Duration::ZERO };
    interval.saturating_sub(Duration::from_millis(now.since(newest)))
}

/// Returns the newest backup of `server` in `directory` that was written no later than `now`. A backup
/// from the future comes from a wrong clock and says nothing about when the next one is due.
fn newest(
    directory: &Path, server: &ServerName, mesh: Option<&Mesh>, now: UnixMillis,
) -> Option<BackupDone> {
    let existing = list(directory, server, mesh).ok()?.into_iter().filter_map(|path| {
        let meta = fs::metadata(&path).ok()?;
        let since = meta.modified().ok()?.duration_since(std::time::UNIX_EPOCH).ok()?;
        let at = UnixMillis(u64::try_from(since.as_millis()).ok()?);
        let file = path.display().to_string();
        Some(BackupDone { at, file, bytes: meta.len(), revision: None })
    });
    existing.filter(|done| done.at <= now).max_by_key(|done| done.at)
}

async fn make_backup(node: &Node, settings: &Settings) -> Result<BackupDone, ScheduledBackupError> {
    // The backup must contain every write that was acknowledged before it was due.
    node.linearizable(FRESH_MAX).await?;
    let (at, bytes) = (clock::now(), node.checkpoint_bytes().await?);
    let (settings, name) = (settings.clone(), node.name().clone());
    tokio::task::spawn_blocking(move || store_backup(&settings, &name, at, &bytes)).await?
}

/// Writes a backup, verifies it by reading it back, and deletes backups beyond the retention count.
/// Blocks the thread.
fn store_backup(
    settings: &Settings, server: &ServerName, at: UnixMillis, bytes: &[u8],
) -> Result<BackupDone, ScheduledBackupError> {
    let directory = &settings.folder;
    let failed = |op, path: &Path| {
        let path = path.to_owned();
        move |source| ScheduledBackupError::Directory { op, path, source }
    };
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true).mode(0o700).create(directory).map_err(failed("make", directory))?;
    remove_temp_files(directory, server).map_err(failed("clear", directory))?;
    let state = decode_backup(bytes)?;
    let path = directory.join(file_name(server, at, state.revision));
    files::write_atomic(&path, bytes)?;
    if files::read_bounded(&path, RESTORE_BYTES_MAX as u64)? != bytes {
        // A corrupt backup must not push out good ones.
        fs::remove_file(&path).map_err(failed("remove", &path))?;
        return Err(ScheduledBackupError::ReadBackMismatch(path));
    }
    let mut others =
        list(directory, server, state.mesh.as_deref()).map_err(failed("read", directory))?;
    others.retain(|other| *other != path);
    let excess = (others.len() + 1).saturating_sub(settings.keep);
    for old in others.iter().take(excess) {
        fs::remove_file(old).map_err(failed("remove", old))?;
    }
    let file = path.display().to_string();
    Ok(BackupDone { at, file, bytes: bytes.len() as u64, revision: Some(state.revision) })
}

/// Returns a name such as `mesh-ctl-1-20261122T170100Z-1.42.snap`.
fn file_name(server: &ServerName, at: UnixMillis, revision: Revision) -> String {
    let at = at.to_string().replace(['-', ':'], "");
    format!("{}{at}-{revision}{SUFFIX}", prefix(server))
}

fn prefix(server: &ServerName) -> String {
    format!("mesh-{server}-")
}

/// Lists the backups of `server` in `directory`, oldest first by revision, because revisions only
/// increase and clocks may not. Other files are ignored, as are backups of a mesh other than
/// `mesh`, whose revisions are unrelated.
fn list(directory: &Path, server: &ServerName, mesh: Option<&Mesh>) -> io::Result<Vec<PathBuf>> {
    let found = files_by_revision(directory, |name| revision_of(name, server))?;
    let all = found.into_iter().map(|(_, path)| path);
    Ok(all.filter(|path| mesh.is_none_or(|mesh| belongs_to_mesh(path, mesh))).collect())
}

/// Returns whether the backup at `path` belongs to `mesh`. One written before the mesh was created
/// does not, even if the names match. One with an unreadable header does, so that retention
/// eventually deletes it.
fn belongs_to_mesh(path: &Path, mesh: &Mesh) -> bool {
    let mut start = Vec::new();
    let file = fs::File::open(path);
    let read = file.and_then(|file| file.take(HEADER_READ_BYTES).read_to_end(&mut start));
    let header = read.ok().and_then(|_| peek(&start).ok());
    header.is_none_or(|header| {
        header.trust_domain.as_ref() == Some(&mesh.trust_domain)
            && header.made_at >= mesh.created_at
    })
}

/// Removes temporary files left by a crash.
fn remove_temp_files(directory: &Path, server: &ServerName) -> io::Result<()> {
    let temp_file_revision = |name: &str| {
        let (name, rest) = name.strip_prefix('.')?.split_once(SUFFIX)?;
        rest.ends_with(".tmp").then(|| revision_of(&format!("{name}{SUFFIX}"), server))?
    };
    files_by_revision(directory, temp_file_revision)?
        .iter()
        .try_for_each(|(_, path)| fs::remove_file(path))
}

/// Parses the revision from the file name of a backup of `server`. Backups of `ctl-1-b` do not
/// match `ctl-1`.
fn revision_of(name: &str, server: &ServerName) -> Option<Revision> {
    let rest = name.strip_prefix(&prefix(server))?.strip_suffix(SUFFIX)?;
    let (at, revision) = rest.split_once('-')?;
    (at.len() == TIME_LEN && at.ends_with('Z')).then(|| revision.parse().ok())?
}

fn files_by_revision(
    directory: &Path, parse_revision: impl Fn(&str) -> Option<Revision>,
) -> io::Result<Vec<(Revision, PathBuf)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let revision = entry.file_name().to_str().and_then(&parse_revision);
        found.extend(revision.map(|revision| (revision, entry.path())));
    }
    found.sort();
    Ok(found)
}

const SUFFIX: &str = ".snap";
/// The number of bytes to read, which is more than the header needs.
const HEADER_READ_BYTES: u64 = 4 << 10;
/// The length of a timestamp such as `20261122T170100Z`.
const TIME_LEN: usize = 16;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::os::unix::fs::PermissionsExt;

    use mesh_core::state::MeshState;
    use mesh_raft::encode_backup;

    use super::*;
    use crate::testing::World;

    fn state(index: u64) -> MeshState {
        MeshState { revision: Revision::new(1, index), ..MeshState::default() }
    }

    fn bytes(index: u64) -> Vec<u8> {
        encode_backup(&state(index), UnixMillis(index)).unwrap()
    }

    #[test]
    fn next_backup_is_due_one_interval_after_newest() {
        let (now, hour) = (UnixMillis(1_000_000_000), Duration::from_secs(3600));
        let ago = |seconds: u64| Some(UnixMillis(now.0 - seconds * 1000));
        let cases = [
            ("none yet", None, 0),
            ("just made", ago(0), 3600),
            ("some time ago", ago(600), 3000),
            ("due", ago(3600), 0),
            ("long due", ago(9999), 0),
        ];
        for (name, newest, want) in cases {
            assert_eq!(due(now, newest, hour), Duration::from_secs(want), "{name}");
        }
    }

    #[test]
    fn large_state_warns_before_backup_limit() {
        let temp_file_revision = RESTORE_BYTES_MAX as u64 / 2;
        assert_eq!(warning(temp_file_revision), None);
        let status = warning(temp_file_revision + 1).unwrap();
        assert!(status.starts_with("the last checkpoint has 128 MiB: beyond 256 MiB"), "{status}");
    }

    #[test]
    fn retention_deletes_only_own_old_backups() {
        let home = tempfile::tempdir().unwrap();
        let directory = home.path().join("deep/backups");
        let interval = Duration::from_secs(60);
        let settings = Settings { folder: directory.clone(), every: interval, keep: 3 };
        let (last_written_at, other) = ("ctl-1".parse().unwrap(), "ctl-1-b".parse().unwrap());
        for index in 1..=5 {
            let at = UnixMillis(1_795_366_861_000 + index * 60_000);
            store_backup(&settings, &other, at, &bytes(index)).unwrap();
        }
        fs::write(directory.join("mesh-ctl-1-notes.snap"), "by hand").unwrap();
        fs::write(directory.join(".mesh-ctl-1-20260101T000000Z-1.1.snap.7-0.tmp"), "half").unwrap();
        let others = directory.join(".mesh-ctl-1-b-20260101T000000Z-1.1.snap.7-0.tmp");
        fs::write(&others, "a partial backup").unwrap();
        for index in 1..=5 {
            let at = UnixMillis(1_795_366_861_000 + index * 60_000);
            let done = store_backup(&settings, &last_written_at, at, &bytes(index)).unwrap();
            assert_eq!(done.revision, Some(Revision::new(1, index)));
            let mode = fs::metadata(&done.file).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "the backup is readable by other users");
        }
        assert_eq!(fs::metadata(&directory).unwrap().permissions().mode() & 0o777, 0o700);
        let names = |server| -> Vec<String> {
            let all = list(&directory, server, None).unwrap();
            all.iter().map(|path| path.file_name().unwrap().to_str().unwrap().to_owned()).collect()
        };
        let want = [
            "mesh-ctl-1-20261122T170401Z-1.3.snap",
            "mesh-ctl-1-20261122T170501Z-1.4.snap",
            "mesh-ctl-1-20261122T170601Z-1.5.snap",
        ];
        assert_eq!(names(&last_written_at), want);
        assert_eq!(names(&other).len(), 3);
        let newest = list(&directory, &last_written_at, None).unwrap().pop().unwrap();
        assert_eq!(decode_backup(&fs::read(newest).unwrap()).unwrap(), state(5));
        assert!(directory.join("mesh-ctl-1-notes.snap").exists(), "it is no backup of ours");
        assert!(others.exists(), "it is another server's");
        assert_eq!(
            fs::read_dir(&directory).unwrap().count(),
            8,
            "a temporary file was left behind"
        );
    }

    /// A recreated mesh starts with low revisions and may have the same name as the previous one.
    #[test]
    fn backups_of_previous_mesh_are_kept_and_not_counted() {
        let home = tempfile::tempdir().unwrap();
        let (directory, server) = (home.path().to_owned(), "ctl-1".parse().unwrap());
        let interval = Duration::from_secs(60);
        let settings = Settings { folder: directory.clone(), every: interval, keep: 2 };
        let made = |domain: &str, began: u64, index: u64, at: u64| {
            let mut state = World::new().state;
            let mesh = Arc::make_mut(state.mesh.as_mut().unwrap());
            mesh.trust_domain = domain.parse().unwrap();
            mesh.created_at = UnixMillis(began);
            state.revision = Revision::new(1, index);
            let bytes = encode_backup(&state, UnixMillis(at)).unwrap();
            (store_backup(&settings, &server, UnixMillis(at), &bytes).unwrap().file, state.mesh)
        };
        let (renamed, _) = made("old.example", 1_000, 900, 10_000);
        let (former, _) = made("corp.example", 1_000, 800, 20_000);
        let damaged = directory.join("mesh-ctl-1-20260101T000000Z-1.1.snap");
        fs::write(&damaged, "no backup").unwrap();
        let last: Vec<_> = (1..=4)
            .map(|index| made("corp.example", 30_000, index, 30_000 + index * 1_000))
            .collect();
        let (_, mesh) = &last[3];
        let kept = list(&directory, &server, mesh.as_deref()).unwrap();
        assert_eq!(kept, [PathBuf::from(&last[2].0), PathBuf::from(&last[3].0)]);
        assert!(Path::new(&renamed).exists() && Path::new(&former).exists());
        assert!(!damaged.exists(), "a damaged backup must be deleted eventually");
    }

    /// A clock that was once wrong dated a backup years ahead.
    #[test]
    fn future_dated_backup_does_not_delay_the_next() {
        let home = tempfile::tempdir().unwrap();
        let (directory, server) = (home.path().to_owned(), "ctl-1".parse().unwrap());
        let interval = Duration::from_secs(3600);
        let settings = Settings { folder: directory.clone(), every: interval, keep: 1 };
        let now = clock::now();
        let years = Duration::from_secs(3 * 365 * 86_400);
        let ahead = store_backup(&settings, &server, now.plus(years.as_millis() as u64), &bytes(1))
            .unwrap();
        let written = std::time::SystemTime::now() + years;
        fs::File::open(&ahead.file).unwrap().set_modified(written).unwrap();
        let wait =
            |now| due(now, newest(&directory, &server, None, now).map(|done| done.at), interval);
        assert_eq!(wait(now), Duration::ZERO, "the next is due");
        let made = store_backup(&settings, &server, now, &bytes(2)).unwrap();
        assert_eq!(list(&directory, &server, None).unwrap(), [PathBuf::from(made.file)]);
        assert!(wait(clock::now().plus(1000)) > Duration::from_secs(3500), "and then not at once");
    }

    /// On a file server whose clock is days off, every file looks either overdue or dated in the
    /// future.
    #[tokio::test]
    async fn skewed_directory_clock_causes_no_extra_backups() {
        let day = Duration::from_secs(86_400);
        for by_folder in [std::time::SystemTime::now() - day, std::time::SystemTime::now() + day] {
            let home = tempfile::tempdir().unwrap();
            let interval = Duration::from_secs(3600);
            let settings = Settings { folder: home.path().to_owned(), every: interval, keep: 7 };
            let server = "ctl-1".parse().unwrap();
            let made = store_backup(&settings, &server, clock::now(), &bytes(1)).unwrap();
            fs::File::open(&made.file).unwrap().set_modified(by_folder).unwrap();
            let backups = Backups::new(settings);
            backups.lock_status().last = Some(made);
            let wait = time_until_due(&backups, &server, None).await;
            assert!(wait > Duration::from_secs(3500), "{by_folder:?}");
        }
    }

    #[test]
    fn unusable_directory_is_named_in_error() {
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join("file");
        fs::write(&file, "x").unwrap();
        let interval = Duration::from_secs(60);
        let settings = Settings { folder: file.join("backups"), every: interval, keep: 3 };
        let server = "ctl-1".parse().unwrap();
        let error = store_backup(&settings, &server, UnixMillis(0), &bytes(1)).unwrap_err();
        assert!(error.to_string().contains("file/backups"), "{error}");
        let bad = store_backup(&settings, &server, UnixMillis(0), b"no backup").unwrap_err();
        assert!(!home.path().join("file/backups").exists(), "{bad}");
    }
}
