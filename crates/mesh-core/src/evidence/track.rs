//! The recent exchanges of one edge, route or instance, and the past that they are compared with.
//!
//! Invariant: no slot enters the past while something notable differs, so an incident does not
//! become its own baseline. A difference that outlasts `ACCEPT_FIRM_MS` is the new normal.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::compare::{Bound, Measure, Tolerance, bounds, evidence, threshold};
use super::{AttemptOutcome, Change, ExchangeReport, Sample};
use crate::time::UnixMillis;

pub(super) const SLOT_MS: u64 = ExchangeReport::EVERY_MS;
/// How many slots are kept while all are good, and how long a bad one is.
const SLOTS_KEPT: usize = 4;
const WINDOW_MS: u64 = 120_000;
/// A good slot enters the past at this age.
const SETTLE_MS: u64 = 10_000;
/// The past covers between one and two times this many slots with traffic.
const GENERATION_SLOTS: u64 = 360;
/// The least that counts as a past, and as a long one.
const PAST_SLOTS_MIN: u64 = 3;
const PAST_COUNT_MIN: u64 = 20;
const LONG_PAST_SLOTS: u64 = 120;

/// The evidence for a symptom that can explain another, and for one that is reported by itself.
const SUSPECT_EVIDENCE: f64 = 4.0;
const FIRM_EVIDENCE: f64 = 12.0;
/// A restart spoils this many slots, and a firm symptom has this much evidence without them.
const RESTART_SLOTS: usize = 2;
const LASTING_EVIDENCE: f64 = 3.0;
const BAD_MIN: u64 = 5;
/// A symptom has ended after this long without a bad slot, or once this many bad exchanges are
/// overdue.
const QUIET_MS: u64 = 30_000;
const OVERDUE: f64 = 5.0;
/// A symptom that has ended still explains others this long, because callers recover later.
const LINGER_MS: u64 = 20_000;
/// Waits are firm after this long.
const STUCK_MS: u64 = 4 * SLOT_MS;
const ACCEPT_FIRM_MS: u64 = 24 * 3_600_000;
const ACCEPT_SUSPECT_MS: u64 = 600_000;
/// A TCP edge whose long wait has ended harmlessly is taken for a queue this long.
const QUEUE_MS: u64 = 24 * 3_600_000;

/// Without a past, a median of this many microseconds is suspect.
const PLAINLY_SLOW_US: u64 = 1_000_000;
/// Requests that usually take this long may be long polls with frequent messages.
const LONG_POLL_US: u64 = 100_000;

pub(super) const TOLERANCE: Tolerance = Tolerance {
    margin: 0.02,
    slow_margin: 0.15,
    slowdown: 3.0,
    slack_us: 50_000,
    failures_max: 0.05,
};
/// A short past does not show how much times vary.
const SHORT_PAST_SLACK_US: u64 = 200_000;
/// Many small delays add up in a caller, so these can explain its slowness.
const MINOR_SLACK_US: u64 = 2_000;

/// The kinds of difference, of which a track has at most one each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Failures,
    Closes,
    Outcome(AttemptOutcome),
    Slow,
    SlightlySlow,
    Stuck,
}

/// A difference that goes on, or has just ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Onset {
    pub(super) kind: Kind,
    pub(super) change: Change,
    pub(super) since: UnixMillis,
    pub(super) is_firm: bool,
    /// The affected exchanges per second.
    pub(super) rate: f64,
    pub(super) measure: Measure,
    seen_at: UnixMillis,
}

#[derive(Clone, Debug)]
struct Slot {
    at: UnixMillis,
    sample: Sample,
    is_bad: bool,
    /// Whether it has entered the past, or never will.
    is_settled: bool,
}

/// A sum of slots.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Past {
    pub(super) sample: Sample,
    slots: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Track {
    /// Oldest first. Slots without traffic are missing.
    slots: VecDeque<Slot>,
    past: Past,
    /// The newer part of `past`.
    generation: Past,
    pub(super) onsets: Vec<Onset>,
    pub(super) active_at: UnixMillis,
    judged_at: UnixMillis,
    /// The last firm difference that is no longer seen, until it is clearly over.
    lapsed: Option<Onset>,
    /// When the last one that is over was last seen. The next is judged without it.
    cleared_at: UnixMillis,
    /// When a long wait last ended before it was firm.
    waited_at: Option<UnixMillis>,
}

