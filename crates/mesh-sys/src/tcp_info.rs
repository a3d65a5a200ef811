//! The options of TCP sockets that rustix lacks, such as `TCP_INFO` (tcp(7)).

use std::ffi::{c_int, c_void};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

// SAFETY: these match the signatures in <sys/socket.h> on Linux.
#[allow(unsafe_code, reason = "rustix lacks these options")]
unsafe extern "C" {
    fn getsockopt(fd: c_int, level: c_int, name: c_int, value: *mut c_void, len: *mut u32)
    -> c_int;
    fn setsockopt(fd: c_int, level: c_int, name: c_int, value: *const c_void, len: u32) -> c_int;
}

const IPPROTO_TCP: c_int = 6;
const TCP_INFO: c_int = 11;
const TCP_SAVE_SYN: c_int = 27;
const TCP_SAVED_SYN: c_int = 28;
const TCP_RTO_MAX_MS: c_int = 44;
/// The levels and names of `IP_MINTTL` and `IPV6_MINHOPCOUNT`.
const MIN_TTL: [(c_int, c_int); 2] = [(0, 21), (41, 73)];

/// Returns the bytes that the peer has acknowledged so far, and whether more are waiting to be sent
/// or acknowledged.
///
/// # Errors
/// Fails if `socket` is not a TCP socket.
pub fn send_progress(socket: impl AsFd) -> io::Result<(u64, bool)> {
    let (info, _) = get(socket, TCP_INFO)?;
    let [unacked, notsent_bytes] = [24, 144].map(|at| u32::from_ne_bytes(field(&info, at)));
    Ok((u64::from_ne_bytes(field(&info, 120)), unacked > 0 || notsent_bytes > 0))
}

/// Returns the bytes that the kernel has not sent yet.
///
/// # Errors
/// Fails if `socket` is not a TCP socket.
pub fn unsent_bytes(socket: impl AsFd) -> io::Result<u64> {
    Ok(u32::from_ne_bytes(field(&get(socket, TCP_INFO)?.0, 144)).into())
}

/// Returns for how long the peer has been silent, if it has ignored two retransmissions or probes.
///
/// # Errors
/// Fails if `socket` is not a TCP socket.
pub fn silence(socket: impl AsFd) -> io::Result<Option<Duration>> {
    let info @ [_, _, retransmits, probes, ..] = get::<152>(socket, TCP_INFO)?.0;
    let last_ack_recv = u32::from_ne_bytes(field(&info, 56));
    Ok((retransmits.max(probes) >= 2).then(|| Duration::from_millis(last_ack_recv.into())))
}

/// Returns the shortest round trip that the kernel has measured, or `None` before the first.
///
/// # Errors
/// Fails if `socket` is not a TCP socket.
pub fn round_trip(socket: impl AsFd) -> io::Result<Option<Duration>> {
    let min_rtt = u32::from_ne_bytes(field(&get(socket, TCP_INFO)?.0, 148));
    Ok((min_rtt != u32::MAX).then(|| Duration::from_micros(min_rtt.into())))
}

/// Returns the segments sent, those of them that were retransmitted, and the smoothed round trip
/// in microseconds. The counts wrap around.
///
/// # Errors
/// Fails if `socket` is not a TCP socket.
pub fn segments(socket: impl AsFd) -> io::Result<[u32; 3]> {
    let (info, _) = get(socket, TCP_INFO)?;
    Ok([136, 100, 68].map(|at| u32::from_ne_bytes(field(&info, at))))
}

/// Returns a field from the beginning of `struct tcp_info`, as of Linux 4.6.
fn field<const N: usize>(info: &[u8; 152], at: usize) -> [u8; N] {
    std::array::from_fn(|byte| info[at + byte])
}

/// Returns the value of a TCP option, and its length.
fn get<const N: usize>(socket: impl AsFd, name: c_int) -> io::Result<([u8; N], usize)> {
    get_at(socket, IPPROTO_TCP, name)
}

