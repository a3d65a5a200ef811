//! Generates ids for new traces and spans.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::num::{NonZeroU64, NonZeroU128};
use std::sync::atomic::{AtomicU64, Ordering};

use mesh_core::hash::{GOLDEN, split_mix};

use super::context::{SpanId, TraceId};

/// One worker's id generator, which is random but not cryptographically secure. It is seeded with
/// 128 bits from the kernel, so that no two workers in a fleet generate the same ids.
#[derive(Debug)]
pub struct IdGenerator {
    high: AtomicU64,
    low: AtomicU64,
}

impl Default for IdGenerator {
    fn default() -> Self {
        // `RandomState` is keyed with the kernel's randomness and, unlike reading that directly,
        // cannot fail.
        let seed = || AtomicU64::new(RandomState::new().hash_one(std::process::id()));
        Self { high: seed(), low: seed() }
    }
}

impl IdGenerator {
    /// Returns a number that no other worker generates.
    pub fn unique(&self) -> u128 {
        u128::from(draw(&self.high)) << 64 | u128::from(draw(&self.low))
    }

    pub fn trace(&self) -> TraceId {
        TraceId(NonZeroU128::new(self.unique()).unwrap_or(NonZeroU128::MIN))
    }

    pub(super) fn span(&self) -> SpanId {
        SpanId(NonZeroU64::new(draw(&self.low)).unwrap_or(NonZeroU64::MIN))
    }
}

fn draw(state: &AtomicU64) -> u64 {
    split_mix(state.fetch_add(GOLDEN, Ordering::Relaxed))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn no_two_workers_give_the_same_id() {
        let workers = [IdGenerator::default(), IdGenerator::default(), IdGenerator::default()];
        let of = |ids: &IdGenerator| (0..10_000).map(|_| ids.trace()).collect::<Vec<_>>();
        let all: HashSet<_> = workers.iter().flat_map(of).collect();
        assert_eq!(all.len(), 30_000);
        let spans: HashSet<_> = (0..10_000).map(|_| workers[0].span()).collect();
        assert_eq!(spans.len(), 10_000);
    }
}
