//! Queries the kernel for the owner of a local TCP socket (sock_diag(7)).
//!
//! A lookup is one request and one response, and identifies the socket by its two addresses as its
//! owner sees them. It needs no capability and takes a few microseconds on the calling thread.
//! `Diag::list` lists all sockets.

mod list;
mod wire;

use std::io;
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

pub use list::{SOCKETS_MAX, Socket};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::netlink::{SOCK_DIAG, SocketAddrNetlink};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recvfrom, sendto, socket_with,
};
use wire::{RESPONSE_LEN_MAX, Reply, parse, request};

/// The response timeout. The kernel responds during the send call, so this is never approached.
pub const ANSWER_TIMEOUT: Duration = Duration::from_millis(100);

/// Maximum number of datagrams read while waiting for the matching response.
const DATAGRAMS_MAX: usize = 8;

/// A TCP state, as numbered by the kernel (`TCP_ESTABLISHED` is 1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcpState(pub u8);

impl TcpState {
    /// Connected both ways: neither end has closed.
    pub const ESTABLISHED: Self = Self(1);
    /// Connecting.
    pub const SYN_SENT: Self = Self(2);
    /// It has sent its FIN, which is not acknowledged yet.
    pub const FIN_WAIT1: Self = Self(4);
    /// Waiting for connections.
    pub const LISTEN: Self = Self(10);
}

/// The kernel's information about a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketInfo {
    /// Its state at the time of the query.
    pub state: TcpState,
    /// The user that created it, in the caller's user namespace. Meaningless if `inode` is 0.
    pub uid: u32,
    /// Its inode; 0 once no process holds it.
    pub inode: u32,
    /// The kernel's unique ID for this socket, never reused until reboot.
    pub cookie: u64,
    /// The cgroup v2 ID of its creator, if the kernel reports it (Linux 5.9 and later).
    pub cgroup_id: Option<u64>,
}

/// An error querying sock_diag. A socket that does not exist is not an error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DiagError {
    /// The request could not be sent.
    #[error("cannot send a request to sock_diag")]
    Send(#[source] io::Error),
    /// The response could not be received.
    #[error("cannot receive a response from sock_diag")]
    Receive(#[source] io::Error),
    /// The kernel rejected the request.
    #[error("sock_diag rejected the request")]
    Refused(#[source] io::Error),
    /// The response could not be parsed.
    #[error("malformed response from sock_diag: {0}")]
    Malformed(&'static str),
    /// No matching response arrived in time.
    #[error("sock_diag did not respond within {ANSWER_TIMEOUT:?}")]
    NoAnswer,
    /// The two addresses are of different families.
    #[error("{local} and {remote} have different address families")]
    Families {
        /// The socket's own address.
        local: SocketAddr,
        /// The address of its peer.
        remote: SocketAddr,
    },
}

/// A netlink socket to the kernel's sock_diag, reusable for any number of sequential queries.
///
/// After any `DiagError` except `Families`, drop it and open a new one.
#[derive(Debug)]
pub struct Diag {
    socket: OwnedFd,
    sequence: u32,
}

impl Diag {
    /// Opens a socket to sock_diag in the calling thread's network namespace.
    ///
    /// # Errors
    /// Fails if the process is out of descriptors or the kernel lacks netlink.
    pub fn open() -> io::Result<Self> {
        let socket = socket_with(
            AddressFamily::NETLINK,
            SocketType::DGRAM,
            SocketFlags::CLOEXEC,
            Some(SOCK_DIAG),
        )?;
        set_socket_timeout(&socket, Timeout::Recv, Some(ANSWER_TIMEOUT))?;
        set_socket_timeout(&socket, Timeout::Send, Some(ANSWER_TIMEOUT))?;
        Ok(Self { socket, sequence: 0 })
    }

    /// Looks up the TCP socket that is bound to `local` and connected to `remote`, as its owner
    /// sees it.
    ///
    /// Returns `None` if there is none. IPv4-mapped addresses are treated as IPv4 and match sockets
    /// of both families. Blocks the thread for microseconds, or twice `ANSWER_TIMEOUT` in the worst
    /// case. To find a socket that is bound to an interface, give its index as the scope ID of
    /// `local`. If the port of `remote` is 0, finds the listener that takes connections to `local`.
    ///
    /// # Errors
    /// Returns a `DiagError` if the kernel does not respond or the response is malformed.
    pub fn lookup(
        &mut self, local: SocketAddr, remote: SocketAddr,
    ) -> Result<Option<SocketInfo>, DiagError> {
        Ok(self.lookup_unacknowledged(local, remote)?.map(|(info, _)| info))
    }

    /// Like `lookup`, with the number of bytes that the peer has not acknowledged. A FIN is one.
    ///
    /// # Errors
    /// The same as `lookup`.
    pub fn lookup_unacknowledged(
        &mut self, local: SocketAddr, remote: SocketAddr,
    ) -> Result<Option<(SocketInfo, u32)>, DiagError> {
        let query =
            wire::SocketQuery::new(local, remote).ok_or(DiagError::Families { local, remote })?;
        self.sequence = self.sequence.wrapping_add(1);
        self.send_request(&request(&query, self.sequence))?;
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let mut buffer = [MaybeUninit::uninit(); RESPONSE_LEN_MAX];
        for _ in 0..DATAGRAMS_MAX {
            let datagram = self.receive(&mut buffer)?;
            match datagram.map(|bytes| parse(bytes, self.sequence, &query)).transpose()? {
                Some(Reply::Found(info, bytes)) => return Ok(Some((info, bytes))),
                Some(Reply::Missing) => return Ok(None),
                Some(Reply::NotOurs) | None if Instant::now() < deadline => {}
                Some(Reply::NotOurs) | None => break,
            }
        }
        Err(DiagError::NoAnswer)
    }

    fn send_request(&self, bytes: &[u8]) -> Result<(), DiagError> {
        let kernel = SocketAddrNetlink::new(0, 0);
        let sent = retry_on_intr(|| sendto(&self.socket, bytes, SendFlags::empty(), &kernel));
        sent.map(drop).map_err(|error| DiagError::Send(error.into()))
    }

    /// Receives the next datagram. Returns `None` if a signal interrupted the call or the sender is
    /// not the kernel.
    fn receive<'b>(&self, buf: &'b mut [MaybeUninit<u8>]) -> Result<Option<&'b [u8]>, DiagError> {
        let (filled, len, from) = match recvfrom(&self.socket, buf, RecvFlags::TRUNC) {
            Ok(((filled, _), len, from)) => (filled, len, from),
            Err(Errno::INTR) => return Ok(None),
            Err(Errno::AGAIN) => return Err(DiagError::NoAnswer),
            Err(error) => return Err(DiagError::Receive(error.into())),
        };
        // Only accept datagrams from port 0, which is the kernel.
        match from.and_then(|from| SocketAddrNetlink::try_from(from).ok()).map(|from| from.pid()) {
            // A datagram larger than the buffer was truncated, and is too long to be a valid
            // response.
            Some(0) => filled.get(..len).map(Some).ok_or(DiagError::Malformed("too long")),
            Some(_) | None => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests;
