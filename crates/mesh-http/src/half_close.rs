//! Distinguishes a client that half-closed its connection from one that disconnected.
//!
//! Both send the same FIN. For a client on this host the kernel knows the difference: after
//! `close`, no process holds its socket.

use mesh_sys::original_dst::original_dst;
use mesh_sys::sock_diag::Diag;
use tokio::net::TcpStream;

/// Whether a process still holds the other end of `stream`; `None` if that end is not visible here.
pub(crate) fn peer_holds_socket(stream: &TcpStream) -> Option<bool> {
    // A connection that was reset has no peer address.
    let Ok(client) = stream.peer_addr() else { return Some(false) };
    let redirected = original_dst(stream).ok().flatten();
    let destination = redirected.or_else(|| stream.local_addr().ok())?;
    match Diag::open().ok()?.lookup(client, destination).ok()? {
        Some(socket) => Some(socket.inode != 0),
        None => client.ip().is_loopback().then_some(false),
    }
}
