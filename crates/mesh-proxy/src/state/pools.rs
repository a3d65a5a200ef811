//! The gates in front of this host's pools. A gate measures its pool's load, and holds authorized
//! requests while the pool has no instance that is ready.
//!
//! State kind: *ephemeral*. A held request counts as in flight only once it is released, so that a
//! slow start does not look like load.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use arc_swap::ArcSwap;
use mesh_core::name::InstanceId;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

/// The maximum number of requests that wait for one pool.
const HELD_MAX: usize = 4096;
const HOLD_TIMEOUT: Duration = Duration::from_secs(60);
/// Held requests are released one by one, so that they do not overflow the listen backlog.
const RELEASE_INTERVAL: Duration = Duration::from_millis(1);

/// The gate of each pool, by the instance names of the pool and of its slots.
#[derive(Debug, Default)]
pub struct PoolGates {
    has_pools: AtomicBool,
    gates: ArcSwap<BTreeMap<InstanceId, Arc<PoolGate>>>,
}

impl PoolGates {
    /// Replaces all gates.
    pub fn publish(&self, gates: BTreeMap<InstanceId, Arc<PoolGate>>) {
        self.has_pools.store(!gates.is_empty(), Ordering::Relaxed);
        self.gates.store(Arc::new(gates));
    }

    #[inline]
    pub(crate) fn get(&self, instance: &InstanceId) -> Option<Arc<PoolGate>> {
        self.has_pools.load(Ordering::Relaxed).then(|| self.gates.load().get(instance).cloned())?
    }
}

/// Where a gate sends requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GateTargets {
    /// The instances that get the requests addressed to them, including draining ones.
    pub running: Vec<SocketAddr>,
    /// The instances that share all other requests.
    pub ready: Vec<SocketAddr>,
    /// Whether requests wait while `ready` is empty. They are refused otherwise.
    pub holds: bool,
}

/// A pool's load over some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GateLoad {
    /// The number of requests and connections that began.
    pub requests: u64,
    /// The sum of the times that requests and connections were in flight.
    pub busy: Duration,
}

/// Why a gate refused a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum GateRefusal {
    #[error("its pool has no instance that is ready or starting")]
    Closed,
    #[error("{HELD_MAX} requests are already waiting for an instance to start")]
    Full,
    #[error("no instance started within {HOLD_TIMEOUT:?}")]
    Timeout,
}

/// The gate of one pool.
#[derive(Debug)]
pub struct PoolGate {
    targets: watch::Sender<GateTargets>,
    held: AtomicUsize,
    turn: AtomicUsize,
    meter: Mutex<LoadMeter>,
    on_hold: Arc<Notify>,
}

#[derive(Debug)]
struct LoadMeter {
    load: GateLoad,
    in_flight: u32,
    updated_at: Instant,
}

impl PoolGate {
    /// Creates a closed gate that notifies `on_hold` when requests begin to wait.
    pub fn new(on_hold: Arc<Notify>) -> Arc<Self> {
        let meter =
            LoadMeter { load: GateLoad::default(), in_flight: 0, updated_at: Instant::now() };
        let (held, turn) = Default::default();
        Arc::new(Self {
            targets: watch::Sender::default(),
            held,
            turn,
            meter: Mutex::new(meter),
            on_hold,
        })
    }

    /// Replaces the targets, which may release or refuse the held requests.
    pub fn set_targets(&self, targets: GateTargets) {
        if *self.targets.borrow() != targets {
            self.targets.send_replace(targets);
        }
    }

    /// Refuses the requests that would have to wait.
    pub fn stop_holding(&self) {
        self.targets.send_modify(|targets| targets.holds = false);
    }

    /// Returns whether a request would start an instance.
    pub(crate) fn can_wake(&self) -> bool {
        self.targets.borrow().holds
    }

    /// Returns whether any request is waiting.
    pub fn is_holding(&self) -> bool {
        self.held.load(Ordering::SeqCst) > 0
    }

    /// Returns the load since the last call.
    pub fn take_load(&self) -> GateLoad {
        std::mem::take(&mut self.meter().load)
    }

