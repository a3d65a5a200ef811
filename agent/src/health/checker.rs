//! Tracks the state of each instance's checks and the tasks that run them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::catalog::{CheckStatus, Health};
use mesh_core::command::HealthChange;
use mesh_core::hostfile::CheckKind;
use mesh_core::name::InstanceId;
use mesh_core::time::UnixMillis;
use mesh_net::clock;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};

use super::probe::ProbeTarget;
use super::schedule::{CheckSchedule, ProbeOutcome, ScheduleStart};
use super::state::{CheckState, ProbeResult, clip};
use super::store::TtlUpdateTimes;
use super::{HealthUpdate, NODE_CHECK_PREFIX, NODE_CHECKS_MAX, Report, combined_health};
use crate::registry::check_names::rename_results;
use crate::registry::{Check, Host, Instance};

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
    pub(super) restored_ttl_times: TtlUpdateTimes,
    permits: Arc<Semaphore>,
    cgroup_root: Option<Arc<PathBuf>>,
    next_run: u64,
}

pub(super) struct InstanceChecks {
    declared: Arc<Instance>,
    pub(super) checks: Vec<TrackedCheck>,
    /// The invocation of the instance's unit that the check results apply to.
    invocation_id: Option<u64>,
}

pub(super) struct TrackedCheck {
    check: Check,
    state: CheckState,
    /// For a TTL check, the time of the last update.
    updated_at: Option<UnixMillis>,
    /// Distinguishes this task's outcomes from those of an earlier task.
    pub(super) run: u64,
    task: AbortHandle,
}

impl InstanceChecks {
    /// Returns the names of the checks that have an ID in Consul's API.
    fn names_by_id(&self) -> BTreeMap<String, String> {
        let entry = |check: &Check| Some((check.label.as_ref()?.id.clone(), check.name.clone()));
        self.declared.checks.iter().filter_map(entry).collect()
    }
}

/// A check's last status and, for a TTL check, its update time.
type LastResult = (CheckStatus, Option<UnixMillis>);

impl Checker {
    pub(super) fn new(
        restored: BTreeMap<InstanceId, BTreeMap<String, CheckStatus>>,
        results: mpsc::Sender<ProbeOutcome>, cgroup_root: Option<Arc<PathBuf>>,
    ) -> Self {
        let permits = Arc::new(Semaphore::new(PROBES_MAX));
        let (instances, tasks) = (BTreeMap::new(), JoinSet::new());
        let restored_ttl_times = TtlUpdateTimes::new();
        Self {
            instances,
            tasks,
            results,
            restored,
            restored_ttl_times,
            permits,
            cgroup_root,
            next_run: 0,
        }
    }

    /// Starts and stops checks so that exactly those in `host` run.
    pub(super) fn reconcile(&mut self, host: &Host) {
        for (id, declared) in &host.instances {
            let same = |entry: &InstanceChecks| same_checks(&entry.declared, declared);
            if let Some(entry) = self.instances.get_mut(id).filter(|entry| same(entry)) {
                let is_back_in_service = !entry.declared.out.is_none() && declared.out.is_none();
                entry.declared = declared.clone();
                if is_back_in_service && !self.is_same_invocation(id) {
                    self.restart_probes(id);
                }
                continue;
            }
            let old_names = self.instances.get(id).map(InstanceChecks::names_by_id);
            let network = |instance: &Instance| instance.checks.first()?.network.clone();
            let is_restarted = self
                .instances
                .get(id)
                .is_some_and(|old| network(&old.declared) != network(declared));
            let was_passing = self.instances.get(id).is_some_and(|old| {
                old.declared.listen_address() == declared.listen_address()
                    && old.checks.iter().all(|tracked| tracked.state.status().passing)
            });
            let names = declared.former_names.iter().chain([id]);
            let mut last_results = BTreeMap::from_iter(names.flat_map(|name| self.stop(name)));
            last_results.retain(|_, _| !is_restarted);
            rename_results(&mut last_results, &declared.file().checks);
            // Names depend on the order of the checks, but a result stays with its check's ID.
            if let Some(old_names) = old_names.filter(|names| !names.is_empty()) {
                let moved = declared.checks.iter().filter_map(|check| {
                    let old_name = old_names.get(&check.label.as_ref()?.id)?;
                    Some((check.name.clone(), last_results.get(old_name)?.clone()))
                });
                last_results = moved.collect();
            }
            // A new check does not take a serving instance out before its first probe. Consul's do.
            let keeps_serving = |check: &&Check| {
                let is_probed = !matches!(check.kind, CheckKind::Ttl(_) | CheckKind::Alias(_));
                was_passing && !is_restarted && is_probed && check.label.is_none()
            };
            for check in declared.checks.iter().filter(keeps_serving) {
                let status = CheckStatus { passing: true, ..CheckState::Unknown.status() };
                last_results.entry(check.name.clone()).or_insert((status, None));
            }
            self.start(id, declared, &last_results);
        }
        let gone: Vec<InstanceId> =
            self.instances.keys().filter(|id| !host.instances.contains_key(*id)).cloned().collect();
        for id in gone {
            self.stop(&id);
        }
        self.restored.clear();
        self.restored_ttl_times.clear();
    }

