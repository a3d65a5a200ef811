//! Reports the pools' load to the leader, and takes its assignments.

use std::collections::BTreeMap;
use std::path::Path;

use mesh_core::hostfile::Pool;
use mesh_core::stream::{LeaderReply1, LeaderReport1, PoolReport1};
use tokio::time::Instant;

use super::store::SlotPhase;
use super::{ManagedPool, Pools, slot_cgroup};
use crate::control::leader_report::ReportSource;

/// The readings at a pool's previous report.
pub(super) struct LoadSampler {
    sampled_at: Instant,
    /// The CPU time of each slot, in microseconds.
    cpu_us: BTreeMap<u16, u64>,
}

impl LoadSampler {
    pub(super) fn new() -> Self {
        Self { sampled_at: Instant::now(), cpu_us: BTreeMap::new() }
    }

    /// Returns the CPU time that `ports` used since the last call, unless some of it is unknown.
    /// The time that an instance needed to start is not counted.
    fn take_cpu_us(&mut self, root: Option<&Path>, pool: &Pool, ports: &[u16]) -> Option<u64> {
        let readings =
            ports.iter().filter_map(|port| Some((*port, read_cpu_us(root?, pool, *port)?)));
        let before = std::mem::replace(&mut self.cpu_us, readings.collect());
        let used = self.cpu_us.iter().filter_map(|(port, now)| now.checked_sub(*before.get(port)?));
        (self.cpu_us.len() == ports.len()).then(|| used.sum())
    }
}

impl ReportSource for Pools {
    fn fill(&self, report: &mut LeaderReport1) {
        let root = self.cgroup_root.as_ref().map(|root| root.as_path());
        report.pools = self.lock().values_mut().filter_map(|pool| sample(pool, root)).collect();
    }

    fn on_reply(&self, reply: &LeaderReply1) {
        for assignment in &reply.pools {
            if self
                .lock()
                .get_mut(&assignment.pool)
                .is_some_and(|pool| pool.slots.assign(assignment))
            {
                self.changed.notify_one();
            }
        }
    }
}

fn sample(pool: &mut ManagedPool, cgroup_root: Option<&Path>) -> Option<PoolReport1> {
    let ManagedPool { spec, slots, gate, ready, capacity, sampler, .. } = pool;
    let spec = spec.as_ref()?;
    let elapsed = std::mem::replace(&mut sampler.sampled_at, Instant::now()).elapsed();
    let milli_per_second =
        |total: f64| (total * 1000.0 / elapsed.as_secs_f64().max(0.1)).ceil() as u64;
    let load = gate.take_load();
    let cpu_us = sampler.take_cpu_us(cgroup_root, spec, &slots.ports(SlotPhase::Serving));
    Some(PoolReport1 {
        pool: spec.name.clone(),
        service: spec.template.file.service.clone(),
        version: slots.version,
        slots: *capacity as u32,
        running: slots.running() as u32,
        starting: slots.ports(SlotPhase::Starting).len() as u32,
        ready: *ready as u32,
        backing_off: slots.is_backing_off(),
        error: slots.error(),
        in_flight_milli: milli_per_second(load.busy.as_secs_f64()),
        rate_milli: milli_per_second(load.requests as f64),
        cpu_milli: cpu_us.map(|us| milli_per_second(us as f64 / 1e6)),
    })
}

/// This is deliberately synchronous, because reading cgroupfs takes microseconds.
fn read_cpu_us(root: &Path, pool: &Pool, port: u16) -> Option<u64> {
    let path = slot_cgroup(root, pool, port)?.join("cpu.stat");
    let stat = std::fs::read_to_string(path).ok()?;
    stat.lines().find_map(|line| line.strip_prefix("usage_usec ")?.parse().ok())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn cpu_time_is_a_difference_and_unknown_without_a_cgroup() {
        let text = b"[pool.a]\nservice = 'a'\nunit = 'a@.service'\nports = '1-2'";
        let pool = mesh_core::hostfile::parse_pools("a.toml", text).unwrap().remove(0);
        let (root, mut sampler) = (tempfile::tempdir().unwrap(), LoadSampler::new());
        let cgroup = root.path().join("system.slice/system-a.slice/a@1.service");
        std::fs::create_dir_all(&cgroup).unwrap();
        for (usage, want) in [(500, 0), (800, 300), (10, 0)] {
            std::fs::write(cgroup.join("cpu.stat"), format!("usage_usec {usage}\nuser_usec 1\n"))
                .unwrap();
            assert_eq!(sampler.take_cpu_us(Some(root.path()), &pool, &[1]), Some(want));
        }
        assert_eq!(sampler.take_cpu_us(Some(root.path()), &pool, &[1, 2]), None);
    }
}
