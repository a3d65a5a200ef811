//! Time-bucketed totals of recent traffic. This module is pure.
//!
//! Three tiers hold the same traffic at different resolutions: ten seconds for the last moments,
//! one minute for an hour, and five minutes, without request details, for six hours. Each call is
//! counted in all tiers at once, so data never moves between them, and old data is dropped a slot
//! at a time.
//!
//! Each slot has one capacity for flows with a path and a separate one for edges. However many
//! paths callers make up, they cannot hide another caller or a denial.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use mesh_core::flow::{FlowKey, Flows, Outcome, Sums};
use mesh_core::limits::{CLOCK_OFF_MS_MAX, EDGES_MS_MAX, FLOWS_MS_MAX};
use mesh_core::time::UnixMillis;

/// The retention of the ten-second tier, in milliseconds.
pub(super) const NOW_MS: u64 = 120_000;
/// The maximum number of flows with a path in one ten-second or one-minute slot. Further ones are
/// merged by edge and outcome.
const PATHS_PER_SLOT_MAX: usize = 1536;
/// The number of such merged flows from which a slot takes no further pair of services. Their calls
/// count under a catch-all key, of which each outcome has one.
const EDGES_PER_SLOT_MAX: usize = 4096;
const CATCH_ALL_KEYS: usize = 4;
/// Once half of the path capacity is used, one report may take at most this fraction (1/N) of the
/// rest.
const REPORT_PART: usize = 8;

/// The resolution of a tier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resolution {
    /// Ten seconds. This tier is not persisted.
    TenSeconds = 0,
    /// One minute.
    OneMinute = 1,
    /// Five minutes, with edges only.
    FiveMinutes = 2,
}

impl Resolution {
    pub(super) const ALL: [Self; 3] = [Self::TenSeconds, Self::OneMinute, Self::FiveMinutes];

    /// Returns the length of one slot.
    pub(super) fn step_ms(self) -> u64 {
        match self {
            Self::TenSeconds => 10_000,
            Self::OneMinute => 60_000,
            Self::FiveMinutes => 300_000,
        }
    }

    /// Returns the retention of the tier, which drops whole slots only.
    fn span_ms(self) -> u64 {
        match self {
            Self::TenSeconds => NOW_MS,
            Self::OneMinute => FLOWS_MS_MAX,
            Self::FiveMinutes => EDGES_MS_MAX,
        }
    }
}

/// One slot of a tier, numbered in steps since the Unix epoch.
pub(super) type Slot = (Resolution, u64);

/// The traffic in one slot.
#[derive(Clone, Debug, Default)]
struct SlotData {
    /// Shared with queries, which take a long time to sum them up.
    flows: Arc<Flows>,
    /// The hashes of the callers and services that have a flow.
    pairs: BTreeSet<u64>,
    /// The number of flows that have a path.
    paths: usize,
    /// The time of the slot's last report. Not persisted.
    newest: UnixMillis,
}

/// The traffic totals of all tiers, by slot.
#[derive(Clone, Debug, Default)]
pub(super) struct FlowRing {
    slots: BTreeMap<Slot, SlotData>,
    /// The interned flow keys, shared by all slots.
    keys: BTreeSet<Arc<FlowKey>>,
    /// The totals that changed since the last call to `changes`.
    changed: BTreeSet<(Slot, Arc<FlowKey>)>,
    dropped: Vec<Slot>,
}

/// The changes of a ring that need to be written to the store.
#[derive(Debug, Default)]
pub(super) struct Changes {
    pub(super) dropped: Vec<Slot>,
    pub(super) put: Vec<(Slot, Arc<FlowKey>, Sums)>,
}

impl SlotData {
    /// Returns how many flows with a path the slot may hold after one more report. Half of the
    /// capacity is first come, first served. After that, a report may take only a fraction of what
    /// remains, so that some is always left for the next.
    fn paths_max(&self) -> usize {
        let part = PATHS_PER_SLOT_MAX.saturating_sub(self.paths).div_ceil(REPORT_PART);
        (self.paths + part).max(PATHS_PER_SLOT_MAX / 2)
    }

