//! Starts and stops the instances of this host's pools.
//!
//! The leader assigns each pool a count, and a held request raises it from zero. The counts and
//! slots are stored on disk, so they outlast the servers, the agent and a reboot. A slot becomes an
//! instance only after it passes its checks, and is stopped only after it has drained.

mod jobs;
mod manager;
mod orders;
mod removal;
mod replacement;
mod report;
mod slots;
mod store;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

pub(crate) use manager::{ManagerDeps, run};
use mesh_core::hostfile::Pool;
use mesh_core::name::InstanceId;
use mesh_core::unit::UnitPath;
use mesh_proxy::state::pools::PoolGate;
use mesh_sys::sync::Unpoisoned;
pub(crate) use orders::poll_orders;
use report::LoadSampler;
use slots::PoolSlots;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use crate::hot_restart::InFlightCounts;
use crate::registry::SlotView;

/// The state of the host's pools, which the manager and the report to the leader share.
pub(crate) struct Pools {
    table: Mutex<BTreeMap<InstanceId, ManagedPool>>,
    /// Wakes the manager.
    changed: Arc<Notify>,
    pub(crate) view: watch::Sender<SlotView>,
    /// Set once this is the main process.
    pub(crate) in_flight: OnceLock<InFlightCounts>,
    path: PathBuf,
    cgroup_root: Option<Arc<PathBuf>>,
    /// The first version of each pool, which differs between processes.
    generation: u64,
}

struct ManagedPool {
    /// The declaration, or `None` while no file has it.
    spec: Option<Arc<Pool>>,
    /// The latest declaration that this process has seen.
    last_spec: Option<Arc<Pool>>,
    slots: PoolSlots,
    gate: Arc<PoolGate>,
    /// The number of instances that pass their checks.
    ready: usize,
    /// The number of slots, without those whose port or name another table has.
    capacity: usize,
    sampler: LoadSampler,
    /// Serves the held requests while no manager runs.
    handover: JoinSet<()>,
}

impl Pools {
    /// Restores the pools from `data_dir`. Blocks on disk I/O.
    pub(crate) fn open(data_dir: &Path, cgroup_root: Option<&Path>, generation: u64) -> Arc<Self> {
        let pools = Self {
            table: Mutex::default(),
            changed: Arc::default(),
            view: watch::Sender::default(),
            in_flight: OnceLock::new(),
            path: data_dir.join("pools"),
            cgroup_root: cgroup_root.map(|root| Arc::new(root.to_owned())),
            generation,
        };
        let mut view = SlotView::default();
        for (name, stored) in store::load(&pools.path) {
            let pool = pools.new_pool(stored);
            pool.slots.add_to_view(&name, pool.slots.stored.wake, &mut view);
            pools.lock().insert(name, pool);
        }
        pools.view.send_replace(view);
        Arc::new(pools)
    }

    fn new_pool(&self, stored: store::StoredPool) -> ManagedPool {
        ManagedPool {
            spec: None,
            last_spec: None,
            slots: PoolSlots::new(stored, self.generation),
            gate: PoolGate::new(self.changed.clone()),
            ready: 0,
            capacity: 0,
            handover: JoinSet::new(),
            sampler: LoadSampler::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<InstanceId, ManagedPool>> {
        self.table.lock().unpoisoned()
    }
}

/// Returns the cgroup directory of the slot at `port`, which exists while its unit runs.
fn slot_cgroup(root: &Path, pool: &Pool, port: u16) -> Option<PathBuf> {
    let unit: UnitPath = pool.slot(port)?.file.unit?.parse().ok()?;
    Some(root.join(unit.as_str().trim_start_matches('/')))
}
