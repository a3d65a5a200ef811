//! Looks up the owner of a connection through sock_diag, querying twice to rule out port reuse.

use std::io;
use std::net::{SocketAddr, SocketAddrV6};
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, TryLockError};
use std::thread::available_parallelism;

use mesh_net::log_throttle::LogThrottle;
use mesh_sys::sock_diag::{Diag, DiagError, SocketInfo, TcpState};
use mesh_sys::sync::Unpoisoned;
use rustix::net::sockopt::socket_cookie;
use rustix::net::{Shutdown, getpeername, getsockname, shutdown};

use super::closed::release_fin;
use super::matching::UnknownReason;

const KERNEL_SOCKETS_MAX: usize = 64;

/// A pool of netlink sockets, about one per worker. A query holds one for a few microseconds.
#[derive(Debug)]
pub(super) struct SockDiagPool {
    /// A slot is `None` after an error, until the next query opens a new socket.
    sockets: Box<[Mutex<Option<Diag>>]>,
    next: AtomicUsize,
}

impl SockDiagPool {
    /// Opens the pool.
    ///
    /// # Errors
    /// Fails if a sock_diag socket cannot be opened.
    pub(super) fn open() -> io::Result<Self> {
        let cores = available_parallelism().map_or(1, usize::from);
        let first = Diag::open()?;
        let rest = (1..cores.min(KERNEL_SOCKETS_MAX)).map(|_| None);
        let sockets = std::iter::once(Some(first)).chain(rest).map(Mutex::new).collect();
        Ok(Self { sockets, next: AtomicUsize::new(0) })
    }

    /// Returns the local socket at the other end of `accepted`.
    ///
    /// Another process can take over the client's port as soon as the client resets its connection,
    /// while the data that it sent is still readable here. The result therefore counts only if the
    /// accepted socket, identified by its cookie, is still connected after the first lookup, and a
    /// second lookup finds the same client socket.
    pub(super) fn owner(
        &self, accepted: BorrowedFd<'_>, original_dst: Option<SocketAddr>,
    ) -> Result<SocketInfo, UnknownReason> {
        self.look_up_owner(accepted, original_dst).inspect_err(|_| _ = release_fin(accepted))
    }

    /// Returns the socket from `local` to `remote`, if the kernel knows one.
    pub(super) fn find(&self, local: SocketAddr, remote: SocketAddr) -> Option<SocketInfo> {
        self.query(|diag| diag.lookup(local, remote).map(Ok)).ok()?
    }

    /// Returns the addresses of all listeners, or none if the kernel does not tell.
    pub(super) fn listeners(&self) -> Vec<SocketAddr> {
        let all = self.query(|diag| diag.list(TcpState::LISTEN).map(Ok)).unwrap_or_default();
        all.into_iter().map(|socket| socket.local).collect()
    }

    fn look_up_owner(
        &self, accepted: BorrowedFd<'_>, original_dst: Option<SocketAddr>,
    ) -> Result<SocketInfo, UnknownReason> {
        let ended = |_| UnknownReason::Ended;
        let cookie = socket_cookie(accepted).map_err(ended)?;
        let local = address(getsockname(accepted).map(Some))?;
        let client = address(getpeername(accepted))?;
        let connection = AcceptedConnection {
            cookie,
            local,
            client,
            original_dst: original_dst.unwrap_or(local),
        };
        self.query(|diag| connection.owner(diag, accepted))
    }

    fn query<T>(
        &self, lookup: impl FnOnce(&mut Diag) -> Result<Result<T, UnknownReason>, DiagError>,
    ) -> Result<T, UnknownReason> {
        let failed = |error: &(dyn std::error::Error + 'static)| {
            static THROTTLE: LogThrottle = LogThrottle::per_minute(1);
            if let Some(suppressed) = THROTTLE.allow() {
                tracing::warn!(
                    error,
                    suppressed,
                    "cannot identify the caller: sock_diag query failed"
                );
            }
            UnknownReason::Kernel
        };
        let mut slot = self.socket();
        let mut diag = match slot.take() {
            Some(diag) => diag,
            None => Diag::open().map_err(|error| failed(&error))?,
        };
        // Return the socket to the pool only on success, so that a late response is never matched
        // to a new query.
        let result = lookup(&mut diag).map_err(|error| failed(&error))?;
        *slot = Some(diag);
        result
    }

    /// Returns an idle socket, or waits a few microseconds for one.
    fn socket(&self) -> MutexGuard<'_, Option<Diag>> {
        let start = self.next.fetch_add(1, Ordering::Relaxed);
        let socket_at = |at: usize| &self.sockets[(start.wrapping_add(at)) % self.sockets.len()];
        for at in 0..self.sockets.len() {
            match socket_at(at).try_lock() {
                Ok(slot) => return slot,
                Err(TryLockError::Poisoned(slot)) => return slot.into_inner(),
                Err(TryLockError::WouldBlock) => {}
            }
        }
        socket_at(0).lock().unpoisoned()
    }
}

