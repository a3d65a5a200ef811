//! Sums up a rollout's exchanges in total, by route, by caller and by instance. State kind: *ephemeral*.
//!
//! Invariant: each period has the same weight on both sides of a slice, so that what happens to both
//! subsets is no difference. Times are monotonic milliseconds.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use super::bodies::BodyCounts;
use super::judge::WINDOW_MS;
use super::slice_verdict::{Certainty, Sides, SliceCount, TELLING_COUNT};
use super::{ConnectionEnds, SliceRow, WEIGHT_MAX};
use crate::evidence::{AttemptOutcome, Sample};
use crate::flow::OTHER;

/// The most slices. Routes can take half of them.
const SLICES_MAX: usize = 4_000;
/// An instance is compared with what stable does up to this long after each of its exchanges.
const INSTANCE_MS: u64 = 10_000;
/// The timed exchanges with which a slice counts as seen, and after which it has warmed up.
pub(crate) const TIMED_MIN: u64 = 5;
/// Stable's exchanges from which a slice is worth waiting for.
const COMMON_COUNT: u64 = 10;

/// A part of the traffic. Of those that differ alike, the first is named.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Slice {
    Total,
    Route(String),
    /// The ends of a route's streams and downloads.
    Streams(String),
    /// Routes that differ in some segments, which may be names.
    Pattern(String),
    Caller(String),
    Instance(String),
}

impl fmt::Display for Slice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Total => write!(f, "all traffic"),
            Self::Route(route) | Self::Pattern(route) => write!(f, "{route}"),
            Self::Streams(route) => write!(f, "{route} to the last byte"),
            Self::Caller(caller) => write!(f, "caller {caller}"),
            Self::Instance(instance) => write!(f, "instance {instance}"),
        }
    }
}

#[derive(Clone, Debug, Default)]
struct SliceCounts {
    run: Sides,
    /// The current minute, so that a long good record cannot hide a sudden failure.
    recent: Sides,
    /// Stable's exchanges without a 4xx response, all with the same weight.
    served: u64,
    active_at: u64,
    has_warmup: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct SliceTally {
    slices: BTreeMap<Slice, SliceCounts>,
    recent_since: u64,
    /// The canary's share, out of `WEIGHT_MAX`.
    weight: u32,
    is_tcp: bool,
}

impl SliceTally {
    /// Adds one report, from a time when the canary's share was `weight`.
    pub(crate) fn add(&mut self, rows: &[&SliceRow], weight: u32, now: u64) {
        if weight != self.weight || now.saturating_sub(self.recent_since) >= WINDOW_MS {
            self.start_window(weight, now);
        }
        let (mut stable, mut bodies) = (Sample::default(), BodyCounts::default());
        let mut ends = ConnectionEnds::default();
        for row in rows {
            self.is_tcp = row.route.is_empty();
            if row.canary.is_none() {
                stable.add(&row.sample);
                bodies.add(&row.bodies);
                ends.add(&row.ends);
            }
            slices_of(row).for_each(|slice| self.add_to(slice, row, now));
        }
        for (_, counts) in self.slices.range_mut(Slice::Instance(String::new())..) {
            if now.saturating_sub(counts.active_at) <= INSTANCE_MS {
                for sides in [&mut counts.run, &mut counts.recent] {
                    sides.stable.add(&stable);
                    sides.ends[0].add(&ends);
                }
                counts.run.bodies[0].add(&bodies);
            }
        }
    }

    /// Returns what speaks most against the canary, with its slice and the figures of both subsets.
    pub(crate) fn judge(&self) -> Option<(Certainty, String)> {
        let telling = self.slices.values().filter(|of| of.run.canary.count >= TELLING_COUNT);
        let slices = SliceCount { all: self.slices.len(), telling: telling.count() };
        let compare = |sides: &Sides| sides.differences(slices, self.is_tcp).into_iter();
        let all = self.slices.iter().flat_map(|(slice, counts)| {
            let sudden =
                compare(&counts.recent).filter(|found| found.certainty == Certainty::Clear);
            sudden.chain(compare(&counts.run)).map(move |found| (slice, found))
        });
        let (slice, worst) = all.max_by_key(|(slice, found)| {
            (found.certainty, found.evidence as i64, Reverse(*slice))
        })?;
        Some((worst.certainty, format!("{slice}: {}", worst.text)))
    }

    /// Returns all exchanges of the current minute.
    pub(crate) fn recent(&self) -> Option<&Sides> {
        Some(&self.slices.get(&Slice::Total)?.recent)
    }

