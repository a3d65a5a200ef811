//! Commit-confirm for nftables rules: a watchdog process that outlives the CLI rolls them back
//! unless they are confirmed.
//!
//! The state is two nftables scripts. `rules.nft` holds the confirmed rules and is the only one
//! used after a reboot. `trial.nft` holds the rules that are temporarily active, and its first line
//! holds the ID of that trial. The confirmed rules have a copy in `/etc/mesh`, because they load
//! before network file systems are mounted.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mesh_core::intercept::{Table, with_forwarding_rules};
use mesh_core::limits::POLICY_FILE_BYTES_MAX;
use mesh_net::files::write_atomic;
use mesh_net::telemetry::Chain;

use super::args::Places;
use super::{nft, units};
use crate::error::CliError;
use crate::output::note;
use crate::util::subprocess;

/// Timeout for the rollback watchdog to start.
const WATCHDOG_START: Duration = Duration::from_secs(10);
/// How often the watchdog checks whether it is still needed.
const WATCHDOG_POLL: Duration = Duration::from_millis(500);
/// How many times the watchdog retries a failed rollback.
const ROLLBACK_RETRIES: usize = 20;
/// Timeout for acquiring the lock on the rules.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(20);

/// The state directory, locked by one process at a time. The lock is held for a single step and
/// never while waiting for a user.
#[derive(Debug)]
pub(crate) struct RulesStore {
    dir: PathBuf,
    /// Released on drop. The watchdog rolls back without the lock if necessary.
    _lock: Option<File>,
}

impl RulesStore {
    /// Locks the directory, creating it if necessary.
    ///
    /// # Errors
    /// `CliError::File` if it cannot be written.
    pub(crate) async fn open(dir: &Path) -> Result<Self, CliError> {
        let write_error = |reason| CliError::file("write", dir, reason);
        std::fs::create_dir_all(dir).map_err(write_error)?;
        let lock = File::create(dir.join("lock")).map_err(write_error)?;
        let acquire = async {
            while lock.try_lock().is_err() {
                tokio::time::sleep(POLL).await;
            }
        };
        if tokio::time::timeout(LOCK_TIMEOUT, acquire).await.is_err() {
            return Err(write_error(std::io::Error::other(
                "another mesh agent intercept command is running",
            )));
        }
        Ok(Self { dir: dir.to_owned(), _lock: Some(lock) })
    }

    /// Applies `script`, to be rolled back after `limit` unless it is confirmed.
    ///
    /// # Errors
    /// Returns a `CliError`, in which case the change has been undone.
    pub(crate) async fn begin(&self, script: &str, limit: Duration) -> Result<(), CliError> {
        let trial = format!("{}-{}", mesh_net::clock::now().0, std::process::id());
        write(&self.trial_path(), &format!("{MARK}{trial}\n{script}"))?;
        let applied = async {
            // Start the watchdog before applying the rules.
            self.start_watchdog(&trial, limit).await?;
            nft::load(script).await
        };
        let applied = applied.await;
        // An earlier trial may still be active, and its watchdog no longer guards it.
        if applied.is_err() && self.revert(None).await.is_err() {
            self.remove_trial_file()?;
        }
        applied
    }

    /// Confirms the pending rules. Returns whether there were any.
    ///
    /// # Errors
    /// Returns a `CliError` if they cannot be saved.
    pub(crate) async fn confirm_pending(&self) -> Result<bool, CliError> {
        let Some(text) = read(&self.trial_path())? else { return Ok(false) };
        let script = text.split_once('\n').map_or("", |(_, script)| script);
        // Reload, because units may have started or other programs may have loaded rules meanwhile.
        nft::load(script).await?;
        write(&self.dir.join(RULES), script)?;
        self.remove_trial_file()?;
        if has_systemd() {
            units::sync_drop_ins(script).await?;
        }
        Ok(true)
    }

    /// Restores the confirmed rules, or removes all if none were confirmed, provided that `trial`
    /// is still pending. `None` matches any trial. Returns whether it rolled back.
    ///
    /// # Errors
    /// Returns a `CliError` if the rules cannot be restored.
    pub(crate) async fn revert(&self, trial: Option<&str>) -> Result<bool, CliError> {
        let current = pending_trial(&self.dir)?;
        if current.is_none() || (trial.is_some() && trial != current.as_deref()) {
            return Ok(false);
        }
        let confirmed = confirmed(&self.dir)?.unwrap_or_else(Table::removal);
        if nft::load(&confirmed).await.is_err() {
            // Having no rules is safer than keeping unconfirmed ones.
            nft::remove().await?;
        }
        self.remove_trial_file()?;
        Ok(true)
    }

