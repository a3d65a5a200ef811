//! The state machine of one pool's slots. Pure.
//!
//! A slot goes from starting to serving, draining and stopping. A start always runs to its end, so
//! that it cannot overtake a stop. A draining slot returns to service if it is needed again.

use std::time::Duration;

use mesh_core::name::InstanceId;
use mesh_core::stream::PoolAssignment1;
use tokio::time::Instant;

use super::store::SlotPhase::{self, Draining, Serving, Starting, Stopping};
use super::store::StoredPool;
use crate::registry::SlotView;

const BACKOFF_MIN: Duration = Duration::from_secs(10);
const BACKOFF_MAX: Duration = Duration::from_secs(300);
/// How long after its backoff a failure is still reported, unless a start succeeds.
const FAILURE_RETENTION: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct PoolSlots {
    pub(super) stored: StoredPool,
    /// Changes whenever `running` changes for another reason than an assignment.
    pub(super) version: u64,
    failure: Option<StartFailure>,
}

#[derive(Debug)]
struct StartFailure {
    port: u16,
    error: String,
    backoff: Duration,
    is_backing_off: bool,
    /// The end of the backoff, and then of the retention.
    until: Instant,
}

impl PoolSlots {
    pub(super) fn new(stored: StoredPool, version: u64) -> Self {
        Self { stored, version, failure: None }
    }

    pub(super) fn ports(&self, phase: SlotPhase) -> Vec<u16> {
        self.stored.phases.iter().filter(|(_, is)| **is == phase).map(|(port, _)| *port).collect()
    }

    /// Returns the count to report. It omits failed starts, so that the leader tries another host.
    pub(super) fn running(&self) -> usize {
        if self.is_backing_off() { self.live().min(self.stored.wanted) } else { self.stored.wanted }
    }

    pub(super) fn is_backing_off(&self) -> bool {
        self.failure.as_ref().is_some_and(|failure| failure.is_backing_off)
    }

    pub(super) fn error(&self) -> Option<String> {
        self.failure.as_ref().map(|failure| failure.error.clone())
    }