    /// Returns the coarser flow that `key` is counted under if the slot has no capacity for it,
    /// given a limit of `paths_max` flows with a path.
    fn overflow_key(&self, key: &FlowKey, paths_max: usize) -> Option<FlowKey> {
        if self.flows.contains_key(key) || (key.has_path() && self.paths < paths_max) {
            return None;
        }
        let coarser = key.any_path();
        let edges = self.flows.len() - self.paths;
        // A pair that is known keeps all its outcomes, or the shares of its failures would be
        // wrong.
        let is_known = self.pairs.contains(&pair_of(key));
        let limit = EDGES_PER_SLOT_MAX + if is_known { EDGES_PER_SLOT_MAX / 4 } else { 0 };
        if !self.flows.contains_key(&coarser) && edges + CATCH_ALL_KEYS >= limit {
            return Some(key.anybody());
        }
        (coarser != *key).then_some(coarser)
    }

    fn add(&mut self, key: Arc<FlowKey>, sums: &Sums) {
        let (flows, has_path) = (Arc::make_mut(&mut self.flows), key.has_path());
        let before = flows.len();
        flows.entry(Arc::clone(&key)).or_default().add(sums);
        self.pairs.extend((flows.len() > before).then(|| pair_of(&key)));
        self.paths += if has_path { flows.len() - before } else { 0 };
    }
}

impl FlowRing {
    /// Counts the flows that an agent reported at `at`. Tiers for which the report is too old
    /// ignore it.
    pub(super) fn add(&mut self, at: UnixMillis, now: UnixMillis, reported: &[(FlowKey, Sums)]) {
        // The host's clock may be ahead.
        let at = at.min(now);
        let keys = &mut self.keys;
        let mut flows: Vec<(Arc<FlowKey>, Arc<FlowKey>, &Sums)> = reported
            .iter()
            .map(|(key, sums)| (intern(keys, key), intern(keys, &key.edge()), sums))
            .collect();
        // If not all paths fit, the rarest ones are merged.
        flows.sort_by_key(|(.., sums)| Reverse(sums.calls));
        for resolution in Resolution::ALL {
            let slot = (resolution, at.0 / resolution.step_ms());
            if is_expired(slot, now) {
                continue;
            }
            let data = self.slots.entry(slot).or_default();
            data.newest = data.newest.max(at);
            let paths_max = data.paths_max();
            for (full_key, edge, sums) in &flows {
                let key = if resolution == Resolution::FiveMinutes { edge } else { full_key };
                let counted_key = match data.overflow_key(key, paths_max) {
                    Some(coarser) => intern(&mut self.keys, &coarser),
                    None => Arc::clone(key),
                };
                data.add(Arc::clone(&counted_key), sums);
                if resolution != Resolution::TenSeconds {
                    self.changed.insert((slot, counted_key));
                }
            }
        }
    }

    /// Merges the successful flows of a report at `now` whose paths have no place any more. In a
    /// large mesh that is most of them, and every other server is spared the work.
    pub(super) fn merge_unplaced(&self, reported: &mut Vec<(FlowKey, Sums)>, now: UnixMillis) {
        let slot = (Resolution::OneMinute, now.0 / Resolution::OneMinute.step_ms());
        let Some(full) = self.slots.get(&slot).filter(|it| it.paths >= PATHS_PER_SLOT_MAX) else {
            return;
        };
        let is_unplaced = |(key, _): &mut (FlowKey, Sums)| {
            key.has_path() && key.outcome() == Outcome::Done && !full.flows.contains_key(key)
        };
        let mut merged = BTreeMap::<FlowKey, Sums>::new();
        for (key, sums) in reported.extract_if(.., is_unplaced) {
            merged.entry(key.any_path()).or_default().add(&sums);
        }
        reported.extend(merged);
    }

    /// Restores a total that was read from disk.
    pub(super) fn restore(&mut self, slot: Slot, key: &FlowKey, sums: &Sums) {
        let key = intern(&mut self.keys, key);
        self.slots.entry(slot).or_default().add(key, sums);
    }

    /// Drops expired slots.
    pub(super) fn expire(&mut self, now: UnixMillis) {
        let expired: Vec<Slot> =
            self.slots.keys().filter(|slot| is_expired(**slot, now)).copied().collect();
        if expired.is_empty() {
            return;
        }
        for slot in expired {
            self.slots.remove(&slot);
            if slot.0 != Resolution::TenSeconds {
                self.dropped.push(slot);
            }
        }
        let slots = &self.slots;
        self.changed.retain(|(slot, _)| slots.contains_key(slot));
        self.keys.retain(|key| Arc::strong_count(key) > 1);
    }

