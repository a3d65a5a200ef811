//! Tells when something is deleted from some nftables tables.
//!
//! It reads the kernel's events itself, because `nft monitor` of nftables 1.0.6 crashes on changes
//! to sets of ranges of addresses and ports.

use std::io;
use std::time::Duration;

use rustix::net::netlink::{NETFILTER, SocketAddrNetlink};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::{sleep, timeout};

/// The bit of `NFNLGRP_NFTABLES`.
const NFTABLES_GROUP: u32 = 1 << 6;

/// `NFT_MSG_DELTABLE`, `DELCHAIN`, `DELRULE`, `DELSET` and `DELSETELEM`, and the same five of
/// `nft destroy`.
const DELETIONS: [u16; 10] = [2, 5, 8, 11, 14, 26, 27, 28, 29, 30];

/// Those that delete a table.
const TABLE_DELETIONS: [u16; 2] = [2, 26];

/// Where an event has the name of its table, which is its first attribute.
const TABLE_OFFSET: usize = 24;

/// The events of one change arrive within this time.
const EVENTS_SETTLE: Duration = Duration::from_millis(20);

/// A netlink socket. Tokio only waits for it, as for any datagram socket.
#[derive(Debug)]
pub struct RuleDeletions(UdpSocket, [&'static [&'static str]; 2]);

impl RuleDeletions {
    /// Watches for any deletion from `tables`, and for the deletion of one of `whole_tables`.
    ///
    /// # Errors
    /// Fails without `CAP_NET_ADMIN`.
    pub fn subscribe(
        tables: &'static [&'static str], whole_tables: &'static [&'static str],
    ) -> io::Result<Self> {
        let (family, flags) =
            (AddressFamily::NETLINK, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK);
        let socket = rustix::net::socket_with(family, SocketType::RAW, flags, Some(NETFILTER))?;
        rustix::net::bind(&socket, &SocketAddrNetlink::new(0, NFTABLES_GROUP))?;
        UdpSocket::from_std(socket.into()).map(|socket| Self(socket, [tables, whole_tables]))
    }

    /// Waits up to `limit`, and returns whether there was a deletion, or events have been lost.
    pub async fn next(&self, limit: Duration) -> bool {
        let mut buffer = vec![0; 1 << 16];
        let mut receive = || {
            let (length, _) = rustix::net::recv(&self.0, &mut buffer[..], RecvFlags::empty())?;
            Ok(has_deletion(&buffer[..length], self.1))
        };
        let deletion = async {
            while let Ok(false) = self.0.async_io(Interest::READABLE, &mut receive).await {}
        };
        if timeout(limit, deletion).await.is_err() {
            return false;
        }
        sleep(EVENTS_SETTLE).await;
        while receive().is_ok() {}
        true
    }
}

fn has_deletion(mut events: &[u8], [tables, whole_tables]: [&[&str]; 2]) -> bool {
    while let Some((length, rest)) = events.split_first_chunk()
        && let Some((kind, table)) = rest.first_chunk().zip(events.get(TABLE_OFFSET..))
    {
        let (kind, name) =
            (u16::from_ne_bytes(*kind) & 0xff, table.split(|byte| *byte == 0).next());
        let is_in = |all: &[&str]| all.iter().any(|table| Some(table.as_bytes()) == name);
        if DELETIONS.contains(&kind) && is_in(tables)
            || TABLE_DELETIONS.contains(&kind) && is_in(whole_tables)
        {
            return true;
        }
        let length = (u32::from_ne_bytes(*length) as usize).max(1).next_multiple_of(4);
        events = events.get(length..).unwrap_or_default();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_deletions_from_watched_tables_count() {
        let event = |kind: u16, table: &str| {
            let mut bytes = [&48_u32.to_ne_bytes()[..], &(0xa00 | kind).to_ne_bytes()].concat();
            bytes.resize(TABLE_OFFSET, 0);
            bytes.extend(table.bytes());
            bytes.resize(48, 0);
            bytes
        };
        let others = [event(6, "mesh"), event(14, "mesh_handshakes"), event(2, "filter")].concat();
        let watched: [&[&str]; 2] = [&["mesh"], &["mesh_handshakes"]];
        assert!(!has_deletion(&others, watched));
        assert!(has_deletion(&[others, event(8, "mesh")].concat(), watched));
        assert!(has_deletion(&event(2, "mesh_handshakes"), watched));
    }
}
