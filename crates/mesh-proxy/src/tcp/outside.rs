//! Notices that a host outside the mesh has been cut off. It has no agent that could tell.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use super::RelayEnd;

/// The pause between two checks while the host responds, and while it does not.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct OutsideWatch {
    timer: Pin<Box<Sleep>>,
    is_cut_off: bool,
}

impl OutsideWatch {
    pub(super) fn new() -> Self {
        Self { timer: Box::pin(sleep(CHECK_INTERVAL)), is_cut_off: false }
    }

    /// Returns whether `host` was cut off at the last check, and wakes the task for the next.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, host: &impl RelayEnd) -> bool {
        while self.timer.as_mut().poll(cx).is_ready() {
            self.is_cut_off = host.is_cut_off();
            let pause = if self.is_cut_off { RECHECK_INTERVAL } else { CHECK_INTERVAL };
            self.timer.as_mut().reset(Instant::now() + pause);
        }
        self.is_cut_off
    }
}
