//! Finds the timers, cron entries and units whose calls an observation may not have seen yet.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use mesh_core::adoption::cron_entries;
use mesh_core::unit::UnitPath;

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
    enabled.filter_map(boot_job).chain(timers()).collect()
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

fn timers() -> BTreeMap<String, String> {
    let links = UNIT_DIRECTORIES.iter().flat_map(|dir| files(format!("{dir}/timers.target.wants")));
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
    for file in files("/etc/cron.d").chain(["/etc/crontab".into()]).filter(|file| file.exists()) {
        let Ok(text) = fs::read_to_string(&file) else {
            all.push(format!("{}, which only root can read", file.display()));
            continue;
        };
        let entries = cron_entries(&text, observed_ms).into_iter();
        all.extend(entries.map(|(line, times)| format!("{}:{line}, at {times}", file.display())));
    }
    if Path::new("/var/spool/cron").exists() {
        all.push("any crontabs in /var/spool/cron, which only root can read".to_owned());
    }
    all.truncate(JOBS_MAX);
    all
}

fn files(directory: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    let all = fs::read_dir(directory).into_iter().flatten().flatten().filter(|file| {
        !HOUSEKEEPING.iter().any(|start| file.file_name().to_string_lossy().starts_with(start))
    });
    all.take(JOBS_MAX).map(|file| file.path())
}