/// What else is known when a track is judged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Context<'a> {
    pub(super) now: UnixMillis,
    /// The number of tracks of this kind that share an edge or a service.
    pub(super) slices: usize,
    pub(super) is_tcp: bool,
    /// The past of its siblings, which stands in for its own.
    pub(super) siblings: Option<&'a Past>,
}

impl Past {
    pub(super) fn add(&mut self, other: &Self) {
        self.sample.add(&other.sample);
        self.slots += other.slots;
    }

    /// Returns whether callers that wait for `busy_us` in each second may only be waiting for
    /// messages. Such waits grow when there are fewer messages, but their sum does not.
    fn is_idling(&self, busy_us: f64, rate: f64, is_tcp: bool) -> bool {
        let has_slowed = rate < self.per_second(self.sample.count) / 2.0;
        let long_us = if has_slowed { LONG_POLL_US } else { PLAINLY_SLOW_US };
        let may_block = is_tcp || self.sample.time.percentile(90) >= Some(long_us);
        may_block && busy_us < 2.0 * self.per_second(self.sample.time_us)
    }

    /// Returns whether exchanges that are bad by `measure` have replaced half of the others in
    /// `sample`. `seconds` is the length of that sample.
    fn has_lost_half(&self, measure: Measure, sample: &Sample, seconds: f64) -> bool {
        let ((bad, of), (usual_bad, usual_of)) =
            (measure.count(sample), measure.count(&self.sample));
        let usual_good = self.per_second(usual_of - usual_bad);
        let added = bad as f64 / seconds - self.per_second(usual_bad);
        (of - bad) as f64 / seconds < usual_good / 2.0 && added >= usual_good / 10.0
    }

    /// Returns whether every message of the callers has had a prompt reply.
    fn is_request_reply(&self) -> bool {
        self.sample.waiting == 0 && self.sample.pipelined <= self.sample.count / 50
    }

    /// Returns the mean per second of a sum over its slots.
    fn per_second(&self, sum: u64) -> f64 {
        sum as f64 * 1000.0 / (self.slots.max(1) * SLOT_MS) as f64
    }
}

impl Track {
    /// Creates a track that starts from `past`.
    pub(super) fn resume(past: Past, now: UnixMillis) -> Self {
        Self { past, active_at: now, ..Self::default() }
    }

    pub(super) fn add(&mut self, sample: &Sample, now: UnixMillis) {
        if sample.is_idle() {
            return;
        }
        let at = UnixMillis(now.0 - now.0 % SLOT_MS);
        if self.slots.back().is_none_or(|newest| newest.at < at) {
            let sample = Sample::default();
            self.slots.push_back(Slot { at, sample, is_bad: false, is_settled: false });
        }
        self.slots.back_mut().into_iter().for_each(|newest| newest.sample.add(sample));
        (self.active_at, self.judged_at) = (now, UnixMillis(0));
    }

    /// Returns the past, if there is enough of it.
    pub(super) fn past(&self) -> Option<&Past> {
        let Past { sample, slots } = &self.past;
        (*slots >= PAST_SLOTS_MIN && sample.count >= PAST_COUNT_MIN).then_some(&self.past)
    }

    pub(super) fn usual_rate(&self) -> f64 {
        self.past().map_or(0.0, |past| past.per_second(past.sample.count))
    }

    /// Returns the sum of the slots from `since` on.
    pub(super) fn sum_since(&self, since: UnixMillis) -> Sample {
        let mut sum = Sample::default();
        let slots = self.slots.iter().filter(|slot| slot.at.plus(SLOT_MS) > since);
        slots.for_each(|slot| sum.add(&slot.sample));
        sum
    }

    /// Returns whether there is new data, or a slot's time has passed.
    pub(super) fn is_due(&self, now: UnixMillis) -> bool {
        now.since(self.judged_at) >= SLOT_MS && !(self.slots.is_empty() && self.onsets.is_empty())
    }

