//! Records when entries were committed, on this server's own clock. State kind: *ephemeral*.
//!
//! Only the leader knows the commit time. It tells its followers how long ago that was, so that
//! wall clocks are never compared.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};

use mesh_sys::sync::Unpoisoned;
use tokio::time::Instant;

/// The number of commits whose time is retained.
const COMMITS_KEPT: usize = 4096;

/// The most recent advances of the commit index, each with its time.
#[derive(Debug, Default)]
pub(crate) struct Commits(Mutex<VecDeque<(u64, Instant)>>);

impl Commits {
    /// Records that all entries up to `index` were committed at `at`. The first report wins.
    pub(crate) fn note(&self, index: u64, at: Instant) {
        let mut commits = self.lock();
        if commits.back().is_some_and(|(last, _)| *last >= index) {
            return;
        }
        if commits.len() == COMMITS_KEPT {
            commits.pop_front();
        }
        commits.push_back((index, at));
    }

    /// Returns when the entry `index` was committed. For an entry older than all records, returns
    /// the oldest time.
    pub(crate) fn at(&self, index: u64) -> Option<Instant> {
        let commits = self.lock();
        commits.get(commits.partition_point(|(up_to, _)| *up_to < index)).map(|(_, at)| *at)
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(u64, Instant)>> {
        self.0.lock().unpoisoned()
    }
}

/// The commit index that one follower was last sent.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CommitProgress {
    NoneSent,
    /// The follower was sent all commits so far, up to this entry.
    UpToDate(u64),
    /// The follower was sent commits up to this entry, and `coalesce` held back later ones.
    HeldBack(u64),
}

impl CommitProgress {
    /// Records that the next message carries `commit`, and returns the entry whose commit time to
    /// send with it. If several commits were held back, that is the first one, so that their delay
    /// is measured too.
    pub(crate) fn next(&mut self, commit: Option<u64>) -> Option<u64> {
        let (progress, timed_index) = match (*self, commit) {
            (Self::NoneSent, None) => (Self::NoneSent, None),
            (Self::UpToDate(last) | Self::HeldBack(last), None) => (Self::HeldBack(last), None),
            (Self::NoneSent | Self::UpToDate(_), Some(now)) => (Self::UpToDate(now), Some(now)),
            (Self::HeldBack(last), Some(now)) => (Self::UpToDate(now), Some(now.min(last + 1))),
        };
        *self = progress;
        timed_index
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn delayed_commits_are_timed_by_the_first() {
        let mut progress = CommitProgress::NoneSent;
        // A new leader knows of no commits at first.
        let said = [None, Some(90), Some(95), None, None, Some(99), None, Some(99)];
        let timed_index = [None, Some(90), Some(95), None, None, Some(96), None, Some(99)];
        assert_eq!(said.map(|commit| progress.next(commit)), timed_index);
    }

    #[test]
    fn entry_has_time_of_first_covering_commit() {
        let (commits, began) = (Commits::default(), Instant::now());
        let ms = |ms| began + Duration::from_millis(ms);
        for (index, at) in [(3, 10), (3, 15), (7, 20), (5, 30)] {
            commits.note(index, ms(at));
        }
        let found = [1, 3, 4, 7, 8].map(|index| commits.at(index));
        assert_eq!(found, [Some(10), Some(10), Some(20), Some(20), None].map(|at| at.map(ms)));
        (100..).take(COMMITS_KEPT).for_each(|index| commits.note(index, ms(index)));
        assert_eq!(commits.at(7), Some(ms(100)), "older ones are forgotten");
    }
}
