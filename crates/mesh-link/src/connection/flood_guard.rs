//! [`Quiet`]: how many frames a peer may send that move nothing.

use std::time::{Duration, Instant};

use crate::error::LinkError;
use crate::limits::EARNED_MAX;

/// Counts frames that move nothing forward, beyond those that progress explains.
#[derive(Debug, Default)]
pub(super) struct Quiet {
    since: Option<Instant>,
    count: u32,
    /// Such frames that are still owed for what moved, for instance WINDOWs for DATA sent.
    earned: u32,
}

impl Quiet {
    /// Counts one frame that moved nothing forward.
    pub(super) fn tick(
        &mut self, now: Instant, max: u32, period: Duration,
    ) -> Result<(), LinkError> {
        let fresh = self.since.is_none_or(|since| now.duration_since(since) >= period);
        if fresh {
            self.since = Some(now);
            self.count = 0;
        }
        if self.earned > 0 {
            self.earned -= 1;
            return Ok(());
        }
        self.count += 1;
        if self.count > max {
            return Err(LinkError::Flood { max, seconds: period.as_secs() });
        }
        Ok(())
    }

    /// Something moved, which `frames` others may follow.
    pub(super) fn earn(&mut self, frames: u32) {
        self.earned = (self.earned + frames).min(EARNED_MAX);
    }
}
