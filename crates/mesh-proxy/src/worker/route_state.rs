//! Per-worker state for route actions: sampling counters and mirror permits. The state is
//! ephemeral.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use mesh_traffic::low_discrepancy::{Draw, low_discrepancy_draw};

/// Maximum mirrored requests in flight per worker.
const MIRRORS_MAX: usize = 128;

/// One worker's sampling counters and number of mirrored requests in flight.
#[derive(Debug, Default)]
pub(crate) struct RouteState {
    /// One counter per kind of draw. An aborted request is not mirrored, so it must not consume a
    /// draw from those that are.
    counters: [AtomicU64; 5],
    mirrors_in_flight: Arc<AtomicUsize>,
}

/// The permit for one mirrored request, released on drop.
#[derive(Debug)]
pub(crate) struct MirrorPermit(Arc<AtomicUsize>);

impl RouteState {
    /// Starts the counters at `seed`, so that workers do not all treat their first requests alike.
    pub(crate) fn new(seed: u64) -> Self {
        Self { counters: [(); 5].map(|()| AtomicU64::new(seed)), mirrors_in_flight: Arc::default() }
    }

    /// Returns the next draw of kind `kind`, spread over the whole range of `u64`.
    pub(crate) fn draw(&self, kind: Draw) -> u64 {
        low_discrepancy_draw(self.counters[kind as usize].fetch_add(1, Ordering::Relaxed), kind)
    }

    /// Returns a permit for a mirrored request, unless the limit is reached.
    pub(crate) fn try_acquire_mirror(&self) -> Option<MirrorPermit> {
        let permit = MirrorPermit(Arc::clone(&self.mirrors_in_flight));
        let in_flight = self.mirrors_in_flight.fetch_add(1, Ordering::Relaxed);
        (in_flight < MIRRORS_MAX).then_some(permit)
    }
}

impl Drop for MirrorPermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use mesh_core::policy::Percent;

    use super::*;

    #[test]
    fn percentages_are_exact_when_aborts_skip_mirroring() {
        let tally = RouteState::new(7);
        let percent = |text: &str| text.parse::<Percent>().unwrap();
        let takes = |kind, share: &str| percent(share).takes(tally.draw(kind));
        let (mut split, mut failed, mut copied) = (0, 0, 0);
        for _ in 0..10_000 {
            split += u32::from(takes(Draw::Split, "30"));
            if takes(Draw::Abort, "10") {
                failed += 1;
            } else {
                copied += u32::from(takes(Draw::Mirror, "50"));
            }
        }
        assert!((2_970..=3_030).contains(&split), "{split}");
        assert!((990..=1_010).contains(&failed), "{failed}");
        assert!((4_455..=4_545).contains(&copied), "{copied} of 9,000");
    }

    #[test]
    fn mirror_permits_are_limited_and_released() {
        let tally = RouteState::default();
        let places: Vec<_> = (0..MIRRORS_MAX).map(|_| tally.try_acquire_mirror()).collect();
        assert!(places.iter().all(Option::is_some) && tally.try_acquire_mirror().is_none());
        drop(places);
        assert!(tally.try_acquire_mirror().is_some());
    }
}
