//! Compares the canary with the stable subset on its total outcomes. Unlike `slices`, this covers
//! WebSockets and the agents of release 0.1.2.
//!
//! Only requests of the same period are compared, so that a change in the traffic affects both sides
//! alike. Reports are untrusted, so all sums saturate.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::judge::{BAD_MIN, STEP_EVIDENCE, WINDOW_MS};
use super::slice_verdict::is_worse;
use super::{Percent, ROLLBACK_EVIDENCE, RolloutRecord};
use crate::evidence::{AttemptOutcome, Measure, OutcomeCount, evidence, highest_plausible_share};
use crate::name::ServiceName;

/// By how much the canary's share of an outcome must exceed twice the stable subset's.
const MARGIN: f64 = 0.02;

/// The attempts on one subset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct SubsetOutcomes {
    /// The attempts that began.
    pub attempts: u64,
    /// Those that ended badly, by outcome.
    pub outcomes: Vec<OutcomeCount>,
}

impl SubsetOutcomes {
    /// Counts `count` attempts with `outcome`.
    pub fn record(&mut self, outcome: (AttemptOutcome, u8), count: u64) {
        OutcomeCount::add_to(&mut self.outcomes, outcome, count);
    }

    fn add(&mut self, other: &Self) {
        self.attempts = self.attempts.saturating_add(other.attempts);
        other.outcomes.iter().for_each(|one| self.record((one.outcome, one.code), one.count));
    }

    /// Returns the share of the attempts that ended worse than `other`.
    fn error_share(&self, other: &OutcomeCount) -> f64 {
        let measure = Measure::Outcome(other.outcome, other.code);
        let worse = self.outcomes.iter().filter(|own| is_worse(own.outcome, own.code, measure));
        worse.map(|own| self.count_of(own) as f64).sum::<f64>() / self.attempts.max(1) as f64
    }

    /// An attempt may have begun in an earlier period.
    fn count_of(&self, like: &OutcomeCount) -> u64 {
        let found =
            self.outcomes.iter().find(|one| (one.outcome, one.code) == (like.outcome, like.code));
        found.map_or(0, |one| one.count.min(self.attempts))
    }
}

/// The attempts on both subsets of one rollout in the same period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RunOutcomes {
    /// The run of the rollout.
    pub run: u64,
    /// The stable subset's.
    pub stable: SubsetOutcomes,
    /// The canary's.
    pub canary: SubsetOutcomes,
}

impl RunOutcomes {
    /// Returns the outcome that speaks most against the canary, after its evidence.
    fn worst(&self) -> Option<(f64, String)> {
        let (stable, canary) = (&self.stable, &self.canary);
        let judge = |one: &OutcomeCount| {
            let (bad, usual) = (canary.count_of(one), stable.count_of(one));
            // A fix may answer with a redirect where stable fails.
            let repaired = (stable.error_share(one) - canary.error_share(one)).max(0.0);
            let share = highest_plausible_share(usual, stable.attempts) + repaired;
            let bound = (2.0 * share + MARGIN).min(share.midpoint(1.0));
            let found = evidence(bad, canary.attempts, bound);
            let found = if bad < BAD_MIN { found.min(STEP_EVIDENCE) } else { found };
            (bound < 1.0 && found >= STEP_EVIDENCE).then(|| {
                let what = one.outcome.describe(one.code);
                (
                    found,
                    format!(
                        "{bad} of {} requests {what}, and on stable {usual} of {}",
                        canary.attempts, stable.attempts
                    ),
                )
            })
        };
        canary.outcomes.iter().filter_map(judge).max_by(|a, b| a.0.total_cmp(&b.0))
    }
}

/// `POST /v1/node/outcomes`: an agent's counts since its previous report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct OutcomeReport {
    /// The counts by service.
    pub rollouts: BTreeMap<ServiceName, RunOutcomes>,
    /// The whole exchanges with both subsets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slices: Vec<super::SliceRow>,
}