    pub(super) fn judge(&mut self, context: Context<'_>) {
        let now = context.now;
        self.judged_at = now;
        self.forget_what_is_over();
        let (recent, unknown) = (self.sum_since(UnixMillis(0)), Past::default());
        let past = self.past().or(context.siblings);
        let is_short = past.is_none_or(|past| past.slots < LONG_PAST_SLOTS);
        let slack_us = if is_short { SHORT_PAST_SLACK_US } else { TOLERANCE.slack_us };
        let reference = &past.unwrap_or(&unknown).sample;
        let mut notable = bounds(&recent, reference, Tolerance { slack_us, ..TOLERANCE });
        let slow = Bound { measure: Measure::Slower(PLAINLY_SLOW_US), share: 0.25 };
        notable.extend(past.is_none().then_some(slow));
        let notable = Vec::from_iter(notable.into_iter().filter_map(|it| Some((kind_of(it)?, it))));
        let minor = bounds(&recent, reference, Tolerance { slack_us: MINOR_SLACK_US, ..TOLERANCE });
        let minor = minor.into_iter().filter(|bound| kind_of(*bound) == Some(Kind::Slow));

        let all = notable.iter().copied().chain(minor.map(|bound| (Kind::SlightlySlow, bound)));
        let mut found: Vec<(f64, Onset)> =
            all.filter_map(|(kind, bound)| self.test(kind, bound, past, context)).collect();
        found.extend(self.stuck(context).map(|onset| (0.0, onset)));
        // The strongest of each kind comes last, and so it stays.
        found.sort_by(|a, b| a.1.is_firm.cmp(&b.1.is_firm).then(a.0.total_cmp(&b.0)));
        for slot in &mut self.slots {
            slot.is_bad = notable.iter().any(|(_, bound)| bound.evidence(&slot.sample) > 0.0);
        }
        found.into_iter().for_each(|(_, onset)| self.note(onset));
        self.onsets.retain_mut(|onset| {
            let has_ended = now.since(onset.seen_at) > LINGER_MS;
            if has_ended && onset.kind == Kind::Stuck && onset.seen_at.since(onset.since) < STUCK_MS
            {
                self.waited_at = Some(now);
            }
            if onset.is_firm && onset.seen_at != now {
                (self.lapsed, onset.is_firm) = (Some(*onset), false);
            }
            !has_ended
        });
        self.settle(now);
    }

    fn forget_what_is_over(&mut self) {
        let Some(Onset { change, measure, seen_at, .. }) = self.lapsed else { return };
        let share = match change {
            Change::Outcomes { share, .. }
            | Change::Slow { share, .. }
            | Change::Impatient { share, .. } => share.min(0.9),
            Change::Stuck { .. } | Change::Surge { .. } | Change::Silent => 0.5,
        };
        let (bad, of) = measure.count(&self.sum_since(seen_at.plus(SLOT_MS)));
        if evidence(bad, of, share) <= -OVERDUE && !self.onsets.iter().any(|it| it.is_firm) {
            self.slots.retain(|slot| slot.at > seen_at);
            (self.lapsed, self.cleared_at) = (None, seen_at);
        }
    }

