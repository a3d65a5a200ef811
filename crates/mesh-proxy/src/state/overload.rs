//! Which new work the proxy accepts. The overload monitor writes it and every worker reads it.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::Duration;

use mesh_traffic::overload::Takes;
use tokio::time::sleep;

/// The delay after accept failed for lack of file descriptors or memory.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// What the proxy currently accepts. Shared by all workers.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    takes: AtomicU8,
    closing: AtomicBool,
}

impl Gate {
    /// Returns whether new requests are served.
    pub(crate) fn takes_calls(&self) -> bool {
        self.takes.load(Ordering::Relaxed) <= Takes::Calls as u8
    }

    /// Waits until new connections are accepted.
    pub(crate) async fn opened(&self) {
        while self.takes.load(Ordering::Relaxed) > Takes::All as u8 {
            sleep(ACCEPT_PAUSE).await;
        }
    }

    /// Returns whether each response should be the last on its connection.
    pub(crate) fn closes(&self) -> bool {
        self.closing.load(Ordering::Relaxed)
    }

    /// Makes every later response tell its client to reconnect.
    pub(crate) fn close(&self) {
        self.closing.store(true, Ordering::Relaxed);
    }

    /// Sets the admission level, and returns whether it changed.
    pub(crate) fn put(&self, takes: Takes) -> bool {
        self.takes.swap(takes as u8, Ordering::Relaxed) != takes as u8
    }
}
