//! Deduplicates flow reports, so that none is counted twice, however it arrives again. This module
//! is pure.

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::name::NodeName;
use mesh_core::time::UnixMillis;
use serde::{Deserialize, Serialize};

/// The maximum number of agent processes tracked for deduplication, which allows several per node.
const PROCESSES_MAX: usize = 100_000;
/// The maximum number of tracked processes per node.
const PROCESSES_EACH_MAX: usize = 256;
/// The maximum number of disjoint ranges of report numbers per process.
const RANGES_MAX: usize = 64;
/// How long an inactive process is tracked, in milliseconds. This exceeds the retention of its
/// flows.
const SEEN_MS: u64 = 12 * 3_600_000;

/// An agent process: its node and its generation.
pub(super) type Process = (NodeName, u64);

/// The numbers of the reports that were counted, per agent process.
#[derive(Clone, Debug, Default)]
pub(super) struct ReportDedup {
    processes: BTreeMap<Process, ReportRanges>,
    changed: BTreeSet<Process>,
}

/// The numbers of one process's reports that were counted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ReportRanges {
    /// Inclusive ranges, sorted and not adjacent.
    runs: Vec<(u64, u64)>,
    /// When the last report arrived.
    at: UnixMillis,
}

impl ReportDedup {
    /// Records report `number` of `process` and returns whether it is new.
    pub(super) fn enter(&mut self, process: &Process, number: u64, now: UnixMillis) -> bool {
        if !self.processes.contains_key(process) && !self.reserve_process(process) {
            // An untracked report would be counted on every resend. Undercounting is the lesser
            // evil.
            return false;
        }
        let numbers = self.processes.entry(process.clone()).or_default();
        let is_new = numbers.enter(number);
        if is_new {
            numbers.at = numbers.at.max(now);
            self.changed.insert(process.clone());
        }
        is_new
    }

    /// Returns whether another process can be tracked, evicting an old one if needed. For a node
    /// with many processes, such as a crash-looping agent, only the newest are tracked, and reports
    /// from older ones are treated as already counted.
    fn reserve_process(&mut self, process: &Process) -> bool {
        let (node, _) = process;
        let of_node = self.processes.range((node.clone(), 0)..=(node.clone(), u64::MAX));
        if of_node.clone().count() < PROCESSES_EACH_MAX {
            return self.processes.len() < PROCESSES_MAX;
        }
        let oldest = of_node.map(|(known, _)| known).next().filter(|oldest| *oldest < process);
        let Some(oldest) = oldest.cloned() else { return false };
        self.processes.remove(&oldest);
        self.changed.insert(oldest);
        true
    }

    /// Restores an entry that was read from disk.
    pub(super) fn restore(&mut self, process: Process, numbers: ReportRanges) {
        self.processes.insert(process, numbers);
    }

    /// Returns what changed since the last call, with `None` for a process that was removed.
    pub(super) fn changes(&mut self) -> Vec<(Process, Option<ReportRanges>)> {
        let changed = std::mem::take(&mut self.changed).into_iter();
        changed
            .map(|process| {
                let numbers = self.processes.get(&process).cloned();
                (process, numbers)
            })
            .collect()
    }

    /// Returns all entries.
    pub(super) fn all(&self) -> impl Iterator<Item = (&Process, &ReportRanges)> {
        self.processes.iter()
    }

    /// Removes processes that have been inactive for so long that their flows have expired.
    pub(super) fn expire(&mut self, now: UnixMillis) {
        let changed = &mut self.changed;
        self.processes.retain(|process, numbers| {
            let keep = now.since(numbers.at) < SEEN_MS;
            if !keep {
                changed.insert(process.clone());
            }
            keep
        });
    }
}

impl ReportRanges {
    fn enter(&mut self, number: u64) -> bool {
        // Find the first range that does not end before the number.
        let at = self.runs.partition_point(|(_, last)| *last < number);
        if self.runs.get(at).is_some_and(|(first, _)| *first <= number) {
            return false;
        }
        self.runs.insert(at, (number, number));
        self.merge_adjacent(at);
        if let Some(before) = at.checked_sub(1) {
            self.merge_adjacent(before);
        }
        if self.runs.len() > RANGES_MAX {
            // Close the gap between the two oldest ranges. Those reports never arrived in time, and
            // dropping them is better than counting any twice.
            let (first, _) = self.runs.remove(0);
            if let Some(next) = self.runs.first_mut() {
                next.0 = first;
            }
        }
        true
    }

    /// Merges the range at `at` with the next one if they are adjacent.
    fn merge_adjacent(&mut self, at: usize) {
        let (Some((_, last)), Some((first, end))) =
            (self.runs.get(at).copied(), self.runs.get(at + 1).copied())
        else {
            return;
        };
        if last.checked_add(1) == Some(first) {
            self.runs.remove(at + 1);
            if let Some(run) = self.runs.get_mut(at) {
                run.1 = end;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use proptest::prelude::*;

    use super::*;

    fn process(number: u64) -> Process {
        ("web-7".parse().unwrap(), number)
    }

    proptest! {
        #[test]
        fn no_report_is_new_twice_in_any_order(
            numbers in prop::collection::vec((0..3u64, 1..60u64), 0..300)
        ) {
            let (mut seen, mut want) = (ReportDedup::default(), BTreeSet::new());
            for (of, number) in numbers {
                let is_new = seen.enter(&process(of), number, UnixMillis(1));
                prop_assert_eq!(is_new, want.insert((of, number)));
                // Simulate a server restart.
                let mut again = ReportDedup::default();
                for (process, numbers) in seen.all() {
                    again.restore(process.clone(), numbers.clone());
                }
                seen = again;
            }
            prop_assert!(seen.processes.values().all(|numbers| numbers.runs.len() <= 30));
        }
    }

    #[test]
    fn gaps_are_bounded_and_oldest_count_as_seen() {
        let mut seen = ReportDedup::default();
        let last = 4 * RANGES_MAX as u64;
        for number in (1..last).step_by(2) {
            assert!(seen.enter(&process(1), number, UnixMillis(1)));
        }
        assert!(seen.processes[&process(1)].runs.len() <= RANGES_MAX);
        assert!(!seen.enter(&process(1), 2, UnixMillis(1)), "an old hole is closed");
        assert!(seen.enter(&process(1), last - 2, UnixMillis(1)), "a late one is open");
        assert!(seen.enter(&process(1), u64::MAX, UnixMillis(1)));
    }

    #[test]
    fn crash_looping_node_keeps_its_newest_processes() {
        let (mut seen, many) = (ReportDedup::default(), PROCESSES_EACH_MAX as u64);
        for generation in 1..=2 * many {
            assert!(seen.enter(&process(generation), 1, UnixMillis(1)), "{generation}");
        }
        assert_eq!(seen.processes.len(), PROCESSES_EACH_MAX);
        assert!(!seen.enter(&process(many), 1, UnixMillis(1)), "it may have been counted");
        assert!(!seen.enter(&process(2 * many), 1, UnixMillis(1)));
        assert!(seen.enter(&process(2 * many), 2, UnixMillis(1)));
    }

    #[test]
    fn inactive_process_is_removed_from_disk_too() {
        let mut seen = ReportDedup::default();
        seen.enter(&process(1), 1, UnixMillis(0));
        seen.enter(&process(2), 1, UnixMillis(SEEN_MS));
        seen.changes();
        seen.expire(UnixMillis(SEEN_MS));
        assert_eq!(seen.changes(), [(process(1), None)]);
    }
}
