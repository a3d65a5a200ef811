//! The kernel's side doors: who owns a local TCP socket, where a redirected connection was
//! going, passing descriptors between processes, and giving free memory back.
//!
//! This is the one crate where `unsafe` may stand, each block with a `SAFETY` comment and a test.
//! Only [`inherited`] and [`process`] have some: rustix wraps every other call needed here, and the netlink
//! messages are read and written as plain bytes.

pub mod fd_pass;
pub mod inherited;
pub mod original_dst;
pub mod process;
pub mod sock_diag;