/// Like `get`, for an option of any `level`.
pub(crate) fn get_at<const N: usize>(
    socket: impl AsFd, level: c_int, name: c_int,
) -> io::Result<([u8; N], usize)> {
    let (mut bytes, mut len, fd) = ([0_u8; N], N as u32, socket.as_fd().as_raw_fd());
    // SAFETY: the kernel writes at most `len` bytes to `bytes`, which has that size.
    #[allow(unsafe_code, reason = "rustix lacks these options")]
    let status = unsafe { getsockopt(fd, level, name, (&raw mut bytes).cast(), &raw mut len) };
    if status == 0 { Ok((bytes, len as usize)) } else { Err(io::Error::last_os_error()) }
}

/// Limits the time between retransmissions to `max`, which must be from 1 to 120 seconds.
///
/// # Errors
/// Fails before Linux 6.15.
pub fn limit_retransmission_interval(socket: impl AsFd, max: Duration) -> io::Result<()> {
    let millis = c_int::try_from(max.as_millis()).unwrap_or(c_int::MAX);
    set(socket, (IPPROTO_TCP, TCP_RTO_MAX_MS), millis)
}

/// Makes the kernel drop all that arrives for `socket`, or stop that. It demands the highest TTL,
/// which needs no privilege.
///
/// # Errors
/// Fails if `socket` is not an IP socket.
pub fn drop_incoming(socket: impl AsFd, drops: bool) -> io::Result<()> {
    let [ipv4, ipv6] = MIN_TTL.map(|option| set(&socket, option, if drops { 255 } else { 0 }));
    ipv4.or(ipv6)
}

/// Makes epoll report `socket` again if it has unread data, which setting `SO_RCVLOWAT` does.
pub fn report_unread(socket: impl AsFd) {
    let _not_a_socket = set(socket, (1, 18), 1);
}

/// Makes `listener` keep the SYN of each connection for `take_syn`.
///
/// # Errors
/// Fails if it is not a TCP socket.
pub fn save_syns(listener: impl AsFd) -> io::Result<()> {
    set(listener, (IPPROTO_TCP, TCP_SAVE_SYN), 1)
}

/// Returns the IP and TCP headers of the SYN of the accepted `socket`, once, if they were kept.
pub fn take_syn(socket: impl AsFd) -> Option<Vec<u8>> {
    let (syn, len) = get::<512>(socket, TCP_SAVED_SYN).ok()?;
    syn.get(..len).filter(|syn| !syn.is_empty()).map(<[u8]>::to_vec)
}

fn set(socket: impl AsFd, (level, name): (c_int, c_int), value: c_int) -> io::Result<()> {
    let (fd, len) = (socket.as_fd().as_raw_fd(), size_of::<c_int>() as u32);
    // SAFETY: the kernel reads `len` bytes from `value`, which has that size.
    #[allow(unsafe_code, reason = "rustix lacks these options")]
    let status = unsafe { setsockopt(fd, level, name, (&raw const value).cast(), len) };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::time::Instant;

    use super::*;

    #[test]
    fn progress_follows_what_the_peer_accepts() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        let (before, is_outstanding) = send_progress(&client).unwrap();
        assert!(!is_outstanding);
        client.set_nonblocking(true).unwrap();
        let sent: usize = std::iter::from_fn(|| client.write(&[0; 65_536]).ok()).sum();
        assert!(send_progress(&client).unwrap().1, "the peer does not read");
        server.read_exact(&mut vec![0; sent]).unwrap();
        let deadline = Instant::now() + Duration::from_secs(10);
        while send_progress(&client).unwrap() != (before + sent as u64, false) {
            assert!(Instant::now() < deadline, "{:?} of {sent}", send_progress(&client));
            std::thread::sleep(Duration::from_millis(5));
        }
        let [sent, retransmitted, rtt_us] = segments(&client).unwrap();
        assert!(sent > 2 && retransmitted < sent && rtt_us > 0, "{sent} {retransmitted} {rtt_us}");
        assert!(limit_retransmission_interval(&client, Duration::ZERO).is_err());
    }
}
