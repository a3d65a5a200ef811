//! Follows units across their restarts. Pure.
//!
//! systemd removes the cgroup of a unit that ends, and with it the count of its OOM kills. The
//! counts of the host and of the parent cgroup remain. A kill that no existing cgroup of an
//! instance accounts for is therefore attributed to a unit that has crashed in the same interval or
//! the next, unless it could as well belong to another one.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use mesh_core::evidence::Pressure;
use mesh_core::unit::UnitPath;

use super::counters::CgroupCounters;
use super::program::{FileVersion, Program};

/// How often systemd is asked about one change of a unit, if it does not respond.
const QUERIES_MAX: u8 = 3;

/// What happened to a unit in one interval.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct UnitReadings {
    pub(super) pressure: Pressure,
    pub(super) throttled: u8,
    pub(super) oom_kills: u32,
    pub(super) restarts: u32,
    pub(super) new_program: Option<String>,
    /// The most OOM kills that may have been lost with its earlier cgroups.
    lost_kills_max: u32,
    /// Whether systemd says that its last run ended with an OOM kill.
    is_oom_killed: bool,
}

/// What systemd says about a service.
#[derive(Clone, Debug)]
pub(super) struct ServiceState {
    /// The ID of its latest start, or empty.
    invocation: String,
    /// The restarts after a failure. A start by an operator resets the count.
    auto_restarts: u32,
    awaits_restart: bool,
    /// Why its last run ended. The next start resets it to `success`.
    result: String,
    program: Option<Program>,
}

impl ServiceState {
    pub(super) const PROPERTIES: &str =
        "--property=Id,InvocationID,NRestarts,SubState,Result,ExecStart,WorkingDirectory";

    /// Parses the output of `systemctl show` for one unit, and returns it with the unit's name.
    pub(super) fn parse(
        shown: &str, stat: impl Fn(&Path) -> Option<FileVersion>,
    ) -> Option<(String, Self)> {
        let value = |key| shown.lines().rev().find_map(|line| line.strip_prefix(key));
        let text = |key| value(key).unwrap_or_default();
        let state = Self {
            invocation: text("InvocationID=").to_owned(),
            auto_restarts: text("NRestarts=").parse().unwrap_or_default(),
            awaits_restart: text("SubState=").starts_with("auto-restart"),
            result: text("Result=").to_owned(),
            program: Program::parse(text("ExecStart="), text("WorkingDirectory="), stat),
        };
        Some((value("Id=")?.to_owned(), state))
    }

    /// Adds what has happened since `before` to `readings`, and keeps what has not changed.
    fn succeed(&mut self, before: Self, readings: &mut UnitReadings) {
        let has_started = !self.invocation.is_empty() && self.invocation != before.invocation;
        let auto_restarts =
            self.auto_restarts.checked_sub(before.auto_restarts).unwrap_or(self.auto_restarts);
        // The slot of a pool is a unit that has never run, and its first start is no restart.
        let has_run = u32::from(!before.invocation.is_empty());
        readings.restarts = if has_started { auto_restarts.max(has_run) } else { 0 };
        // A run that had ended before this interval is restarted without another crash.
        let earlier_crashes = u32::from(before.result != "success" && has_started);
        let is_new_end = has_started || before.result != self.result;
        let is_killed = is_new_end && matches!(self.result.as_str(), "oom-kill" | "signal");
        let crashes = auto_restarts.saturating_sub(earlier_crashes);
        let has_other_cause = !matches!(self.result.as_str(), "success" | "oom-kill" | "signal");
        readings.lost_kills_max =
            if has_other_cause { 0 } else { crashes.saturating_add(is_killed.into()) };
        readings.is_oom_killed = is_killed && self.result == "oom-kill";
        match (&self.program, &before.program) {
            (Some(now), Some(old)) if has_started => {
                readings.new_program = now.describe_change(old)
            }
            // The files may have been replaced, but they do not run yet.
            (_, Some(_)) => self.program = before.program,
            (_, None) => {}
        }
    }
}

/// The last readings of the instances' units. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(super) struct UnitTracker {
    units: BTreeMap<UnitPath, TrackedUnit>,
    /// The kills of the last interval that no unit got, perhaps because it had not ended yet.
    unexplained_kills: u32,
}

#[derive(Debug)]
struct TrackedUnit {
    cgroup: CgroupCounters,
    service: Option<ServiceState>,
    /// How many more times systemd is asked about the last change.
    queries_left: u8,
    /// The kills of the last interval in the parent cgroup that this one did not show.
    parent_kills: u32,
}

