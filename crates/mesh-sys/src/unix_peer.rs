//! What the kernel knows about the process at the other end of a Unix socket, beyond its user.

use std::ffi::{c_int, c_ulong};
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};

use crate::tcp_info::get_at;

// SAFETY: this matches the signature in <sys/ioctl.h> on Linux.
#[allow(unsafe_code, reason = "rustix lacks this request")]
unsafe extern "C" {
    fn ioctl(fd: c_int, request: c_ulong, ...) -> c_int;
}

const SOL_SOCKET: c_int = 1;
const SO_NETNS_COOKIE: c_int = 71;
const SO_PEERPIDFD: c_int = 77;
/// `_IOWR(0xFF, 11, struct pidfd_info)`, for the 64 bytes that it had at first.
const PIDFD_GET_INFO: c_ulong = 0xc040_ff0b;
const PIDFD_INFO_CGROUPID: u64 = 4;

/// Returns the number of the network namespace of `socket`, which no other will ever have. An accepted
/// Unix socket has that of its client.
///
/// # Errors
/// Fails before Linux 5.14.
pub fn network_cookie(socket: impl AsFd) -> io::Result<u64> {
    Ok(u64::from_ne_bytes(get_at(socket, SOL_SOCKET, SO_NETNS_COOKIE)?.0))
}

/// Returns a pidfd for the process that has connected `socket`, or `None` before Linux 6.5.
///
/// # Errors
/// Fails if that process is gone.
pub fn peer_process(socket: impl AsFd) -> io::Result<Option<OwnedFd>> {
    match get_at(socket, SOL_SOCKET, SO_PEERPIDFD) {
        // SAFETY: the kernel has just opened this descriptor, and nothing else owns it.
        #[allow(unsafe_code, reason = "rustix lacks this option")]
        Ok((fd, _)) => Ok(Some(unsafe { OwnedFd::from_raw_fd(c_int::from_ne_bytes(fd)) })),
        Err(error)
            if error.raw_os_error() == Some(rustix::io::Errno::NOPROTOOPT.raw_os_error()) =>
        {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Returns the ID of the cgroup of `process`. That needs Linux 6.13, and a process that still runs.
pub fn cgroup_id(process: impl AsFd) -> Option<u64> {
    let mut info = [PIDFD_INFO_CGROUPID, 0, 0, 0, 0, 0, 0, 0];
    // SAFETY: the kernel accesses at most the 64 bytes that the request names, which `info` has.
    #[allow(unsafe_code, reason = "rustix lacks this request")]
    let status = unsafe { ioctl(process.as_fd().as_raw_fd(), PIDFD_GET_INFO, &raw mut info) };
    (status == 0 && info[0] & PIDFD_INFO_CGROUPID != 0).then_some(info[1])
}
