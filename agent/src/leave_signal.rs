//! How a stopping agent tells its stream to the servers that it is leaving.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// How long a stopping agent waits for its callers to be notified.
const LEAVE_MAX: Duration = Duration::from_secs(2);

/// Lets a stopping agent withdraw its instances from load balancing. Clones share the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaveSignal {
    /// Cancelled when the shutdown should be announced.
    pub(crate) requested: CancellationToken,
    /// Whether another agent process is expected to start.
    pub(crate) is_restart: Arc<AtomicBool>,
    /// Cancelled when the announcement is confirmed or cannot be sent.
    pub(crate) done: CancellationToken,
    /// Cancelled when another process reports for the host. This one then only receives config.
    pub(crate) replaced: CancellationToken,
}

impl LeaveSignal {
    /// Stops reporting this host's health, because another process has taken over.
    pub(crate) fn hand_over(&self) {
        self.replaced.cancel();
    }

    /// Asks the servers to steer callers away, and returns once the callers know or after
    /// `LEAVE_MAX`. If the agent `is_restart` immediately, this only applies to services that have
    /// other endpoints.
    pub(crate) async fn announce_shutdown(&self, is_restart: bool) {
        self.is_restart.store(is_restart, Ordering::Relaxed);
        self.requested.cancel();
        if timeout(LEAVE_MAX, self.done.cancelled()).await.is_err() {
            tracing::warn!(
                "shutdown was not confirmed in time; callers may still send requests to this host"
            );
        }
    }
}