    /// Returns what changed since the last call.
    pub(super) fn changes(&mut self) -> Changes {
        let changed = std::mem::take(&mut self.changed);
        let sums = |(slot, key): (Slot, Arc<FlowKey>)| {
            let sums = self.slots.get(&slot)?.flows.get(&key)?.clone();
            Some((slot, key, sums))
        };
        let put = changed.into_iter().filter_map(sums).collect();
        Changes { dropped: std::mem::take(&mut self.dropped), put }
    }

    /// Returns all totals that belong on disk.
    pub(super) fn all(&self) -> impl Iterator<Item = (Slot, &Arc<FlowKey>, &Sums)> {
        let persisted =
            self.slots.iter().filter(|((resolution, _), _)| *resolution != Resolution::TenSeconds);
        persisted.flat_map(|(slot, data)| data.flows.iter().map(|(key, sums)| (*slot, key, sums)))
    }

    /// Returns the finest tier that has complete data back to `from`, and its slots from then on.
    ///
    /// `complete_since` is the time from which the finest tier is complete, because that tier is not
    /// persisted.
    pub(super) fn since(
        &self, from: UnixMillis, now: UnixMillis, complete_since: UnixMillis, needs_paths: bool,
    ) -> (Resolution, Vec<(UnixMillis, Arc<Flows>)>) {
        let covers = |resolution: &Resolution| {
            now.since(from) <= resolution.span_ms()
                && (*resolution != Resolution::TenSeconds || complete_since <= from)
        };
        let coarsest = if needs_paths { Resolution::OneMinute } else { Resolution::FiveMinutes };
        let resolution = Resolution::ALL.into_iter().find(covers).unwrap_or(coarsest).min(coarsest);
        let (step, first) = (resolution.step_ms(), from.0 / resolution.step_ms());
        let slots = self.slots.range((resolution, first)..=(resolution, u64::MAX));
        let at = |((_, slot), data): (&Slot, &SlotData)| {
            (UnixMillis(slot * step), Arc::clone(&data.flows))
        };
        (resolution, slots.map(at).collect())
    }

    /// Returns the time of the last report in the slot before the one that contains `at`.
    pub(super) fn newest_before(
        &self, resolution: Resolution, at: UnixMillis,
    ) -> Option<UnixMillis> {
        let before = (at.0 / resolution.step_ms()).checked_sub(1)?;
        Some(self.slots.get(&(resolution, before))?.newest)
    }

    /// Returns the number of totals in memory.
    pub(super) fn len(&self) -> usize {
        self.slots.values().map(|data| data.flows.len()).sum()
    }
}

fn pair_of(key: &FlowKey) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((&key.src, &key.dst))
}

/// Returns the interned copy of `key`.
fn intern(keys: &mut BTreeSet<Arc<FlowKey>>, key: &FlowKey) -> Arc<FlowKey> {
    if let Some(known) = keys.get(key) {
        return Arc::clone(known);
    }
    let key = Arc::new(key.clone());
    keys.insert(Arc::clone(&key));
    key
}