    /// Returns the instance for a request that was addressed to `requested`. Cancel safe.
    pub(crate) async fn admit(
        self: Arc<Self>, requested: SocketAddr,
    ) -> Result<(SocketAddr, PoolPermit), GateRefusal> {
        let address = match self.pick(requested) {
            Some(address) => address,
            None => {
                self.hold().await?;
                self.pick(requested).ok_or(GateRefusal::Closed)?
            }
        };
        let mut meter = self.meter();
        meter.in_flight += 1;
        meter.load.requests += 1;
        drop(meter);
        Ok((address, PoolPermit(self)))
    }

    fn pick(&self, requested: SocketAddr) -> Option<SocketAddr> {
        let targets = self.targets.borrow();
        if targets.running.contains(&requested) {
            return Some(requested);
        }
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        targets.ready.get(turn.checked_rem(targets.ready.len())?).copied()
    }

    async fn hold(&self) -> Result<(), GateRefusal> {
        let mut targets = self.targets.subscribe();
        if !targets.borrow().holds {
            return Ok(());
        }
        let position = self.held.fetch_add(1, Ordering::SeqCst);
        let _held = HeldRequest(self);
        match position {
            0 => self.on_hold.notify_one(),
            HELD_MAX.. => return Err(GateRefusal::Full),
            _ => {}
        }
        let is_ready = async {
            let decided =
                targets.wait_for(|targets| !targets.holds || !targets.ready.is_empty()).await;
            decided.is_ok_and(|targets| !targets.ready.is_empty())
        };
        if timeout(HOLD_TIMEOUT, is_ready).await.map_err(|_| GateRefusal::Timeout)? {
            sleep(RELEASE_INTERVAL * position as u32).await;
        }
        Ok(())
    }

    /// Returns the meter, brought up to date.
    fn meter(&self) -> MutexGuard<'_, LoadMeter> {
        let mut meter = self.meter.lock().unpoisoned();
        let now = Instant::now();
        let busy = (now - meter.updated_at).saturating_mul(meter.in_flight);
        meter.load.busy = meter.load.busy.saturating_add(busy);
        meter.updated_at = now;
        meter
    }
}

struct HeldRequest<'a>(&'a PoolGate);

impl Drop for HeldRequest<'_> {
    fn drop(&mut self) {
        self.0.held.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Counts a request as in flight until it is dropped.
#[derive(Debug)]
pub(crate) struct PoolPermit(Arc<PoolGate>);

impl Drop for PoolPermit {
    fn drop(&mut self) {
        self.0.meter().in_flight -= 1;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use tokio::task::JoinSet;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn at(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    fn holding() -> Arc<PoolGate> {
        let gate = PoolGate::new(Arc::default());
        gate.set_targets(GateTargets { holds: true, ..GateTargets::default() });
        gate
    }

    #[tokio::test(start_paused = true)]
    async fn held_requests_are_bounded_and_are_not_load() {
        let gate = holding();
        let held: JoinSet<_> = (0..HELD_MAX).map(|_| gate.clone().admit(at(0))).collect();
        sleep(SECOND).await;
        assert_eq!(gate.clone().admit(at(0)).await.unwrap_err(), GateRefusal::Full);
        assert_eq!(gate.take_load(), GateLoad::default());
        gate.set_targets(GateTargets {
            running: vec![at(1), at(2)],
            ready: vec![at(1)],
            holds: true,
        });
        assert!(held.join_all().await.into_iter().all(|result| result.unwrap().0 == at(1)));
        assert_eq!(gate.take_load().requests, HELD_MAX as u64);

        let (address, permit) = gate.clone().admit(at(2)).await.unwrap();
        assert_eq!(address, at(2), "a draining instance still gets its own requests");
        sleep(SECOND).await;
        drop(permit);
        sleep(SECOND).await;
        assert_eq!(gate.take_load(), GateLoad { requests: 1, busy: SECOND });
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_ends_with_a_timeout_or_a_failed_start() {
        let gate = holding();
        assert_eq!(gate.clone().admit(at(0)).await.unwrap_err(), GateRefusal::Timeout);
        assert!(!gate.is_holding());
        let held = tokio::spawn(gate.clone().admit(at(0)));
        sleep(SECOND).await;
        gate.stop_holding();
        assert_eq!(held.await.unwrap().unwrap_err(), GateRefusal::Closed);
    }
}
