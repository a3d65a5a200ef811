//! Runs the health checks of this host's instances and combines their results.
//!
//! The state is ephemeral, except that the latest results are stored on disk, so that a restarted
//! agent does not take its instances out of service until their first probe.

mod checker;
mod probe;
mod schedule;
mod state;
mod store;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use checker::Checker;
use mesh_core::catalog::CheckStatus;
use mesh_core::command::HealthChange;
use mesh_core::name::InstanceId;
pub(crate) use probe::{is_unit_running, probe_all};
pub(crate) use state::WARNING_MARK;
pub use state::{CheckState, ProbeResult, combine_checks};
pub use store::HealthStore;
use store::TtlUpdateTimes;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

#[doc(hidden)]
pub use crate::compat::health_aliases::*;
use crate::registry::check_names::rename_results;
use crate::registry::{Check, Host, HostState, Instance};

/// Maximum number of queued probe outcomes.
const OUTCOMES_MAX: usize = 256;
const SAVE_EVERY: Duration = Duration::from_secs(2);

/// The check that fails while a container's platform says that it is not ready.
pub(crate) const PLATFORM_CHECK: &str = "container";

/// The health of every instance of this host.
pub type Report = BTreeMap<InstanceId, HealthChange>;

/// The inputs of the health checker.
#[derive(Debug)]
pub struct Sources {
    /// The host's declared instances.
    pub host: watch::Receiver<Arc<HostState>>,
    /// Updates for instances with a `ttl` check. The running checker holds the lock.
    pub words: Arc<tokio::sync::Mutex<mpsc::Receiver<HealthUpdate>>>,
    /// The cgroup v2 mount point, if there is one.
    pub cgroups: Option<PathBuf>,
}

/// An externally reported health status for instances.
#[derive(Debug)]
pub struct HealthUpdate {
    /// The instances to update.
    pub instances: Vec<InstanceId>,
    /// The reported status.
    pub tried: ProbeResult,
    /// Receives the result, or the reason why the update was rejected.
    pub reply: oneshot::Sender<Result<(), String>>,
}

/// An update of one TTL check, which `check` names.
#[derive(Debug)]
pub(crate) struct CheckUpdate {
    pub(crate) instance: InstanceId,
    pub(crate) check: String,
    pub(crate) result: ProbeResult,
    pub(crate) reply: oneshot::Sender<Result<(), String>>,
}

/// The receiver of `CheckUpdate`s. The running checker holds the lock.
pub(crate) type CheckUpdates = Arc<tokio::sync::Mutex<mpsc::Receiver<CheckUpdate>>>;

/// Starts the name under which every instance reports a check of its node. The check's ID follows.
pub(crate) const NODE_CHECK_PREFIX: &str = "node:";
/// The maximum number of checks of a node.
pub(crate) const NODE_CHECKS_MAX: usize = 32;

/// Returns the health of the instances in `host` before their first probe, restored from before the
/// restart.
pub fn initial(host: &HostState, store: &HealthStore) -> Report {
    restore(&host.clone().into(), store)
}

/// Like `initial`, for the agent's own model.
pub(crate) fn restore(host: &Host, store: &HealthStore) -> Report {
    let stored = store.load();
    let change = |(id, instance): (&InstanceId, &Arc<Instance>)| {
        let mut known = stored.get(id).cloned().unwrap_or_default();
        rename_results(&mut known, &instance.file().checks);
        let status = |check: &Check| {
            let previous = known.get(&check.name).cloned();
            let state = previous.map_or(CheckState::Unknown, CheckState::Restored);
            (check.name.clone(), state.status())
        };
        (id.clone(), combined_health(instance, instance.checks.iter().map(status).collect()))
    };
    host.instances.iter().map(change).collect()
}

/// Gives a renamed instance its health, which `report` may still have under a former name.
pub(crate) fn follow_renames(mut report: Arc<Report>, host: &Host) -> Arc<Report> {
    for (id, instance) in &host.instances {
        if let Some(health) = instance.former_names.iter().find_map(|old| report.get(old)).cloned()
        {
            Arc::make_mut(&mut report).entry(id.clone()).or_insert(health);
        }
    }
    report
}

/// Combines `checks` into an instance's health, taking maintenance and drain into account.
fn combined_health(declared: &Instance, mut checks: BTreeMap<String, CheckStatus>) -> HealthChange {
    let health = combine_checks(checks.values());
    HealthChange { health: declared.out.cover(health, &mut checks), checks }
}

