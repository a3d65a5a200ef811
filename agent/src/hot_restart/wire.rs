//! What the two processes say to each other: messages of JSON over a pair of sockets that keeps
//! their borders, some with descriptors.
//!
//! They may be of two releases. Messages and fields may be added; none changes its meaning.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use mesh_core::name::ServiceName;
use mesh_sys::fd_pass::{Received, recv_fds, send_fds};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::net::UnixDatagram;

/// Of what two processes say to each other.
const MESSAGE_BYTES_MAX: usize = 16 << 10;

/// A character takes up to 6 bytes there, and some up to 12.
const WHY_CHARS_MAX: usize = 1_000;

/// In the order in which they are said, if all goes well.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Message {
    /// Old to new: some of the listening sockets; whether more follow.
    Sockets { more: bool },
    /// New to old: it could take over.
    Prepared { pid: u32 },
    /// Old to new, with the lock of the data directory: it writes no more.
    Take,
    /// New to old: it serves.
    Serving,
    /// Old to new: the service manager listens to it from now on.
    Lead,
    /// New to old: another one takes over from the new one, so that the old one is to end soon.
    Over,
    /// New to old, before it serves: it cannot take over.
    Refused { why: String },
    /// New to old, at any time after [`Self::Lead`]: how many calls to the instance of a service on a port
    /// does it still carry? Questions are numbered.
    Calls { number: u64, service: ServiceName, port: u16 },
    /// Old to new: so many, with those of the process before it.
    Carries { number: u64, calls: u64 },
}

/// One end of the wire.
#[derive(Debug)]
pub(super) struct Wire(OwnedFd);

impl Wire {
    /// An end, and the other one for another process.
    pub(super) fn pair() -> io::Result<(Self, OwnedFd)> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (own, other) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        Ok((Self(own), other))
    }

    pub(super) fn new(end: OwnedFd) -> Self {
        Self(end)
    }

    /// Says `message`. The kernel holds more than the other side may be owed, so that this never
    /// waits.
    pub(super) fn say(&self, message: &Message, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        let bytes = serde_json::to_vec(message)?;
        send_fds(&self.0, &bytes, fds).map(drop)
    }

    /// What the other side says next; `UnexpectedEof` once its process has ended. Cancel safe.
    pub(super) async fn hear(&self) -> io::Result<(Message, Vec<OwnedFd>)> {
        // not quite what it is, but what has a message at a time and can be waited for
        let end = UnixDatagram::from_std(self.0.try_clone()?.into())?;
        let mut buffer = vec![0; MESSAGE_BYTES_MAX];
        let receive = || match recv_fds(&end, &mut buffer) {
            // it ended without having read all; what it said before comes next
            Err(why) if why.kind() == io::ErrorKind::ConnectionReset => recv_fds(&end, &mut buffer),
            received => received,
        };
        let Received { len, fds } = end.async_io(Interest::READABLE, receive).await?;
        match buffer.get(..len) {
            None | Some([]) => Err(io::ErrorKind::UnexpectedEof.into()),
            Some(text) => Ok((serde_json::from_slice(text)?, fds)),
        }
    }

    /// Resolves once the other side's process has ended. Cancel safe.
    pub(super) async fn gone(&self) {
        let goes_on = |heard: &io::Result<_>| {
            // a later release may say more
            !matches!(heard, Err(why) if why.kind() != io::ErrorKind::InvalidData)
        };
        while goes_on(&self.hear().await) {}
    }
}

/// `why`, as long as a message may be.
pub(super) fn refused(why: &str) -> Message {
    Message::Refused { why: why.chars().take(WHY_CHARS_MAX).collect() }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::os::fd::AsFd;

    use super::*;

    #[tokio::test]
    async fn messages_keep_their_borders_and_an_end_is_heard() {
        let (one, other) = Wire::pair().unwrap();
        let other = Wire::new(other);
        let long = refused(&"\"é".repeat(5_000));
        let file = tempfile::tempfile().unwrap();
        let said = [Message::Prepared { pid: 7 }, Message::Take, long.clone()];
        one.say(&said[0], &[]).unwrap();
        one.say(&said[1], &[file.as_fd()]).unwrap();
        one.say(&said[2], &[]).unwrap();
        for (message, fds) in said.iter().zip([0, 1, 0]) {
            let heard = other.hear().await.unwrap();
            assert_eq!((&heard.0, heard.1.len()), (message, fds));
        }
        drop(one);
        assert_eq!(other.hear().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        other.gone().await;
    }

    #[tokio::test]
    async fn last_words_are_heard_also_from_one_that_did_not_listen() {
        let (one, other) = Wire::pair().unwrap();
        let other = Wire::new(other);
        other.say(&refused("no room"), &[]).unwrap();
        one.say(&Message::Take, &[]).unwrap();
        drop(other);
        assert_eq!(one.hear().await.unwrap().0, refused("no room"));
        assert_eq!(one.hear().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn a_later_release_may_say_more() {
        let heard = serde_json::from_str::<Message>(r#"{"prepared":{"pid":7,"version":"9"}}"#);
        assert_eq!(heard.unwrap(), Message::Prepared { pid: 7 });
    }
}
