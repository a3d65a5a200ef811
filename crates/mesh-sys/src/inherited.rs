//! File descriptors inherited across exec, such as those that systemd stored for this process
//! (sd_listen_fds(3)).

use std::io;
use std::os::fd::{BorrowedFd, FromRawFd, OwnedFd, RawFd};

use rustix::io::{FdFlags, fcntl_getfd, fcntl_setfd};

/// Takes ownership of the inherited descriptors among the first `count`, starting at 3. Sets
/// close-on-exec on them, so that each is taken only once. Descriptors opened by this process are
/// not touched.
pub fn take(count: u32) -> Vec<OwnedFd> {
    let count = RawFd::try_from(count.min(COUNT_MAX)).unwrap_or(RawFd::MAX);
    (FIRST..FIRST.saturating_add(count)).filter_map(|fd| take_one(fd).ok().flatten()).collect()
}

#[allow(unsafe_code, reason = "there is no safe way to get a descriptor from its number")]
fn take_one(fd: RawFd) -> io::Result<Option<OwnedFd>> {
    // SAFETY: `fd` is not -1, and the borrow ends with this function. If the descriptor is not
    // open, or its owner closes it meanwhile, the two calls below fail with EBADF and change
    // nothing.
    let borrowed = unsafe { BorrowedFd::borrow_raw(fd) };
    let flags = fcntl_getfd(borrowed)?;
    if flags.contains(FdFlags::CLOEXEC) {
        return Ok(None);
    }
    fcntl_setfd(borrowed, flags | FdFlags::CLOEXEC)?;
    // SAFETY: the descriptor is open, and nothing in this process owns it: std, tokio and rustix
    // open everything close-on-exec, so one without that flag was inherited. It has the flag from
    // here on, so a second call cannot take it.
    Ok(Some(unsafe { OwnedFd::from_raw_fd(fd) }))
}

/// The first descriptor that systemd passes.
const FIRST: RawFd = 3;
/// More than systemd ever stores. Limits the system calls wasted on a bogus count.
const COUNT_MAX: u32 = 65_536;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::io::{Read, Write};
    use std::mem::ManuallyDrop;
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn only_inherited_descriptors_are_taken_and_only_once() {
        let (mut reader, writer) = io::pipe().unwrap();
        // Simulate an inherited descriptor: open, without close-on-exec, and with no owner.
        let passed = ManuallyDrop::new(rustix::io::dup(&writer).unwrap());
        let number = passed.as_raw_fd();
        let count = u32::try_from(number - FIRST).unwrap() + 1;
        let own = [reader.as_raw_fd(), writer.as_raw_fd()];
        drop(writer);

        let taken = take(count);
        assert!(taken.iter().all(|fd| !own.contains(&fd.as_raw_fd())), "{taken:?}");
        let mut found = taken.into_iter().filter(|fd| fd.as_raw_fd() == number);
        let mut file = std::fs::File::from(found.next().unwrap());
        assert!(take(count).iter().all(|fd| fd.as_raw_fd() != number), "taken twice");
        file.write_all(b"kept").unwrap();
        drop(file);
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        assert_eq!(text, "kept");
    }
}