/// An accepted connection: the socket's cookie and the addresses of both ends.
struct AcceptedConnection {
    cookie: u64,
    local: SocketAddr,
    client: SocketAddr,
    /// The destination address as the client's socket sees it.
    original_dst: SocketAddr,
}

impl AcceptedConnection {
    fn owner(
        &self, diag: &mut Diag, accepted: BorrowedFd<'_>,
    ) -> Result<Result<SocketInfo, UnknownReason>, DiagError> {
        let Some(first) = diag.lookup(self.client, self.original_dst)?.filter(has_owner) else {
            return Ok(Err(UnknownReason::Gone));
        };
        let own = match diag.lookup(self.local, self.client)? {
            // The listener of the instance addresses is bound to that interface.
            None => diag.lookup(on_loopback(self.local), self.client)?,
            found => found,
        };
        match own {
            Some(own) if own.cookie == self.cookie && CAN_SEND.contains(&own.state) => {}
            Some(_) | None => return Ok(Err(UnknownReason::Ended)),
        }
        let was_filtered = release_fin(accepted);
        // The client may have closed since the first lookup, after which only its cookie remains.
        Ok(match diag.lookup_unacknowledged(self.client, self.original_dst)? {
            Some((second, unacknowledged)) if second.cookie == first.cookie => {
                // Only its FIN is missing, which it would send again after 200 ms.
                if was_filtered && (second.state, unacknowledged) == (TcpState::FIN_WAIT1, 1) {
                    let _ended = shutdown(accepted, Shutdown::Read);
                }
                Ok(first)
            }
            Some(_) => Err(UnknownReason::Changed),
            None => Err(UnknownReason::Gone),
        })
    }
}

/// Scopes an IPv4 address to `lo`, which is interface 1 in every network namespace.
fn on_loopback(address: SocketAddr) -> SocketAddr {
    let SocketAddr::V4(v4) = address else { return address };
    SocketAddrV6::new(v4.ip().to_ipv6_mapped(), v4.port(), 0, 1).into()
}

/// The states in which the accepted socket can still send to the client: `ESTABLISHED` and
/// `CLOSE_WAIT`.
const CAN_SEND: [TcpState; 2] = [TcpState::ESTABLISHED, TcpState(8)];

/// The states of a client's socket in which it can still read: `ESTABLISHED`, `FIN_WAIT1`,
/// `FIN_WAIT2`. A socket that reuses its port reaches none of them without resetting ours.
const CAN_READ: [TcpState; 3] = [TcpState::ESTABLISHED, TcpState::FIN_WAIT1, TcpState(5)];

/// Returns whether `socket` is connected and whole. The remains of a closed one look like a socket in
/// `FIN_WAIT2` that belongs to root, but have neither an inode nor a cgroup.
fn has_owner(socket: &SocketInfo) -> bool {
    CAN_READ.contains(&socket.state)
        && (socket.inode != 0 || socket.cgroup_id.is_some() || socket.state == TcpState::FIN_WAIT1)
}

/// Converts an address of the accepted socket. A reset connection has no peer address.
fn address(
    found: rustix::io::Result<Option<rustix::net::SocketAddrAny>>,
) -> Result<SocketAddr, UnknownReason> {
    let found = found.ok().flatten().ok_or(UnknownReason::Ended)?;
    SocketAddr::try_from(found).map_err(|_| UnknownReason::Ended)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn matching_addresses_with_wrong_cookie_are_rejected() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = listener.local_addr().unwrap();
        let client = TcpStream::connect(local).unwrap();
        let (accepted, from) = listener.accept().unwrap();
        let mut diag = Diag::open().unwrap();
        let mut owner = |cookie| {
            let ends = AcceptedConnection { cookie, local, client: from, original_dst: local };
            ends.owner(&mut diag, accepted.as_fd()).unwrap().map(|found| found.cookie)
        };
        let cookie = socket_cookie(&accepted).unwrap();
        assert_eq!(owner(cookie), Ok(socket_cookie(&client).unwrap()));
        // Simulates the port being reused between reading the addresses and the first lookup.
        assert_eq!(owner(cookie + 1), Err(UnknownReason::Ended));
    }

    #[test]
    fn a_failed_socket_is_replaced() {
        let kernel = SockDiagPool::open().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        for _ in 0..kernel.sockets.len() * 2 {
            let failed = kernel.query::<()>(|_| Err(DiagError::NoAnswer));
            assert_eq!(failed, Err(UnknownReason::Kernel));
        }
        assert!(kernel.sockets.iter().all(|slot| slot.lock().unwrap().is_none()));
        for _ in 0..kernel.sockets.len() {
            kernel.owner(accepted.as_fd(), None).unwrap();
        }
        assert!(kernel.sockets.iter().all(|slot| slot.lock().unwrap().is_some()));
    }
}
