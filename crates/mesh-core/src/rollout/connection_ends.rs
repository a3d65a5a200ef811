//! Finds a TCP canary that ends conversations where stable does not, without reading them.
//!
//! Many servers also close after a last word such as `QUIT`. A crash differs from that in the
//! number or the size of the unanswered message, or in how much the caller has received. Chance
//! decides which side closes first, so the ends that the canary caused are compared with all of
//! stable's.

use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::ROLLBACK_EVIDENCE;
use super::bodies::{add_all, add_at, sum};
use super::judge::{BAD_MIN, STEP_EVIDENCE};
use super::signals::has_risen;
use super::slice_verdict::{Certainty, describe_usual};
use crate::evidence::{evidence, excess_evidence, highest_plausible_share, threshold};

/// Later messages count as this one.
const MESSAGES_MAX: usize = 16;
/// Sizes of writes are counted by their remainder, which tells most of them apart.
const WRITE_CLASSES: u64 = 61;
const CLASSES: usize = 96;
/// A caller that closes after this long without a byte from the instance may have timed out.
const SILENCE: Duration = Duration::from_secs(1);
/// By how much the canary's share must exceed twice stable's.
const MARGIN: f64 = 0.05;
/// From this many connections, the older ones lose half of their weight in an instance's past.
const PAST_MAX: u64 = 4_096;
const EARLY: &str = "were closed before the caller's usual last word";
const UNANSWERED: &str = "ended with the caller's last message unanswered";

/// How one TCP connection has ended.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct ConnectionEnd {
    /// The caller's messages. Writes without a reply between them are one message.
    pub messages: u8,
    /// The instance's replies. A greeting is one.
    pub replies: u8,
    /// The size of the caller's last write, if the instance has sent nothing since. Otherwise 0.
    pub unanswered_bytes: u64,
    /// All bytes from the instance.
    pub received_bytes: u64,
    /// Whether the instance has ended the connection, or has left the caller waiting.
    pub is_by_instance: bool,
    /// Whether the instance has reset it.
    pub is_reset: bool,
}

/// The ends of the TCP connections to one side of a rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ConnectionEnds {
    opened: u64,
    ended: u64,
    resets: u64,
    /// Those that the instance has ended, or on which it has left the caller waiting.
    by_instance: EndClasses,
    /// Those that either side has ended.
    all: EndClasses,
}

/// Counts of TCP connections by what had been sent when they ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
struct EndClasses {
    /// By the number of the unanswered message, or 0 if the instance has sent nothing.
    messages: Vec<u64>,
    /// By the size of the unanswered write, unless it is of the first message.
    writes: Vec<u64>,
    /// By the bytes received, with four classes for each binary digit.
    received: Vec<u64>,
    /// Those in which the instance has spoken last.
    answered: u64,
    /// Those that ended after the instance had been silent for a while.
    silent: u64,
}

/// The canary's and stable's connections that have ended in one way.
struct Kind {
    counts: [u64; 2],
    what: String,
    /// The most that it can show.
    limit: Certainty,
}

impl ConnectionEnds {
    /// Counts a new connection.
    pub fn open(&mut self) {
        self.opened += 1;
    }

    /// Notes the first close of a connection, after a `silence` since the instance's last bytes.
    /// This does not wait for the end, which a hung instance would withhold.
    pub fn close(&mut self, silence: Duration, is_by_caller: bool) {
        self.by_instance.silent += u64::from(is_by_caller && silence >= SILENCE);
        self.all.silent += u64::from(silence >= SILENCE / 2);
    }

    /// Counts the `end` of a connection.
    pub fn record(&mut self, end: ConnectionEnd) {
        self.ended += 1;
        self.resets += u64::from(end.is_reset);
        let is_answered = end.unanswered_bytes == 0;
        let power = u128::from(end.received_bytes).saturating_pow(4);
        let received = (power.checked_ilog2().unwrap_or(0) as usize).min(CLASSES - 1);
        self.all.answered += u64::from(is_answered);
        let is_within_conversation = is_answered && end.messages > 1;
        self.by_instance.answered += u64::from(end.is_by_instance && is_within_conversation);
        add_at(&mut self.all.received, received, 1);
        if !is_answered {
            self.all.record_unanswered(end);
        } else if (end.messages, end.replies) == (1, 1) {
            // The reply may be a greeting, which on another host arrives before the message.
            add_at(&mut self.all.messages, 1, 1);
        }
        match (end.is_by_instance, is_answered) {
            (true, true) => add_at(&mut self.by_instance.received, received, 1),
            (true, false) => self.by_instance.record_unanswered(end),
            (false, _) => {}
        }
    }

