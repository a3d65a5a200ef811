//! Estimates the clock skew of each server from the leader's observations.
//!
//! Certificates and tokens depend on the wall clock. A server with a wrong clock issues credentials
//! that others see as not yet valid or as expired.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Instant;

use mesh_core::limits::CLOCK_OFF_MS_MAX;
use mesh_core::time::UnixMillis;
use mesh_net::clock;
use mesh_sys::sync::Unpoisoned;

/// This server's clock skew, as last reported by the leader, and when that was on both clocks.
/// Ephemeral.
#[derive(Debug, Default)]
pub(crate) struct ClockSkew(Mutex<Option<(i64, UnixMillis, Instant)>>);

impl ClockSkew {
    /// Records the skew that the leader reported.
    pub(crate) fn record(&self, skew_ms: i64) {
        *self.0.lock().unpoisoned() = Some((skew_ms, clock::now(), Instant::now()));
    }

    /// Returns the skew, unless the clock has leapt since it was compared.
    fn known_ms(&self) -> Option<i64> {
        let (skew_ms, at, instant) = (*self.0.lock().unpoisoned())?;
        let expected = at.plus(u64::try_from(instant.elapsed().as_millis()).ok()?);
        (expected.0.abs_diff(clock::now().0) <= CLOCK_OFF_MS_MAX).then_some(skew_ms)
    }

    /// Returns whether the clock is known to be correct. Irreversible actions require this.
    pub(crate) fn is_verified(&self) -> bool {
        self.known_ms().is_some_and(|skew_ms| skew_ms.unsigned_abs() <= CLOCK_OFF_MS_MAX)
    }

    /// Returns the skew in milliseconds: positive if the clock is ahead, and 0 if it is unknown.
    pub(crate) fn ms(&self) -> i64 {
        self.known_ms().unwrap_or(0)
    }

    /// Returns the skew if it exceeds what the mesh tolerates.
    pub(crate) fn excessive_ms(&self) -> Option<i64> {
        Some(self.ms()).filter(|skew_ms| skew_ms.unsigned_abs() > CLOCK_OFF_MS_MAX)
    }

    /// Returns the time on the other servers' clocks when this server's clock reads `now`.
    pub(crate) fn correct(&self, now: UnixMillis) -> UnixMillis {
        UnixMillis(now.0.saturating_add_signed(self.ms().saturating_neg()))
    }
}

/// Returns how far ahead a clock is that read `at` at some point between `sent_at` and `received_at`.
/// Only the part that is certain counts, however long the response took.
pub(crate) fn certain_offset_ms(
    at: UnixMillis, sent_at: UnixMillis, received_at: UnixMillis,
) -> i64 {
    let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
    signed(at.since(received_at)) - signed(sent_at.since(at))
}

/// Computes the skew of each clock from its offset to the leader's clock, by Raft ID.
///
/// The leader's clock is the reference unless a majority disagrees with it. Otherwise a leader with
/// a wrong clock would be the only server left that signs.
pub(crate) fn skews_from_offsets(offsets: &BTreeMap<u64, i64>) -> BTreeMap<u64, i64> {
    let mut sorted: Vec<i64> = offsets.values().copied().collect();
    sorted.sort_unstable();
    let middle = [sorted.len().saturating_sub(1) / 2, sorted.len() / 2];
    let middle = middle.iter().filter_map(|at| sorted.get(*at)).min_by_key(|ms| ms.unsigned_abs());
    let reference = middle.copied().unwrap_or(0);
    offsets.iter().map(|(id, ms)| (*id, ms.saturating_sub(reference))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_clock_is_reference_unless_majority_disagrees() {
        let hour = 3_600_000;
        type Case<'a> = (&'a str, &'a [i64], &'a [i64]);
        // The first server is the leader.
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
        for (name, offsets, want) in cases {
            let offsets = (1..).zip(offsets.iter().copied()).collect();
            let found: Vec<i64> = skews_from_offsets(&offsets).into_values().collect();
            assert_eq!(found, *want, "{name}");
        }
    }

    #[test]
    fn slow_response_is_not_clock_skew() {
        let (sent_at, received_at) = (UnixMillis(10_000), UnixMillis(50_000));
        for (at, want) in [(10_000, 0), (50_000, 0), (9_000, -1_000), (50_001, 1), (0, -10_000)] {
            assert_eq!(certain_offset_ms(UnixMillis(at), sent_at, received_at), want, "{at}");
        }
    }

    #[test]
    fn skew_of_thirty_seconds_is_tolerated() {
        let clock = ClockSkew::default();
        assert_eq!(
            (clock.excessive_ms(), clock.is_verified()),
            (None, false),
            "no skew has been reported yet"
        );
        for (ms, want) in [(30_000, None), (30_001, Some(30_001)), (-30_001, Some(-30_001))] {
            clock.record(ms);
            assert_eq!((clock.excessive_ms(), clock.is_verified()), (want, want.is_none()));
        }
        assert_eq!(clock.correct(UnixMillis(100_000)), UnixMillis(130_001), "it is behind");
    }
}