    /// Finds the newest slots that speak most against `bound`, and returns their evidence.
    fn test(
        &self, kind: Kind, bound: Bound, past: Option<&Past>, context: Context<'_>,
    ) -> Option<(f64, Onset)> {
        let (Context { now, slices, is_tcp, .. }, measure) = (context, bound.measure);
        let against = |(bad, of): (u64, u64)| evidence(bad, of, bound.share);
        let add = |a: (u64, u64), b: (u64, u64)| (a.0.saturating_add(b.0), a.1.saturating_add(b.1));
        let (mut total, mut last_bad, mut best) = ((0, 0), None, None::<(f64, UnixMillis)>);
        for slot in self.slots.iter().rev() {
            let (own, good_after) = (measure.count(&slot.sample), total.1);
            total = add(total, own);
            if against(own) > 0.0 {
                last_bad = last_bad.or(Some((slot.at, good_after)));
                best = best
                    .filter(|(most, _)| *most >= against(total))
                    .or(Some((against(total), slot.at)));
            }
        }
        let best = best.filter(|(evidence, _)| *evidence >= SUSPECT_EVIDENCE);
        let ((evidence, since), (last_bad_at, good_after)) = best.zip(last_bad)?;
        let sum = self.sum_since(since);
        let (bad, of) = measure.count(&sum);
        let share = bad as f64 / of as f64;
        let has_ended = now.since(last_bad_at) > QUIET_MS || good_after as f64 * share >= OVERDUE;
        if bad < 2 || has_ended {
            return None;
        }
        let seconds = (last_bad_at.since(since) + SLOT_MS) as f64 / 1000.0;
        let change = describe(measure, &sum, past.map(|past| &past.sample))?;
        let busy = sum.time_us as f64 / (seconds + sum.time_us as f64 / 1e6 / of as f64);
        if matches!(change, Change::Slow { .. })
            && past.is_some_and(|it| it.is_idling(busy, of as f64 / seconds, is_tcp))
        {
            return None;
        }
        let may_be_firm = match (kind, change) {
            (Kind::Failures, _) => true,
            (_, Change::Outcomes { outcome, code, .. })
                if (outcome, code) == AttemptOutcome::TOO_MANY_REQUESTS =>
            {
                share >= 0.25
            }
            // The caller ends these. If it had only changed its habits, it would still get its
            // data.
            (_, Change::Outcomes { outcome: AttemptOutcome::ShortLived, share, usual, .. }) => {
                let usual_bytes = past.map_or(0.0, |past| past.per_second(past.sample.received));
                share >= 0.9
                    && usual.is_some_and(|usual| usual < 0.1)
                    && sum.received as f64 / seconds < usual_bytes / 2.0
            }
            (Kind::Outcome(AttemptOutcome::Backlogged), _) => false,
            (Kind::SlightlySlow, _) => false,
            // Scanners and new clients add refusals, but only a fault takes the successes away.
            (Kind::Outcome(AttemptOutcome::ClientError | AttemptOutcome::GrpcStatus), _) => {
                share >= 0.5
                    && self.past().is_some_and(|it| it.has_lost_half(measure, &sum, seconds))
            }
            // Where both sides close at once, chance decides which is first.
            (Kind::Outcome(AttemptOutcome::ClosedEarly), _) => false,
            (Kind::Closes | Kind::Outcome(_), _) => share >= 0.1,
            (Kind::Slow | Kind::Stuck, _) => past.is_some(),
        };
        let is_certain = evidence >= threshold(FIRM_EVIDENCE, slices) && bad >= BAD_MIN;
        let slots = self.slots.iter().filter(|slot| slot.at >= since);
        let mut counts = Vec::from_iter(slots.map(|slot| measure.count(&slot.sample)));
        counts.sort_by(|a, b| against(*b).total_cmp(&against(*a)));
        let rest = counts.into_iter().skip(RESTART_SLOTS).fold((0, 0), add);
        let is_firm = may_be_firm && is_certain && against(rest) >= LASTING_EVIDENCE;
        let rate = bad as f64 / seconds;
        Some((evidence, Onset { kind, change, since, is_firm, rate, measure, seen_at: now }))
    }

    /// Finds exchanges that wait much more than usual, while few end.
    fn stuck(&self, Context { now, is_tcp, .. }: Context<'_>) -> Option<Onset> {
        let newest = self.slots.back().filter(|slot| now.since(slot.at) <= 3 * SLOT_MS)?;
        let Sample { waiting, count, .. } = newest.sample;
        let is_stuck = match self.past() {
            Some(past) if past.is_idling(waiting as f64 * 1e6, 0.0, is_tcp) => false,
            Some(Past { sample, slots }) => {
                waiting.saturating_mul(*slots) > sample.waiting.saturating_mul(4)
                    && count.saturating_mul(*slots) < sample.count / 2
            }
            // Some protocols never reply.
            None => !is_tcp && waiting > 1 && count == 0,
        };
        let known = self.onsets.iter().find(|onset| onset.kind == Kind::Stuck);
        let since = known.map_or(UnixMillis(newest.at.0.saturating_sub(SLOT_MS)), |it| it.since);
        // An idle TCP connection looks the same, if its caller's last message needs no reply.
        let is_queue = self.waited_at.is_some_and(|at| now.since(at) < QUEUE_MS);
        let is_due = |past: &Past| !is_tcp || count == 0 && past.is_request_reply() && !is_queue;
        let is_firm = self.past().is_some_and(is_due) && now.since(since) >= STUCK_MS;
        let (change, rate) = (Change::Stuck { waiting }, self.usual_rate());
        let (kind, measure) = (Kind::Stuck, Measure::Slower(SLOT_MS * 1000));
        is_stuck.then_some(Onset { kind, change, since, is_firm, rate, measure, seen_at: now })
    }

    /// Starts or continues a difference. Once it is firm, it stays so while it is suspect.
    fn note(&mut self, new: Onset) {
        match self.onsets.iter_mut().find(|known| known.kind == new.kind) {
            Some(known) if known.seen_at <= self.cleared_at => *known = new,
            Some(known) => {
                let is_firm = new.is_firm || known.is_firm;
                *known = Onset { since: known.since.min(new.since), is_firm, ..new };
            }
            None => self.onsets.push(new),
        }
    }