    /// Reduces the weight of the connections so far, if they are many.
    pub fn age(&mut self) {
        if self.ended >= PAST_MAX {
            self.scale(0.5);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.opened == 0 && self.ended == 0
    }

    pub(super) fn ended(&self) -> u64 {
        self.ended
    }

    /// Returns whether enough connections have ended to tell what is usual.
    pub(super) fn is_known(&self) -> bool {
        self.ended >= BAD_MIN
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.opened = self.opened.saturating_add(other.opened);
        self.ended = self.ended.saturating_add(other.ended);
        self.resets = self.resets.saturating_add(other.resets);
        for (own, more) in
            [(&mut self.by_instance, &other.by_instance), (&mut self.all, &other.all)]
        {
            add_all(&mut own.messages, &more.messages, MESSAGES_MAX + 1);
            add_all(&mut own.writes, &more.writes, CLASSES);
            add_all(&mut own.received, &more.received, CLASSES);
            own.answered = own.answered.saturating_add(more.answered);
            own.silent = own.silent.saturating_add(more.silent);
        }
    }

    /// Reduces the weight by `factor`. What was rare does not disappear.
    pub(super) fn scale(&mut self, factor: f64) {
        let classes = [&mut self.by_instance, &mut self.all].into_iter();
        let classes = classes.flat_map(|it| {
            let lists = [&mut it.messages, &mut it.writes, &mut it.received].into_iter();
            lists.flatten().chain([&mut it.answered, &mut it.silent])
        });
        for count in classes.chain([&mut self.opened, &mut self.ended, &mut self.resets]) {
            *count = (*count as f64 * factor).ceil() as u64;
        }
    }

    /// Describes the canary's resets, if they are clearly more than in stable's `past`.
    pub(super) fn more_resets(&self, past: &Self) -> Option<String> {
        let (of, usual) = (self.opened.max(self.resets), (past.resets.min(past.ended), past.ended));
        has_risen((self.resets, of), usual, 0.0).then(|| {
            let past = describe_usual("earlier on stable", usual);
            format!("{} of {of} connections were reset, and {past}", self.resets)
        })
    }

    /// Says how the canary cuts more conversations short than `stable`, which it does `when`.
    pub(super) fn cut_short(
        &self, stable: &Self, when: &str, slices: usize,
    ) -> Option<(Certainty, String)> {
        let [step, rollback] = [STEP_EVIDENCE, ROLLBACK_EVIDENCE].map(|it| threshold(it, slices));
        // The connections of a pool rarely end, so they only suggest what is usual.
        let (usual_of, most) = match stable.is_known() {
            true => (stable.ended, Certainty::Clear),
            false => (stable.ended.max(stable.opened), Certainty::Probable),
        };
        let judge = |Kind { counts: [bad, usual], what, limit }| {
            // The canary's long connections have yet to end.
            let (of, usual_of) = (self.opened.max(bad), usual_of.max(usual));
            let share = if usual_of == 0 { 0.0 } else { highest_plausible_share(usual, usual_of) };
            let bound = (2.0 * share + MARGIN).min(share.midpoint(1.0));
            let against = if bound < 1.0 { evidence(bad, of, bound) } else { 0.0 };
            let differs = usual_of > 0 && excess_evidence((bad, of), (usual, usual_of)) >= step;
            // A short past makes the bound wide, and at 100% it cannot grow.
            let is_new = usual == 0
                && limit == Certainty::Clear
                && evidence(bad, of, MARGIN) >= STEP_EVIDENCE;
            let certainty = match bad >= BAD_MIN {
                true if against >= rollback => most.min(limit),
                true if against >= step => Certainty::Probable,
                true if differs && (against > 0.0 || is_new) => Certainty::Apparent,
                _ => (against > 0.0).then_some(Certainty::Hint)?,
            };
            let past = describe_usual(when, (usual, usual_of));
            Some((certainty, bad, format!("{bad} of {of} connections {what}, and {past}")))
        };
        // Of those that are alike, the first is named.
        let found = self.kinds(stable).into_iter().rev().filter_map(judge);
        found.max_by_key(|(certainty, bad, _)| (*certainty, *bad)).map(|(it, _, text)| (it, text))
    }

    fn kinds(&self, stable: &Self) -> Vec<Kind> {
        let (own, usual) = (&self.by_instance, &stable.all);
        if stable.is_empty() {
            let (counts, what) = ([sum(&own.messages), 0], UNANSWERED.to_owned());
            return vec![Kind { counts, what, limit: Certainty::Probable }];
        }
        let kind = |counts, what| Kind { counts, what, limit: Certainty::Clear };
        let messages = |at: Range<usize>| [own, usual].map(|it| within(&it.messages, at.clone()));
        let is_usual = |class| within(&usual.writes, class..class + 1) > stable.ended / 10;
        let odd_writes = [own, usual].map(|side| {
            let odd = side.writes.iter().enumerate().filter(|(class, _)| !is_usual(*class));
            odd.map(|(_, count)| *count).fold(0, u64::saturating_add)
        });
        let mut kinds = vec![
            kind(messages(0..1), "ended without any reply".to_owned()),
            kind(messages(0..2), "ended with the caller's first message unanswered".to_owned()),
            kind(messages(2..MESSAGES_MAX + 1), UNANSWERED.to_owned()),
            kind(
                odd_writes,
                "ended with a message unanswered that is no usual last word".to_owned(),
            ),
            kind([own.silent, usual.silent], "were given up after a reply had begun".to_owned()),
            kind([own.answered, usual.answered], EARLY.to_owned()),
        ];
        kinds.extend((2..own.messages.len()).map(|last| {
            kind(
                messages(2..last + 1),
                format!("ended with one of the caller's first {last} messages unanswered"),
            )
        }));
        // One class lies between both sides, so a few bytes less change nothing.
        kinds.extend((1..=own.received.len()).map(|class| Kind {
            counts: [within(&own.received, 0..class), within(&usual.received, 0..class + 1)],
            what: format!(
                "were closed after under {:.0} bytes",
                (class as f64 / 4.0).exp2().ceil()
            ),
            // Shorter replies may be intended.
            limit: Certainty::Probable,
        }));
        kinds
    }
}

impl EndClasses {
    fn record_unanswered(&mut self, end: ConnectionEnd) {
        let message = if end.replies == 0 { 0 } else { usize::from(end.messages) };
        add_at(&mut self.messages, message.min(MESSAGES_MAX), 1);
        if end.messages > 1 {
            add_at(&mut self.writes, (end.unanswered_bytes % WRITE_CLASSES) as usize, 1);
        }
    }
}

fn within(counts: &[u64], classes: Range<usize>) -> u64 {
    counts.get(classes.start..classes.end.min(counts.len())).map_or(0, sum)
}
