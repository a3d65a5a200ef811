//! A bounded table of request kinds with daily counts.
//!
//! A row leaves only by age, so a flood cannot evict a rare request. A caller that has used its
//! share gets its new kinds folded. The share shrinks as the table fills, which leaves room for
//! callers that appear later.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{RecordTarget, RecordedRow, RequestKind};
use crate::identity::SpiffeId;
use crate::time::UnixMillis;

/// One day, in milliseconds.
pub const DAY_MS: u64 = 86_400_000;
const RETENTION_DAYS: usize = 35;
/// How long a request is remembered, in milliseconds. It covers a monthly job.
pub const RETENTION_MS: u64 = RETENTION_DAYS as u64 * DAY_MS;
/// The maximum number of unfolded kinds of one caller at one target.
const KINDS_PER_CALLER_MAX: usize = 2_048;

/// Returns how many kinds a caller may have at one target and still add one of the fold `level`,
/// if the table has `free` rows left.
pub fn kinds_per_caller(free: usize, level: usize) -> usize {
    if level >= RequestKind::FOLDS && free > 0 {
        return usize::MAX;
    }
    (free / 16).min(KINDS_PER_CALLER_MAX) * (4 + level) / 4
}

/// Numbers of requests by day.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DailyCounts {
    /// The time of the latest request, to within a minute.
    pub last_seen: UnixMillis,
    /// The requests on that day (UTC) and on each day before it.
    days: Vec<u32>,
}

impl DailyCounts {
    /// Returns the counts for `requests` at one time.
    pub fn new(last_seen: UnixMillis, requests: u32) -> Self {
        Self { last_seen, days: vec![requests] }
    }

    /// Returns the number of requests from the day of `start` on, or 0 if none came after `start`.
    pub fn since(&self, start: UnixMillis) -> u64 {
        let days = if self.last_seen < start { 0 } else { days_between(start, self.last_seen) + 1 };
        self.days.iter().take(days).copied().map(u64::from).sum()
    }

    /// Returns the number of each day since the Unix epoch, with its requests.
    pub(crate) fn by_day(&self) -> impl Iterator<Item = (u64, u64)> {
        (0..=self.last_seen.0 / DAY_MS).rev().zip(self.days.iter().copied().map(u64::from))
    }

    fn combine(&mut self, mut other: Self, combine: fn(u32, u32) -> u32) {
        if other.last_seen > self.last_seen {
            std::mem::swap(self, &mut other);
        }
        let offset = days_between(other.last_seen, self.last_seen);
        let needed = if offset > RETENTION_DAYS { 0 } else { offset + other.days.len() };
        self.days.resize(self.days.len().max(needed).min(RETENTION_DAYS + 1), 0);
        self.days.shrink_to_fit();
        for (ours, theirs) in self.days.iter_mut().skip(offset).zip(other.days) {
            *ours = combine(*ours, theirs);
        }
    }
}

fn days_between(earlier: UnixMillis, later: UnixMillis) -> usize {
    (later.0 / DAY_MS).saturating_sub(earlier.0 / DAY_MS).min(RETENTION_DAYS as u64 + 1) as usize
}

/// The recorded requests of one target.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TargetHistory {
    /// The kinds of each caller.
    pub callers: BTreeMap<SpiffeId, BTreeMap<RequestKind, DailyCounts>>,
    rows: usize,
}

impl TargetHistory {
    /// Returns each caller and kind that has had requests since `start`, with their number.
    pub(crate) fn since(
        &self, start: UnixMillis,
    ) -> impl Iterator<Item = ((&SpiffeId, &RequestKind), u64)> {
        let rows = self
            .callers
            .iter()
            .flat_map(|(caller, kinds)| kinds.iter().map(move |row| (caller, row)));
        let rows = rows.map(move |(caller, (kind, counts))| ((caller, kind), counts.since(start)));
        rows.filter(|(_, requests)| *requests > 0)
    }
}

/// Recorded requests. A clone shares the rows. State kind: *ephemeral*.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    targets: BTreeMap<RecordTarget, Arc<TargetHistory>>,
    free: usize,
}

impl History {
    /// Creates a table for up to `rows_max` rows.
    pub fn new(rows_max: usize) -> Self {
        Self { targets: BTreeMap::new(), free: rows_max }
    }

    /// Adds the requests of `row`. Returns false if there is no room for it in any form.
    pub fn add(&mut self, row: RecordedRow) -> bool {
        self.insert(row, 0, u32::saturating_add)
    }

    /// Like `add`, for a row of another copy of this table. Repeating it changes nothing.
    pub fn merge(&mut self, row: RecordedRow) -> bool {
        // The row has already been admitted once, when the shares may have been larger.
        self.insert(row, RequestKind::FOLDS, u32::max)
    }

    fn insert(&mut self, row: RecordedRow, share: usize, combine: fn(u32, u32) -> u32) -> bool {
        let RecordedRow { target, caller, kind, counts } = row;
        let history = self.targets.get(&target);
        let kinds = history.and_then(|history| history.callers.get(&caller));
        // One target cannot take more than half of the room, however many callers it has.
        let taken = history.filter(|_| share == 0).map_or(0, |history| history.rows);
        let (free, used) = (self.free.saturating_sub(taken), kinds.map_or(0, BTreeMap::len));
        let admitted = (0..=RequestKind::FOLDS).find_map(|level| {
            let folded = kind.fold(level);
            let exists = kinds.is_some_and(|kinds| kinds.contains_key(&folded));
            (exists || used < kinds_per_caller(free, level.max(share))).then_some((folded, exists))
        });
        let Some((kind, exists)) = admitted else { return false };
        let history = Arc::make_mut(self.targets.entry(target).or_default());
        history
            .callers
            .entry(caller)
            .or_default()
            .entry(kind)
            .or_default()
            .combine(counts, combine);
        history.rows += usize::from(!exists);
        self.free -= usize::from(!exists);
        true
    }

    /// Removes the rows that were last seen more than [`RETENTION_MS`] before `now`.
    pub fn expire(&mut self, now: UnixMillis) {
        self.targets.retain(|_, history| {
            let history = Arc::make_mut(history);
            history.callers.retain(|_, kinds| {
                kinds.retain(|_, counts| now.since(counts.last_seen) <= RETENTION_MS);
                !kinds.is_empty()
            });
            let rows = history.callers.values().map(BTreeMap::len).sum();
            self.free += std::mem::replace(&mut history.rows, rows) - rows;
            rows > 0
        });
    }

    /// Returns the requests of `target`.
    pub fn get(&self, target: &RecordTarget) -> Option<&TargetHistory> {
        self.targets.get(target).map(Arc::as_ref)
    }

    /// Returns the rows that sort after `cursor`, or all rows.
    pub fn rows_after<'a>(
        &'a self, cursor: Option<&'a RecordedRow>,
    ) -> impl Iterator<Item = RecordedRow> + 'a {
        let cursor = cursor.map(|row| (&row.target, &row.caller, &row.kind));
        let targets = self.targets.iter();
        targets
            .skip_while(move |(target, _)| cursor.is_some_and(|(first, ..)| *target < first))
            .flat_map(|(target, history)| history.callers.iter().map(move |one| (target, one)))
            .flat_map(|(target, (caller, kinds))| {
                kinds.iter().map(move |(kind, counts)| ((target, caller, kind), counts))
            })
            .skip_while(move |(key, _)| Some(*key) <= cursor)
            .map(|((target, caller, kind), counts)| RecordedRow {
                target: target.clone(),
                caller: caller.clone(),
                kind: kind.clone(),
                counts: counts.clone(),
            })
    }
}