    /// Stops the checks of `id` and returns their last results, by name.
    fn stop(&mut self, id: &InstanceId) -> BTreeMap<String, LastResult> {
        let Some(entry) = self.instances.remove(id) else {
            let last_results = self.restored.remove(id).unwrap_or_default();
            let mut updated_at = self.restored_ttl_times.remove(id).unwrap_or_default();
            let last_results = last_results.into_iter().map(|(name, status)| {
                let updated_at = updated_at.remove(&name);
                (name, (status, updated_at))
            });
            return last_results.collect();
        };
        entry.checks.iter().for_each(|tracked| tracked.task.abort());
        let decided = entry.checks.into_iter().filter(|w| w.state != CheckState::Unknown);
        decided
            .map(|tracked| (tracked.check.name, (tracked.state.status(), tracked.updated_at)))
            .collect()
    }

    fn start(
        &mut self, id: &InstanceId, declared: &Arc<Instance>,
        last_results: &BTreeMap<String, LastResult>,
    ) {
        let mut checks = Vec::with_capacity(declared.checks.len());
        for check in &declared.checks {
            let (state, updated_at) = match last_results.get(&check.name) {
                Some((status, updated_at)) => (CheckState::Restored(status.clone()), *updated_at),
                None if declared.slot_of.is_some() => {
                    let status =
                        CheckStatus { passing: true, output: "passed at startup".to_owned() };
                    (CheckState::Known { status, opposite_streak: 0 }, None)
                }
                None if check.starts_passing => {
                    let status = CheckStatus { passing: true, output: String::new() };
                    (CheckState::Restored(status), None)
                }
                None => (CheckState::Unknown, None),
            };
            let in_container = declared.container.is_some();
            let first = match state {
                CheckState::Unknown if in_container => ScheduleStart::Started,
                _ => ScheduleStart::Now,
            };
            let state = if first == ScheduleStart::Started { just_started() } else { state };
            let start = updated_at
                .map_or(first, |updated_at| ScheduleStart::TtlAge(age(updated_at, clock::now())));
            let (run, task) = self.schedule(id, declared, check, start);
            checks.push(TrackedCheck { check: check.clone(), state, updated_at, run, task });
        }
        let invocation_id = self.target(declared).invocation_id();
        let declared = declared.clone();
        self.instances.insert(id.clone(), InstanceChecks { declared, checks, invocation_id });
    }

    fn target(&self, declared: &Arc<Instance>) -> ProbeTarget {
        ProbeTarget { declared: declared.clone(), cgroup_root: self.cgroup_root.clone() }
    }

    /// Spawns the task for `check`. Returns its run number and abort handle.
    fn schedule(
        &mut self, id: &InstanceId, declared: &Arc<Instance>, check: &Check, start: ScheduleStart,
    ) -> (u64, AbortHandle) {
        self.next_run += 1;
        let schedule = CheckSchedule {
            instance: id.clone(),
            run: self.next_run,
            check: check.clone(),
            target: self.target(declared),
            start,
            permits: self.permits.clone(),
            results: self.results.clone(),
        };
        (self.next_run, self.tasks.spawn(schedule.run()))
    }

    /// Applies a TTL update and sends the reply. The requester may be gone.
    pub(super) fn handle_update(&mut self, update: HealthUpdate) {
        let result = update
            .instances
            .iter()
            .try_for_each(|id| self.apply_ttl_update(id, None, &update.tried));
        drop(update.reply.send(result));
    }

