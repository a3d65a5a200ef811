//! What a worker keeps for the routes that do more than send. *Ephemeral*.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use mesh_traffic::low_discrepancy::{Draw, even};

/// Copies of calls on their way at one worker.
const MIRRORS_MAX: usize = 128;

/// Whose turn it is, and how many copies are on their way.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    /// By what is drawn for: a call that fails is not copied, and must not take a turn from those that are.
    turns: [AtomicU64; 5],
    copies: Arc<AtomicUsize>,
}

/// The place of one copy, until dropped.
#[derive(Debug)]
pub(crate) struct Place(Arc<AtomicUsize>);

impl Tally {
    /// Begins anywhere, so that workers do not all do the same to their first calls.
    pub(crate) fn new(seed: u64) -> Self {
        Self { turns: [(); 5].map(|()| AtomicU64::new(seed)), copies: Arc::default() }
    }

    /// The next draw of its kind, out of all of `u64`.
    pub(crate) fn draw(&self, of: Draw) -> u64 {
        even(self.turns[of as usize].fetch_add(1, Ordering::Relaxed), of)
    }

    /// A place for a copy, if there is one.
    pub(crate) fn place(&self) -> Option<Place> {
        let place = Place(Arc::clone(&self.copies));
        let taken = self.copies.fetch_add(1, Ordering::Relaxed);
        (taken < MIRRORS_MAX).then_some(place)
    }
}

impl Drop for Place {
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
    fn shares_are_exact_though_one_keeps_calls_from_the_other() {
        let tally = Tally::new(7);
        let percent = |text: &str| text.parse::<Percent>().unwrap();
        let takes = |of, share: &str| percent(share).takes(tally.draw(of));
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
    fn copies_are_bounded_and_places_come_back() {
        let tally = Tally::default();
        let places: Vec<_> = (0..MIRRORS_MAX).map(|_| tally.place()).collect();
        assert!(places.iter().all(Option::is_some) && tally.place().is_none());
        drop(places);
        assert!(tally.place().is_some());
    }
}