impl UnitTracker {
    /// Returns the names of the services that systemd must be asked about before [`Self::update`].
    pub(super) fn select_queries(
        &self, cgroups: &BTreeMap<UnitPath, CgroupCounters>, host_kills: u32,
    ) -> Vec<String> {
        let is_due = |(path, cgroup): &(&UnitPath, &CgroupCounters)| {
            let Some(unit) = self.units.get(*path) else { return true };
            // A unit in a crash loop may never run at the time of a reading.
            let awaits_restart = unit.service.as_ref().is_some_and(|state| state.awaits_restart);
            let may_have_run = cgroup.id.is_none() && (awaits_restart || host_kills > 0);
            unit.cgroup.id != cgroup.id || unit.queries_left > 0 || may_have_run
        };
        let due = cgroups.iter().filter(is_due);
        due.filter_map(|(path, _)| service_name(path)).map(str::to_owned).collect()
    }

    /// Returns what has happened in the `elapsed` time, in which the host had `host_kills`.
    pub(super) fn update(
        &mut self, cgroups: BTreeMap<UnitPath, CgroupCounters>,
        mut services: BTreeMap<String, ServiceState>, host_kills: u32, elapsed: Duration,
    ) -> BTreeMap<UnitPath, UnitReadings> {
        let (mut known, mut all) = (std::mem::take(&mut self.units), BTreeMap::new());
        for (path, cgroup) in cgroups {
            let service = service_name(&path).and_then(|name| services.remove(name));
            let first =
                TrackedUnit { cgroup, service: None, queries_left: QUERIES_MAX, parent_kills: 0 };
            let mut unit = known.remove(&path).unwrap_or(first);
            all.insert(path.clone(), unit.advance(cgroup, service, elapsed));
            self.units.insert(path, unit);
        }
        let kills = host_kills.saturating_add(self.unexplained_kills);
        self.unexplained_kills =
            attribute_lost_kills(all.values_mut().collect(), kills).min(host_kills);
        all
    }
}

impl TrackedUnit {
    fn advance(
        &mut self, cgroup: CgroupCounters, service: Option<ServiceState>, elapsed: Duration,
    ) -> UnitReadings {
        let has_changed = self.cgroup.id != cgroup.id;
        let before = std::mem::replace(&mut self.cgroup, cgroup).baseline_for(&cgroup);
        let mut readings = UnitReadings {
            pressure: cgroup.stalls.since(&before.stalls, elapsed),
            throttled: cgroup.throttled_since(&before),
            oom_kills: cgroup.oom_kills.since(before.oom_kills),
            // For a container, or without systemd, only the cgroup shows a start.
            restarts: (has_changed && cgroup.id.is_some() && self.service.is_none()).into(),
            ..UnitReadings::default()
        };
        self.queries_left = match service {
            // systemd's answer is older than the counters, so it may lack the change.
            _ if has_changed => QUERIES_MAX - 1,
            Some(_) => 0,
            None => self.queries_left.saturating_sub(1),
        };
        if let Some(mut service) = service {
            if let Some(before) = self.service.take() {
                service.succeed(before, &mut readings);
            }
            self.service = Some(service);
        }
        if let Some(kills) = cgroup.parent_oom_kills.checked_since(before.parent_oom_kills) {
            let lost = kills.saturating_sub(readings.oom_kills);
            let earlier = std::mem::replace(&mut self.parent_kills, lost);
            readings.lost_kills_max = readings.lost_kills_max.min(lost.saturating_add(earlier));
        }
        readings
    }
}

/// Gives the host's kills that no cgroup shows to the units that have crashed. Returns the rest.
fn attribute_lost_kills(mut units: Vec<&mut UnitReadings>, host_kills: u32) -> u32 {
    let mut lost = units.iter().fold(host_kills, |lost, unit| lost.saturating_sub(unit.oom_kills));
    units.retain(|unit| unit.lost_kills_max > 0);
    let possible = units.iter().fold(0, |sum, unit| unit.lost_kills_max.saturating_add(sum));
    if units.len() > 1 && possible > lost {
        units.retain(|unit| unit.is_oom_killed);
    }
    for unit in units {
        let kills = unit.lost_kills_max.min(lost);
        unit.oom_kills += kills;
        lost -= kills;
    }
    lost
}

/// Returns the name of the unit, if it is a service of the system's manager.
fn service_name(path: &UnitPath) -> Option<&str> {
    let (slices, name) = path.as_str().rsplit_once('/')?;
    let is_system = slices.split('/').skip(1).all(|slice| slice.ends_with(".slice"));
    (is_system && name.ends_with(".service")).then_some(name)
}

#[cfg(test)]
mod tests;
