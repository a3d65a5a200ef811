//! Rules on trial: taken back unless they are confirmed, by a process that outlives this one.
//!
//! Two files of nftables' text: `rules.nft` is what was confirmed, and all that counts after a restart
//! of the host; `trial.nft` is what is in force instead for a while. Its first line names the trial.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_core::intercept::Table;
use mesh_core::limits::POLICY_FILE_BYTES_MAX;
use mesh_net::files::write_atomic;
use mesh_net::telemetry::Chain;

use super::{nft, units};
use crate::error::CliError;
use crate::util::subprocess;

/// For the process that takes them back to stand.
const GUARD_START: Duration = Duration::from_secs(10);
/// How often it looks whether it is still needed.
const GUARD_LOOK: Duration = Duration::from_millis(500);
/// How often it tries again to take them back.
const REVERTS: usize = 20;
/// For others to be done with the rules.
const TURN: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(20);

/// The folder of confirmed rules, held for one process at a time: for one step, never while somebody
/// is waited for.
#[derive(Debug)]
pub(crate) struct State {
    dir: PathBuf,
    /// Released when dropped. Who takes rules back does so without, if need be.
    _lock: Option<File>,
}

impl State {
    /// Waits for its turn with the folder, which is made if it is not there.
    ///
    /// # Errors
    /// [`CliError::File`] if it cannot be written.
    pub(crate) async fn open(dir: &Path) -> Result<Self, CliError> {
        let wrong = |why| CliError::file("write", dir, why);
        std::fs::create_dir_all(dir).map_err(wrong)?;
        let lock = File::create(dir.join("lock")).map_err(wrong)?;
        let turn = async {
            while lock.try_lock().is_err() {
                tokio::time::sleep(POLL).await;
            }
        };
        if tokio::time::timeout(TURN, turn).await.is_err() {
            return Err(wrong(std::io::Error::other("another mesh intercept is at work")));
        }
        Ok(Self { dir: dir.to_owned(), _lock: Some(lock) })
    }

    /// Puts `script` in force, on trial until [`Self::keep`] or for `limit`.
    ///
    /// # Errors
    /// [`CliError`]; then all is as it was.
    pub(crate) async fn begin(&self, script: &str, limit: Duration) -> Result<(), CliError> {
        let trial = format!("{}-{}", mesh_net::clock::now().0, std::process::id());
        write(&self.trial(), &format!("{MARK}{trial}\n{script}"))?;
        let begun = async {
            // first who takes them back, then the rules
            self.post(&trial, limit).await?;
            nft::load(script).await
        };
        let begun = begun.await;
        // an earlier trial may have been in force, whose process minds no more
        if begun.is_err() && self.revert(None).await.is_err() {
            self.forget()?;
        }
        begun
    }

    /// Confirms what is on trial; says whether anything was.
    ///
    /// # Errors
    /// [`CliError`] if it cannot be written.
    pub(crate) async fn keep(&self) -> Result<bool, CliError> {
        let Some(text) = read(&self.trial())? else { return Ok(false) };
        let script = text.split_once('\n').map_or("", |(_, script)| script);
        // Units may have been started since, and others may have loaded rules of their own.
        nft::load(script).await?;
        write(&self.dir.join(RULES), script)?;
        self.forget()?;
        if has_systemd() {
            units::hook(script).await?;
        }
        Ok(true)
    }

    /// Puts the confirmed rules back in force, or none, if `trial` is still the one on trial; `None`
    /// means any. Says whether it was.
    ///
    /// # Errors
    /// [`CliError`] if they cannot be put in force.
    pub(crate) async fn revert(&self, trial: Option<&str>) -> Result<bool, CliError> {
        let held = on_trial(&self.dir)?;
        if held.is_none() || (trial.is_some() && trial != held.as_deref()) {
            return Ok(false);
        }
        let confirmed = confirmed(&self.dir)?.unwrap_or_else(Table::removal);
        if nft::load(&confirmed).await.is_err() {
            // no rules are better than some that nobody wants
            nft::remove().await?;
        }
        self.forget()?;
        Ok(true)
    }

    /// Takes all rules away, on trial or confirmed.
    ///
    /// # Errors
    /// [`CliError`] if that is not possible.
    pub(crate) async fn undo(&self) -> Result<(), CliError> {
        nft::remove().await?;
        self.forget()?;
        remove(&self.dir.join(RULES))?;
        if has_systemd() {
            units::hook("").await?;
        }
        Ok(())
    }

    fn trial(&self) -> PathBuf {
        self.dir.join(TRIAL)
    }

    fn forget(&self) -> Result<(), CliError> {
        remove(&self.trial())
    }

