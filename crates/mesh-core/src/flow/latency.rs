//! A latency histogram with fixed buckets, so that histograms from any hosts and periods can be
//! merged.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Request counts, keyed by each bucket's exclusive upper bound in microseconds.
///
/// There are two buckets per power of two from 64 µs to 8.4 s. The last bucket ends at `u32::MAX`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub struct Latency(
    #[cfg_attr(feature = "schema", schemars(with = "BTreeMap<String, u64>"))] BTreeMap<u32, u64>,
);

/// The power of two at which the second bucket begins, in microseconds.
const FIRST_EXPONENT: u32 = 6;

impl Latency {
    /// The number of buckets.
    pub const BUCKETS: usize = 36;

    /// Returns the index of the bucket that contains `us` microseconds.
    pub fn bucket(us: u64) -> usize {
        let Some(log) = us.checked_ilog2().filter(|log| *log >= FIRST_EXPONENT) else { return 0 };
        let half = usize::from((us >> (log - 1)) & 1 == 1);
        (1 + 2 * (log - FIRST_EXPONENT) as usize + half).min(Self::BUCKETS - 1)
    }

    /// Returns the exclusive upper bound of `bucket`, in microseconds.
    fn end(bucket: usize) -> u32 {
        if bucket >= Self::BUCKETS - 1 {
            return u32::MAX;
        }
        // Even buckets end at a power of two, and odd ones halfway to the next.
        let whole = 1u32 << (FIRST_EXPONENT as usize + bucket / 2);
        whole + u32::from(bucket % 2 == 1) * (whole / 2)
    }

    /// Creates a histogram from counts indexed by bucket.
    pub fn of(counts: &[u32]) -> Self {
        let counts = counts.iter().take(Self::BUCKETS).enumerate().filter(|(_, count)| **count > 0);
        Self(counts.map(|(bucket, count)| (Self::end(bucket), u64::from(*count))).collect())
    }

    /// Counts one sample of `us` microseconds.
    pub fn record(&mut self, us: u64) {
        *self.0.entry(Self::end(Self::bucket(us))).or_default() += 1;
    }

    /// Adds `other`.
    pub fn add(&mut self, other: &Self) {
        for (end, count) in &other.0 {
            let sum = self.0.entry(*end).or_default();
            *sum = sum.saturating_add(*count);
        }
    }

    /// Returns the count of each bucket that is in use.
    pub(crate) fn counts_mut(&mut self) -> impl Iterator<Item = &mut u64> {
        self.0.values_mut()
    }

    /// Returns the range in microseconds and the count of each bucket.
    pub(crate) fn buckets(&self) -> impl Iterator<Item = (std::ops::Range<u64>, u64)> {
        self.0.iter().map(|(end, count)| (Self::begin(*end).into()..(*end).into(), *count))
    }

    /// Returns the number of samples in the buckets that begin at or above `us` microseconds.
    pub fn at_least(&self, us: u64) -> u64 {
        let slow = self.buckets().filter(|(range, _)| range.start >= us);
        slow.fold(0, |sum, (_, count)| sum.saturating_add(count))
    }

    /// Returns the number of samples.
    pub fn calls(&self) -> u64 {
        self.0.values().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Returns the given percentile in microseconds, interpolating linearly within a bucket, or
    /// `None` if there are no samples.
    pub fn percentile(&self, percent: u8) -> Option<u64> {
        let rank = (u128::from(self.calls()) * u128::from(percent)).div_ceil(100).max(1);
        let mut before = 0;
        for (end, count) in &self.0 {
            let count = u128::from(*count);
            if before + count >= rank {
                let from = Self::begin(*end);
                // The last bucket has no real upper bound, so report its lower bound.
                let width = if *end == u32::MAX { 0 } else { end.saturating_sub(from) };
                let part = u128::from(width) * (rank - before) / count.max(1);
                return Some(u64::from(from) + u64::try_from(part).unwrap_or(u64::MAX));
            }
            before += count;
        }
        None
    }

    /// Returns the lower bound of the bucket that ends at `end`.
    fn begin(end: u32) -> u32 {
        match Self::bucket(u64::from(end.saturating_sub(1))) {
            0 => 0,
            bucket => Self::end(bucket - 1),
        }
    }

    /// Returns whether every key is a valid bucket bound.
    pub fn is_sound(&self) -> bool {
        self.0.keys().all(|end| (0..Self::BUCKETS).any(|bucket| Self::end(bucket) == *end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn histogram(times: &[u64]) -> Latency {
        let mut counts = [0; Latency::BUCKETS];
        times.iter().for_each(|us| counts[Latency::bucket(*us)] += 1);
        Latency::of(&counts)
    }

    #[test]
    fn buckets_are_contiguous() {
        let mut begin = 0;
        for bucket in 0..Latency::BUCKETS {
            let end = Latency::end(bucket);
            assert!(end > begin, "bucket {bucket}");
            assert_eq!(Latency::begin(end), begin, "bucket {bucket}");
            assert_eq!(Latency::bucket(u64::from(begin)), bucket);
            assert_eq!(Latency::bucket(u64::from(end) - 1), bucket);
            begin = end;
        }
        assert_eq!(Latency::bucket(u64::MAX), Latency::BUCKETS - 1);
    }

    #[test]
    fn percentiles_approximate_samples() {
        assert_eq!(histogram(&[]).percentile(50), None);
        let times: Vec<u64> = (1..=10_000).collect();
        let latency = histogram(&times);
        assert_eq!(latency.calls(), 10_000);
        for percent in [1, 10, 50, 90, 99, 100] {
            let (found, want) =
                (latency.percentile(percent).unwrap_or(0), u64::from(percent) * 100);
            assert!(found.abs_diff(want) <= want / 4, "p{percent} is {found}, expected {want}");
        }
        assert_eq!(
            histogram(&[60_000_000]).percentile(50),
            Some(8 << 20),
            "the last bucket reports its lower bound"
        );
    }

    #[test]
    fn unknown_buckets_are_invalid() {
        assert!(histogram(&[1, 100, 10_000, u64::MAX]).is_sound());
        assert!(!Latency(BTreeMap::from([(100, 1)])).is_sound());
        let far = Latency(BTreeMap::from([(0, 1), (u32::MAX - 1, u64::MAX), (u32::MAX, u64::MAX)]));
        assert!(far.percentile(99).is_some(), "invalid buckets must not break percentiles");
    }
}
