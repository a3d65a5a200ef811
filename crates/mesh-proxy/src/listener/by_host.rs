//! The local HTTP listener, which routes requests by their `Host` header.

use std::io;
use std::net::TcpListener;
use std::sync::Arc;

use super::accept::accept_callers;
use crate::outbound::serve_by_host;
use crate::worker::Worker;

/// Serves the Host-routed listener until the proxy shuts down.
///
/// # Errors
/// Fails if the listener cannot be shared between the workers.
pub(crate) fn serve_http_listener(
    workers: &[Arc<Worker>], listener: &TcpListener,
) -> io::Result<()> {
    let stop = &workers[0].shared.closing;
    accept_callers(workers, 0..workers.len(), (listener, true), stop, serve_by_host)
}