    /// Applies the pending rules again, or else the confirmed ones, and returns their script.
    ///
    /// # Errors
    /// Returns a `CliError` if they cannot be read or applied.
    pub(crate) async fn reload(&self) -> Result<String, CliError> {
        let pending = read(&self.trial_path())?.filter(|_| is_from_this_boot(&self.trial_path()));
        let script = pending.or(confirmed(&self.dir)?).unwrap_or_else(Table::removal);
        nft::load(&script).await.map(|()| script)
    }

    /// Removes all rules, pending or confirmed.
    ///
    /// # Errors
    /// Returns a `CliError` if they cannot be removed.
    pub(crate) async fn undo(&self) -> Result<(), CliError> {
        nft::remove().await?;
        self.remove_trial_file()?;
        remove(&self.dir.join(RULES))?;
        if has_systemd() {
            units::sync_drop_ins("").await?;
        }
        Ok(())
    }

    fn trial_path(&self) -> PathBuf {
        self.dir.join(TRIAL)
    }

    fn remove_trial_file(&self) -> Result<(), CliError> {
        remove(&self.trial_path())
    }

    /// Starts the watchdog that rolls back `trial` after `limit`, and waits until it is running.
    async fn start_watchdog(&self, trial: &str, limit: Duration) -> Result<(), CliError> {
        let program = std::env::current_exe();
        let program = program.map_err(|error| CliError::file("find", Path::new("mesh"), error))?;
        let (program, dir) = (program.display().to_string(), self.dir.display().to_string());
        let after = format!("{}ms", limit.as_millis());
        let watchdog = [program.as_str(), "net", "guard", "--state", &dir, trial, &after];
        let unit = format!("--unit=mesh-intercept-{trial}");
        let output = if has_systemd() {
            let args = [&["--quiet", "--collect", &unit, "--"][..], &watchdog[..]].concat();
            subprocess::run("systemd-run", &args, None).await?
        } else {
            // Inherited output pipes would block the reader of this process's output.
            let detach = "exec setsid --fork \"$@\" </dev/null >/dev/null 2>&1";
            subprocess::run("sh", &[&["-c", detach, "sh"][..], &watchdog[..]].concat(), None)
                .await?
        };
        let started = async {
            while !read(&self.dir.join(GUARD))
                .is_ok_and(|current| current.as_deref() == Some(trial))
            {
                tokio::time::sleep(POLL).await;
            }
        };
        if output.success && tokio::time::timeout(WATCHDOG_START, started).await.is_ok() {
            return Ok(());
        }
        let error = output.stderr.trim();
        Err(CliError::Refused(format!(
            "nothing was changed because the rollback watchdog did not start: {error}"
        )))
    }
}

/// The body of the watchdog process started by `RulesStore::begin`. Waits, then rolls back `trial`
/// unless it has been confirmed.
///
/// # Errors
/// Returns a `CliError` if the rollback fails.
pub(crate) async fn run_watchdog(dir: &Path, trial: &str, after: Duration) -> Result<(), CliError> {
    write(&dir.join(GUARD), trial)?;
    // If the file is unreadable, this trial may still be pending.
    let is_over = || pending_trial(dir).is_ok_and(|current| current.as_deref() != Some(trial));
    let over = async {
        while !is_over() {
            tokio::time::sleep(WATCHDOG_POLL).await;
        }
    };
    if tokio::time::timeout(after, over).await.is_ok() {
        return Ok(());
    }
    let store = RulesStore::open(dir).await;
    let store = store.unwrap_or_else(|_| RulesStore { dir: dir.to_owned(), _lock: None });
    let mut reverted = store.revert(Some(trial)).await;
    for _ in 0..ROLLBACK_RETRIES {
        if reverted.is_ok() {
            break;
        }
        tokio::time::sleep(WATCHDOG_POLL).await;
        reverted = store.revert(Some(trial)).await;
    }
    reverted.map(drop)
}

