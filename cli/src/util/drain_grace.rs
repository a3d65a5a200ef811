//! The grace period of a drain. A request counts as in flight only once it reaches this host, and
//! callers may have sent some just before they were notified.

use std::time::Duration;

use tokio::time::sleep;

use crate::agent_socket::DrainStatus;

/// Allows for a TLS handshake and a retransmission.
const GRACE: Duration = Duration::from_millis(500);

/// Tracks whether the grace period has passed since all callers were notified.
#[derive(Default)]
pub(crate) struct DrainGrace {
    is_over: bool,
}

impl DrainGrace {
    /// Waits if `status` is the first to show that all callers know. Returns whether it waited, in
    /// which case `status` is stale.
    pub(crate) async fn wait_if_due(&mut self, status: &DrainStatus) -> bool {
        let is_due = status.known && !self.is_over;
        if is_due {
            sleep(GRACE).await;
        }
        self.is_over = status.known;
        is_due
    }
}