    /// Starts the process that takes `trial` back after `limit`, and waits until it stands.
    async fn post(&self, trial: &str, limit: Duration) -> Result<(), CliError> {
        let program = std::env::current_exe();
        let program = program.map_err(|why| CliError::file("find", Path::new("mesh"), why))?;
        let (program, dir) = (program.display().to_string(), self.dir.display().to_string());
        let after = format!("{}ms", limit.as_millis());
        let guard = [program.as_str(), "net", "guard", "--state", &dir, trial, &after];
        let unit = format!("--unit=mesh-intercept-{trial}");
        let ran = if has_systemd() {
            let words = [&["--quiet", "--collect", &unit, "--"][..], &guard[..]].concat();
            subprocess::run("systemd-run", &words, None).await?
        } else {
            // its outputs would keep whoever reads ours waiting
            let quiet = "exec setsid --fork \"$@\" </dev/null >/dev/null 2>&1";
            subprocess::run("sh", &[&["-c", quiet, "sh"][..], &guard[..]].concat(), None).await?
        };
        let stands = async {
            while !read(&self.dir.join(GUARD)).is_ok_and(|held| held.as_deref() == Some(trial)) {
                tokio::time::sleep(POLL).await;
            }
        };
        if ran.good && tokio::time::timeout(GUARD_START, stands).await.is_ok() {
            return Ok(());
        }
        let why = ran.err.trim();
        Err(CliError::Refused(format!(
            "nothing was changed, for the process that would take it back does not start: {why}"
        )))
    }
}

/// What the process does that [`State::begin`] started: waits, and takes `trial` back unless it was
/// confirmed meanwhile.
///
/// # Errors
/// [`CliError`] if it cannot be taken back.
pub(crate) async fn guard(dir: &Path, trial: &str, after: Duration) -> Result<(), CliError> {
    write(&dir.join(GUARD), trial)?;
    // a name that cannot be read now may still be this one
    let is_over = || on_trial(dir).is_ok_and(|held| held.as_deref() != Some(trial));
    let over = async {
        while !is_over() {
            tokio::time::sleep(GUARD_LOOK).await;
        }
    };
    if tokio::time::timeout(after, over).await.is_ok() {
        return Ok(());
    }
    let state = State::open(dir).await;
    let state = state.unwrap_or_else(|_| State { dir: dir.to_owned(), _lock: None });
    let mut reverted = state.revert(Some(trial)).await;
    for _ in 0..REVERTS {
        if reverted.is_ok() {
            break;
        }
        tokio::time::sleep(GUARD_LOOK).await;
        reverted = state.revert(Some(trial)).await;
    }
    reverted.map(drop)
}

/// The name of the trial that is under way in the folder `dir`.
fn on_trial(dir: &Path) -> Result<Option<String>, CliError> {
    let text = read(&dir.join(TRIAL))?;
    let name = |text: &str| text.lines().next()?.strip_prefix(MARK).map(ToOwned::to_owned);
    Ok(text.as_deref().and_then(name))
}

/// Where confirmed rules are kept, unless told otherwise.
pub(crate) const CONFIRMED_DIR: &str = "/var/lib/mesh-net";

/// The confirmed rules in the folder `dir`, if any are.
///
/// # Errors
/// [`CliError::File`] if they cannot be read.
pub(crate) fn confirmed(dir: &Path) -> Result<Option<String>, CliError> {
    read(&dir.join(RULES))
}

/// Whether systemd runs this host, and this is its network: not one of a container or a test.
pub(super) fn has_systemd() -> bool {
    let network = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/net")).ok();
    // mesh-net.service may not look at the first process, and shares its network
    let is_own = network("1").is_none_or(|first| network("self") == Some(first));
    Path::new("/run/systemd/system").is_dir() && is_own
}

fn read(path: &Path) -> Result<Option<String>, CliError> {
    match mesh_net::files::read_bounded(path, POLICY_FILE_BYTES_MAX as u64) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(why) if why.is_not_found() => Ok(None),
        Err(why) => Err(CliError::Refused(Chain(&why).to_string())),
    }
}

fn write(path: &Path, text: &str) -> Result<(), CliError> {
    write_atomic(path, text.as_bytes()).map_err(|why| CliError::Refused(Chain(&why).to_string()))
}

fn remove(path: &Path) -> Result<(), CliError> {
    match std::fs::remove_file(path) {
        Err(why) if why.kind() != std::io::ErrorKind::NotFound => {
            Err(CliError::file("remove", path, why))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

const RULES: &str = "rules.nft";
const TRIAL: &str = "trial.nft";
/// Holds the name of the trial whose process stands.
const GUARD: &str = "guard";
const MARK: &str = "# on trial: ";

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[tokio::test]
    async fn rules_whose_file_cannot_be_read_for_a_moment_stay_guarded() {
        let dir = tempfile::tempdir().unwrap();
        let trial = dir.path().join(TRIAL);
        // a folder, for root may read every file
        std::fs::create_dir(&trial).unwrap();
        let confirming = async {
            tokio::time::sleep(POLL).await;
            std::fs::remove_dir(&trial).unwrap();
        };
        let guarding = guard(dir.path(), "1-2", Duration::from_secs(60));
        let (guarded, ()) = tokio::join!(guarding, confirming);
        guarded.unwrap();
    }
}
