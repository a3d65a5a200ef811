//! Low-level Linux interfaces: the owner of a local TCP socket, the original destination of a
//! redirected connection, passing file descriptors between processes, sending with io_uring, and
//! returning free memory to the kernel.
//!
//! This is the only crate that may use `unsafe`, and each block has a `SAFETY` comment and a test.
//! It is used only for calls that rustix lacks, and netlink messages are encoded
//! and parsed as plain bytes.

pub mod fd_pass;
pub mod inherited;
pub mod original_dst;
pub mod process;
pub mod send_ring;
pub mod sock_diag;
pub mod sync;
pub mod tcp_info;
pub mod unix_peer;
