//! Rate limits on control frames and stream resets, which protect against floods.

use tokio::time::Instant;

use super::error::{H2Error, H2ErrorCode};
use crate::limits::{
    CONTROL_FRAMES_BURST, CONTROL_FRAMES_PER_MESSAGE_FRAME, CONTROL_FRAMES_PER_SECOND, RESETS_MAX,
    RESETS_PER_SECOND, STREAM_ERROR_COST,
};

/// Two token buckets that refill over time. Frames that carry messages also refill the frame
/// bucket, and responses refill the reset bucket.
#[derive(Debug)]
pub(super) struct FloodGuard {
    frames: FloodBucket,
    resets: FloodBucket,
}

#[derive(Debug)]
struct FloodBucket {
    left: u32,
    most: u32,
    a_second: u32,
    /// The time of the last refill.
    since: Instant,
}

impl Default for FloodGuard {
    fn default() -> Self {
        let since = Instant::now();
        let bucket = |most, a_second| FloodBucket { left: most, most, a_second, since };
        Self {
            frames: bucket(CONTROL_FRAMES_BURST, CONTROL_FRAMES_PER_SECOND),
            resets: bucket(RESETS_MAX, RESETS_PER_SECOND),
        }
    }
}

impl FloodGuard {
    /// Credits a sent or received frame that carries part of a message.
    pub(super) fn credit_message(&mut self) {
        let left = self.frames.left.saturating_add(CONTROL_FRAMES_PER_MESSAGE_FRAME);
        self.frames.left = left.min(self.frames.most);
    }

    /// Credits a response.
    pub(super) fn credit_response(&mut self) {
        self.resets.left = self.resets.most.min(self.resets.left + 1);
    }

    /// Charges a received frame that carries no message.
    ///
    /// # Errors
    /// Fails if there were too many.
    pub(super) fn charge_frame(&mut self) -> Result<(), H2Error> {
        let took = self.frames.take(1, Instant::now);
        took.ok_or(H2Error::connection(H2ErrorCode::Calm, "too many frames without a message"))
    }

    /// Charges a stream that the peer reset right after opening it, before the response.
    ///
    /// # Errors
    /// Fails if too many streams ended before their response.
    pub(super) fn charge_reset(&mut self) -> Result<(), H2Error> {
        self.charge_resets(1)
    }

    /// Charges a stream that ended because of the peer's error.
    ///
    /// # Errors
    /// Fails if too many streams ended before their response.
    pub(super) fn charge_stream_error(&mut self) -> Result<(), H2Error> {
        self.charge_resets(STREAM_ERROR_COST)
    }

    fn charge_resets(&mut self, resets: u32) -> Result<(), H2Error> {
        let took = self.resets.take(resets, Instant::now);
        took.ok_or(H2Error::connection(
            H2ErrorCode::Calm,
            "too many streams were reset before their response",
        ))
    }
}

impl FloodBucket {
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
        let mut budget = FloodGuard::default();
        for _ in 0..RESETS_MAX {
            budget.charge_reset().unwrap();
        }
        assert!(budget.charge_reset().is_err());
        for _ in 0..CONTROL_FRAMES_BURST {
            budget.charge_frame().unwrap();
        }
        assert!(budget.charge_frame().is_err());
        budget.credit_message();
        for _ in 0..CONTROL_FRAMES_PER_MESSAGE_FRAME {
            budget.charge_frame().unwrap();
        }
        assert!(budget.charge_frame().is_err());
        assert!(budget.charge_reset().is_err(), "messages do not refill the reset bucket");
        budget.credit_response();
        assert!(budget.charge_reset().is_ok() && budget.charge_reset().is_err());
        tokio::time::advance(Duration::from_millis(100)).await;
        assert!((0..RESETS_PER_SECOND / 10).all(|_| budget.charge_reset().is_ok()));
        assert!(budget.charge_reset().is_err());
    }

    #[test]
    fn bucket_refills_over_time_up_to_capacity() {
        let start = Instant::now();
        let mut bucket = FloodBucket { left: 1, most: 10, a_second: 5, since: start };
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