    /// Returns the routes and callers that stable has served and the canary has not, busiest first.
    pub(crate) fn unseen(&self) -> Vec<String> {
        let mut all =
            Vec::from_iter(self.served().filter(|(_, counts)| counts.run.canary.count == 0));
        all.sort_by_key(|(_, counts)| Reverse(counts.served));
        all.into_iter().map(|(slice, _)| slice.to_string()).collect()
    }

    /// Returns a slice of which the canary should soon have shown more.
    pub(crate) fn awaited(&self, now: u64) -> Option<String> {
        let common = self.served().filter(|(_, counts)| {
            counts.served >= COMMON_COUNT && counts.run.stable.time.calls() > 0
        });
        let warming = self
            .slices
            .iter()
            .filter(|(slice, counts)| matches!(slice, Slice::Instance(_)) && counts.has_warmup);
        let (slice, _) = common.chain(warming).find(|(_, counts)| {
            counts.run.canary.time.calls() < TIMED_MIN
                && now.saturating_sub(counts.active_at) < WINDOW_MS
        })?;
        Some(slice.to_string())
    }

    fn served(&self) -> impl Iterator<Item = (&Slice, &SliceCounts)> {
        let slices = self.slices.iter();
        slices.filter(|(slice, counts)| {
            matches!(slice, Slice::Route(_) | Slice::Caller(_)) && counts.served > 0
        })
    }

    fn add_to(&mut self, slice: Slice, row: &SliceRow, now: u64) {
        let sample =
            if matches!(slice, Slice::Streams(_)) { &row.stream_ends } else { &row.sample };
        let served =
            sample.count - sample.count_where(|outcome, _| outcome == AttemptOutcome::ClientError);
        let has_room = match slice {
            // Scanners ask for any number of paths that do not exist.
            Slice::Route(_) | Slice::Streams(_) | Slice::Pattern(_) => {
                self.slices.len() < SLICES_MAX / if served > 0 { 2 } else { 8 }
            }
            Slice::Total | Slice::Caller(_) | Slice::Instance(_) => self.slices.len() < SLICES_MAX,
        };
        if !has_room && !self.slices.contains_key(&slice) {
            return;
        }
        let has_bodies = !matches!(slice, Slice::Streams(_));
        let counts = self.slices.entry(slice).or_default();
        if has_bodies {
            counts.run.bodies[usize::from(row.canary.is_some())].add(&row.bodies);
        }
        counts.active_at = now;
        counts.has_warmup |= row.is_warming_up;
        if row.canary.is_none() {
            counts.served = counts.served.saturating_add(served);
        }
        for sides in [&mut counts.run, &mut counts.recent] {
            if row.canary.is_some() { &mut sides.canary } else { &mut sides.stable }.add(sample);
            sides.ends[usize::from(row.canary.is_some())].add(&row.ends);
        }
    }

    fn start_window(&mut self, weight: u32, now: u64) {
        let odds =
            |weight: u32| f64::from(weight) / f64::from(WEIGHT_MAX.saturating_sub(weight).max(1));
        // Stable had more of the earlier steps' traffic, which would hide a later outage of both.
        let factor = (odds(self.weight) / odds(weight)).min(1.0);
        let is_full = self.slices.len() >= SLICES_MAX / 2;
        self.slices.retain(|_, counts| {
            counts.recent = Sides::default();
            counts.run.stable.scale(factor);
            counts.run.ends[0].scale(factor);
            !is_full || counts.served.max(counts.run.canary.count) > 2
        });
        (self.weight, self.recent_since) = (weight, now);
    }
}

fn slices_of(row: &SliceRow) -> impl Iterator<Item = Slice> {
    let route = Some(&row.route).filter(|route| !route.is_empty() && *route != OTHER);
    [Slice::Total, Slice::Caller(row.caller.clone())]
        .into_iter()
        .chain(route.cloned().map(Slice::Route))
        .chain(route.filter(|_| row.stream_ends.count > 0).cloned().map(Slice::Streams))
        .chain(route.into_iter().flat_map(|route| patterns_of(route)).map(Slice::Pattern))
        .chain(row.canary.clone().map(Slice::Instance))
}

fn patterns_of(route: &str) -> Vec<String> {
    match &*Vec::from_iter(route.trim_end_matches('/').split('/')) {
        [method, first, _] => vec![format!("{method}/{first}/...")],
        [method, first, middle @ .., last] => vec![
            format!("{method}/{first}/..."),
            format!("{method}/{first}/{}/...", middle.join("/")),
            format!("{method}/{first}/.../{last}"),
        ],
        _ => Vec::new(),
    }
}
