//! How far the servers' clocks are off, by what the leader sees of them.
//!
//! Certificates and tokens live by the wall clock: a server whose own is wrong hands out what others
//! do not believe yet, or no more.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use mesh_core::limits::CLOCK_OFF_MS_MAX;
use mesh_core::time::UnixMillis;

/// How far this server's clock is off, as the leader last said. Ephemeral.
#[derive(Debug, Default)]
pub(crate) struct Off {
    ms: AtomicI64,
    /// Whether it was held against the clocks of others, or there are none.
    compared: AtomicBool,
}

impl Off {
    /// Takes in what the leader says.
    pub(crate) fn learn(&self, off_ms: i64) {
        self.ms.store(off_ms, Ordering::Relaxed);
        self.compared.store(true, Ordering::Relaxed);
    }

    /// Whether it is known to be right: for what cannot be undone.
    pub(crate) fn is_right(&self) -> bool {
        self.compared.load(Ordering::Relaxed) && self.too_far().is_none()
    }

    /// In milliseconds, positive if it is ahead; 0 before anybody said.
    pub(crate) fn ms(&self) -> i64 {
        self.ms.load(Ordering::Relaxed)
    }

    /// The same, if it is more than a mesh bears.
    pub(crate) fn too_far(&self) -> Option<i64> {
        Some(self.ms()).filter(|off| off.unsigned_abs() > CLOCK_OFF_MS_MAX)
    }

    /// What the others' clocks show while this server's shows `now`.
    pub(crate) fn mend(&self, now: UnixMillis) -> UnixMillis {
        UnixMillis(now.0.saturating_add_signed(self.ms().saturating_neg()))
    }
}

/// How far a clock is ahead that showed `at` some time between `asked` and `answered`: as much as is
/// certain, however long the answer took.
pub(crate) fn ahead(at: UnixMillis, asked: UnixMillis, answered: UnixMillis) -> i64 {
    let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
    signed(at.since(answered)) - signed(asked.since(at))
}

/// How far each clock is off, from how far each is ahead of the leader's, by Raft id.
///
/// The leader's clock is what counts, unless most say that it is the one which is wrong: then it
/// would be the only server left to sign.
pub(crate) fn off(ahead: &BTreeMap<u64, i64>) -> BTreeMap<u64, i64> {
    let mut sorted: Vec<i64> = ahead.values().copied().collect();
    sorted.sort_unstable();
    let middle = [sorted.len().saturating_sub(1) / 2, sorted.len() / 2];
    let middle = middle.iter().filter_map(|at| sorted.get(*at)).min_by_key(|ms| ms.unsigned_abs());
    let right = middle.copied().unwrap_or(0);
    ahead.iter().map(|(id, ms)| (*id, ms.saturating_sub(right))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leaders_clock_counts_unless_most_say_otherwise() {
        let hour = 3_600_000;
        type Case<'a> = (&'a str, &'a [i64], &'a [i64]);
        // the first is the leader
        let cases: &[Case<'_>] = &[
            ("alone", &[0], &[0]),
            ("of two the other one", &[0, 40_000], &[0, 40_000]),
            ("of two the other one, behind", &[0, -40_000], &[0, -40_000]),
            ("one of three", &[0, -hour, 0], &[0, -hour, 0]),
            ("the leader of three", &[0, -hour, -hour], &[hour, 0, 0]),
            ("the leader of four", &[0, hour, hour, hour], &[-hour, 0, 0, 0]),
            ("two of four", &[0, 0, hour, hour], &[0, 0, hour, hour]),
            ("nobody", &[], &[]),
        ];
        for (name, ahead, want) in cases {
            let ahead = (1..).zip(ahead.iter().copied()).collect();
            let found: Vec<i64> = off(&ahead).into_values().collect();
            assert_eq!(found, *want, "{name}");
        }
    }

    #[test]
    fn a_slow_answer_is_no_wrong_clock() {
        let (asked, answered) = (UnixMillis(10_000), UnixMillis(50_000));
        for (at, want) in [(10_000, 0), (50_000, 0), (9_000, -1_000), (50_001, 1), (0, -10_000)] {
            assert_eq!(ahead(UnixMillis(at), asked, answered), want, "{at}");
        }
    }

    #[test]
    fn thirty_seconds_are_borne() {
        let clock = Off::default();
        assert_eq!((clock.too_far(), clock.is_right()), (None, false), "nobody said");
        for (ms, want) in [(30_000, None), (30_001, Some(30_001)), (-30_001, Some(-30_001))] {
            clock.learn(ms);
            assert_eq!((clock.too_far(), clock.is_right()), (want, want.is_none()));
        }
        assert_eq!(clock.mend(UnixMillis(100_000)), UnixMillis(130_001), "it is behind");
    }
}