/// Runs the checks of the host's instances and publishes the results in `report`.
///
/// Owns its tasks: none is left when it returns after `shutdown`. It should not be dropped earlier.
pub async fn run(
    sources: Sources, report: watch::Sender<Arc<Report>>, store: HealthStore,
    shutdown: CancellationToken,
) {
    let Sources { host, words: updates, cgroups: cgroup_root } = sources;
    let check_updates = Arc::new(mpsc::channel(1).1.into());
    let checking = |host| {
        let inputs = CheckerInputs { host, updates, check_updates, cgroup_root };
        run_checks(inputs, report, store, shutdown)
    };
    Host::follow(host, checking).await;
}

/// All inputs of the health checker. It holds the locks while it runs.
pub(crate) struct CheckerInputs {
    pub(crate) host: watch::Receiver<Arc<Host>>,
    pub(crate) updates: Arc<tokio::sync::Mutex<mpsc::Receiver<HealthUpdate>>>,
    pub(crate) check_updates: CheckUpdates,
    pub(crate) cgroup_root: Option<PathBuf>,
}

/// Like `run`, with all keys of the checks.
pub(crate) async fn run_checks(
    inputs: CheckerInputs, report: watch::Sender<Arc<Report>>, store: HealthStore,
    shutdown: CancellationToken,
) {
    let CheckerInputs { mut host, updates, check_updates, cgroup_root } = inputs;
    let mut updates = updates.lock_owned().await;
    let mut check_updates = check_updates.lock_owned().await;
    let (results, mut outcomes) = mpsc::channel(OUTCOMES_MAX);
    let mut checker = Checker::new(store.load(), results, cgroup_root.map(Arc::new));
    checker.restored_ttl_times = store.load_ttl_times();
    reconcile(&mut checker, &mut host);
    checker.publish(&report);
    let mut saved = (report.borrow().clone(), checker.ttl_update_times());
    // Saves run one at a time in the background, so that a stalled disk does not delay check
    // results.
    let mut saving = JoinSet::new();
    let mut save = tokio::time::interval(SAVE_EVERY);
    save.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        // All branches are cancel safe: each takes one item or none.
        tokio::select! {
            () = shutdown.cancelled() => break,
            changed = host.changed() => match changed {
                Ok(()) => reconcile(&mut checker, &mut host),
                Err(_) => break,
            },
            Some(outcome) = outcomes.recv() => checker.record_outcome(outcome),
            Some(update) = updates.recv() => checker.handle_update(update),
            Some(CheckUpdate { instance, check, result, reply }) = check_updates.recv() => {
                // The check may have been registered a moment ago.
                if host.has_changed().unwrap_or(false) {
                    reconcile(&mut checker, &mut host);
                }
                let applied = checker.apply_ttl_update(&instance, Some(&check), &result);
                checker.publish(&report);
                drop(reply.send(applied));
            }
            Some(_) = checker.tasks.join_next() => {}
            Some(_) = saving.join_next() => {}
            _ = save.tick(), if saving.is_empty() => {
                let current = (report.borrow().clone(), checker.ttl_update_times());
                if current != saved {
                    let new_report = (current.0 != saved.0).then(|| current.0.clone());
                    save_on_disk(&mut saving, &store, new_report, current.1.clone());
                    saved = current;
                }
            }
        }
        checker.publish(&report);
    }
    checker.tasks.shutdown().await;
    // Wait for the previous save, which could otherwise overwrite the final one.
    while saving.join_next().await.is_some() {}
    let last = report.borrow().clone();
    save_on_disk(&mut saving, &store, Some(last), checker.ttl_update_times());
    // An error can only be a panic, which is already logged.
    let _ = saving.join_next().await;
}

fn reconcile(checker: &mut Checker, host: &mut watch::Receiver<Arc<Host>>) {
    let host = host.borrow_and_update().clone();
    checker.reconcile(&host);
}

/// Saves the report, if there is a new one, and then the TTL update times, on the blocking pool.
fn save_on_disk(
    saving: &mut JoinSet<()>, store: &HealthStore, report: Option<Arc<Report>>,
    ttl_times: TtlUpdateTimes,
) {
    let store = store.clone();
    saving.spawn_blocking(move || {
        if let Some(report) = report {
            store.save(&report);
        }
        store.save_ttl_times(&ttl_times);
    });
}

#[cfg(test)]
mod tests;
