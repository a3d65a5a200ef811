//! Times the round trip to the peer with PINGs, because the kernel's ends at a relay on the path.

use std::time::Duration;

use tokio::time::Instant;

use crate::connection::Connection;

/// A shorter time may be that of a busy peer.
const LONG_ROUND_TRIP: Duration = Duration::from_millis(20);

/// So many PINGs in a row must take that long.
const SAMPLES: u8 = 3;

/// The measurement at the start of a link.
#[derive(Debug, Default)]
pub(crate) struct RoundTripTimer {
    sent_at: Option<Instant>,
    long_samples: u8,
}

impl RoundTripTimer {
    /// Continues after input has been processed, and widens the windows of `connection` if its round
    /// trip is long. Returns whether the measurement has ended.
    pub(crate) fn step(&mut self, now: Instant, connection: &mut Connection) -> bool {
        if connection.awaits_pong() {
            return false;
        }
        match self.sent_at.replace(now) {
            Some(sent_at) if now - sent_at < LONG_ROUND_TRIP => return true,
            Some(_) => self.long_samples += 1,
            None => {}
        }
        match self.long_samples {
            SAMPLES => connection.widen(),
            _ => connection.ping(),
        }
        self.long_samples == SAMPLES
    }
}