    /// Updates the TTL check `name` of `id`, or else all of them, and restarts the expiry timers.
    pub(super) fn apply_ttl_update(
        &mut self, id: &InstanceId, name: Option<&str>, result: &ProbeResult,
    ) -> Result<(), String> {
        let Some(entry) = self.instances.get(id) else {
            return Err(format!("{id} is no longer declared"));
        };
        let declared = entry.declared.clone();
        let is_ttl = |(_, tracked): &(usize, &TrackedCheck)| {
            matches!(tracked.check.kind, CheckKind::Ttl(_))
                && name.is_none_or(|it| it == tracked.check.name)
        };
        let checks = entry.checks.iter().enumerate().filter(is_ttl);
        let checks: Vec<_> =
            checks.map(|(index, tracked)| (index, tracked.check.clone())).collect();
        if checks.is_empty() {
            return Err(format!(
                "{id} has no TTL check, expected [[instance.{id}.check]] with ttl = \"30s\""
            ));
        }
        for (index, check) in checks {
            let (run, task) = self.schedule(id, &declared, &check, ScheduleStart::Now);
            let entry = self.instances.get_mut(id).and_then(|entry| entry.checks.get_mut(index));
            let Some(tracked) = entry else { continue };
            tracked.task.abort();
            // An update takes effect immediately, and its output is shown unchanged.
            tracked.state = CheckState::Unknown.after(result, 1, 1);
            tracked.updated_at = Some(clock::now());
            (tracked.run, tracked.task) = (run, task);
        }
        Ok(())
    }

    pub(super) fn record_outcome(&mut self, outcome: ProbeOutcome) {
        let Some(entry) = self.instances.get_mut(&outcome.instance) else { return };
        let Some(tracked) = entry.checks.iter_mut().find(|tracked| tracked.run == outcome.run)
        else {
            return;
        };
        let before = tracked.state.status().passing;
        let state = std::mem::take(&mut tracked.state);
        tracked.state = state.after(&outcome.result, tracked.check.rise, tracked.check.fall);
        let after = tracked.state.status();
        if before != after.passing {
            let (instance, check) = (&outcome.instance, &tracked.check.name);
            let (passing, output) = (after.passing, &after.output);
            tracing::info!(%instance, %check, passing, %output, "check changed");
        }
        // The unit may restart in the same cgroup.
        if !outcome.result.good && matches!(tracked.check.kind, CheckKind::Unit) {
            entry.invocation_id = None;
        }
        if outcome.unit_started && !self.is_same_invocation(&outcome.instance) {
            self.restart_probes(&outcome.instance);
        }
    }

    /// Returns whether the unit of `id` is still in the invocation that its checks were run
    /// against, and records the current one.
    fn is_same_invocation(&mut self, id: &InstanceId) -> bool {
        let Some(declared) = self.instances.get(id).map(|entry| entry.declared.clone()) else {
            return false;
        };
        let invocation_id = self.target(&declared).invocation_id();
        let Some(entry) = self.instances.get_mut(id) else { return false };
        let before = std::mem::replace(&mut entry.invocation_id, invocation_id);
        invocation_id.is_some() && before == invocation_id
    }

    /// Marks `id` as possibly just started. It stays out of service until its checks pass again,
    /// regardless of earlier results.
    fn restart_probes(&mut self, id: &InstanceId) {
        let Some(entry) = self.instances.get(id) else { return };
        let declared = entry.declared.clone();
        let is_probed = |tracked: &TrackedCheck| match tracked.check.kind {
            CheckKind::Http(_) | CheckKind::Tcp | CheckKind::Exec(_) | CheckKind::Grpc(_) => true,
            CheckKind::Ttl(_) | CheckKind::Unit | CheckKind::Alias(_) => false,
        };
        let checks = entry.checks.iter().enumerate().filter(|(_, tracked)| is_probed(tracked));
        let checks: Vec<_> =
            checks.map(|(index, tracked)| (index, tracked.check.clone())).collect();
        for (index, check) in checks {
            let (run, task) = self.schedule(id, &declared, &check, ScheduleStart::Started);
            let entry = self.instances.get_mut(id).and_then(|entry| entry.checks.get_mut(index));
            let Some(tracked) = entry else { continue };
            tracked.task.abort();
            tracked.state = just_started();
            (tracked.run, tracked.task) = (run, task);
        }
    }

