//! Judges a canary that has all the traffic, when only stable's past is left to compare with.
//!
//! The traffic may have changed since, so only calls that the canary did not serve at all count.
//! The gates miss some: a refusal is fast, and a connection that is closed or hangs has opened.

use std::collections::BTreeMap;

use super::judge::WINDOW_MS;
use super::signals::has_risen;
use super::slice_verdict::Certainty::{self, Clear, Probable};
use super::slice_verdict::describe_usual;
use super::{ConnectionEnds, SliceRow, SubsetOutcomes};
use crate::evidence::AttemptOutcome::{
    self, Abandoned, ClosedEarly, ConnectFailed, Dropped, Hanging, NoResponse, Reset, Unreachable,
};
use crate::evidence::Sample;
use crate::name::NodeName;

/// With this many exchanges of stable in this run, the time before the run is not needed.
const OWN_PAST_MIN: u64 = 100;
const HANGING_US: u64 = 5_000_000;
const MOST: f64 = 0.5;

/// The calls to one side. A TCP connection is one attempt, and has any number of exchanges.
#[derive(Clone, Debug, Default)]
pub(crate) struct Calls {
    pub(crate) exchanges: Sample,
    pub(crate) attempts: Sample,
    ends: ConnectionEnds,
}

impl Calls {
    /// Returns the calls of the `rows` of one side, with the attempts on that `side`.
    pub(crate) fn new<'a>(rows: impl Iterator<Item = &'a SliceRow>, side: SubsetOutcomes) -> Self {
        let mut calls = Self::default();
        (calls.attempts.count, calls.attempts.outcomes) = (side.attempts, side.outcomes);
        for row in rows {
            calls.exchanges.add(&row.sample);
            calls.ends.add(&row.ends);
        }
        calls
    }

    fn add(&mut self, other: &Self) {
        self.exchanges.add(&other.exchanges);
        self.attempts.add(&other.attempts);
        self.ends.add(&other.ends);
    }

    /// Returns the exchanges, and the connections that did not open or on which callers only sent.
    fn all(&self) -> Sample {
        let [known, all] = [&self.exchanges, &self.attempts]
            .map(|sample| count(sample, &[NoResponse, Unreachable, ConnectFailed]));
        let mut calls = self.exchanges.clone();
        calls.record((Unreachable, 0), all.saturating_sub(known));
        calls.count = calls.count.max(self.attempts.count);
        calls
    }
}

/// The canary's calls since stable last had any. Ephemeral. Times are monotonic milliseconds.
#[derive(Clone, Debug, Default)]
pub(crate) struct AloneTally {
    stable: Calls,
    /// What each calling host remembers of stable, also from before the run and this leader.
    remembered: BTreeMap<NodeName, ConnectionEnds>,
    total: Calls,
    recent: Calls,
    recent_since: u64,
}

impl AloneTally {
    /// Adds the calls to stable of a period in which both sides had traffic.
    pub(crate) fn add_stable(&mut self, calls: &Calls) {
        self.stable.add(calls);
        (self.total, self.recent) = Default::default();
    }

    /// Notes stable's past in the `rows` of one report of the host `from`.
    pub(crate) fn remember(&mut self, from: &NodeName, rows: &[&SliceRow]) {
        let mut past = ConnectionEnds::default();
        rows.iter().filter(|row| row.canary.is_none()).for_each(|row| past.add(&row.past_ends));
        if !past.is_empty() {
            self.remembered.insert(from.clone(), past);
        }
    }

    /// Adds calls to the canary at `now`.
    pub(crate) fn add_canary(&mut self, calls: &Calls, now: u64) {
        if now.saturating_sub(self.recent_since) >= WINDOW_MS {
            (self.recent, self.recent_since) = (Calls::default(), now);
        }
        self.total.add(calls);
        self.recent.add(calls);
    }

