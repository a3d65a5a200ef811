//! Keeps the first calls after a boot waiting until the firewall helper has prepared the host.
//!
//! The redirects load before the agent starts. A listener that answered at once would accept calls
//! to closed ports, and could not identify a caller that sends and closes.

use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join3;
use mesh_net::listeners::Listening;
use mesh_sys::tcp_info::drop_incoming;
use tokio::time::timeout;

use crate::worker::Worker;

/// How long a helper that hangs delays them.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// Makes `listeners` answer: later if they `are_silent`, and otherwise now, because the previous
/// process may have left them silent.
pub(super) fn admit(
    worker: &Arc<Worker>, listeners: &[Listening<TcpListener>], are_silent: bool,
) -> io::Result<()> {
    if !are_silent {
        return listeners.iter().try_for_each(|listener| drop_incoming(&**listener, false));
    }
    let listeners: Vec<_> =
        listeners.iter().map(|listener| listener.try_clone()).collect::<Result<_, _>>()?;
    let shared = Arc::clone(&worker.shared);
    worker.spawn(async move {
        let work = &shared.caller_listeners.prepared;
        let all = join3(work.filters.cancelled(), work.stamps.cancelled(), work.holds.cancelled());
        shared.closing.run_until_cancelled(timeout(WAIT_MAX, all)).await;
        if let Err(error) = listeners.iter().try_for_each(|one| drop_incoming(one, false)) {
            tracing::error!(%error, "cannot accept redirected connections");
        }
    });
    Ok(())
}