    pub(super) fn publish(&self, report: &watch::Sender<Arc<Report>>) {
        let mut current: Report = self
            .instances
            .iter()
            .map(|(id, published)| (id.clone(), self.report(published)))
            .collect();
        self.add_node_checks(&mut current);
        report.send_if_modified(|published| {
            let changed = **published != current;
            if changed {
                *published = Arc::new(current);
            }
            changed
        });
    }

    /// Gives every instance the checks of the whole node. One that fails drains the instances,
    /// because they are not at fault, and a pool must not replace them.
    fn add_node_checks(&self, report: &mut Report) {
        let holders = self.instances.values().filter(|entry| {
            entry.declared.attributes.consul.as_ref().is_some_and(|consul| consul.node_check)
        });
        let checks = holders.filter_map(|entry| {
            let tracked = entry.checks.first()?;
            let (label, status) = (tracked.check.label.as_ref()?, tracked.state.status());
            Some((format!("{NODE_CHECK_PREFIX}{}", label.id), status))
        });
        for (name, status) in checks.take(NODE_CHECKS_MAX) {
            for change in report.values_mut() {
                if !status.passing && change.health == Health::Passing {
                    change.health = Health::Draining;
                }
                change.checks.insert(name.clone(), status.clone());
            }
        }
    }

    /// Returns the time of each TTL check's last update.
    pub(super) fn ttl_update_times(&self) -> TtlUpdateTimes {
        let times = |entry: &InstanceChecks| -> BTreeMap<String, UnixMillis> {
            let entries = entry
                .checks
                .iter()
                .filter_map(|tracked| Some((tracked.check.name.clone(), tracked.updated_at?)));
            entries.collect()
        };
        let all = self.instances.iter().map(|(id, entry)| (id.clone(), times(entry)));
        all.filter(|(_, times)| !times.is_empty()).collect()
    }

    pub(super) fn report(&self, entry: &InstanceChecks) -> HealthChange {
        let status = |tracked: &TrackedCheck| match &tracked.check.kind {
            CheckKind::Alias(other) => self.alias_status(other),
            CheckKind::Http(_)
            | CheckKind::Tcp
            | CheckKind::Exec(_)
            | CheckKind::Grpc(_)
            | CheckKind::Ttl(_)
            | CheckKind::Unit => tracked.state.status(),
        };
        let checks =
            entry.checks.iter().map(|tracked| (tracked.check.name.clone(), status(tracked)));
        let container = entry.declared.container.as_ref();
        let unready = container.and_then(|it| it.unready.clone());
        let unready = unready.map(|output| {
            (super::PLATFORM_CHECK.to_owned(), CheckStatus { passing: false, output })
        });
        combined_health(&entry.declared, checks.chain(unready).collect())
    }

    /// Returns the status of `other` by its own checks, ignoring maintenance and drain.
    fn alias_status(&self, other: &InstanceId) -> CheckStatus {
        let fails = |reason: &str| {
            let output = clip(&format!("{other} {reason}"));
            CheckStatus { passing: false, output }
        };
        let Some(entry) = self.instances.get(other) else {
            return fails("is not an instance on this host");
        };
        // Aliases of aliases could form a cycle.
        if entry.checks.iter().any(|tracked| matches!(tracked.check.kind, CheckKind::Alias(_))) {
            return fails("is an alias itself: name the instance that it follows");
        }
        match entry
            .checks
            .iter()
            .map(|tracked| tracked.state.status())
            .find(|status| !status.passing)
        {
            Some(status) => fails(&format!("fails: {}", status.output)),
            None => CheckStatus { passing: true, output: format!("{other} passes") },
        }
    }
}

fn just_started() -> CheckState {
    let output = "the instance has just started and is not responding yet".to_owned();
    CheckState::Restored(CheckStatus { passing: false, output })
}

/// Returns how long ago `updated_at` was. The clock may have been set back slightly since. A time further
/// in the future is meaningless and counts as long ago.
pub(super) fn age(updated_at: UnixMillis, now: UnixMillis) -> Duration {
    if updated_at.since(now) > AHEAD_MS_MAX {
        return Duration::MAX;
    }
    Duration::from_millis(now.since(updated_at))
}

/// Returns whether both declarations result in the same probes.
fn same_checks(a: &Instance, b: &Instance) -> bool {
    a.listen_address() == b.listen_address()
        && a.exec == b.exec
        && a.checks == b.checks
        && (&a.unit, &a.user) == (&b.unit, &b.user)
}