    /// Moves slots into the past, and drops those that are no longer needed.
    fn settle(&mut self, now: UnixMillis) {
        let notable = || self.onsets.iter().filter(|onset| onset.kind != Kind::SlightlySlow);
        let is_accepted = |onset: &Onset| {
            // Failures are judged by a plain bound too, so they stay a symptom.
            let lasts = onset.is_firm || onset.kind == Kind::Outcome(AttemptOutcome::Backlogged);
            onset.kind != Kind::Failures
                && now.since(onset.since) > if lasts { ACCEPT_FIRM_MS } else { ACCEPT_SUSPECT_MS }
        };
        if notable().any(is_accepted) {
            let mut recent = Past::default();
            for slot in self.slots.drain(..) {
                recent.add(&Past { sample: slot.sample, slots: 1 });
            }
            (self.past, self.generation) = (recent.clone(), recent);
            return self.onsets.retain(|onset| onset.kind == Kind::Failures);
        }
        let (is_disturbed, mut keeps_rest) = (notable().next().is_some(), false);
        let mut surplus = self.slots.len().saturating_sub(SLOTS_KEPT);
        self.slots.retain_mut(|slot| {
            let age = now.since(slot.at);
            keeps_rest |= age <= WINDOW_MS && (slot.is_bad || surplus == 0);
            surplus = surplus.saturating_sub(1);
            slot.is_settled |= is_disturbed;
            if !slot.is_settled && (!keeps_rest || !slot.is_bad && age >= SETTLE_MS) {
                slot.is_settled = true;
                let learned = Past { sample: slot.sample.clone(), slots: 1 };
                self.past.add(&learned);
                self.generation.add(&learned);
            }
            keeps_rest
        });
        if self.generation.slots >= GENERATION_SLOTS {
            self.past = std::mem::take(&mut self.generation);
        }
    }
}

fn kind_of(bound: Bound) -> Option<Kind> {
    use AttemptOutcome::{Abandoned, Backlogged, ClientError, ClosedEarly, Denied, GrpcStatus};
    match bound.measure {
        Measure::Failures => Some(Kind::Failures),
        Measure::Closes => Some(Kind::Closes),
        Measure::Slower(_) => Some(Kind::Slow),
        Measure::Outcome(
            outcome @ (Abandoned | Backlogged | ClientError | ClosedEarly | Denied),
            _,
        ) => Some(Kind::Outcome(outcome)),
        Measure::Outcome(GrpcStatus, code) if !GrpcStatus.is_failure(code) => {
            Some(Kind::Outcome(GrpcStatus))
        }
        Measure::Outcome(..) => None,
    }
}

/// Returns the figures of `sample` and of the `usual` exchanges by `measure`.
fn describe(measure: Measure, sample: &Sample, usual: Option<&Sample>) -> Option<Change> {
    let share_in = |sample: &Sample| {
        let (bad, of) = measure.count(sample);
        let of =
            if measure.includes(AttemptOutcome::ClosedEarly, 0) { sample.connections } else { of };
        bad as f64 / of.max(bad).max(1) as f64
    };
    let share = share_in(sample);
    if let Measure::Slower(limit_us) = measure {
        let usual_us = usual.and_then(|usual| usual.time.percentile(50));
        // A bucket is wide, so the mean of the slow ones says where in it their median lies.
        let median = sample.time.percentile((100.0 - share * 50.0) as u8)?;
        let (slow, all) = measure.count(sample);
        let of_others = usual_us.unwrap_or(0).saturating_mul(all - slow);
        let mean = sample.time_us.saturating_sub(of_others) / slow.max(1);
        let us = mean.clamp(median / 4 * 3, median / 4 * 5).max(limit_us);
        return Some(Change::Slow { share, us, usual_us });
    }
    if measure == Measure::Outcome(AttemptOutcome::Abandoned, 0)
        && let Some(us) = sample.time.percentile((100.0 - share * 50.0) as u8)
        && let Some((slower, of)) = usual.map(|usual| Measure::Slower(us).count(usual))
        && slower as f64 > of as f64 * share / 2.0
    {
        return Some(Change::Impatient { share, us });
    }
    let included = sample.outcomes.iter().filter(|one| measure.includes(one.outcome, one.code));
    let commonest = included.max_by_key(|one| one.count)?;
    let (outcome, code) = (commonest.outcome, commonest.code);
    Some(Change::Outcomes { outcome, code, share, usual: usual.map(share_in) })
}
