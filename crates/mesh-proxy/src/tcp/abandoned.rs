//! Notices that the caller of a half-closed connection is gone.
//!
//! A caller's FIN does not say whether it still waits for a response. If the callee neither
//! responds nor closes, both agents would keep the connection, although the caller's kernel forgets
//! a closed socket after a minute. Keepalive probes on loopback find that out.

use std::io;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

use super::RelayEnd;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// The most that Linux allows. Only a reset is to end the connection, because the agent may be
/// discarding the caller's packets while another host is silent.
const PROBES_MAX: u32 = 127;

#[derive(Debug, Default)]
pub(super) struct AbandonWatch(Option<Pin<Box<Sleep>>>);

impl AbandonWatch {
    /// Returns whether `caller`, which has closed its direction, is gone and all that it sent has
    /// been passed on to `callee`. Wakes the task for the next check.
    pub(super) fn poll(
        &mut self, cx: &mut Context<'_>, caller: &impl RelayEnd, callee: &impl RelayEnd,
    ) -> bool {
        let timer = self.0.get_or_insert_with(|| Box::pin(sleep(CHECK_INTERVAL)));
        while timer.as_mut().poll(cx).is_ready() {
            let is_reset = |socket| probe(socket).is_err();
            if (caller.has_failed() || caller.socket().is_some_and(is_reset))
                && callee.has_sent_end()
            {
                return true;
            }
            timer.as_mut().reset(Instant::now() + CHECK_INTERVAL);
        }
        false
    }
}

/// Fails if `socket` has been reset. Otherwise makes the kernel probe a caller on this host.
fn probe(socket: &TcpStream) -> io::Result<()> {
    socket.peer_addr()?;
    if socket.local_addr()?.ip().is_loopback() && sockopt::tcp_keepcnt(socket)? != PROBES_MAX {
        sockopt::set_tcp_keepidle(socket, CHECK_INTERVAL)?;
        sockopt::set_tcp_keepintvl(socket, CHECK_INTERVAL)?;
        sockopt::set_tcp_keepcnt(socket, PROBES_MAX)?;
        sockopt::set_socket_keepalive(socket, true)?;
    }
    Ok(())
}
