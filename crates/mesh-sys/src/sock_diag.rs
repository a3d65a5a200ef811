//! Asking the kernel who owns a TCP socket of this host (sock_diag(7)).
//!
//! One request, one answer: the socket is named by its two addresses, as its owner sees them. The
//! question needs no capability and takes a few microseconds, without leaving the calling thread.
//! [`Diag::list`] asks for all of them.

mod list;
mod wire;

use std::io;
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
use wire::{ANSWER_LEN_MAX, Reply, parse, request};

/// The longest wait for an answer. The kernel answers within the send, so this is never near.
pub const ANSWER_TIMEOUT: Duration = Duration::from_millis(100);

/// The most datagrams read while looking for the one that answers.
const DATAGRAMS_MAX: usize = 8;

/// The state of a TCP socket, as the kernel counts them (`TCP_ESTABLISHED` is 1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcpState(pub u8);

impl TcpState {
    /// Connected both ways: neither end has closed.
    pub const ESTABLISHED: Self = Self(1);
    /// Waiting for connections.
    pub const LISTEN: Self = Self(10);
}

/// What the kernel knows of a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketInfo {
    /// Its state at the time of the answer.
    pub state: TcpState,
    /// The user who made it, in our user namespace. Means nothing while `inode` is 0.
    pub uid: u32,
    /// Its inode; 0 once no process holds it.
    pub inode: u32,
    /// The kernel's number of this very socket: never given to another until reboot.
    pub cookie: u64,
    /// The cgroup v2 its maker was in, if the kernel says (Linux 5.9 and later).
    pub cgroup_id: Option<u64>,
}

/// Why the kernel gave no answer. A socket that does not exist is an answer, not an error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DiagError {
    /// The question could not be sent.
    #[error("cannot ask sock_diag")]
    Send(#[source] io::Error),
    /// The answer could not be received.
    #[error("cannot receive the answer of sock_diag")]
    Receive(#[source] io::Error),
    /// The kernel refused the question.
    #[error("sock_diag refused the question")]
    Refused(#[source] io::Error),
    /// The answer is none we know how to read.
    #[error("the answer of sock_diag is malformed: {0}")]
    Malformed(&'static str),
    /// No answer to this question came in time.
    #[error("sock_diag gave no answer within {ANSWER_TIMEOUT:?}")]
    NoAnswer,
    /// The two addresses are of different families.
    #[error("a socket from {local} to {remote} cannot be, expected one address family")]
    Families {
        /// The socket's own address.
        local: SocketAddr,
        /// The address of its peer.
        remote: SocketAddr,
    },
}

/// An open netlink socket to the kernel's sock_diag, for any number of questions, one at a time.
///
/// After any [`DiagError`] but `Families` drop it and open another.
#[derive(Debug)]
pub struct Diag {
    socket: OwnedFd,
    sequence: u32,
}

impl Diag {
    /// Opens a socket to sock_diag, in the network namespace of the calling thread.
    ///
    /// # Errors
    /// If the kernel gives no such socket (out of descriptors, or built without netlink).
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

    /// Looks up the TCP socket bound to `local` and connected to `remote`, as its owner sees it.
    ///
    /// `None` if there is none. IPv4-mapped addresses are taken as the IPv4 ones they stand for,
    /// and find sockets of both families. Blocks the thread for microseconds, at the very most for
    /// twice [`ANSWER_TIMEOUT`].
    ///
    /// # Errors
    /// [`DiagError`] if the kernel did not answer, or not in a way that can be read.
    pub fn lookup(
        &mut self, local: SocketAddr, remote: SocketAddr,
    ) -> Result<Option<SocketInfo>, DiagError> {
        let question =
            wire::Question::new(local, remote).ok_or(DiagError::Families { local, remote })?;
        self.sequence = self.sequence.wrapping_add(1);
        self.ask(&request(&question, self.sequence))?;
        self.answer(&question)
    }

    fn answer(&self, question: &wire::Question) -> Result<Option<SocketInfo>, DiagError> {
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let mut buffer = [0; ANSWER_LEN_MAX];
        for _ in 0..DATAGRAMS_MAX {
            let datagram = self.receive(&mut buffer)?;
            match datagram.map(|bytes| parse(bytes, self.sequence, question)).transpose()? {
                Some(Reply::Found(info)) => return Ok(Some(info)),
                Some(Reply::Missing) => return Ok(None),
                Some(Reply::NotOurs) | None if Instant::now() < deadline => {}
                Some(Reply::NotOurs) | None => break,
            }
        }
        Err(DiagError::NoAnswer)
    }

    fn ask(&self, bytes: &[u8]) -> Result<(), DiagError> {
        let kernel = SocketAddrNetlink::new(0, 0);
        let sent = retry_on_intr(|| sendto(&self.socket, bytes, SendFlags::empty(), &kernel));
        sent.map(drop).map_err(|error| DiagError::Send(error.into()))
    }

    /// The next datagram; none if a signal came first, or it is not the kernel's.
    fn receive<'b>(&self, buffer: &'b mut [u8]) -> Result<Option<&'b [u8]>, DiagError> {
        let (len, from) = match recvfrom(&self.socket, &mut *buffer, RecvFlags::TRUNC) {
            Ok((_, len, from)) => (len, from),
            Err(Errno::INTR) => return Ok(None),
            Err(Errno::AGAIN) => return Err(DiagError::NoAnswer),
            Err(error) => return Err(DiagError::Receive(error.into())),
        };
        // Port 0 is the kernel: nothing else may answer for it.
        match from.and_then(|from| SocketAddrNetlink::try_from(from).ok()).map(|from| from.pid()) {
            // Longer than the buffer: cut off, and longer than any answer to our question.
            Some(0) => buffer.get(..len).map(Some).ok_or(DiagError::Malformed("too long")),
            Some(_) | None => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests;
