//! Tells which IP addresses this host has.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use mesh_sys::sync::Unpoisoned;

/// Returns whether the host has IPv6 addresses but no IPv4 address, apart from loopback. The answer
/// may be a few seconds old.
pub(crate) fn lacks_ipv4() -> bool {
    const REMEMBERED: Duration = Duration::from_secs(10);
    static LAST: Mutex<Option<(Instant, bool)>> = Mutex::new(None);
    let look = || {
        let mut all = host_addresses().into_iter().filter(|ip| !ip.is_loopback()).peekable();
        (Instant::now(), all.peek().is_some() && all.all(|ip| ip.is_ipv6()))
    };
    let mut last = LAST.lock().unpoisoned();
    last.take_if(|(at, _)| at.elapsed() >= REMEMBERED);
    last.get_or_insert_with(look).1
}

/// Returns the temporary IPv6 addresses (RFC 8981), which change daily and which no caller dials.
pub(crate) fn temporary_addresses() -> BTreeSet<IpAddr> {
    const TEMPORARY: u32 = 1;
    let listing = std::fs::read_to_string("/proc/net/if_inet6").unwrap_or_default();
    let temporary = listing.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let address = Ipv6Addr::from_bits(u128::from_str_radix(fields.first()?, 16).ok()?);
        (u32::from_str_radix(fields.get(4)?, 16).ok()? & TEMPORARY != 0).then_some(address.into())
    });
    temporary.collect()
}

/// Returns the addresses of all interfaces, except link-local IPv6 addresses.
pub(crate) fn host_addresses() -> BTreeSet<IpAddr> {
    let read = |name: &str| std::fs::read_to_string(Path::new("/proc/net").join(name));
    let (routes, ipv6) =
        (read("fib_trie").unwrap_or_default(), read("if_inet6").unwrap_or_default());
    let ipv4 = routes.lines().zip(routes.lines().skip(1)).filter_map(|(leaf, route)| {
        leaf.rsplit(' ')
            .next()?
            .parse::<IpAddr>()
            .ok()
            .filter(|_| route.ends_with("/32 host LOCAL"))
    });
    let ipv6 = ipv6.lines().filter_map(|line| {
        let address = Ipv6Addr::from_bits(u128::from_str_radix(line.split(' ').next()?, 16).ok()?);
        (!address.is_unicast_link_local()).then_some(address.into())
    });
    ipv4.chain(ipv6).collect()
}

/// Returns whether this host has `ip` now. It asks the routing table, because `ip_nonlocal_bind` lets
/// any bind succeed. No packet is sent.
pub(crate) fn is_own(ip: IpAddr) -> bool {
    let source = match ip {
        // Services get their addresses from 127.64.0.0 upwards, and instances from 127.128.0.0/10.
        IpAddr::V4(ip) if ip.is_loopback() => return !matches!(ip.octets()[1], 64..72 | 128..),
        IpAddr::V4(_) => ip,
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    UdpSocket::bind((source, 0))
        .and_then(|socket| socket.connect((ip, 1)).and_then(|()| socket.local_addr()))
        .is_ok_and(|local| local.ip() == ip)
}

/// Returns whether this host would call the neighbors of its address `ip` from another address, as
/// it does if a failover manager has added `ip`. No packet is sent.
pub(crate) fn is_secondary(ip: IpAddr) -> bool {
    let neighbor = |bits: u8| match ip {
        IpAddr::V4(ip) => IpAddr::V4((ip.to_bits() ^ u32::from(bits)).into()),
        IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() ^ u128::from(bits)).into()),
    };
    let source_towards = |neighbor: IpAddr| {
        let any = if ip.is_ipv4() { IpAddr::from([0; 4]) } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect((neighbor, 1)).and_then(|()| socket.local_addr()).ok()
    };
    // A neighbor may be the broadcast address, or another address of this host.
    let mut others = (1..=7).map(neighbor).filter(|neighbor| !is_own(*neighbor));
    others.find_map(source_towards).is_some_and(|source| source.ip() != ip)
}
