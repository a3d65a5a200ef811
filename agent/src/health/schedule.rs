//! Schedules the probes of one check of one instance.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::hostfile::CheckKind;
use mesh_core::name::InstanceId;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::sleep;

use super::probe::{ProbeTarget, probe};
use super::state::{ProbeResult, wait_before};
use crate::backoff::random_permille;
use crate::registry::Check;

/// How often a unit is checked, so that a stopped one is out of service within a second.
const UNIT_EVERY: Duration = Duration::from_millis(250);

/// Maximum number of rapid probes of a unit that has just started, which take about half a minute.
const START_PROBES_MAX: u32 = 64;

/// How many more a container gets, which take five minutes. Its predecessor may be gone already.
const CONTAINER_START_PROBES_MAX: u32 = 600;

/// The first rapid probe is immediate, and each later delay grows by this much.
const START_PAUSE: Duration = Duration::from_millis(50);

/// The maximum delay between rapid probes.
const START_PAUSE_MAX: Duration = Duration::from_millis(500);

/// The result of one probe, addressed to its check.
pub(super) struct ProbeOutcome {
    pub(super) instance: InstanceId,
    /// Distinguishes this schedule's outcomes from those of an earlier one.
    pub(super) run: u64,
    pub(super) result: ProbeResult,
    /// Whether the instance's unit has started since the last outcome, which makes the other
    /// checks' results stale.
    pub(super) unit_started: bool,
}

/// The situation in which a schedule starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScheduleStart {
    /// The instance may have been running for a long time.
    Now,
    /// The unit has just started and may take a while to respond.
    Started,
    /// A TTL update arrived this long ago.
    TtlAge(Duration),
}

/// The task of one check. It is stopped by aborting it.
pub(super) struct CheckSchedule {
    pub(super) instance: InstanceId,
    pub(super) run: u64,
    pub(super) check: Check,
    pub(super) target: ProbeTarget,
    pub(super) start: ScheduleStart,
    /// Limits the number of concurrent probes.
    pub(super) permits: Arc<Semaphore>,
    pub(super) results: mpsc::Sender<ProbeOutcome>,
}

/// The checker has stopped.
struct CheckerGone;

impl CheckSchedule {
    pub(super) async fn run(self) {
        // The task ends with the checker, or when it has nothing more to report.
        let _: Result<(), CheckerGone> = match self.check.kind {
            CheckKind::Http(_) | CheckKind::Tcp | CheckKind::Exec(_) | CheckKind::Grpc(_) => {
                self.probe_periodically().await
            }
            CheckKind::Ttl(ms) => self.expire_ttl(ms).await,
            CheckKind::Unit => self.watch_unit().await,
            // An alias mirrors another instance, which has its own tasks.
            CheckKind::Alias(_) => Ok(()),
        };
    }

    async fn probe_periodically(&self) -> Result<(), CheckerGone> {
        let just_started = self.start == ScheduleStart::Started;
        if just_started {
            self.probe_until_started().await?;
        }
        for number in u64::from(just_started).. {
            let result = self.run_probe(number).await?;
            self.send_outcome(result, false).await?;
        }
        Ok(())
    }

    /// Probes rapidly and reports nothing until a probe passes or the attempts run out, because the
    /// first result takes effect immediately.
    async fn probe_until_started(&self) -> Result<(), CheckerGone> {
        for number in 0..START_PROBES_MAX {
            let result = self.probe_after((START_PAUSE * number).min(START_PAUSE_MAX)).await?;
            if result.good {
                return self.send_outcome(result, false).await;
            }
            if number + 1 == START_PROBES_MAX {
                self.send_outcome(result, false).await?;
            }
        }
        let mut passes = 0;
        for _ in (0..CONTAINER_START_PROBES_MAX).filter(|_| self.check.network.is_some()) {
            let result = self.probe_after(START_PAUSE_MAX).await?;
            passes = if result.good { passes + 1 } else { 0 };
            self.send_outcome(result, false).await?;
            if passes >= self.check.rise {
                break;
            }
        }
        Ok(())
    }

    /// Waits until probe `number` is due and runs it.
    async fn run_probe(&self, number: u64) -> Result<ProbeResult, CheckerGone> {
        self.probe_after(wait_before(self.check.interval_ms, number, random_permille())).await
    }

    async fn probe_after(&self, pause: Duration) -> Result<ProbeResult, CheckerGone> {
        sleep(pause).await;
        let _permit = self.permits.acquire().await.map_err(|_| CheckerGone)?;
        Ok(probe(&self.check, &self.target).await)
    }

    /// Fails the check once the TTL expires. An update replaces this schedule with a new one.
    async fn expire_ttl(&self, ms: u64) -> Result<(), CheckerGone> {
        let ttl = Duration::from_millis(ms);
        let age = match self.start {
            ScheduleStart::TtlAge(age) => age,
            ScheduleStart::Now | ScheduleStart::Started => Duration::ZERO,
        };
        sleep(ttl.saturating_sub(age)).await;
        let output = format!("TTL expired: no update for {ttl:?}");
        self.send_outcome(ProbeResult { good: false, output }, false).await
    }

    /// Polls the unit frequently and reports only changes.
    async fn watch_unit(&self) -> Result<(), CheckerGone> {
        let (mut last, mut last_run) = (None, None);
        loop {
            let result = probe(&self.check, &self.target).await;
            // Read this after the probe. Otherwise a unit that starts between the two would pass
            // with stale results.
            let run = self.target.invocation_id();
            // A unit seen for the first time may have been running for a long time.
            let unit_started = run.is_some() && last_run.is_some_and(|last| last != run);
            last_run = Some(run);
            if unit_started || last.as_ref() != Some(&result) {
                last = Some(result.clone());
                self.send_outcome(result, unit_started).await?;
            }
            sleep(UNIT_EVERY).await;
        }
    }

    async fn send_outcome(
        &self, result: ProbeResult, unit_started: bool,
    ) -> Result<(), CheckerGone> {
        let outcome =
            ProbeOutcome { instance: self.instance.clone(), run: self.run, result, unit_started };
        self.results.send(outcome).await.map_err(|_| CheckerGone)
    }
}
