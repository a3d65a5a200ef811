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
    tokens: u32,
    capacity: u32,
    per_second: u32,
    /// The time of the last refill.
    refilled_at: Instant,
}

impl Default for FloodGuard {
    fn default() -> Self {
        let refilled_at = Instant::now();
        let bucket = |capacity, per_second| FloodBucket {
            tokens: capacity,
            capacity,
            per_second,
            refilled_at,
        };
        Self {
            frames: bucket(CONTROL_FRAMES_BURST, CONTROL_FRAMES_PER_SECOND),
            resets: bucket(RESETS_MAX, RESETS_PER_SECOND),
        }
    }
}

impl FloodGuard {
    /// Credits a sent or received frame that carries part of a message.
    pub(super) fn credit_message(&mut self) {
        let tokens = self.frames.tokens.saturating_add(CONTROL_FRAMES_PER_MESSAGE_FRAME);
        self.frames.tokens = tokens.min(self.frames.capacity);
    }

    /// Credits a response.
    pub(super) fn credit_response(&mut self) {
        self.resets.tokens = self.resets.capacity.min(self.resets.tokens + 1);
    }

    /// Charges a received frame that carries no message.
    ///
    /// # Errors
    /// Fails if there were too many.
    pub(super) fn charge_frame(&mut self) -> Result<(), H2Error> {
        let acquired = self.frames.take(1, Instant::now);
        acquired.ok_or(H2Error::connection(
            H2ErrorCode::EnhanceYourCalm,
            "too many frames without a message",
        ))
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
        let acquired = self.resets.take(resets, Instant::now);
        acquired.ok_or(H2Error::connection(
            H2ErrorCode::EnhanceYourCalm,
            "too many streams were reset before their response",
        ))
    }
}

impl FloodBucket {
    /// Takes `count` tokens. The clock is only read if there are not enough.
    fn take(&mut self, count: u32, now: impl Fn() -> Instant) -> Option<()> {
        if self.tokens < count {
            let now = now();
            let elapsed_ms = now.duration_since(self.refilled_at).as_millis();
            let refill = u32::try_from(elapsed_ms * u128::from(self.per_second) / 1000);
            let refill = refill.unwrap_or(u32::MAX);
            if refill > 0 {
                self.tokens = self.tokens.saturating_add(refill).min(self.capacity);
                self.refilled_at = now;
            }
        }
        self.tokens = self.tokens.checked_sub(count)?;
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
        let mut bucket = FloodBucket { tokens: 1, capacity: 10, per_second: 5, refilled_at: start };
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