/// Returns the ID of the trial that is pending in `dir`.
fn pending_trial(dir: &Path) -> Result<Option<String>, CliError> {
    let text = read(&dir.join(TRIAL))?;
    let name = |text: &str| text.lines().next()?.strip_prefix(MARK).map(ToOwned::to_owned);
    Ok(text.as_deref().and_then(name))
}

/// The default directory for confirmed rules.
pub(crate) const CONFIRMED_DIR: &str = "/var/lib/mesh-net";

/// Returns the confirmed rules in `dir`, if there are any.
///
/// # Errors
/// Returns a `CliError` if they cannot be read.
pub(crate) fn confirmed(dir: &Path) -> Result<Option<String>, CliError> {
    read_rules(&dir.join(RULES))
}

fn read_rules(path: &Path) -> Result<Option<String>, CliError> {
    Ok(read(path)?.as_deref().map(with_forwarding_rules))
}

/// Returns the confirmed rules, from their copy if the state directory is not mounted yet.
///
/// # Errors
/// Returns a `CliError` if they cannot be read.
pub(crate) fn confirmed_at_boot(
    Places { etc, state }: &Places,
) -> Result<Option<String>, CliError> {
    // A mount point can hide files from before the mount.
    let (copy, original) = (etc.join(BOOT_COPY), state.join(RULES));
    read_rules(if modified(&copy) > modified(&original) { &copy } else { &original })
}

/// Makes the copy of the confirmed rules agree with them.
pub(crate) fn copy_for_boot(Places { etc, state }: &Places) {
    let copy = || match read(&state.join(RULES))? {
        Some(script) => write(&etc.join(BOOT_COPY), &script),
        None => remove(&etc.join(BOOT_COPY)),
    };
    if let Err(error) = copy() {
        note(&format!(
            "the rules load at boot only if {} is on a local disk: {error}",
            state.display()
        ));
    }
}

/// Returns whether rules are pending confirmation in `dir`.
pub(crate) fn is_pending(dir: &Path) -> bool {
    dir.join(TRIAL).exists()
}

fn modified(path: &Path) -> Option<SystemTime> {
    path.metadata().and_then(|file| file.modified()).ok()
}

/// A trial from before the boot is left over if its directory was mounted after the rules had loaded.
fn is_from_this_boot(path: &Path) -> bool {
    let uptime = rustix::time::clock_gettime(rustix::time::ClockId::Boottime).tv_sec.unsigned_abs();
    let age = modified(path).and_then(|at| at.elapsed().ok()).unwrap_or_default();
    age.as_secs() <= uptime
}

/// Returns whether systemd manages this host and this process is in its network namespace, rather
/// than a container's or a test's.
pub(super) fn has_systemd() -> bool {
    let network = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/net")).ok();
    // mesh-net.service is not allowed to inspect PID 1, but shares its network namespace.
    let same_namespace = network("1").is_none_or(|first| network("self") == Some(first));
    Path::new("/run/systemd/system").is_dir() && same_namespace
}

fn read(path: &Path) -> Result<Option<String>, CliError> {
    match mesh_net::files::read_bounded(path, POLICY_FILE_BYTES_MAX as u64) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(CliError::Refused(Chain(&error).to_string())),
    }
}

fn write(path: &Path, text: &str) -> Result<(), CliError> {
    write_atomic(path, text.as_bytes())
        .map_err(|error| CliError::Refused(Chain(&error).to_string()))
}

fn remove(path: &Path) -> Result<(), CliError> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(CliError::file("remove", path, error))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

const RULES: &str = "rules.nft";
/// Operators keep their own files beside it, so it has a name that none of theirs has.
const BOOT_COPY: &str = "mesh-net.generated.nft";
const TRIAL: &str = "trial.nft";
/// The file that holds the trial ID of the running watchdog.
const GUARD: &str = "guard";
const MARK: &str = "# on trial: ";

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[tokio::test]
    async fn watchdog_survives_an_unreadable_trial_file() {
        let dir = tempfile::tempdir().unwrap();
        let trial = dir.path().join(TRIAL);
        // Use a directory, because root can read any file.
        std::fs::create_dir(&trial).unwrap();
        let confirming = async {
            tokio::time::sleep(POLL).await;
            std::fs::remove_dir(&trial).unwrap();
        };
        let guarding = run_watchdog(dir.path(), "1-2", Duration::from_secs(60));
        let (guarded, ()) = tokio::join!(guarding, confirming);
        guarded.unwrap();
    }
}