    /// Returns when `plan` must be called again.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.failure.as_ref().map(|failure| failure.until)
    }

    /// Applies the leader's assignment, and returns whether it changed anything.
    pub(super) fn assign(&mut self, assignment: &PoolAssignment1) -> bool {
        let new = (assignment.instances as usize, assignment.wake);
        let applies =
            assignment.version == self.version && new != (self.stored.wanted, self.stored.wake);
        if applies {
            (self.stored.wanted, self.stored.wake) = new;
        }
        applies
    }

    /// Raises the count from zero for a held request, if that is allowed.
    pub(super) fn wake(&mut self) {
        if self.stored.wake && self.stored.wanted == 0 && !self.is_backing_off() {
            self.stored.wanted = 1;
            self.version += 1;
        }
    }

    /// Moves toward the wanted count. `usable` are the ports that nothing else has, and `ready`
    /// those whose instances pass their checks.
    pub(super) fn plan(&mut self, usable: &[u16], ready: &[u16], now: Instant) {
        self.expire_failure(now);
        let mut serving = self.ports(Serving);
        serving.sort_by_key(|port| !ready.contains(port));
        for port in serving.into_iter().skip(self.stored.wanted) {
            self.stored.phases.insert(port, Draining);
        }
        let mut free = usable.to_vec();
        free.retain(|port| !self.stored.phases.contains_key(port) && !self.is_backing_off());
        // The fault may lie with the port, so continue after it.
        free.sort_by_key(|port| self.failure.as_ref().is_some_and(|failure| *port <= failure.port));
        let revived = self.ports(Draining).into_iter().map(|port| (port, Serving));
        let started = free.into_iter().map(|port| (port, Starting));
        let missing = self.stored.wanted.saturating_sub(self.live());
        self.stored.phases.extend(revived.chain(started).take(missing));
    }

    /// Applies the result of the job for the slot's current phase.
    pub(super) fn finish(&mut self, port: u16, result: Result<(), String>, now: Instant) {
        let Some(phase) = self.stored.phases.remove(&port) else { return };
        let next = match (phase, result) {
            (Stopping, _) => return,
            (Draining, _) => Stopping,
            (Starting | Serving, Err(error)) => {
                self.record_failure(port, error, now);
                Stopping
            }
            (Starting, Ok(())) => {
                self.failure.take_if(|failure| !failure.is_backing_off);
                Serving
            }
            // The instance was not running, as after a reboot.
            (Serving, Ok(())) => Starting,
        };
        self.stored.phases.insert(port, next);
    }

    pub(super) fn add_to_view(&self, pool: &InstanceId, wakes: bool, view: &mut SlotView) {
        let ids = |phase| self.ports(phase).into_iter().map(|port| format!("{pool}-{port}"));
        view.running.extend(ids(Serving).chain(ids(Draining)));
        view.draining.extend(ids(Draining));
        view.waking.extend(wakes.then(|| pool.clone()));
        view.errors.extend(self.error().map(|error| (pool.clone(), error)));
    }

    fn live(&self) -> usize {
        self.stored.phases.values().filter(|phase| matches!(phase, Starting | Serving)).count()
    }

    fn record_failure(&mut self, port: u16, error: String, now: Instant) {
        let backoff = match &self.failure {
            None => BACKOFF_MIN,
            // Slots that were started together fail together.
            Some(last) if last.is_backing_off => last.backoff,
            Some(last) => (last.backoff * 2).min(BACKOFF_MAX),
        };
        self.failure =
            Some(StartFailure { port, error, backoff, is_backing_off: true, until: now + backoff });
        self.version += 1;
    }

    fn expire_failure(&mut self, now: Instant) {
        let Some(failure) = self.failure.take_if(|failure| failure.until <= now) else { return };
        if failure.is_backing_off {
            self.failure = Some(StartFailure {
                is_backing_off: false,
                until: now + FAILURE_RETENTION,
                ..failure
            });
            self.version += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    const PORTS: &[u16] = &[1, 2, 3];

    fn pool(wanted: usize, serving: &[u16]) -> PoolSlots {
        let phases = serving.iter().map(|port| (*port, Serving)).collect();
        PoolSlots::new(StoredPool { wanted, wake: true, phases }, 7)
    }

    #[test]
    fn unhealthy_instance_is_drained_first() {
        let mut slots = pool(2, PORTS);
        slots.plan(PORTS, &[2, 3], Instant::now());
        assert_eq!(slots.ports(Draining), [1]);
    }

    #[test]
    fn request_revives_a_draining_slot_despite_a_late_reply() {
        let mut slots = pool(0, &[2]);
        slots.plan(PORTS, PORTS, Instant::now());
        assert_eq!(slots.ports(Draining), [2]);
        slots.wake();
        let late =
            PoolAssignment1 { pool: "a".parse().unwrap(), version: 7, instances: 0, wake: true };
        assert!(!slots.assign(&late));
        slots.plan(PORTS, PORTS, Instant::now());
        assert_eq!(slots.stored.phases, [(2, Serving)].into());
    }

    #[test]
    fn failed_starts_back_off_and_try_other_ports() {
        let (mut slots, mut now) = (pool(1, &[]), Instant::now());
        for (port, seconds) in [(1, 10), (2, 20), (3, 40), (1, 80), (2, 160), (3, 300), (1, 300)] {
            slots.plan(PORTS, &[], now);
            assert_eq!(slots.ports(Starting), [port]);
            slots.finish(port, Err("no such unit".to_owned()), now);
            slots.finish(port, Ok(()), now);
            now += Duration::from_secs(seconds);
            slots.plan(PORTS, &[], now - Duration::from_millis(1));
            assert_eq!((slots.running(), slots.stored.phases.len()), (0, 0));
        }
        slots.plan(PORTS, &[], now);
        slots.finish(2, Ok(()), now);
        assert_eq!((slots.running(), slots.error()), (1, None));
    }
}
