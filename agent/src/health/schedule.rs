//! Schedules the probes of one check of one instance.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::hostfile::{CheckFile, CheckKind};
use mesh_core::name::InstanceId;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::sleep;

use super::probe::{Target, probe};
use super::state::{Try, wait_before};
use crate::backoff::random_permille;

/// How often a unit is checked, so that a stopped one is out of service within a second.
const UNIT_EVERY: Duration = Duration::from_millis(250);

/// Maximum number of rapid probes of a unit that has just started, which take about half a minute.
const START_TRIES_MAX: u32 = 64;

/// The first rapid probe is immediate, and each later delay grows by this much.
const START_PAUSE: Duration = Duration::from_millis(50);

/// The maximum delay between rapid probes.
const START_PAUSE_MAX: Duration = Duration::from_millis(500);

/// The result of one probe, addressed to its check.
pub(super) struct Outcome {
    pub(super) instance: InstanceId,
    /// Distinguishes this schedule's outcomes from those of an earlier one.
    pub(super) run: u64,
    pub(super) tried: Try,
    /// Whether the instance's unit has started since the last outcome, which makes the other
    /// checks' results stale.
    pub(super) began: bool,
}

/// The situation in which a schedule starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Begin {
    /// The instance may have been running for a long time.
    Now,
    /// The unit has just started and may take a while to respond.
    Started,
    /// A TTL update arrived this long ago.
    Said(Duration),
}

/// The task of one check. It is stopped by aborting it.
pub(super) struct Schedule {
    pub(super) instance: InstanceId,
    pub(super) run: u64,
    pub(super) check: CheckFile,
    pub(super) target: Target,
    pub(super) begin: Begin,
    /// Limits the number of concurrent probes.
    pub(super) permits: Arc<Semaphore>,
    pub(super) results: mpsc::Sender<Outcome>,
}

/// The checker has stopped.
struct Over;

impl Schedule {
    pub(super) async fn run(self) {
        // The task ends with the checker, or when it has nothing more to report.
        let _: Result<(), Over> = match self.check.kind {
            CheckKind::Http(_) | CheckKind::Tcp | CheckKind::Exec(_) | CheckKind::Grpc(_) => {
                self.tries().await
            }
            CheckKind::Ttl(ms) => self.expires(ms).await,
            CheckKind::Unit => self.watches().await,
            // An alias mirrors another instance, which has its own tasks.
            CheckKind::Alias(_) => Ok(()),
        };
    }

    async fn tries(&self) -> Result<(), Over> {
        let starts = self.begin == Begin::Started;
        if starts {
            self.answers().await?;
        }
        for number in u64::from(starts).. {
            let tried = self.tried(number).await?;
            self.say(tried, false).await?;
        }
        Ok(())
    }

    /// Probes rapidly and reports nothing until a probe passes or the attempts run out, because the
    /// first result takes effect immediately.
    async fn answers(&self) -> Result<(), Over> {
        for number in 0..START_TRIES_MAX {
            let tried = self.tried_after((START_PAUSE * number).min(START_PAUSE_MAX)).await?;
            if tried.good || number + 1 == START_TRIES_MAX {
                return self.say(tried, false).await;
            }
        }
        Ok(())
    }

    /// Waits until probe `number` is due and runs it.
    async fn tried(&self, number: u64) -> Result<Try, Over> {
        self.tried_after(wait_before(&self.check, number, random_permille())).await
    }

    async fn tried_after(&self, pause: Duration) -> Result<Try, Over> {
        sleep(pause).await;
        let _permit = self.permits.acquire().await.map_err(|_| Over)?;
        Ok(probe(&self.check, &self.target).await)
    }

    /// Fails the check once the TTL expires. An update replaces this schedule with a new one.
    async fn expires(&self, ms: u64) -> Result<(), Over> {
        let ttl = Duration::from_millis(ms);
        let age = match self.begin {
            Begin::Said(age) => age,
            Begin::Now | Begin::Started => Duration::ZERO,
        };
        sleep(ttl.saturating_sub(age)).await;
        let output = format!("nobody has said how it is for {ttl:?}");
        self.say(Try { good: false, output }, false).await
    }

    /// Polls the unit frequently and reports only changes.
    async fn watches(&self) -> Result<(), Over> {
        let (mut last, mut last_run) = (None, None);
        loop {
            let tried = probe(&self.check, &self.target).await;
            // Read this after the probe. Otherwise a unit that starts between the two would pass
            // with stale results.
            let run = self.target.run_inline();
            // A unit seen for the first time may have been running for a long time.
            let began = run.is_some() && last_run.is_some_and(|last| last != run);
            last_run = Some(run);
            if began || last.as_ref() != Some(&tried) {
                last = Some(tried.clone());
                self.say(tried, began).await?;
            }
            sleep(UNIT_EVERY).await;
        }
    }

    async fn say(&self, tried: Try, began: bool) -> Result<(), Over> {
        let outcome = Outcome { instance: self.instance.clone(), run: self.run, tried, began };
        self.results.send(outcome).await.map_err(|_| Over)
    }
}
