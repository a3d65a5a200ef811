//! Limits how many frames a peer may send that make no progress.

use std::time::{Duration, Instant};

use crate::error::LinkError;
use crate::limits::EARNED_MAX;

/// Counts frames that make no progress, beyond those that progress justifies.
#[derive(Debug, Default)]
pub(super) struct LinkFloodGuard {
    period_start: Option<Instant>,
    count: u32,
    /// The number of such frames that progress still justifies, such as WINDOWs for DATA sent.
    allowance: u32,
}

impl LinkFloodGuard {
    /// Counts one frame that made no progress.
    pub(super) fn tick(
        &mut self, now: Instant, max: u32, period: Duration,
    ) -> Result<(), LinkError> {
        let is_new_period =
            self.period_start.is_none_or(|since| now.duration_since(since) >= period);
        if is_new_period {
            self.period_start = Some(now);
            self.count = 0;
        }
        if self.allowance > 0 {
            self.allowance -= 1;
            return Ok(());
        }
        self.count += 1;
        if self.count > max {
            return Err(LinkError::Flood { max, seconds: period.as_secs() });
        }
        Ok(())
    }

    /// Records progress, which justifies `frames` more such frames.
    pub(super) fn earn(&mut self, frames: u32) {
        self.allowance = (self.allowance + frames).min(EARNED_MAX);
    }
}
