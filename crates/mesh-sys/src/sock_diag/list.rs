//! All TCP sockets of this network namespace at once.

use std::net::SocketAddr;

use super::wire::{self, FAMILIES};
use super::{Diag, DiagError, SocketInfo, TcpState};

/// The most sockets that are listed: beyond it the rest is left out.
pub const SOCKETS_MAX: usize = 100_000;

/// The kernel fills datagrams of at most 32 KiB.
const DATAGRAM_LEN_MAX: usize = 64 << 10;

/// A socket with its two ends, as its owner sees them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Socket {
    /// Where it is bound.
    pub local: SocketAddr,
    /// Where it is connected to; port 0 for a listener.
    pub remote: SocketAddr,
    /// What else is known of it.
    pub info: SocketInfo,
}

impl Diag {
    /// Lists the TCP sockets that are in `state`, of both families. Blocks the thread: some
    /// microseconds for each.
    ///
    /// # Errors
    /// As [`Diag::lookup`].
    pub fn list(&mut self, state: TcpState) -> Result<Vec<Socket>, DiagError> {
        let mut found = Vec::new();
        let mut buffer = vec![0; DATAGRAM_LEN_MAX];
        for family in FAMILIES {
            self.sequence = self.sequence.wrapping_add(1);
            self.ask(&wire::list_request(family, state, self.sequence))?;
            loop {
                let Some(datagram) = self.receive(&mut buffer)? else { continue };
                if wire::parse_list(datagram, self.sequence, &mut found)? {
                    break;
                }
            }
        }
        Ok(found)
    }
}
