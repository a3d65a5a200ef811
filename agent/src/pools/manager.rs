//! The task that keeps one job running for each slot's phase, and publishes the pools' state to
//! the proxy, the loader and the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::catalog::{DRAINED, Health, SCALING_DOWN};
use mesh_core::hostfile::Pool;
use mesh_core::name::InstanceId;
use mesh_proxy::state::config_store::ConfigStore;
use mesh_proxy::state::pools::GateTargets;
use tokio::sync::watch;
use tokio::task::{AbortHandle, Id, JoinSet};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::jobs::SlotJob;
use super::removal::stop_slot;
use super::slots::SlotHealth;
use super::store::{self, SlotPhase, StoredPool, StoredPools};
use super::{ManagedPool, Pools};
use crate::drains::DrainTracker;
use crate::health::Report;
use crate::registry::Host;
use crate::registry::{SlotOrigin, SlotView};

type PoolTable = BTreeMap<InstanceId, ManagedPool>;

/// The dependencies of the manager and its jobs.
#[derive(Clone)]
pub(crate) struct ManagerDeps {
    pub(crate) pools: Arc<Pools>,
    pub(crate) config_store: Arc<ConfigStore>,
    pub(crate) host: watch::Receiver<Arc<Host>>,
    pub(crate) health: watch::Receiver<Arc<Report>>,
    pub(crate) drains: DrainTracker,
}

struct PoolManager {
    deps: ManagerDeps,
    jobs: JoinSet<Result<(), String>>,
    /// By pool, port and phase. A slot that is no longer declared has no phase here.
    handles: BTreeMap<(InstanceId, u16, Option<SlotPhase>), AbortHandle>,
    stored: watch::Sender<StoredPools>,
}

/// Manages the pools until `shutdown`, which leaves their instances running. The gates are open
/// when this function returns its future.
pub(crate) fn run(deps: ManagerDeps, shutdown: CancellationToken) -> impl Future<Output = ()> {
    deps.pools.lock().values_mut().for_each(|pool| pool.handover = JoinSet::new());
    let (stored, changes) = watch::channel(to_stored(&deps.pools.lock()));
    let saving = store::save_changes(deps.pools.path.clone(), changes);
    let mut manager = PoolManager { deps, jobs: JoinSet::new(), handles: BTreeMap::new(), stored };
    manager.reconcile();
    async move {
        tokio::join!(manager.run(shutdown), saving);
    }
}

impl PoolManager {
    async fn run(mut self, shutdown: CancellationToken) {
        let pools = self.deps.pools.clone();
        loop {
            let deadline = self.reconcile();
            let has_pools = !pools.lock().is_empty();
            // All branches are cancel safe.
            tokio::select! {
                () = shutdown.cancelled() => break,
                () = pools.changed.notified() => {}
                Ok(()) = self.deps.host.changed() => {}
                Ok(()) = self.deps.health.changed(), if has_pools => {}
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
                Some(joined) = self.jobs.join_next_with_id() => match joined {
                    Ok((id, result)) => self.finish(id, result),
                    Err(error) => self.finish(error.id(), Err(error.to_string())),
                },
            }
        }
        pools.lock().values_mut().for_each(|pool| self.hand_over(pool));
        self.jobs.shutdown().await;
    }

    /// In a hot restart, the next process finishes a start, but the held requests stay in this one.
    fn hand_over(&self, pool: &mut ManagedPool) {
        let first = pool.slots.ports(SlotPhase::Starting).pop().filter(|_| pool.ready == 0);
        match first.and_then(|port| self.job(pool.spec.as_ref()?, port, SlotPhase::Starting)) {
            Some(job) => drop(pool.handover.spawn(job.release_when_ready(pool.gate.clone()))),
            None => pool.gate.stop_holding(),
        }
    }

    /// The result of a job that was aborted has no effect.
    fn finish(&mut self, job: Id, result: Result<(), String>) {
        let found = self.handles.iter().find(|(_, handle)| handle.id() == job);
        let Some(key) = found.map(|(key, _)| key.clone()) else { return };
        self.handles.remove(&key);
        if let Some(pool) = self.deps.pools.lock().get_mut(&key.0) {
            if key.2.is_none() {
                pool.slots.stored.phases.insert(key.1, SlotPhase::Stopping);
            }
            pool.slots.finish(key.1, result, Instant::now());
        }
    }

