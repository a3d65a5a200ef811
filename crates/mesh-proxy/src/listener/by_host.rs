//! The local HTTP listener, which routes requests by their `Host` header.

use std::io;
use std::net::TcpListener;
use std::sync::Arc;

use tokio::net::TcpStream;

use super::accept::{self, ConnectionSpread};
use crate::connection::tracker::AuthzCheck;
use crate::outbound::serve_by_host;
use crate::worker::Worker;

/// Serves the Host-routed listener until the proxy shuts down.
///
/// # Errors
/// Fails if the listener cannot be shared between the workers.
pub(crate) fn serve_http_listener(
    workers: &[Arc<Worker>], listener: &TcpListener,
) -> io::Result<()> {
    let serve = |worker: Arc<Worker>, stream: TcpStream, _| {
        let registration = worker.connections.register(AuthzCheck::Opening);
        serve_by_host(worker, stream, registration)
    };
    accept::accept(workers, listener, ConnectionSpread::Near, &workers[0].shared.closing, serve)
}
