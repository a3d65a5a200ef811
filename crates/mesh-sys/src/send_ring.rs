//! Sends on many sockets in one system call, with io_uring.
//!
//! Seccomp cannot filter io_uring operations, so the ring is restricted to `send`. Sends are
//! non-blocking, so the kernel uses a buffer only during `SendRing::send_all`.

use std::io;
use std::os::fd::RawFd;

use io_uring::register::Restriction;
use io_uring::{IoUring, opcode, types};
use rustix::net::SendFlags;

/// A ring that only the thread which opened it can use.
pub struct SendRing(IoUring);

impl SendRing {
    /// Opens a ring for up to `entries` sends at a time.
    ///
    /// # Errors
    /// Fails before Linux 6.1, and where a sysctl, seccomp or SELinux forbids io_uring.
    pub fn open(entries: u32) -> io::Result<Self> {
        let mut builder = IoUring::builder();
        builder.dontfork().setup_r_disabled().setup_single_issuer().setup_defer_taskrun();
        let ring = builder.setup_submit_all().build(entries)?;
        ring.submitter().register_restrictions(&mut [Restriction::sqe_op(opcode::Send::CODE)])?;
        ring.submitter().register_enable_rings()?;
        Ok(Self(ring))
    }

    /// Makes as many of the `sends` as the ring has room for. Each has an index, at which `sent`
    /// gets the number of bytes that its socket has taken. A send that fails leaves that unchanged.
    ///
    /// # Errors
    /// Fails if the kernel has not begun all of them. The ring is then closed, because its queue
    /// still points to the data.
    #[expect(unsafe_code, reason = "io_uring has no safe interface")]
    pub fn send_all<'a>(
        mut self, sends: impl Iterator<Item = (usize, RawFd, &'a [u8])>, sent: &mut [usize],
    ) -> io::Result<Self> {
        let flags = (SendFlags::DONTWAIT | SendFlags::NOSIGNAL).bits().cast_signed();
        let mut queue = self.0.submission();
        for (index, socket, data) in sends.take(queue.capacity()) {
            let len = u32::try_from(data.len()).unwrap_or(u32::MAX);
            let send = opcode::Send::new(types::Fd(socket), data.as_ptr(), len).flags(flags);
            // SAFETY: `data` outlives this call. By its end the entry has completed, or the ring
            // is closed without having submitted it.
            let _has_room = unsafe { queue.push(&send.build().user_data(index as u64)) };
        }
        let queued = queue.len();
        drop(queue);
        let submitted = self.0.submit_and_wait(queued)?;
        while self.0.completion().len() < submitted {
            // No send waits, but returning before its end would free data that is in use.
            let _interrupted = self.0.submit_and_wait(submitted);
        }
        for done in self.0.completion() {
            let total = sent.get_mut(done.user_data() as usize);
            total.zip(done.result().try_into().ok()).into_iter().for_each(|(all, len)| *all = len);
        }
        if submitted < queued { Err(io::ErrorKind::OutOfMemory.into()) } else { Ok(self) }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::io::Read;
    use std::os::fd::AsRawFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    fn open() -> Option<SendRing> {
        SendRing::open(4).inspect_err(|error| println!("skipped: no io_uring: {error}")).ok()
    }

    #[test]
    fn full_and_closed_sockets_hold_up_no_other() {
        let Some(ring) = open() else { return };
        let [mut small, slow, closed] = [(); 3].map(|()| UnixStream::pair().unwrap());
        drop(closed.1);
        let (large, mut sent) = (vec![7; 64 << 20], [0; 4]);
        let sends = [(&slow.0, &*large), (&slow.0, b"x"), (&closed.0, b"x"), (&small.0, b"hello")];
        let sends = sends.iter().enumerate().map(|(at, (to, data))| (at, to.as_raw_fd(), *data));
        ring.send_all(sends, &mut sent).unwrap();
        assert!((1..large.len()).contains(&sent[0]), "{sent:?}");
        assert_eq!(sent[1..], [0, 0, 5]);
        let mut received = [0; 5];
        small.1.read_exact(&mut received).unwrap();
        assert_eq!(&received, b"hello");
    }

    #[test]
    #[expect(unsafe_code, reason = "io_uring has no safe interface")]
    fn other_operations_are_refused() {
        let Some(SendRing(mut ring)) = open() else { return };
        // SAFETY: this operation has no buffer.
        unsafe { ring.submission().push(&opcode::Nop::new().build()).unwrap() };
        ring.submit_and_wait(1).unwrap();
        let code = ring.completion().next().unwrap().result();
        assert_eq!(-code, rustix::io::Errno::ACCESS.raw_os_error());
    }
}
