//! Reads what the kernel and systemd know of this host and its instances, without privileges.
//!
//! - Whatever cannot be read counts as 0, and is not logged.
//! - The first reading of a host or unit is only a baseline, so a new agent reports no events.
//! - Only the process that represents the host reads it, so a hot restart counts nothing twice.
//! - systemd is asked only about units that have started or stopped, or are about to restart.

mod counters;
mod metrics;
mod program;
mod units;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_core::evidence::{ExchangeReport, HostReadings, InstanceReadings};
use mesh_core::unit::UnitPath;
use tokio::sync::{Mutex, Notify, mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::registry::{Host, Instance};
use crate::sandboxes::systemctl;
use counters::{CgroupCounters, HostCounters};
use metrics::ReadingMetrics;
use units::{ServiceState, UnitReadings, UnitTracker};

/// How long a report waits for the readings. Later ones go into the next report.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads the host on demand, in a task of its own, so that a stalled disk delays no report.
/// State kind: *ephemeral*.
pub(crate) struct HostReader {
    pub(crate) metrics: ReadingMetrics,
    wanted: Notify,
    sender: mpsc::Sender<HostReadings>,
    receiver: Mutex<mpsc::Receiver<HostReadings>>,
}

impl Default for HostReader {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(1);
        let (metrics, wanted) = (ReadingMetrics::default(), Notify::new());
        Self { metrics, wanted, sender, receiver: receiver.into() }
    }
}

impl HostReader {
    /// Returns the readings since the last call, without links, or `None` if they are late or
    /// [`run`](Self::run) has stopped.
    pub(crate) async fn take(&self) -> Option<HostReadings> {
        let mut receiver = self.receiver.lock().await;
        if let Ok(late) = receiver.try_recv() {
            return Some(late);
        }
        self.wanted.notify_one();
        timeout(READ_TIMEOUT, receiver.recv()).await.ok().flatten()
    }

    /// Serves [`take`](Self::take). Never returns.
    pub(crate) async fn run(
        self: Arc<Self>, host: watch::Receiver<Arc<Host>>, cgroup_root: Option<PathBuf>,
    ) {
        let mut sampler = HostSampler { cgroup_root, last: None, units: UnitTracker::default() };
        let current = || Arc::clone(&host.borrow());
        let _baseline = sampler.read(&current()).await;
        loop {
            self.wanted.notified().await;
            let mut readings = sampler.read(&current()).await.unwrap_or_default();
            self.metrics.add_instances(&readings.instances);
            readings.instances.retain(|instance| {
                let InstanceReadings { service, instance: id, .. } = instance.clone();
                *instance != InstanceReadings::new(service, id)
            });
            readings.instances.sort_by_key(|it| std::cmp::Reverse((it.oom_kills, it.restarts)));
            readings.instances.truncate(ExchangeReport::ENTRIES_MAX);
            let _never_closed = self.sender.send(readings).await;
        }
    }
}

/// The previous counters, to which the next ones are compared.
struct HostSampler {
    cgroup_root: Option<PathBuf>,
    last: Option<(Instant, HostCounters)>,
    units: UnitTracker,
}

impl HostSampler {
    /// Returns the readings since the last call, or `None` if the runtime is shutting down.
    async fn read(&mut self, host: &Host) -> Option<HostReadings> {
        let with_unit = |instance: &Arc<Instance>| {
            Some((Arc::clone(instance), instance.unit.as_ref()?.parse::<UnitPath>().ok()?))
        };
        let instances = Vec::from_iter(host.instances.values().filter_map(with_unit));
        let mut sample = self.sample(&instances).await?;
        let (then, before) = self.last.unwrap_or((sample.at, sample.host));
        let kills = sample.host.since(&before, sample.at - then).oom_kills;
        let services = query(self.units.select_queries(&sample.cgroups, kills)).await;
        if !services.is_empty() {
            // The counters must include the kill behind each crash that systemd has reported.
            sample = self.sample(&instances).await?;
        }
        self.last = Some((sample.at, sample.host));
        let elapsed = sample.at - then;
        let mut readings = sample.host.since(&before, elapsed);
        let units = self.units.update(sample.cgroups, services, readings.oom_kills, elapsed);
        let of_instance = |(instance, unit): &(Arc<Instance>, UnitPath)| {
            Some(instance_readings(instance, units.get(unit)?))
        };
        readings.instances = instances.iter().filter_map(of_instance).collect();
        Some(readings)
    }

    async fn sample(&self, instances: &[(Arc<Instance>, UnitPath)]) -> Option<CounterSample> {
        let units = Vec::from_iter(instances.iter().map(|(_, unit)| unit.clone()));
        let root = self.cgroup_root.clone();
        let read = move || {
            let cgroup = |unit: UnitPath| (unit.clone(), read_cgroup(root.as_deref(), &unit));
            let cgroups = units.into_iter().map(cgroup).collect();
            // The host is last, so that its count includes each kill that a cgroup shows.
            let host = HostCounters::parse(files_in("/proc".as_ref()));
            CounterSample { at: Instant::now(), host, cgroups }
        };
        spawn_blocking(read).await.ok()
    }
}

/// All counters at one time.
struct CounterSample {
    at: Instant,
    host: HostCounters,
    cgroups: BTreeMap<UnitPath, CgroupCounters>,
}

fn instance_readings(instance: &Instance, unit: &UnitReadings) -> InstanceReadings {
    let mut readings = InstanceReadings::new(instance.service.clone(), instance.id.clone());
    readings.pressure = unit.pressure;
    readings.throttled = unit.throttled;
    readings.oom_kills = unit.oom_kills;
    readings.restarts = unit.restarts;
    readings.new_program.clone_from(&unit.new_program);
    readings
}

/// Returns a function that reads a file of `directory`, or returns an empty text.
fn files_in(directory: &Path) -> impl Fn(&str) -> String {
    move |name| fs::read_to_string(directory.join(name)).unwrap_or_default()
}

fn read_cgroup(root: Option<&Path>, unit: &UnitPath) -> CgroupCounters {
    let Some(root) = root else { return CgroupCounters::default() };
    let directory = root.join(unit.as_str().trim_start_matches('/'));
    let id = fs::metadata(&directory).ok().map(|metadata| metadata.ino());
    let parent = directory.parent().unwrap_or(root);
    CgroupCounters::parse(id, files_in(&directory), files_in(parent))
}

/// Asks systemd about the services with these `names`. Returns those that it has described.
async fn query(names: Vec<String>) -> BTreeMap<String, ServiceState> {
    if names.is_empty() {
        return BTreeMap::new();
    }
    let show = ["show", ServiceState::PROPERTIES, "--"];
    let arguments = Vec::from_iter(show.into_iter().chain(names.iter().map(String::as_str)));
    let shown = systemctl(arguments, QUERY_TIMEOUT).await;
    let parse = move || {
        shown.split("\n\n").filter_map(|unit| ServiceState::parse(unit, program::stat)).collect()
    };
    spawn_blocking(parse).await.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn late_readings_go_into_the_next_report() {
        let reader = HostReader::default();
        assert_eq!(reader.take().await, None, "nothing reads, as in an old process");
        reader.sender.send(HostReadings::default()).await.unwrap();
        assert_eq!(reader.take().await, Some(HostReadings::default()));
        assert_eq!(reader.take().await, None);
    }
}
