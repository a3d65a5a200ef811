//! Which new work the proxy accepts. The overload monitor writes it and every worker reads it.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::Duration;

use mesh_traffic::overload::AdmissionLevel;
use tokio::time::sleep;

/// The delay after accept failed for lack of file descriptors or memory.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// What the proxy currently accepts. Shared by all workers.
#[derive(Debug, Default)]
pub(crate) struct OverloadState {
    level: AtomicU8,
    closing: AtomicBool,
}

impl OverloadState {
    /// Returns whether new requests are served.
    pub(crate) fn accepts_requests(&self) -> bool {
        self.level.load(Ordering::Relaxed) <= AdmissionLevel::Calls as u8
    }

    /// Waits until new connections are accepted.
    pub(crate) async fn wait_until_accepting(&self) {
        while self.level.load(Ordering::Relaxed) > AdmissionLevel::All as u8 {
            sleep(ACCEPT_PAUSE).await;
        }
    }

    /// Returns whether each response should be the last on its connection.
    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Relaxed)
    }

    /// Makes every later response tell its client to reconnect.
    pub(crate) fn close(&self) {
        self.closing.store(true, Ordering::Relaxed);
    }

    /// Sets the admission level, and returns whether it changed.
    pub(crate) fn set_level(&self, level: AdmissionLevel) -> bool {
        self.level.swap(level as u8, Ordering::Relaxed) != level as u8
    }
}
