//! Rate limits on control frames and stream resets, which protect against floods.

use tokio::time::Instant;

use super::error::{Code, Fault};
use crate::limits::{
    FAULT_RESETS, IDLE_FRAMES_A_FRAME, IDLE_FRAMES_A_SECOND, IDLE_FRAMES_MAX, RESETS_A_SECOND,
    RESETS_MAX,
};

/// Two token buckets that refill over time. Frames that carry messages also refill the frame
/// bucket, and responses refill the reset bucket.
#[derive(Debug)]
pub(super) struct Budget {
    frames: Bucket,
    resets: Bucket,
}

#[derive(Debug)]
struct Bucket {
    left: u32,
    most: u32,
    a_second: u32,
    /// The time of the last refill.
    since: Instant,
}

impl Default for Budget {
    fn default() -> Self {
        let since = Instant::now();
        let bucket = |most, a_second| Bucket { left: most, most, a_second, since };
        Self {
            frames: bucket(IDLE_FRAMES_MAX, IDLE_FRAMES_A_SECOND),
            resets: bucket(RESETS_MAX, RESETS_A_SECOND),
        }
    }
}

impl Budget {
    /// Credits a sent or received frame that carries part of a message.
    pub(super) fn message(&mut self) {
        let left = self.frames.left.saturating_add(IDLE_FRAMES_A_FRAME);
        self.frames.left = left.min(self.frames.most);
    }

    /// Credits a response.
    pub(super) fn answer(&mut self) {
        self.resets.left = self.resets.most.min(self.resets.left + 1);
    }

    /// Charges a received frame that carries no message.
    ///
    /// # Errors
    /// Fails if there were too many.
    pub(super) fn frame(&mut self) -> Result<(), Fault> {
        let took = self.frames.take(1, Instant::now);
        took.ok_or(Fault::connection(Code::Calm, "too many frames without a message"))
    }

    /// Charges a stream that the peer reset right after opening it, before the response.
    ///
    /// # Errors
    /// Fails if too many streams ended before their response.
    pub(super) fn reset(&mut self) -> Result<(), Fault> {
        self.end(1)
    }

    /// Charges a stream that ended because of the peer's error.
    ///
    /// # Errors
    /// Fails if too many streams ended before their response.
    pub(super) fn fault(&mut self) -> Result<(), Fault> {
        self.end(FAULT_RESETS)
    }

    fn end(&mut self, resets: u32) -> Result<(), Fault> {
        let took = self.resets.take(resets, Instant::now);
        took.ok_or(Fault::connection(Code::Calm, "too many streams end before they are answered"))
    }
}

impl Bucket {
    /// Takes `count` tokens. The clock is only read if there are not enough.
    fn take(&mut self, count: u32, now: impl Fn() -> Instant) -> Option<()> {
        if self.left < count {
            let now = now();
            let passed = now.duration_since(self.since).as_millis();
            let earned = u32::try_from(passed * u128::from(self.a_second) / 1000);
            let earned = earned.unwrap_or(u32::MAX);
            if earned > 0 {
                self.left = self.left.saturating_add(earned).min(self.most);
                self.since = now;
            }
        }
        self.left = self.left.checked_sub(count)?;
        Some(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use std::time::Duration;

    use super::*;

    /// The clock is paused and only advances explicitly.
    #[tokio::test(start_paused = true)]
    async fn budget_is_exhausted_and_refills() {
        let mut budget = Budget::default();
        for _ in 0..RESETS_MAX {
            budget.reset().unwrap();
        }
        assert!(budget.reset().is_err());
        for _ in 0..IDLE_FRAMES_MAX {
            budget.frame().unwrap();
        }
        assert!(budget.frame().is_err());
        budget.message();
        for _ in 0..IDLE_FRAMES_A_FRAME {
            budget.frame().unwrap();
        }
        assert!(budget.frame().is_err());
        assert!(budget.reset().is_err(), "messages pay for no resets");
        budget.answer();
        assert!(budget.reset().is_ok() && budget.reset().is_err());
        tokio::time::advance(Duration::from_millis(100)).await;
        assert!((0..RESETS_A_SECOND / 10).all(|_| budget.reset().is_ok()));
        assert!(budget.reset().is_err());
    }

    #[test]
    fn bucket_refills_over_time_up_to_capacity() {
        let start = Instant::now();
        let mut bucket = Bucket { left: 1, most: 10, a_second: 5, since: start };
        assert_eq!([bucket.take(1, || start), bucket.take(1, || start)], [Some(()), None]);
        assert_eq!(bucket.take(1, || start + Duration::from_millis(100)), None);
        let later = start + Duration::from_millis(400);
        assert_eq!(
            [bucket.take(1, || later), bucket.take(1, || later), bucket.take(1, || later)],
            [Some(()), Some(()), None]
        );
        let much_later = start + Duration::from_secs(3600);
        assert_eq!(bucket.take(4, || much_later), Some(()));
        let taken = (0..20).filter(|_| bucket.take(1, || much_later).is_some()).count();
        assert_eq!(taken, 6);
    }
}
