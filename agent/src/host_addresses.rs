//! Reads this host's IP addresses from `/proc`.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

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
