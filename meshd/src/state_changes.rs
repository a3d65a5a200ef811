//! Throttled notification of state changes, for background tasks.

use std::time::Duration;

use mesh_core::revision::Revision;
use tokio::sync::watch::error::RecvError;
use tokio::sync::watch::{self};

/// During a burst of writes, non-urgent tasks read the state at this interval.
const CHANGES_APART: Duration = Duration::from_millis(10);

/// Waits for the next state change, after a pause that coalesces frequent changes. Waking for each
/// of a thousand changes per second would slow down writes. Fails if the server is stopping. Cancel
/// safe.
pub(crate) async fn next_change(changed: &mut watch::Receiver<Revision>) -> Result<(), RecvError> {
    tokio::time::sleep(CHANGES_APART).await;
    changed.changed().await
}
