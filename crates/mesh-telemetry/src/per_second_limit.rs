//! A per-second limit that is shared by all workers.

use std::sync::atomic::{AtomicU64, Ordering};

/// Allows a fixed number of events per second.
#[derive(Debug)]
pub(crate) struct PerSecondLimit {
    max: u32,
    /// The current second in the upper 32 bits, and its count in the lower 32.
    state: AtomicU64,
}

impl PerSecondLimit {
    pub(crate) fn new(max: u32) -> Self {
        Self { max, state: AtomicU64::new(0) }
    }

    /// Returns whether another event is allowed in `second`, and counts it if so. Any clock may be
    /// used.
    pub(crate) fn try_acquire(&self, second: u64) -> bool {
        let second = second & u64::from(u32::MAX);
        let next = |state: u64| {
            let (current_second, count) = (state >> 32, state & u64::from(u32::MAX));
            match current_second == second {
                true => (count < u64::from(self.max)).then(|| state + 1),
                false => Some(second << 32 | 1),
            }
        };
        self.state.try_update(Ordering::Relaxed, Ordering::Relaxed, next).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_resets_each_second() {
        let rate = PerSecondLimit::new(2);
        let taken = [0, 0, 0, 1, 1, 1, 7].map(|second| rate.try_acquire(second));
        assert_eq!(taken, [true, true, false, true, true, false, true]);
    }
}
