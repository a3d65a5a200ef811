//! Judges a canary that has all the traffic, when only stable's past is left to compare with.
//!
//! The traffic may have changed since, so only exchanges that the canary did not serve at all count.
//! The gates miss some of those: a refusal is fast, and a connection that is closed at once has opened.

use super::judge::WINDOW_MS;
use super::signals::rise;
use crate::evidence::{AttemptOutcome, Sample};

/// The canary's exchanges while stable had none. Ephemeral. Times are monotonic milliseconds.
#[derive(Clone, Debug, Default)]
pub(crate) struct AloneTally {
    total: Sample,
    recent: Sample,
    recent_since: u64,
}

impl AloneTally {
    /// Adds the `exchanges` and the `attempts` of one report at `now`.
    pub(crate) fn add(&mut self, exchanges: &Sample, attempts: &Sample, now: u64) {
        use AttemptOutcome::{ConnectFailed, NoResponse, Unreachable};
        if now.saturating_sub(self.recent_since) >= WINDOW_MS {
            (self.recent, self.recent_since) = (Sample::default(), now);
        }
        // A TCP connection that failed to open is only among the attempts.
        let [known, all] = [exchanges, attempts].map(|sample| {
            sample.count_where(|outcome, _| {
                matches!(outcome, NoResponse | Unreachable | ConnectFailed)
            })
        });
        let mut calls = exchanges.clone();
        calls.record((Unreachable, 0), all.saturating_sub(known));
        // So is one on which the caller only sends.
        calls.count = calls.count.max(attempts.count);
        self.total.add(&calls);
        self.recent.add(&calls);
    }

    /// Says how the canary breaks clearly more exchanges than `usual` has broken ones, if it does.
    pub(crate) fn judge(&self, usual: &Sample) -> Option<String> {
        let is_broken = |outcome: AttemptOutcome, code| {
            outcome.is_failure(code)
                || matches!(outcome, AttemptOutcome::ClosedEarly | AttemptOutcome::Dropped)
        };
        let canary = [&self.recent, &self.total]
            .into_iter()
            .find(|canary| rise(canary, usual, is_broken).is_some())?;
        let broken = canary.outcomes.iter().filter(|one| is_broken(one.outcome, one.code));
        let commonest = broken.max_by_key(|one| one.count)?;
        let what = commonest.outcome.describe(commonest.code);
        let past = match usual.count {
            0 => "no earlier traffic shows whether that is usual".to_owned(),
            all => {
                let same = usual.count_where(|outcome, _| outcome == commonest.outcome);
                format!("earlier on stable {same} of {all}")
            }
        };
        Some(format!("{} of {} calls {what}, and {past}", commonest.count, canary.count))
    }
}