/// What the outcomes say against a canary.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OutcomeVerdict {
    /// It is probably worse, so the next step waits.
    Doubtful(String),
    /// It is clearly worse.
    Failed(String),
}

/// The outcomes of one step, and of its current minute. Ephemeral. Times are monotonic milliseconds.
#[derive(Clone, Debug, Default)]
pub struct OutcomeTally {
    step: usize,
    total: RunOutcomes,
    recent: RunOutcomes,
    recent_since: u64,
}

impl OutcomeTally {
    /// Adds `counts` at `now`, unless they are of another run or the stable subset has no traffic.
    pub fn add(&mut self, record: &RolloutRecord, counts: &RunOutcomes, now: u64) {
        if counts.run != record.run || !record.is_judged() || record.share() == Percent::ALL {
            return;
        }
        if (self.total.run, self.step) != (record.run, record.step) {
            let total = RunOutcomes { run: record.run, ..RunOutcomes::default() };
            *self = Self {
                step: record.step,
                total,
                recent: RunOutcomes::default(),
                recent_since: now,
            };
        } else if now.saturating_sub(self.recent_since) >= WINDOW_MS {
            (self.recent, self.recent_since) = (RunOutcomes::default(), now);
        }
        for sum in [&mut self.total, &mut self.recent] {
            sum.stable.add(&counts.stable);
            sum.canary.add(&counts.canary);
        }
    }

    /// Returns what speaks against the canary of `record`, if anything does.
    pub fn judge(&self, record: &RolloutRecord) -> Option<OutcomeVerdict> {
        if self.total.run != record.run {
            return None;
        }
        let failed = |(found, _): &(f64, String)| *found >= ROLLBACK_EVIDENCE;
        let total = self.total.worst();
        if let Some((_, reason)) =
            self.recent.worst().filter(failed).or(total.clone().filter(failed))
        {
            return Some(OutcomeVerdict::Failed(reason));
        }
        // No more counts would settle a doubt from an earlier step.
        total
            .filter(|_| self.step == record.step)
            .map(|(_, reason)| OutcomeVerdict::Doubtful(reason))
    }
}

/// Keeps one sticky session among many from deciding a rollout. Its requests all go to one side, so
/// what it does wrong would look like the canary's fault. Ephemeral.
#[derive(Clone, Debug, Default)]
pub struct ClientShares {
    /// The first sessions that the canary has served.
    seen: Vec<u64>,
    /// The bad attempts in the current minute by outcome, of each session and of all.
    bad: BTreeMap<(Option<AttemptOutcome>, u64), u64>,
    totals: BTreeMap<Option<AttemptOutcome>, u64>,
    since: u64,
}

impl ClientShares {
    /// With fewer sessions than this, one may be all the evidence that there is.
    const MANY: usize = 5;
    const TRACKED_MAX: usize = 16_384;

    /// Notes an attempt of `session`.
    pub fn note(&mut self, session: u64) {
        if self.seen.len() < Self::MANY && !self.seen.contains(&session) {
            self.seen.push(session);
        }
    }

    /// Returns whether an attempt counts that had `outcome`, or with `None` was bad for a gate. Those of
    /// one `session` count until they outnumber those of all others.
    pub fn admit(
        &mut self, outcome: Option<AttemptOutcome>, session: Option<u64>, now: u64,
    ) -> bool {
        if now.saturating_sub(self.since) >= WINDOW_MS {
            (self.bad, self.totals, self.since) = (BTreeMap::new(), BTreeMap::new(), now);
        }
        let total = self.totals.entry(outcome).or_default();
        let has_room = |key: &_| self.bad.len() < Self::TRACKED_MAX || self.bad.contains_key(key);
        if let Some(key) = session.map(|session| (outcome, session)).filter(has_room) {
            let own = self.bad.entry(key).or_default();
            if self.seen.len() >= Self::MANY && *own > *total - *own {
                return false;
            }
            *own += 1;
        }
        *total += 1;
        true
    }
}
