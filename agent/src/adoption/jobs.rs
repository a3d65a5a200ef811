//! Finds the timers, cron entries and units whose calls an observation may not have seen yet.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use mesh_core::adoption::cron_entries;
use mesh_core::time::UnixMillis;
use mesh_core::unit::UnitPath;
use mesh_net::clock::now;

const JOBS_MAX: usize = 256;
const UNIT_DIRECTORIES: [&str; 2] = ["/etc/systemd/system", "/lib/systemd/system"];

/// The jobs of the operating system, which call no host of a fleet.
const HOUSEKEEPING: [&str; 8] =
    ["apt-daily", "dnf-", "dpkg-", "e2scrub", "fstrim", "logrotate", "man-db", "systemd-"];

/// The settings of a unit that runs a command only when it starts or stops.
const RARE_COMMANDS: [&str; 4] = ["Type=oneshot", "ExecStartPre=", "ExecStartPost=", "ExecStop"];

/// Returns each job that systemd runs, with the unit that it starts.
pub(super) fn units() -> BTreeMap<String, String> {
    let boot_job = |link: PathBuf| {
        let name = link.file_name()?.to_str()?;
        // Only local units count. Those of packages check a file or send a signal at those times.
        let text = fs::read_to_string(Path::new(UNIT_DIRECTORIES[0]).join(name)).ok()?;
        let job = || (format!("{name}, at its start and stop"), name.to_owned());
        has_rare_command(&text).then(job)
    };
    let enabled = files(format!("{}/multi-user.target.wants", UNIT_DIRECTORIES[0]));
    enabled.filter_map(boot_job).chain(timers(Path::new("/"))).collect()
}

fn has_rare_command(unit_file: &str) -> bool {
    let is_rare = |line: &str| RARE_COMMANDS.iter().any(|start| line.trim().starts_with(start));
    unit_file.lines().any(is_rare)
}

/// Returns the local units that systemd may run while no agent does, unless their calls have been
/// `seen`. `before_agent` lists the units that start before the agent.
pub(super) fn unobserved_units(before_agent: &str, seen: &BTreeSet<UnitPath>) -> BTreeSet<String> {
    let is_wants = |directory: &PathBuf| {
        directory.extension().is_some_and(|kind| kind == "wants" || kind == "requires")
    };
    let links = files(UNIT_DIRECTORIES[0]).filter(is_wants).flat_map(files);
    let unobserved = |link: PathBuf| {
        let name = link.file_name()?.to_str().filter(|name| name.ends_with(".service"))?;
        let text = fs::read_to_string(Path::new(UNIT_DIRECTORIES[0]).join(name)).ok()?;
        let value = |line: &str| Some(line.trim().strip_prefix("DefaultDependencies=")?.to_owned());
        let is_off = |value: String| ["no", "false", "off", "0"].contains(&&*value);
        let is_seen = seen.iter().any(|unit| unit.as_str().rsplit('/').next() == Some(name));
        let is_early = text.lines().find_map(value).is_some_and(is_off)
            || before_agent.split_whitespace().any(|other| other == name);
        (is_early && !is_seen).then(|| format!("{name}, which can run before the agent starts"))
    };
    links.filter_map(unobserved).take(JOBS_MAX).collect()
}

fn timers(root: &Path) -> BTreeMap<String, String> {
    let files = |directory: &str| files(root.join(directory.trim_start_matches('/')));
    let links =
        UNIT_DIRECTORIES.iter().flat_map(|dir| files(&format!("{dir}/timers.target.wants")));
    // A local timer may have been started without being enabled.
    let local = [UNIT_DIRECTORIES[0], "/run/systemd/transient"].into_iter().flat_map(files);
    let links = links.chain(local.filter(|file| !file.to_string_lossy().ends_with("@.timer")));
    let timer = |link: PathBuf| {
        let name = link.file_name()?.to_str()?;
        let (stem, text) = (name.strip_suffix(".timer")?, fs::read_to_string(&link).ok()?);
        let unit = text.lines().filter_map(|line| line.trim().strip_prefix("Unit=")).next_back();
        let unit = unit.map_or(format!("{stem}.service"), str::to_owned);
        Some((name.to_owned(), unit))
    };
    links.filter_map(timer).collect()
}

/// Returns the jobs that may not have run within `observed_ms`, given the `units` that have `run`.
pub(super) fn unseen(run: &BTreeSet<String>, observed_ms: u64) -> Vec<String> {
    let mut all = Vec::from_iter(units().into_keys().filter(|job| !run.contains(job)));
    let crontabs = files("/etc/cron.d").chain(["/etc/crontab".into()]).filter(|file| file.exists());
    all.extend(crontabs.flat_map(|file| unseen_entries(&file, observed_ms)));
    if Path::new("/var/spool/cron").exists() {
        all.push("any crontabs in /var/spool/cron, which only root can read".to_owned());
    }
    all.truncate(JOBS_MAX);
    all
}

/// Any entry of the crontab `file` may be as new as its last change.
fn unseen_entries(file: &Path, observed_ms: u64) -> Vec<String> {
    let Ok(text) = fs::read_to_string(file) else {
        return vec![format!("{}, which only root can read", file.display())];
    };
    // Packages backdate the time of modification.
    let changed_at = file.metadata().map_or(i64::MAX, |file| file.ctime()).unsigned_abs();
    let age_ms = now().since(UnixMillis(changed_at.saturating_mul(1000)));
    let entries = cron_entries(&text, observed_ms.min(age_ms)).into_iter();
    entries.map(|(line, times)| format!("{}:{line}, at {times}", file.display())).collect()
}

fn files(directory: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    let all = fs::read_dir(directory).into_iter().flatten().flatten().filter(|file| {
        !HOUSEKEEPING.iter().any(|start| file.file_name().to_string_lossy().starts_with(start))
    });
    all.take(JOBS_MAX).map(|file| file.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_are_those_that_are_enabled_or_local() {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in [
            ("lib/systemd/system/timers.target.wants/enabled.timer", "Unit=other.service"),
            ("lib/systemd/system/timers.target.wants/fstrim.timer", ""),
            ("lib/systemd/system/unused.timer", ""),
            ("etc/systemd/system/local.timer", ""),
            ("etc/systemd/system/template@.timer", ""),
            ("run/systemd/transient/run-1.timer", ""),
        ] {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let units = Vec::from_iter(timers(root.path()).into_values());
        assert_eq!(units, ["other.service", "local.service", "run-1.service"]);
    }

    #[test]
    fn new_cron_entry_is_unseen_however_long_the_host_has_observed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "0 3 * * * root backup\n").unwrap();
        file.as_file().set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(unseen_entries(file.path(), u64::MAX).len(), 1);
    }
}
