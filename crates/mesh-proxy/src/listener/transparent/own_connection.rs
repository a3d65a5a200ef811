//! Serves a connection of the agent itself that the kernel has redirected.
//!
//! The conntrack entry of a caller's connection outlives a reset by ten seconds. If the agent dials
//! the same destination from the same port meanwhile, it inherits the redirect. Another port works,
//! unless the rules really do redirect the agent.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Mutex, MutexGuard};

use mesh_http::Transport;
use mesh_sys::sync::Unpoisoned;
use rustix::net::sockopt::{set_socket_keepalive, set_socket_oobinline};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::{PASSED_CONNECT, PASSED_IDLE};
use crate::connection::tracker::Registration;
use crate::tcp::{self, StreamEnd, StreamTimeouts};

/// The source port of a second attempt, which is listed until this is dropped.
struct SecondPort(u16);

impl Drop for SecondPort {
    fn drop(&mut self) {
        second_ports().remove(&self.0);
    }
}

fn second_ports() -> MutexGuard<'static, BTreeSet<u16>> {
    static PORTS: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    PORTS.lock().unpoisoned()
}

/// Returns whether `accepted` has come back although it was dialed from another port.
pub(super) fn is_loop(accepted: &TcpStream) -> bool {
    accepted.peer_addr().ok().is_none_or(|peer| second_ports().contains(&peer.port()))
}

/// Relays `accepted` to `destination`. It has been authorized and counted already.
pub(super) async fn relay(
    mut accepted: TcpStream, destination: SocketAddr, registration: Registration,
) {
    accepted.abort();
    let Ok(Ok((mut callee, _port))) = timeout(PASSED_CONNECT, dial(&accepted, destination)).await
    else {
        return;
    };
    callee.abort();
    let settings = (StreamTimeouts::half_closed(PASSED_IDLE, true), None);
    if tcp::copy(&mut accepted, &mut callee, settings, &registration.close).await.1
        == StreamEnd::Done
    {
        accepted.cancel_abort();
        callee.cancel_abort();
    }
}

async fn dial(
    accepted: &TcpStream, destination: SocketAddr,
) -> io::Result<(TcpStream, SecondPort)> {
    let (socket, any) = match destination {
        SocketAddr::V4(_) => (TcpSocket::new_v4()?, Ipv4Addr::UNSPECIFIED.into()),
        SocketAddr::V6(_) => (TcpSocket::new_v6()?, Ipv6Addr::UNSPECIFIED.into()),
    };
    // Linux prefers odd ports for `bind`, and gave the caller an even one.
    socket.bind(SocketAddr::new(any, 0))?;
    let port = SecondPort(socket.local_addr()?.port());
    second_ports().insert(port.0);
    set_socket_keepalive(&socket, true)?;
    set_socket_oobinline(&socket, true)?;
    socket.set_nodelay(true)?;
    accepted.set_nodelay(true)?;
    Ok((socket.connect(destination).await?, port))
}
