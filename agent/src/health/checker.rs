//! Tracks the state of each instance's checks and the tasks that run them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::catalog::CheckStatus;
use mesh_core::command::HealthChange;
use mesh_core::hostfile::{CheckFile, CheckKind};
use mesh_core::name::InstanceId;
use mesh_core::time::UnixMillis;
use mesh_net::clock;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};

use super::probe::ProbeTarget;
use super::schedule::{CheckSchedule, ProbeOutcome, ScheduleStart};
use super::state::{CheckState, ProbeResult, clip};
use super::store::TtlUpdateTimes;
use super::{HealthUpdate, Report, combined_health};
use crate::registry::{DeclaredInstance, HostState};

/// How far in the future a TTL update's time may be, in case the clock was set back since.
const AHEAD_MS_MAX: u64 = 60_000;

/// Maximum number of concurrent probes.
const PROBES_MAX: usize = 64;

/// The check state and tasks of all instances.
pub(super) struct Checker {
    pub(super) instances: BTreeMap<InstanceId, InstanceChecks>,
    pub(super) tasks: JoinSet<()>,
    results: mpsc::Sender<ProbeOutcome>,
    restored: BTreeMap<InstanceId, BTreeMap<String, CheckStatus>>,
    /// The TTL update times that belong to `restored`.
    pub(super) restored_said: TtlUpdateTimes,
    permits: Arc<Semaphore>,
    cgroups: Option<Arc<PathBuf>>,
    next_run: u64,
}

pub(super) struct InstanceChecks {
    declared: Arc<DeclaredInstance>,
    pub(super) checks: Vec<TrackedCheck>,
    /// The invocation of the instance's unit that the check results apply to.
    unit_run: Option<u64>,
}

pub(super) struct TrackedCheck {
    name: String,
    check: CheckFile,
    state: CheckState,
    /// For a TTL check, the time of the last update.
    said: Option<UnixMillis>,
    /// Distinguishes this task's outcomes from those of an earlier task.
    pub(super) run: u64,
    task: AbortHandle,
}

/// A check's last status and, for a TTL check, its update time.
type LastResult = (CheckStatus, Option<UnixMillis>);

impl Checker {
    pub(super) fn new(
        restored: BTreeMap<InstanceId, BTreeMap<String, CheckStatus>>,
        results: mpsc::Sender<ProbeOutcome>, cgroups: Option<Arc<PathBuf>>,
    ) -> Self {
        let permits = Arc::new(Semaphore::new(PROBES_MAX));
        let (instances, tasks) = (BTreeMap::new(), JoinSet::new());
        let restored_said = TtlUpdateTimes::new();
        Self { instances, tasks, results, restored, restored_said, permits, cgroups, next_run: 0 }
    }

    /// Starts and stops checks so that exactly those in `host` run.
    pub(super) fn reconcile(&mut self, host: &HostState) {
        let gone: Vec<InstanceId> =
            self.instances.keys().filter(|id| !host.instances.contains_key(*id)).cloned().collect();
        for id in gone {
            self.stop(&id);
        }
        for (id, declared) in &host.instances {
            let same = |held: &InstanceChecks| same_checks(&held.declared, declared);
            if let Some(held) = self.instances.get_mut(id).filter(|held| same(held)) {
                let is_back = !held.declared.out.is_none() && declared.out.is_none();
                held.declared = declared.clone();
                if is_back && !self.is_same_invocation(id) {
                    self.restart_probes(id);
                }
                continue;
            }
            let known = self.stop(id);
            self.start(id, declared, &known);
        }
        self.restored.clear();
        self.restored_said.clear();
    }

    /// Stops the checks of `id` and returns their last results, by name.
    fn stop(&mut self, id: &InstanceId) -> BTreeMap<String, LastResult> {
        let Some(held) = self.instances.remove(id) else {
            let known = self.restored.remove(id).unwrap_or_default();
            let mut said = self.restored_said.remove(id).unwrap_or_default();
            let known = known.into_iter().map(|(name, status)| {
                let said = said.remove(&name);
                (name, (status, said))
            });
            return known.collect();
        };
        held.checks.iter().for_each(|watch| watch.task.abort());
        let decided = held.checks.into_iter().filter(|w| w.state != CheckState::Unknown);
        decided.map(|watch| (watch.name, (watch.state.status(), watch.said))).collect()
    }

    fn start(
        &mut self, id: &InstanceId, declared: &Arc<DeclaredInstance>,
        known: &BTreeMap<String, LastResult>,
    ) {
        let mut checks = Vec::with_capacity(declared.file.checks.len());
        for (name, check) in with_names(&declared.file.checks) {
            let (state, said) = match known.get(&name) {
                Some((status, said)) => (CheckState::Restored(status.clone()), *said),
                None => (CheckState::Unknown, None),
            };
            let begin = said
                .map_or(ScheduleStart::Now, |said| ScheduleStart::Said(age(said, clock::now())));
            let (run, task) = self.schedule(id, declared, check, begin);
            checks.push(TrackedCheck { name, check: check.clone(), state, said, run, task });
        }
        let unit_run = self.target(declared).invocation_id();
        let declared = declared.clone();
        self.instances.insert(id.clone(), InstanceChecks { declared, checks, unit_run });
    }

