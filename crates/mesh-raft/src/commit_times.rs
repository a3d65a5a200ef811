//! [`Commits`]: when entries were committed, by this server's own clock. State kind: *ephemeral*.
//!
//! The leader knows; it tells its followers how long ago that was, so that no wall clocks are compared.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;

/// Commits of which the time is kept.
const COMMITS_KEPT: usize = 4096;

/// The last rises of the commit index, each with its time.
#[derive(Debug, Default)]
pub(crate) struct Commits(Mutex<VecDeque<(u64, Instant)>>);

impl Commits {
    /// All up to `index` were committed `at` that time. What is heard of first counts.
    pub(crate) fn note(&self, index: u64, at: Instant) {
        let mut kept = self.lock();
        if kept.back().is_some_and(|(last, _)| *last >= index) {
            return;
        }
        if kept.len() == COMMITS_KEPT {
            kept.pop_front();
        }
        kept.push_back((index, at));
    }

    /// When the entry `index` was committed; of one that is older than all that are kept, the oldest time.
    pub(crate) fn at(&self, index: u64) -> Option<Instant> {
        let kept = self.lock();
        kept.get(kept.partition_point(|(up_to, _)| *up_to < index)).map(|(_, at)| *at)
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(u64, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What one follower was told of commits.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Told {
    Nothing,
    /// All that there were, up to this entry.
    All(u64),
    /// Those up to this entry; later ones were kept back (`coalesce`).
    Only(u64),
}

impl Told {
    /// The next message names `commit`: the entry whose time goes with it. Of several that were kept
    /// back it is the first, so that their wait is measured too.
    pub(crate) fn next(&mut self, commit: Option<u64>) -> Option<u64> {
        let (told, timed) = match (*self, commit) {
            (Self::Nothing, None) => (Self::Nothing, None),
            (Self::All(last) | Self::Only(last), None) => (Self::Only(last), None),
            (Self::Nothing | Self::All(_), Some(now)) => (Self::All(now), Some(now)),
            (Self::Only(last), Some(now)) => (Self::All(now), Some(now.min(last + 1))),
        };
        *self = told;
        timed
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn commits_that_were_kept_back_are_timed_by_the_first() {
        let mut told = Told::Nothing;
        // a new leader knows of none at first
        let said = [None, Some(90), Some(95), None, None, Some(99), None, Some(99)];
        let timed = [None, Some(90), Some(95), None, None, Some(96), None, Some(99)];
        assert_eq!(said.map(|commit| told.next(commit)), timed);
    }

    #[test]
    fn an_entry_has_the_time_of_the_first_commit_that_took_it_in() {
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
