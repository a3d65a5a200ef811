//! Passing open descriptors to another process over a unix socket (`SCM_RIGHTS`, unix(7)).

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// Maximum number of descriptors in one message. Use several messages to pass more.
///
/// This is below the kernel's limit of 253, and small enough for a stack buffer.
pub const FDS_MAX: usize = 64;

/// The contents of one received message.
#[derive(Debug)]
pub struct Received {
    /// The number of bytes written to the caller's buffer. 0 means end of stream.
    pub len: usize,
    /// The descriptors in the sender's order, with close-on-exec set. At most `FDS_MAX`.
    pub fds: Vec<OwnedFd>,
}

/// Sends `bytes` with `fds` attached to the first byte, and returns the number of bytes sent.
///
/// A stream socket may accept only part of `bytes`, along with all of `fds`; send the rest without
/// descriptors. Follows the socket's blocking mode: a full non-blocking socket sends nothing and
/// returns `io::ErrorKind::WouldBlock`.
///
/// # Errors
/// `io::ErrorKind::InvalidInput` if `bytes` is empty (descriptors need at least one byte) or there
/// are more than `FDS_MAX` descriptors. Otherwise the kernel's error.
pub fn send_fds(socket: impl AsFd, bytes: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<usize> {
    if bytes.is_empty() {
        return Err(invalid("found no bytes to send, expected at least 1".to_owned()));
    }
    if fds.len() > FDS_MAX {
        let found = fds.len();
        return Err(invalid(format!("found {found} descriptors, expected at most {FDS_MAX}")));
    }
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FDS_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !fds.is_empty() && !control.push(SendAncillaryMessage::ScmRights(fds)) {
        return Err(invalid(format!("{} descriptors do not fit one message", fds.len())));
    }
    // With NOSIGNAL, a closed receiver causes an error instead of SIGPIPE.
    Ok(sendmsg(socket, &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL)?)
}

/// Receives bytes into `buffer`, along with any attached descriptors.
///
/// Follows the socket's blocking mode. Every descriptor that arrives is either returned or closed.
///
/// # Errors
/// `io::ErrorKind::InvalidData` if the sender attached more than `FDS_MAX` descriptors; some are
/// lost in that case, so the whole message is rejected. Otherwise the kernel's error.
pub fn recv_fds(socket: impl AsFd, buffer: &mut [u8]) -> io::Result<Received> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FDS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let message =
        recvmsg(socket, &mut [IoSliceMut::new(buffer)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let fds: Vec<OwnedFd> = control
        .drain()
        .filter_map(|message| match message {
            RecvAncillaryMessage::ScmRights(fds) => Some(fds),
            _ => None,
        })
        .flatten()
        .collect();
    if message.flags.contains(ReturnFlags::CTRUNC) || fds.len() > FDS_MAX {
        let reason = format!("message has more than {FDS_MAX} descriptors");
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    Ok(Received { len: message.bytes, fds })
}

fn invalid(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, reason)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::fs::File;
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn passed_pipe_end_is_usable() {
        let (left, right) = UnixStream::pair().unwrap();
        let (mut reader, writer) = io::pipe().unwrap();
        assert_eq!(send_fds(&left, b"take", &[writer.as_fd()]).unwrap(), 4);
        drop(writer);

        let mut buffer = [0; 16];
        let got = recv_fds(&right, &mut buffer).unwrap();
        assert_eq!((got.fds.len(), &buffer[..got.len]), (1, &b"take"[..]));
        let flags = rustix::io::fcntl_getfd(&got.fds[0]).unwrap();
        assert!(flags.contains(rustix::io::FdFlags::CLOEXEC), "must not leak into children");

        let mut passed = File::from(got.fds.into_iter().next().unwrap());
        passed.write_all(b"through").unwrap();
        drop(passed);
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        assert_eq!(text, "through");
    }

    #[test]
    fn the_number_of_descriptors_is_bounded() {
        let (left, right) = UnixStream::pair().unwrap();
        let full = [left.as_fd(); FDS_MAX];
        assert_eq!(send_fds(&left, b"x", &full).unwrap(), 1);
        assert_eq!(recv_fds(&right, &mut [0; 4]).unwrap().fds.len(), FDS_MAX);

        let over = [left.as_fd(); FDS_MAX + 1];
        let error = send_fds(&left, b"x", &over).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
        let error = send_fds(&left, b"", &[]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    }

    #[test]
    fn message_with_too_many_descriptors_is_rejected() {
        let (left, right) = UnixStream::pair().unwrap();
        let over = [left.as_fd(); FDS_MAX + 20];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FDS_MAX + 20))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        assert!(control.push(SendAncillaryMessage::ScmRights(&over)));
        sendmsg(&left, &[IoSlice::new(b"x")], &mut control, SendFlags::empty()).unwrap();
        let error = recv_fds(&right, &mut [0; 4]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn plain_bytes_and_eof_carry_no_descriptors() {
        let (mut left, right) = UnixStream::pair().unwrap();
        left.write_all(b"hi").unwrap();
        let got = recv_fds(&right, &mut [0; 8]).unwrap();
        assert_eq!((got.len, got.fds.len()), (2, 0));
        drop(left);
        assert_eq!(recv_fds(&right, &mut [0; 8]).unwrap().len, 0);
        assert!(
            send_fds(&right, b"x", &[]).is_err(),
            "a closed receiver causes an error, not a signal"
        );
    }
}
