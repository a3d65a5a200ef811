//! How long the agent waits to deliver data whose sender believes that it has arrived.

use std::time::Duration;

use mesh_http::Transport;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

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