    /// Says what speaks against the canary. `before` has the service's exchanges before the run.
    pub(crate) fn judge(&self, before: &Sample) -> Option<(Certainty, String)> {
        let ends = self.past_ends();
        let found = [&self.recent, &self.total].map(|calls| self.faults(calls, before, &ends));
        found.into_iter().flatten().flatten().max_by_key(|(certainty, _)| *certainty)
    }

    /// Returns how stable's connections have ended, or none if they are too few to tell.
    fn past_ends(&self) -> ConnectionEnds {
        let mut remembered = ConnectionEnds::default();
        self.remembered.values().for_each(|ends| remembered.add(ends));
        let both = [remembered, self.stable.ends.clone()].into_iter();
        both.filter(ConnectionEnds::is_known).max_by_key(ConnectionEnds::ended).unwrap_or_default()
    }

    /// Of the faults that are alike, the last is named.
    fn faults(
        &self, canary: &Calls, before: &Sample, ends: &ConnectionEnds,
    ) -> [Option<(Certainty, String)>; 6] {
        let (calls, mut past) = (canary.all(), self.stable.all());
        // The resets of attempts cover those that follow a reply.
        let closes = |sample: &Sample| {
            sample
                .count_where(|outcome, code| matches!((outcome, code), (ClosedEarly | Dropped, 0)))
        };
        let mut usual_closes = closes(&past);
        if past.count < OWN_PAST_MIN {
            past.add(before);
            // Outside a rollout, agents also count an early close that follows a reply.
            let replies = before.count - before.count_where(|_, _| true);
            let after_reply = count(before, &[ClosedEarly]).min(replies);
            usual_closes = usual_closes.saturating_add(closes(before).saturating_sub(after_reply));
        }
        let if_known = |usual: &Sample| if usual.count > 0 { Clear } else { Probable };
        let (failed, closed) = ((calls.failed(), calls.count), (closes(&calls), calls.count));
        let unanswered = (count(&calls, &[Abandoned, Hanging]), calls.count);
        let waits = count(&past, &[Abandoned, Hanging])
            .saturating_add(past.waiting)
            .saturating_add(past.time.at_least(HANGING_US));
        let [resets, usual_resets] = [canary, &self.stable]
            .map(|side| (count(&side.attempts, &[Reset]), side.attempts.count));
        let (of, early) = (past.count, "were closed without a reply");
        // One hang ends a TCP conversation, however many replies came before it.
        let most_waits = match (calls.connections, of) {
            (opened @ 1.., 1..) => MOST * (opened as f64 / calls.count as f64).min(1.0),
            _ => MOST,
        };
        let waits = (waits, of.max(waits));
        let resets = match ends.is_known() && self.stable.attempts.count < OWN_PAST_MIN {
            true => canary.ends.more_resets(ends).map(|text| (Clear, text)),
            false => rise(if_known(&self.stable.attempts), "were reset", resets, usual_resets, 0.0),
        };
        let cut = canary.ends.cut_short(ends, "earlier on stable", 1);
        [
            cut.filter(|(certainty, _)| *certainty > Certainty::Hint),
            rise(Probable, "failed", failed, (past.failed(), of), 0.0),
            rise(Clear, "failed", failed, (past.failed(), of), if of > 0 { 0.0 } else { MOST }),
            rise(if_known(&past), early, closed, (usual_closes, of), 0.0),
            // A connection on which callers only send waits, and ends no exchange.
            rise(if_known(&past), "got no reply in time", unanswered, waits, most_waits),
            resets,
        ]
    }
}

fn count(sample: &Sample, outcomes: &[AttemptOutcome]) -> u64 {
    sample.count_where(|outcome, _| outcomes.contains(&outcome))
}

/// Describes the `own` bad calls, if their share is clearly above the `usual` one and `floor`.
fn rise(
    certainty: Certainty, what: &str, own: (u64, u64), usual: (u64, u64), floor: f64,
) -> Option<(Certainty, String)> {
    has_risen(own, usual, floor).then(|| {
        let past = describe_usual("earlier on stable", usual);
        (certainty, format!("{} of {} calls {what}, and {past}", own.0, own.1))
    })
}