/// Returns whether a slot is older than its tier's retention, or was counted by a clock that was
/// ahead.
fn is_expired((resolution, slot): Slot, now: UnixMillis) -> bool {
    let end = (slot + 1).saturating_mul(resolution.step_ms());
    now.0.saturating_sub(end) >= resolution.span_ms()
        || end.saturating_sub(now.0) > resolution.step_ms() + CLOCK_OFF_MS_MAX
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use mesh_core::flow::{Class, Verdict};
    use proptest::prelude::*;

    use super::*;
    use crate::flows::tests::{flow, sums};

    const NOW: UnixMillis = UnixMillis(1_795_366_861_000);

    fn calls_of(src: &str, path: &str, calls: u64) -> (FlowKey, Sums) {
        (flow(src, path), sums(calls))
    }

    fn ago(ms: u64) -> UnixMillis {
        UnixMillis(NOW.0 - ms)
    }

    fn calls(ring: &FlowRing, back_ms: u64, flows: bool) -> (Resolution, u64) {
        let (resolution, slots) = ring.since(ago(back_ms), NOW, UnixMillis(0), flows);
        (
            resolution,
            slots.iter().flat_map(|(_, flows)| flows.values()).map(|sums| sums.calls).sum(),
        )
    }

    #[test]
    fn calls_are_counted_in_every_tier_until_expired() {
        let mut ring = FlowRing::default();
        for minutes in [0, 1, 30, 59, 120, 350, 400] {
            ring.add(ago(minutes * 60_000), NOW, &[calls_of("web", "/a", 1)]);
        }
        assert_eq!(calls(&ring, 60_000, true), (Resolution::TenSeconds, 2));
        assert_eq!(calls(&ring, 3_600_000, true), (Resolution::OneMinute, 4));
        assert_eq!(calls(&ring, 6 * 3_600_000, false), (Resolution::FiveMinutes, 6));
        assert_eq!(
            calls(&ring, 6 * 3_600_000, true),
            (Resolution::OneMinute, 4),
            "no further than an hour"
        );
        let before = ring.len();
        ring.expire(NOW);
        assert_eq!(ring.len(), before, "expired data was never counted");
        ring.expire(NOW.plus(7 * 3_600_000));
        assert_eq!((ring.len(), ring.keys.len()), (0, 0));
        assert!(ring.changes().put.is_empty(), "dropped slots are not written");
    }

    #[test]
    fn finest_tier_is_used_only_when_complete() {
        let mut ring = FlowRing::default();
        ring.add(ago(30_000), NOW, &[calls_of("web", "/a", 1)]);
        let resolution = |complete_since| ring.since(ago(60_000), NOW, complete_since, true).0;
        assert_eq!(resolution(ago(60_000)), Resolution::TenSeconds);
        assert_eq!(
            resolution(ago(59_000)),
            Resolution::OneMinute,
            "the server restarted within the window"
        );
    }

    #[test]
    fn only_changes_are_written() {
        let mut ring = FlowRing::default();
        ring.add(NOW, NOW, &[calls_of("web", "/a", 1)]);
        ring.add(NOW.plus(60_000), NOW, &[calls_of("web", "/a", 2)]);
        let changes = ring.changes();
        assert_eq!(changes.put.len(), 2, "one of a minute, one of five: {changes:?}");
        assert!(changes.put.iter().all(|(.., sums)| sums.calls == 3), "a clock that is ahead");
        assert!(ring.changes().put.is_empty());
        let mut again = FlowRing::default();
        changes.put.into_iter().for_each(|(slot, key, sums)| again.restore(slot, &key, &sums));
        assert_eq!(calls(&again, 3_600_000, true).1, 3);
        assert_eq!(again.all().count(), 2);
    }

    /// Returns whether every slot is within its limits and has a correct path count.
    fn holds_invariants(ring: &FlowRing) -> bool {
        ring.slots.values().all(|data| {
            let paths = data.flows.keys().filter(|key| key.has_path()).count();
            let edges = data.flows.len() - paths;
            paths == data.paths
                && paths <= PATHS_PER_SLOT_MAX
                && edges <= EDGES_PER_SLOT_MAX / 4 * 5
        })
    }

    #[test]
    fn full_slot_loses_no_calls() {
        let mut ring = FlowRing::default();
        let (paths, callers) = (2 * PATHS_PER_SLOT_MAX as u64, 2 * EDGES_PER_SLOT_MAX as u64);
        for number in 0..paths {
            ring.add(NOW, NOW, &[calls_of("web", &format!("/{number}"), 1)]);
        }
        for number in 0..callers {
            ring.add(NOW, NOW, &[calls_of(&format!("s{number}"), "", 1)]);
        }
        assert!(holds_invariants(&ring));
        let size = PATHS_PER_SLOT_MAX + EDGES_PER_SLOT_MAX - CATCH_ALL_KEYS + 1;
        let full = |data: &SlotData| data.flows.len() == size;
        assert_eq!(ring.slots.values().filter(|data| full(data)).count(), 2);
        let mut report = ["/0", "/x", "/y"].map(|path| calls_of("web", path, 1)).to_vec();
        ring.merge_unplaced(&mut report, NOW);
        assert_eq!(report, [calls_of("web", "/0", 1), (flow("web", "/x").any_path(), sums(2))]);
        assert_eq!(calls(&ring, 1_800_000, true), (Resolution::OneMinute, paths + callers));
        assert_eq!(calls(&ring, 6 * 3_600_000, false), (Resolution::FiveMinutes, paths + callers));
    }

    #[test]
    fn full_slot_hides_no_failure() {
        let mut ring = FlowRing::default();
        let failure = |src: &str| FlowKey { class: Class::Server, ..flow(src, "").edge() };
        for number in 0..EDGES_PER_SLOT_MAX {
            ring.add(NOW, NOW, &[calls_of(&format!("s{number}"), "", 1)]);
        }
        ring.add(NOW, NOW, &[(failure("s1"), sums(3)), (failure("late"), sums(5))]);
        for data in ring.slots.values() {
            let failed = data.flows.iter().filter(|(key, _)| key.outcome() == Outcome::Failed);
            let failed = Vec::from_iter(failed.map(|(key, sums)| (key.src.as_str(), sums.calls)));
            assert_eq!(failed, [("other", 5), ("s1", 3)]);
        }
    }

    #[test]
    fn slots_of_a_clock_that_was_ahead_are_dropped() {
        let (mut ring, later) = (FlowRing::default(), NOW.plus(3_600_000));
        ring.add(later, later, &[calls_of("web", "/a", 1)]);
        ring.expire(NOW);
        assert_eq!(ring.len(), 0);
    }

    #[test]
    fn paths_are_kept_until_slot_is_half_full() {
        let half = PATHS_PER_SLOT_MAX / 2;
        for (reported, persisted) in [(half, half), (half + 1, half), (2 * half, half)] {
            let mut ring = FlowRing::default();
            let all: Vec<_> = (0..reported).map(|n| calls_of("web", &format!("/{n}"), 1)).collect();
            ring.add(NOW, NOW, &all);
            let paths: Vec<usize> = ring.slots.values().map(|data| data.paths).collect();
            assert_eq!(paths, [persisted, persisted, 0], "{reported} were reported");
        }
    }

    #[test]
    fn path_flood_hides_no_callers() {
        let mut ring = FlowRing::default();
        for report in 0..12 {
            let path = |number| calls_of("scanner", &format!("/{report}/{number}"), 1);
            let all: Vec<_> = (0..2_000).map(path).chain([calls_of("web", "/cart", 9)]).collect();
            ring.add(NOW, NOW, &all);
        }
        let refused = FlowKey { verdict: Verdict::Denied, ..flow("batch", "/admin") };
        ring.add(NOW, NOW, &[(refused.clone(), sums(1))]);
        let others: Vec<_> = (0..2_000).map(|n| calls_of(&format!("s{n}"), "/", 1)).collect();
        ring.add(NOW, NOW, &others);
        let (_, slots) = ring.since(ago(1_800_000), NOW, UnixMillis(0), true);
        let [(_, flows)] = &slots[..] else { panic!("{} slots", slots.len()) };
        assert_eq!(flows[&flow("web", "/cart")].calls, 12 * 9, "the busiest keep their paths");
        assert!(flows.contains_key(&refused), "the next report still has capacity");
        let callers: BTreeSet<_> = flows.keys().map(|key| key.src.as_str()).collect();
        assert_eq!(callers.len(), 2_003, "every caller is listed by name");
    }

    proptest! {
        #[test]
        fn all_reported_calls_are_counted_within_limits(
            reports in prop::collection::vec(
                prop::collection::vec((0..9u8, 0..600u16, 0..50u64), 0..300), 0..12
            )
        ) {
            let (mut ring, mut want) = (FlowRing::default(), 0);
            for report in reports {
                let one = |(src, path, calls): (u8, u16, u64)| {
                    calls_of(&format!("s{src}"), &format!("/{path}"), calls)
                };
                want += report.iter().map(|(.., calls)| calls).sum::<u64>();
                ring.add(NOW, NOW, &report.into_iter().map(one).collect::<Vec<_>>());
            }
            prop_assert!(holds_invariants(&ring));
            prop_assert_eq!(calls(&ring, 60_000, true).1, want);
            prop_assert_eq!(calls(&ring, 1_800_000, true).1, want);
            prop_assert_eq!(calls(&ring, 6 * 3_600_000, false).1, want);
        }
    }
}
