//! The work of each phase of a slot. A job can be dropped and run again from its start.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::catalog::Health;
use mesh_core::hostfile::{InstanceDefinition, Pool};
use mesh_core::name::ServiceName;
use mesh_core::wording::words;
use mesh_proxy::state::pools::{GateTargets, PoolGate};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::manager::ManagerDeps;
use super::slot_cgroup;
use super::store::SlotPhase;
use crate::health::{self, Report};
use crate::registry::Exec;
use crate::registry::Instance;
use crate::starter::{self, Action, StarterError};

/// The pause between probes of a starting instance. It grows with the time that the start takes.
const PROBE_PAUSE_MIN: Duration = Duration::from_millis(20);
const PROBE_PAUSE_MAX: Duration = Duration::from_millis(200);
/// How long a starting unit may be without a process, so that systemd can restart it.
const EXIT_GRACE: Duration = Duration::from_secs(2);
/// The pause between looks at an instance that serves.
const EXIT_POLL: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const IN_FLIGHT_POLL: Duration = Duration::from_millis(50);
/// How long a request that arrived just as draining ended may take.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const STOP_RETRY: Duration = Duration::from_secs(10);

pub(super) struct SlotJob {
    pub(super) deps: ManagerDeps,
    pub(super) pool: Arc<Pool>,
    pub(super) slot: InstanceDefinition,
    /// Whether the phase began before this manager did.
    pub(super) is_resumed: bool,
}

impl SlotJob {
    pub(super) async fn run(mut self, phase: SlotPhase) -> Result<(), String> {
        let unit = self.pool.unit_name(self.slot.file.port).unwrap_or_default();
        tracing::info!(%unit, phase = %words(&phase), "pool slot changed");
        let result = match phase {
            SlotPhase::Starting => self.start().await,
            SlotPhase::Serving => self.supervise().await,
            SlotPhase::Draining => self.drain().await,
            SlotPhase::Stopping => self.stop().await,
        };
        result
            .map_err(|error| format!("{unit} {error}"))
            .inspect_err(|error| tracing::warn!("{error}"))
    }

    /// Sends the requests that `gate` holds to this slot once it passes its checks.
    pub(super) async fn release_when_ready(self, gate: Arc<PoolGate>) {
        if self.probe_until_ready().await.is_ok() {
            let ready = vec![(self.slot.file.address, self.slot.file.port).into()];
            gate.set_targets(GateTargets { ready, ..GateTargets::default() });
        } else {
            gate.stop_holding();
        }
    }

    async fn start(&self) -> Result<(), String> {
        let cannot_start = |error: StarterError| format!("failed to start: {error}");
        // Another program on this port would pass the checks and receive the service's requests.
        if !self.is_resumed && self.is_listening().await {
            self.request(Action::Stop).await.map_err(cannot_start)?;
            if self.is_listening().await {
                return Err("failed to start: another program listens on its port".to_owned());
            }
        }
        let rejected = async {
            match self.request(Action::Start).await {
                Ok(()) => {
                    self.wait_for_exit(PROBE_PAUSE_MAX).await;
                    "exited before it passed its checks: see its journal".to_owned()
                }
                // The pool's own timeout decides how long a start may take.
                Err(StarterError::Timeout) => std::future::pending().await,
                Err(error) => cannot_start(error),
            }
        };
        tokio::select! {
            error = rejected => Err(error),
            result = self.probe_until_ready() => result,
        }
    }

    /// `systemctl start` succeeds for a unit that exits at once. Without the unit's slice, this
    /// never returns, because the unit may run in another one.
    async fn wait_for_exit(&self, pause: Duration) {
        let root = self.deps.pools.cgroup_root.as_ref();
        let cgroup = root.and_then(|root| slot_cgroup(root, &self.pool, self.slot.file.port));
        let is_gone = |path: &Path| {
            matches!(path.try_exists(), Ok(false)) && path.parent().is_some_and(Path::exists)
        };
        let mut gone_for = Duration::ZERO;
        while gone_for < EXIT_GRACE {
            sleep(pause).await;
            gone_for = if cgroup.as_deref().is_some_and(is_gone) {
                gone_for + pause
            } else {
                Duration::ZERO
            };
        }
    }

