//! Throttled notification of state changes, for background tasks.

use std::time::Duration;

use mesh_core::revision::Revision;
use tokio::sync::watch::error::RecvError;
use tokio::sync::watch::{self};

/// While writes follow each other closely, what is not urgent looks at the state this often.
const CHANGES_APART: Duration = Duration::from_millis(10);

/// The next change of the state, for who need not see each of a thousand a second: to be woken
/// for each is at the cost of the writes. An error if the server is stopping. Cancel safe.
pub(crate) async fn next_change(changed: &mut watch::Receiver<Revision>) -> Result<(), RecvError> {
    tokio::time::sleep(CHANGES_APART).await;
    changed.changed().await
}
