//! The hot restart protocol: JSON messages, some with file descriptors, over a `SOCK_SEQPACKET`
//! socket pair.
//!
//! The two processes may be of different releases. Messages and fields may be added, but none may
//! change its meaning.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use mesh_core::name::ServiceName;
use mesh_core::time::UnixMillis;
use mesh_proxy::CutCount;
use mesh_sys::fd_pass::{Received, recv_fds, send_fds};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::net::UnixDatagram;

/// Maximum size of a hot restart message, in bytes.
const MESSAGE_BYTES_MAX: usize = 16 << 10;

/// Maximum length of an error message in characters. One takes up to 6 bytes in JSON, and some up
/// to 12.
const WHY_CHARS_MAX: usize = 1_000;

/// The protocol's messages, in the order of a successful hot restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RestartMessage {
    /// Old to new: a batch of listening sockets, whether more follow, and how many processes are
    /// older than the sender.
    Sockets {
        more: bool,
        #[serde(default)]
        older: usize,
    },
    /// New to old: the new process is ready to take over, and whether it understands `Adopt`.
    Prepared {
        pid: u32,
        #[serde(default)]
        adopts: bool,
    },
    /// Old to new, with the data directory lock: the old process has stopped writing.
    Take,
    /// New to old: the new process is serving.
    Serving,
    /// Old to new, with a socket for each: the new process takes the sender's place towards the
    /// older processes.
    Adopt,
    /// Old to new: systemd treats the new process as the main one.
    Lead,
    /// New to old: the old process must exit soon. Releases that do not adopt older processes send
    /// this when they are replaced in turn.
    Over,
    /// New to old, before serving: the new process cannot take over.
    Refused { why: String },
    /// New to old, any time after `Lead`: a numbered query for the in-flight requests to a
    /// service's instance on a port.
    Calls { number: u64, service: ServiceName, port: u16 },
    /// New to old: like `Calls`, for the redirected connections of a local service or of the host.
    /// Only a process whose report has `counts_redirected` responds.
    Redirected { number: u64, service: Option<ServiceName> },
    /// Old to new: the count, including that of older processes that were not adopted.
    Carries { number: u64, calls: u64 },
    /// New to old, every second: asks for a `Report`, and says whether the sender has a live stream
    /// to the servers, and whether it is the old process's direct successor.
    Poll { is_connected: bool, is_next: bool },
    /// Old to new, after each `Poll` and before it exits.
    Report(OldProcessReport),
}

/// What an old process tells the main one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OldProcessReport {
    pub(super) version: String,
    pub(super) replaced_at: UnixMillis,
    /// The number of open connections.
    pub(super) open: u64,
    /// The connections that it has cut since its last report.
    pub(super) cuts: Vec<CutCount>,
    /// Whether its release has transparent services.
    #[serde(default)]
    pub(super) counts_redirected: bool,
}

/// One end of the socket pair.
#[derive(Debug)]
pub(super) struct RestartSocket(OwnedFd);

impl RestartSocket {
    /// Creates a socket pair. The second end is for the other process.
    pub(super) fn pair() -> io::Result<(Self, OwnedFd)> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (own, other) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        Ok((Self(own), other))
    }

    pub(super) fn new(end: OwnedFd) -> Self {
        Self(end)
    }

    /// Sends `message`. This never blocks, because the kernel buffer exceeds what can be
    /// outstanding.
    pub(super) fn send(&self, message: &RestartMessage, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        let bytes = serde_json::to_vec(message)?;
        send_fds(&self.0, &bytes, fds).map(drop)
    }

    /// Receives the next message, or `UnexpectedEof` once the other process has exited. Cancel
    /// safe.
    pub(super) async fn recv(&self) -> io::Result<(RestartMessage, Vec<OwnedFd>)> {
        // This is not a datagram socket, but `UnixDatagram` offers readiness with message
        // boundaries.
        let end = UnixDatagram::from_std(self.0.try_clone()?.into())?;
        end.async_io(Interest::READABLE, || self.try_recv()).await
    }

    /// Like `recv`, but fails with `WouldBlock` instead of waiting.
    pub(super) fn try_recv(&self) -> io::Result<(RestartMessage, Vec<OwnedFd>)> {
        let mut buffer = vec![0; MESSAGE_BYTES_MAX];
        let Received { len, fds } = match recv_fds(&self.0, &mut buffer) {
            // The peer exited with unread input. Its earlier messages can still be read.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => {
                recv_fds(&self.0, &mut buffer)
            }
            received => received,
        }?;
        match buffer.get(..len) {
            None | Some([]) => Err(io::ErrorKind::UnexpectedEof.into()),
            Some(text) => Ok((serde_json::from_slice(text)?, fds)),
        }
    }

    /// Resolves once the other process has exited. Cancel safe.
    pub(super) async fn wait_for_peer_exit(&self) {
        let is_alive = |received: &io::Result<_>| {
            // A later release may send unknown messages.
            !matches!(received, Err(error) if error.kind() != io::ErrorKind::InvalidData)
        };
        while is_alive(&self.recv().await) {}
    }
}

impl AsFd for RestartSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Builds a `Refused` message, truncating `why` to fit.
pub(super) fn refused(reason: &str) -> RestartMessage {
    RestartMessage::Refused { why: reason.chars().take(WHY_CHARS_MAX).collect() }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[tokio::test]
    async fn message_boundaries_are_kept_and_exit_is_detected() {
        let (one, other) = RestartSocket::pair().unwrap();
        let other = RestartSocket::new(other);
        let long = refused(&"\"é".repeat(5_000));
        let file = tempfile::tempfile().unwrap();
        let said =
            [RestartMessage::Prepared { pid: 7, adopts: true }, RestartMessage::Take, long.clone()];
        one.send(&said[0], &[]).unwrap();
        one.send(&said[1], &[file.as_fd()]).unwrap();
        one.send(&said[2], &[]).unwrap();
        for (message, fds) in said.iter().zip([0, 1, 0]) {
            let received = other.recv().await.unwrap();
            assert_eq!((&received.0, received.1.len()), (message, fds));
        }
        drop(one);
        assert_eq!(other.recv().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        other.wait_for_peer_exit().await;
    }

    #[tokio::test]
    async fn last_message_is_received_after_connection_reset() {
        let (one, other) = RestartSocket::pair().unwrap();
        let other = RestartSocket::new(other);
        other.send(&refused("no room"), &[]).unwrap();
        one.send(&RestartMessage::Take, &[]).unwrap();
        drop(other);
        assert_eq!(one.recv().await.unwrap().0, refused("no room"));
        assert_eq!(one.recv().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn unknown_fields_are_ignored() {
        let received =
            serde_json::from_str::<RestartMessage>(r#"{"prepared":{"pid":7,"version":"9"}}"#);
        assert_eq!(received.unwrap(), RestartMessage::Prepared { pid: 7, adopts: false });
    }
}