    async fn probe_until_ready(&self) -> Result<(), String> {
        let (started_at, limit) =
            (Instant::now(), Duration::from_millis(self.pool.start_timeout_ms));
        let declared = Arc::new(Instance::from_definition(self.slot.clone(), Exec::Refused));
        let cgroup_root = self.deps.pools.cgroup_root.as_ref();
        while let Err(output) = health::probe_all(&declared, cgroup_root).await {
            if started_at.elapsed() >= limit {
                // The output may be a whole error page.
                let output = output.lines().next().unwrap_or_default();
                return Err(format!("did not pass its checks within {limit:?}: {output}"));
            }
            sleep((started_at.elapsed() / 50).clamp(PROBE_PAUSE_MIN, PROBE_PAUSE_MAX)).await;
        }
        Ok(())
    }

    /// Returns once the instance has stopped and must be started again.
    async fn supervise(&self) -> Result<(), String> {
        let is_critical = |report: &Arc<Report>| {
            report.get(&self.slot.file.id).is_some_and(|one| one.health == Health::Critical)
        };
        let (mut health, mut is_suspect) = (self.deps.health.clone(), self.is_resumed);
        while !is_suspect || self.is_listening().await {
            tokio::select! {
                () = self.wait_for_exit(EXIT_POLL) => {}
                // systemd may be restarting the unit.
                () = async {
                    if health.wait_for(is_critical).await.is_err() {
                        std::future::pending::<()>().await;
                    }
                    sleep(EXIT_POLL).await;
                } => {}
            }
            is_suspect = true;
        }
        Ok(())
    }

    /// Waits for the servers without a deadline: until they tell the callers, it keeps serving.
    async fn drain(&mut self) -> Result<(), String> {
        let id = &self.slot.file.id;
        let marked = self
            .deps
            .host
            .wait_for(|host| host.instances.get(id).is_none_or(|one| !one.out.is_none()));
        let is_marked = marked.await.is_ok();
        if is_marked {
            // The gate redirects the requests of any caller that has not confirmed.
            self.deps.drains.wait_for_confirmation().await;
        }
        let limit = Duration::from_millis(self.pool.drain_timeout_ms);
        let drained = timeout(limit, self.wait_until_idle()).await;
        drained.map_err(|_| format!("is stopped with requests in flight after {limit:?}"))
    }

    async fn stop(&self) -> Result<(), String> {
        let _timed_out = timeout(STRAGGLER_TIMEOUT, self.wait_until_idle()).await;
        while let Err(error) = self.request(Action::Stop).await {
            if !self.is_listening().await {
                break;
            }
            tracing::warn!(instance = %self.slot.file.id, "cannot stop the unit yet: {error}");
            sleep(STOP_RETRY).await;
        }
        Ok(())
    }

    async fn wait_until_idle(&self) {
        wait_until_idle(&self.deps, &self.slot.file.service, self.slot.file.port).await;
    }

    async fn request(&self, action: Action) -> Result<(), StarterError> {
        starter::request(
            &starter::socket_path(),
            action,
            self.pool.name.as_str(),
            self.slot.file.port,
        )
        .await
    }

    async fn is_listening(&self) -> bool {
        is_listening((self.slot.file.address, self.slot.file.port).into()).await
    }
}

pub(super) async fn wait_until_idle(deps: &ManagerDeps, service: &ServiceName, port: u16) {
    loop {
        sleep(IN_FLIGHT_POLL).await;
        if let Some(counts) = deps.pools.in_flight.get()
            && counts.calls(service, port).await == 0
        {
            return;
        }
    }
}

/// A listener with a full backlog lets the attempt time out.
pub(super) async fn is_listening(address: SocketAddr) -> bool {
    !matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await, Ok(Err(_)))
}
