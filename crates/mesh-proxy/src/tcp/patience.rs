//! How long the agent waits to deliver data whose sender believes that it has arrived.

use std::time::Duration;

use mesh_http::Transport;
use mesh_sys::tcp_info::send_progress;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::net::TcpStream;
use tokio::time::sleep;

/// How long Linux tries to make a direct connection.
pub(crate) const CONNECT_MAX: Duration = Duration::from_secs(127);
/// An attempt that fails this late was not refused: its SYN was dropped, as a full backlog does.
pub(crate) const UNANSWERED_AFTER: Duration = Duration::from_millis(900);

/// Returns whether `caller` has closed in order. It may never learn that its data was not delivered.
pub(crate) fn has_closed(caller: &impl Transport) -> bool {
    caller.plain_socket().is_some_and(|socket| {
        let mut sockets = [PollFd::new(socket, PollFlags::RDHUP)];
        poll(&mut sockets, Some(&Timespec::default())).is_ok()
            && sockets[0].revents() == PollFlags::RDHUP
    })
}

/// Gives the kernel half a second to deliver what was written. A reset would discard what it still
/// holds back, as BBR's pacing does even on loopback.
pub(super) async fn wait_until_delivered(sockets: [Option<&TcpStream>; 2]) {
    for doublings in 0..9 {
        if !sockets.into_iter().flatten().any(is_delivering) {
            return;
        }
        sleep(Duration::from_millis(1 << doublings)).await;
    }
}

fn is_delivering(socket: &TcpStream) -> bool {
    socket.peer_addr().is_ok() && matches!(send_progress(socket), Ok((_, true)))
}
