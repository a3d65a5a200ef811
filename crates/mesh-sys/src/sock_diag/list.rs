//! Lists all TCP or UDP sockets in this network namespace.

use std::mem::MaybeUninit;
use std::net::SocketAddr;

use super::wire::{self, FAMILIES};
use super::{Diag, DiagError, SocketInfo, TcpState};

/// Maximum number of sockets listed. Any more are omitted.
pub const SOCKETS_MAX: usize = 100_000;

/// The kernel fills datagrams of at most 32 KiB.
const DATAGRAM_LEN_MAX: usize = 64 << 10;

/// A socket with its two addresses, as its owner sees them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Socket {
    /// Its local address.
    pub local: SocketAddr,
    /// Its peer's address, with port 0 for a listener.
    pub remote: SocketAddr,
    /// Its state and owner.
    pub info: SocketInfo,
}

impl Diag {
    /// Lists the IPv4 and IPv6 TCP sockets that are in `state`. Blocks the thread for a few
    /// microseconds per socket.
    ///
    /// # Errors
    /// The same as `lookup`.
    pub fn list(&mut self, state: TcpState) -> Result<Vec<Socket>, DiagError> {
        self.dump(Some(state))
    }

    /// Lists the IPv4 and IPv6 UDP sockets. The remote port of one that is not connected is 0.
    ///
    /// # Errors
    /// The same as `lookup`. The kernel refuses if it lacks the module `udp_diag`.
    pub fn list_udp(&mut self) -> Result<Vec<Socket>, DiagError> {
        self.dump(None)
    }

    fn dump(&mut self, state: Option<TcpState>) -> Result<Vec<Socket>, DiagError> {
        let mut found = Vec::new();
        let mut buffer = vec![MaybeUninit::uninit(); DATAGRAM_LEN_MAX];
        for family in FAMILIES {
            self.sequence = self.sequence.wrapping_add(1);
            self.send_request(&wire::list_request(family, state, self.sequence))?;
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
