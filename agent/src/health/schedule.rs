//! [`Schedule`]: when one check of one instance is tried.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::hostfile::{CheckFile, CheckKind};
use mesh_core::name::InstanceId;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::sleep;

use super::probe::{Target, probe};
use super::state::{Try, wait_before};
use crate::backoff::random_permille;

/// How often it is looked whether a unit runs: one that stopped is out of service within a second.
const UNIT_EVERY: Duration = Duration::from_millis(250);

/// How often a unit that has just started is tried until it answers: for half a minute or so ...
const START_TRIES_MAX: u32 = 64;

/// ... at once, and then after pauses that are longer by this each time ...
const START_PAUSE: Duration = Duration::from_millis(50);

/// ... up to this.
const START_PAUSE_MAX: Duration = Duration::from_millis(500);

/// How a try of a check ended.
pub(super) struct Outcome {
    pub(super) instance: InstanceId,
    /// Tells the outcomes of one schedule from those of one before it.
    pub(super) run: u64,
    pub(super) tried: Try,
    /// The instance's unit has started since the last one: what other checks said was of another run.
    pub(super) began: bool,
}

/// How a schedule begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Begin {
    /// With what may have run for long.
    Now,
    /// With a unit that has just started, and may take a while to answer.
    Started,
    /// With a word on it that was said so long ago.
    Said(Duration),
}

/// One check's task; stopped by being aborted.
pub(super) struct Schedule {
    pub(super) instance: InstanceId,
    pub(super) run: u64,
    pub(super) check: CheckFile,
    pub(super) target: Target,
    pub(super) begin: Begin,
    /// Of the tries that are under way at once.
    pub(super) permits: Arc<Semaphore>,
    pub(super) results: mpsc::Sender<Outcome>,
}

/// The checker is gone.
struct Over;

impl Schedule {
    pub(super) async fn run(self) {
        // It ends with the checker, or when there is nothing more to say.
        let _: Result<(), Over> = match self.check.kind {
            CheckKind::Http(_) | CheckKind::Tcp | CheckKind::Exec(_) | CheckKind::Grpc(_) => {
                self.tries().await
            }
            CheckKind::Ttl(ms) => self.expires(ms).await,
            CheckKind::Unit => self.watches().await,
            // It is as another instance, which has tasks of its own.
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

    /// Tries often, and says nothing until it is well: the first word decides at once.
    async fn answers(&self) -> Result<(), Over> {
        for number in 0..START_TRIES_MAX {
            let tried = self.tried_after((START_PAUSE * number).min(START_PAUSE_MAX)).await?;
            if tried.good || number + 1 == START_TRIES_MAX {
                return self.say(tried, false).await;
            }
        }
        Ok(())
    }

    /// How try `number` ends, when it is its time.
    async fn tried(&self, number: u64) -> Result<Try, Over> {
        self.tried_after(wait_before(&self.check, number, random_permille())).await
    }

    async fn tried_after(&self, pause: Duration) -> Result<Try, Over> {
        sleep(pause).await;
        let _permit = self.permits.acquire().await.map_err(|_| Over)?;
        Ok(probe(&self.check, &self.target).await)
    }

    /// Fails once nobody has said anything for so long; whoever does begins a new schedule.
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

    /// Looks often, and says only what is new.
    async fn watches(&self) -> Result<(), Over> {
        let (mut last, mut last_run) = (None, None);
        loop {
            let tried = probe(&self.check, &self.target).await;
            // later, or a unit that starts between the two would be well with what was said before
            let run = self.target.run_inline();
            // seen for the first time it may have run for long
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
