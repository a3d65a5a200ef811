//! Deletes the conntrack entries of the connections that had their source address replaced
//! (linux/netfilter/nfnetlink_conntrack.h).
//!
//! Such an entry outlasts its connection by two minutes, and has the caller's address with a port
//! that the caller may choose itself. While a NAT chain exists, the kernel moves that direct
//! connection to another port. After the last chain has gone, it drops the packets.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use mesh_core::intercept::MemberRules;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

/// The size of `nlmsghdr`, which `nfgenmsg` follows.
const HEADER_LEN: usize = 16;
const REQUEST: u16 = 1;
const DUMP: u16 = 0x300;

const ENTRY: u16 = 0x100;
const GET: u16 = 0x101;
const DELETE: u16 = 0x102;

const ORIGINAL_TUPLE: u16 = 1;
const STATUS: u16 = 3;
const ADDRESSES: u16 = 1;
const DESTINATION_V4: u16 = 2;
const DESTINATION_V6: u16 = 4;
const SOURCE_AND_DESTINATION_NAT: u8 = 0x30;

/// The agent must have stopped, because its open connections would break.
pub(super) fn forget_translations() -> io::Result<()> {
    let open = || {
        let (family, flags) = (AddressFamily::NETLINK, SocketFlags::CLOEXEC);
        rustix::net::socket_with(family, SocketType::RAW, flags, Some(netlink::NETFILTER))
    };
    let (listing, deleting, mut buffer) = (open()?, open()?, vec![0; 1 << 16]);
    rustix::net::send(&listing, &message(GET, DUMP, &[0; 4]), SendFlags::empty())?;
    loop {
        let (len, _) = rustix::net::recv(&listing, &mut buffer[..], RecvFlags::empty())?;
        let mut rest = &buffer[..len];
        while let Some(&[a, b, c, d, e, f]) = rest.first_chunk() {
            let len = u32::from_ne_bytes([a, b, c, d]) as usize;
            // Any other message ends the listing, also on a kernel without conntrack.
            let is_entry = u16::from_ne_bytes([e, f]) == ENTRY;
            let Some(entry) = rest.get(HEADER_LEN..len).filter(|_| is_entry) else { return Ok(()) };
            if is_translated(entry) == Some(true) {
                rustix::net::send(&deleting, &message(DELETE, 0, entry), SendFlags::empty())?;
            }
            rest = rest.get(len.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

fn message(kind: u16, flags: u16, body: &[u8]) -> Vec<u8> {
    let len = ((HEADER_LEN + body.len()) as u32).to_ne_bytes();
    [&len[..], &kind.to_ne_bytes(), &(REQUEST | flags).to_ne_bytes(), &[0; 8], body].concat()
}

fn is_translated(entry: &[u8]) -> Option<bool> {
    let attributes = entry.get(4..)?;
    let addresses = find(find(attributes, ORIGINAL_TUPLE)?, ADDRESSES)?;
    let dialed: IpAddr = match find(addresses, DESTINATION_V4) {
        Some(bytes) => Ipv4Addr::from(*bytes.first_chunk()?).into(),
        None => Ipv6Addr::from(*find(addresses, DESTINATION_V6)?.first_chunk::<16>()?).into(),
    };
    let nat = find(attributes, STATUS)?.last()? & SOURCE_AND_DESTINATION_NAT;
    Some(dialed == MemberRules::dialed_address(dialed) && nat == SOURCE_AND_DESTINATION_NAT)
}

/// Returns the value of an attribute. The upper bits of its type are flags.
fn find(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let &[a, b, c, d] = attributes.first_chunk()?;
        let len = usize::from(u16::from_ne_bytes([a, b]));
        let value = attributes.get(4..len)?;
        if u16::from_ne_bytes([c, d]) & 0x3fff == kind {
            return Some(value);
        }
        attributes = attributes.get(len.next_multiple_of(4)..)?;
    }
}