    fn target(&self, declared: &Arc<DeclaredInstance>) -> ProbeTarget {
        ProbeTarget { declared: declared.clone(), cgroups: self.cgroups.clone() }
    }

    /// Spawns the task for a check. Returns its run number and abort handle.
    fn schedule(
        &mut self, id: &InstanceId, declared: &Arc<DeclaredInstance>, check: &CheckFile,
        begin: ScheduleStart,
    ) -> (u64, AbortHandle) {
        self.next_run += 1;
        let schedule = CheckSchedule {
            instance: id.clone(),
            run: self.next_run,
            check: check.clone(),
            target: self.target(declared),
            begin,
            permits: self.permits.clone(),
            results: self.results.clone(),
        };
        (self.next_run, self.tasks.spawn(schedule.run()))
    }

    /// Applies a TTL update and sends the reply. The requester may be gone.
    pub(super) fn handle_update(&mut self, word: HealthUpdate) {
        let taken = word.instances.iter().try_for_each(|id| self.apply_ttl_update(id, &word.tried));
        drop(word.reply.send(taken));
    }

    /// Applies a TTL update to `id` and restarts its expiry timer.
    fn apply_ttl_update(&mut self, id: &InstanceId, tried: &ProbeResult) -> Result<(), String> {
        let Some(held) = self.instances.get(id) else {
            return Err(format!("{id} is no longer declared"));
        };
        let declared = held.declared.clone();
        let by_word =
            |(_, watch): &(usize, &TrackedCheck)| matches!(watch.check.kind, CheckKind::Ttl(_));
        let checks = held.checks.iter().enumerate().filter(by_word);
        let checks: Vec<_> = checks.map(|(at, watch)| (at, watch.check.clone())).collect();
        if checks.is_empty() {
            return Err(format!(
                "{id} has no TTL check, expected [[instance.{id}.check]] with ttl = \"30s\""
            ));
        }
        for (at, check) in checks {
            let (run, task) = self.schedule(id, &declared, &check, ScheduleStart::Now);
            let held = self.instances.get_mut(id).and_then(|held| held.checks.get_mut(at));
            let Some(watch) = held else { continue };
            watch.task.abort();
            // An update takes effect immediately, and its output is shown unchanged.
            watch.state = CheckState::Unknown.after(tried, 1, 1);
            watch.said = Some(clock::now());
            (watch.run, watch.task) = (run, task);
        }
        Ok(())
    }

    pub(super) fn record_outcome(&mut self, outcome: ProbeOutcome) {
        let Some(held) = self.instances.get_mut(&outcome.instance) else { return };
        let Some(watch) = held.checks.iter_mut().find(|watch| watch.run == outcome.run) else {
            return;
        };
        let before = watch.state.status().passing;
        let state = std::mem::take(&mut watch.state);
        watch.state = state.after(&outcome.tried, watch.check.rise, watch.check.fall);
        let after = watch.state.status();
        if before != after.passing {
            let (instance, check) = (&outcome.instance, &watch.name);
            let (passing, output) = (after.passing, &after.output);
            tracing::info!(%instance, %check, passing, %output, "check changed");
        }
        // The unit may restart in the same cgroup.
        if !outcome.tried.good && matches!(watch.check.kind, CheckKind::Unit) {
            held.unit_run = None;
        }
        if outcome.began && !self.is_same_invocation(&outcome.instance) {
            self.restart_probes(&outcome.instance);
        }
    }

    /// Returns whether the unit of `id` is still in the invocation that its checks were run
    /// against, and records the current one.
    fn is_same_invocation(&mut self, id: &InstanceId) -> bool {
        let Some(declared) = self.instances.get(id).map(|held| held.declared.clone()) else {
            return false;
        };
        let run = self.target(&declared).invocation_id();
        let Some(held) = self.instances.get_mut(id) else { return false };
        let before = std::mem::replace(&mut held.unit_run, run);
        run.is_some() && before == run
    }

    /// Marks `id` as possibly just started. It stays out of service until its checks pass again,
    /// regardless of earlier results.
    fn restart_probes(&mut self, id: &InstanceId) {
        let Some(held) = self.instances.get(id) else { return };
        let declared = held.declared.clone();
        let tried = |watch: &TrackedCheck| match watch.check.kind {
            CheckKind::Http(_) | CheckKind::Tcp | CheckKind::Exec(_) | CheckKind::Grpc(_) => true,
            CheckKind::Ttl(_) | CheckKind::Unit | CheckKind::Alias(_) => false,
        };
        let checks = held.checks.iter().enumerate().filter(|(_, watch)| tried(watch));
        let checks: Vec<_> = checks.map(|(at, watch)| (at, watch.check.clone())).collect();
        for (at, check) in checks {
            let (run, task) = self.schedule(id, &declared, &check, ScheduleStart::Started);
            let held = self.instances.get_mut(id).and_then(|held| held.checks.get_mut(at));
            let Some(watch) = held else { continue };
            watch.task.abort();
            let output = "the instance has just started and is not responding yet".to_owned();
            watch.state = CheckState::Restored(CheckStatus { passing: false, output });
            (watch.run, watch.task) = (run, task);
        }
    }

