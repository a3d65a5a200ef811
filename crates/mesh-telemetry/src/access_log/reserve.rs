//! Keeps room in a sink for services that log little, while another one floods it.

use mesh_core::hash::fnv1a;

use super::entry::AccessRecord;
use crate::per_second_limit::PerSecondLimit;

/// Pairs of services share this many counters.
const COUNTERS: u64 = 251;

/// The rate that stands in for a sink without one.
const USUAL_RATE: u32 = 2_000;

#[derive(Debug)]
pub(super) struct Reserve {
    by_pair: Box<[PerSecondLimit]>,
    total: PerSecondLimit,
}

impl Reserve {
    /// Reserves an eighth on top of `rate`, for those that use at most a sixteenth of it.
    pub(super) fn new(rate: Option<u32>) -> Self {
        let rate = rate.unwrap_or(USUAL_RATE);
        let by_pair = (0..COUNTERS).map(|_| PerSecondLimit::new(rate / 16)).collect();
        Self { by_pair, total: PerSecondLimit::new(rate / 8) }
    }

    /// Counts `record`, and returns whether its caller and callee have logged little in `second`.
    pub(super) fn count(&self, record: &AccessRecord<'_>, second: u64) -> bool {
        let hash = fnv1a(record.src.as_bytes()).rotate_left(1) ^ fnv1a(record.dst.as_bytes());
        self.by_pair.get((hash % COUNTERS) as usize).is_some_and(|own| own.try_acquire(second))
    }

    /// Returns whether a record beyond the sink's rate fits.
    pub(super) fn try_take(&self, second: u64) -> bool {
        self.total.try_acquire(second)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access_log::testing::sample_record;

    #[test]
    fn flood_leaves_the_reserve_to_others() {
        let (reserve, flood) = (Reserve::new(Some(160)), sample_record("/"));
        assert_eq!((0..1000).filter(|_| reserve.count(&flood, 7)).count(), 10);
        let quiet = AccessRecord { src: "cart", ..flood };
        assert!(reserve.count(&quiet, 7) && reserve.try_take(7));
    }
}