    /// Brings everything up to date, and returns when to do so again.
    fn reconcile(&mut self) -> Option<Instant> {
        let (pools, host) = (self.deps.pools.clone(), self.deps.host.borrow_and_update().clone());
        let health = self.deps.health.borrow_and_update().clone();
        let mut table = pools.lock();
        self.update_declarations(&mut table);
        let mut taken: BTreeSet<SocketAddr> =
            host.instances.values().map(|one| one.listen_address()).collect();
        taken.extend(table.values().flat_map(occupied));
        let (mut view, mut gates) = (SlotView::default(), BTreeMap::new());
        for (name, pool) in table.iter_mut() {
            let Some(spec) = pool.spec.clone() else {
                pool.slots.add_to_view(name, false, &mut view);
                continue;
            };
            let mut slots: Vec<_> =
                spec.ports.clone().filter_map(|port| Some((spec.slot_id(port)?, port))).collect();
            slots.retain(|(id, _)| host.instances.get(id).is_none_or(|one| one.is_slot()));
            let ports = slots.iter().map(|(_, port)| *port);
            let usable: Vec<u16> =
                ports.filter(|port| !taken.contains(&address(&spec, *port))).collect();
            let is_in_service = host.instances.get(name).is_some_and(|own| own.out.is_none());
            let wakes = advance(pool, &spec, &usable, &health, is_in_service);
            pool.slots.add_to_view(name, wakes, &mut view);
            taken.extend(occupied(pool));
            let ids = slots.into_iter().map(|(id, _)| id).chain([name.clone()]);
            gates.extend(ids.map(|id| (id, pool.gate.clone())));
        }
        self.deps.config_store.pools().publish(gates);
        self.update_jobs(&table);
        send_if_changed(&pools.view, view);
        send_if_changed(&self.stored, to_stored(&table));
        table
            .values()
            .filter(|pool| pool.spec.is_some())
            .filter_map(|pool| pool.slots.deadline())
            .min()
    }

    /// A removed pool's slots keep their phases until they have stopped, so that it resumes if its file
    /// returns in time.
    fn update_declarations(&mut self, table: &mut PoolTable) {
        let host = self.deps.host.borrow_and_update().clone();
        for spec in host.instances.values().filter_map(|instance| instance.pool.as_ref()) {
            table
                .entry(spec.name.clone())
                .or_insert_with(|| self.deps.pools.new_pool(StoredPool::default()));
        }
        table.retain(|name, pool| {
            let spec = host.instances.get(name).and_then(|instance| instance.pool.clone());
            let phases = &mut pool.slots.stored.phases;
            if let Some(spec) = &spec {
                let undeclared = phases.iter_mut().filter(|(port, _)| !spec.ports.contains(port));
                undeclared.for_each(|(_, phase)| *phase = SlotPhase::Stopping);
                pool.last_spec = Some(spec.clone());
            } else {
                pool.gate.stop_holding();
            }
            pool.spec = spec;
            pool.spec.is_some() || !phases.is_empty()
        });
    }

    fn update_jobs(&mut self, table: &PoolTable) {
        let mut previous = std::mem::take(&mut self.handles);
        for (name, pool) in table {
            for (port, phase) in &pool.slots.stored.phases {
                let spec = pool.spec.as_ref().filter(|spec| spec.ports.contains(port));
                let key = (name.clone(), *port, spec.map(|_| *phase));
                let handle = previous.remove(&key).or_else(|| match spec {
                    Some(spec) => self.spawn(spec, *port, *phase),
                    None => Some(self.jobs.spawn(stop_slot(
                        self.deps.clone(),
                        name.clone(),
                        *port,
                        pool.last_spec.clone(),
                    ))),
                });
                self.handles.extend(handle.map(|handle| (key, handle)));
            }
        }
        previous.values().for_each(AbortHandle::abort);
    }

    fn spawn(&mut self, pool: &Arc<Pool>, port: u16, phase: SlotPhase) -> Option<AbortHandle> {
        let job = self.job(pool, port, phase)?;
        Some(self.jobs.spawn(job.run(phase)))
    }