    pub(super) fn publish(&self, report: &watch::Sender<Arc<Report>>) {
        let now: Report =
            self.instances.iter().map(|(id, held)| (id.clone(), self.report(held))).collect();
        report.send_if_modified(|held| {
            let changed = **held != now;
            if changed {
                *held = Arc::new(now);
            }
            changed
        });
    }

    /// Returns the time of each TTL check's last update.
    pub(super) fn ttl_update_times(&self) -> TtlUpdateTimes {
        let times = |held: &InstanceChecks| -> BTreeMap<String, UnixMillis> {
            let told =
                held.checks.iter().filter_map(|watch| Some((watch.name.clone(), watch.said?)));
            told.collect()
        };
        let all = self.instances.iter().map(|(id, held)| (id.clone(), times(held)));
        all.filter(|(_, times)| !times.is_empty()).collect()
    }

    pub(super) fn report(&self, held: &InstanceChecks) -> HealthChange {
        let status = |watch: &TrackedCheck| match &watch.check.kind {
            CheckKind::Alias(other) => self.alias_status(other),
            CheckKind::Http(_)
            | CheckKind::Tcp
            | CheckKind::Exec(_)
            | CheckKind::Grpc(_)
            | CheckKind::Ttl(_)
            | CheckKind::Unit => watch.state.status(),
        };
        let checks = held.checks.iter().map(|watch| (watch.name.clone(), status(watch)));
        combined_health(&held.declared, checks.collect())
    }

    /// Returns the status of `other` by its own checks, ignoring maintenance and drain.
    fn alias_status(&self, other: &InstanceId) -> CheckStatus {
        let fails = |why: &str| {
            let output = clip(&format!("{other} {why}"));
            CheckStatus { passing: false, output }
        };
        let Some(held) = self.instances.get(other) else {
            return fails("is not an instance on this host");
        };
        // Aliases of aliases could form a cycle.
        if held.checks.iter().any(|watch| matches!(watch.check.kind, CheckKind::Alias(_))) {
            return fails("is an alias itself: name the instance that it follows");
        }
        match held.checks.iter().map(|watch| watch.state.status()).find(|status| !status.passing) {
            Some(status) => fails(&format!("fails: {}", status.output)),
            None => CheckStatus { passing: true, output: format!("{other} passes") },
        }
    }
}

/// Returns how long ago `said` was. The clock may have been set back slightly since. A time further
/// in the future is meaningless and counts as long ago.
pub(super) fn age(said: UnixMillis, now: UnixMillis) -> Duration {
    if said.since(now) > AHEAD_MS_MAX {
        return Duration::MAX;
    }
    Duration::from_millis(now.since(said))
}

/// Returns whether both declarations result in the same probes.
fn same_checks(a: &DeclaredInstance, b: &DeclaredInstance) -> bool {
    let (this, that) = (&a.file, &b.file);
    a.address() == b.address()
        && a.exec == b.exec
        && this.checks == that.checks
        && (&this.unit, &this.user) == (&that.unit, &that.user)
}

/// Gives each check a name that is unique within its instance, such as `http:/health` or `tcp#2`.
pub(super) fn with_names(checks: &[CheckFile]) -> Vec<(String, &CheckFile)> {
    let mut seen: BTreeMap<String, u32> = BTreeMap::new();
    let mut out = Vec::with_capacity(checks.len());
    for check in checks {
        let base: String = match &check.kind {
            CheckKind::Http(path) => format!("http:{path}"),
            CheckKind::Tcp => "tcp".to_owned(),
            CheckKind::Exec(words) => {
                format!("exec:{}", words.first().map_or("", String::as_str))
            }
            CheckKind::Grpc(service) if service.is_empty() => "grpc".to_owned(),
            CheckKind::Grpc(service) => format!("grpc:{service}"),
            CheckKind::Ttl(_) => "ttl".to_owned(),
            CheckKind::Unit => "unit".to_owned(),
            CheckKind::Alias(other) => format!("alias:{other}"),
        };
        // A character takes at most 4 bytes, and a name with its number may take at most 256.
        let base: String = base.chars().take(60).collect();
        let count = seen.entry(base.clone()).or_default();
        *count += 1;
        let name = if *count == 1 { base } else { format!("{base}#{count}") };
        out.push((name, check));
    }
    out
}
