//! Keeps a caller identifiable that connects, writes and closes before the agent has accepted.
//!
//! Once its FIN is acknowledged, the kernel keeps nothing of its owner. That takes about 40 ms. For
//! an agent that is later, a filter on the listener drops FINs until the caller has been looked up.

use std::io;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::LazyLock;

use mesh_sys::sock_diag::Diag;
use mesh_sys::tcp_info;
use socket2::{SockFilter, SockRef};

/// Makes the connections of `listener` drop segments with a FIN, each until `release_fin`.
///
/// # Errors
/// Newer kernels require `CAP_NET_ADMIN`.
pub fn hold_back_fins(listener: impl AsFd) -> io::Result<()> {
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_SET: u16 = 0x45;
    const KEEP_BYTES: u16 = 0x06;
    let (flags_offset, fin) = (13, 1);
    SockRef::from(&listener).attach_filter(&[
        SockFilter::new(LOAD_BYTE, 0, 0, flags_offset),
        SockFilter::new(JUMP_IF_SET, 0, 1, fin),
        SockFilter::new(KEEP_BYTES, 0, 0, 0),
        SockFilter::new(KEEP_BYTES, 0, 0, u32::MAX),
    ])
}

/// Removes that filter from a connection or a listener, and returns whether it had one.
pub(crate) fn release_fin(socket: impl AsFd) -> bool {
    SockRef::from(&socket).detach_filter().is_ok()
}

/// Returns whether a closed socket keeps its user, as it does from Linux 6.17 on.
pub(crate) fn kernel_keeps_users() -> bool {
    static KEEPS: LazyLock<bool> = LazyLock::new(|| {
        std::env::var_os("MESH_AGENT_STAMP_USERS").is_none() && try_closed_socket().unwrap_or(false)
    });
    *KEEPS
}

fn try_closed_socket() -> io::Result<bool> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let client = TcpStream::connect(listener.local_addr()?)?;
    let (accepted, _) = listener.accept()?;
    tcp_info::drop_incoming(&accepted, true)?;
    // Root is what an older kernel reports for all of them.
    let uid = rustix::process::geteuid().as_raw().max(1);
    std::os::unix::fs::fchown(&client, Some(uid), None)?;
    let ends = (client.local_addr()?, client.peer_addr()?);
    drop(client);
    let found = Diag::open()?.lookup(ends.0, ends.1).map_err(io::Error::other)?;
    Ok(found.is_some_and(|socket| socket.uid == uid))
}

/// Returns the user that nftables has written into the SYN of `accepted`.
pub(super) fn stamped_user(accepted: BorrowedFd<'_>) -> Option<u32> {
    mesh_core::intercept::stamped_user(&tcp_info::take_syn(accepted)?)
}