    fn job(&self, pool: &Arc<Pool>, port: u16, phase: SlotPhase) -> Option<SlotJob> {
        let is_resumed = self.stored.borrow().get(&pool.name).and_then(|of| of.phases.get(&port))
            == Some(&phase);
        Some(SlotJob {
            deps: self.deps.clone(),
            pool: pool.clone(),
            slot: pool.slot(port)?,
            is_resumed,
        })
    }
}

/// Plans the slots of `pool` and updates its gate. Returns whether callers may send to the pool
/// when the service has no instance.
fn advance(
    pool: &mut ManagedPool, spec: &Pool, usable: &[u16], health: &Report, is_in_service: bool,
) -> bool {
    pool.capacity = usable.len() + pool.slots.stored.phases.len();
    if pool.gate.is_holding() {
        pool.slots.wake();
    }
    let slot_health = serving_health(pool, spec, health, is_in_service);
    pool.slots.plan(usable, &slot_health, Instant::now());
    update_origins(&mut pool.slots.stored, spec);

    let serving = pool.slots.ports(SlotPhase::Serving);
    let ready = passing_ports(spec, &serving, health);
    let can_serve = !ready.is_empty() || (serving.is_empty() && !pool.slots.is_backing_off());
    let wakes = pool.slots.stored.wake && is_in_service && can_serve;
    let running = serving.into_iter().chain(pool.slots.ports(SlotPhase::Draining));
    pool.gate.set_targets(GateTargets {
        running: running.map(|port| address(spec, port)).collect(),
        ready: ready.iter().map(|port| address(spec, *port)).collect(),
        holds: wakes || !pool.slots.ports(SlotPhase::Starting).is_empty(),
    });
    pool.ready = ready.len();
    wakes
}

/// Returns which of the serving slots are ready, and which fail. Out of service, none counts as failing.
fn serving_health(
    pool: &ManagedPool, spec: &Pool, health: &Report, is_in_service: bool,
) -> SlotHealth {
    let serving = pool.slots.ports(SlotPhase::Serving);
    let is_failing = |port: &u16| {
        let instance = spec.slot_id(*port).and_then(|id| health.get(&id));
        is_in_service && instance.is_some_and(|instance| instance.health == Health::Critical)
    };
    SlotHealth {
        ready: passing_ports(spec, &serving, health),
        failing: serving.into_iter().filter(is_failing).collect(),
        patience: Duration::from_millis(spec.start_timeout_ms),
    }
}

/// Records the definition that each new slot starts with, and forgets those of stopped slots.
fn update_origins(StoredPool { phases, origins, .. }: &mut StoredPool, spec: &Pool) {
    origins.retain(|port, _| phases.contains_key(port));
    for port in phases.keys() {
        if !origins.contains_key(port)
            && let Some(slot) = spec.slot(*port)
        {
            origins.insert(*port, SlotOrigin::of(&slot.file));
        }
    }
}

fn passing_ports(pool: &Pool, ports: &[u16], health: &Report) -> Vec<u16> {
    ports.iter().copied().filter(|port| passes(pool, *port, health)).collect()
}

/// `health` may not have caught up with a slot that has just started or returned from draining.
fn passes(pool: &Pool, port: u16, health: &Report) -> bool {
    let known = pool.slot_id(port).and_then(|id| health.get(&id));
    let mut checks = known.into_iter().flat_map(|one| &one.checks);
    checks.all(|(name, check)| check.passing || (name == DRAINED && check.output == SCALING_DOWN))
}

fn occupied(pool: &ManagedPool) -> Vec<SocketAddr> {
    pool.slots
        .stored
        .phases
        .keys()
        .filter_map(|port| Some(address(pool.last_spec.as_ref()?, *port)))
        .collect()
}

fn address(pool: &Pool, port: u16) -> SocketAddr {
    SocketAddr::new(pool.template.file.address, port)
}

fn to_stored(table: &PoolTable) -> StoredPools {
    table.iter().map(|(name, pool)| (name.clone(), pool.slots.stored.clone())).collect()
}

fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    if *sender.borrow() != value {
        sender.send_replace(value);
    }
}
