//! Parses the kernel's tables in /proc/PID/net. Pure.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// A line of `tcp` or `tcp6`. Those of `udp` and `udp6` begin with the same columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TcpSocket {
    pub(super) local: SocketAddr,
    /// `None` for a listener.
    pub(super) remote: Option<SocketAddr>,
}

impl TcpSocket {
    pub(super) fn parse(line: &str) -> Option<Self> {
        const LISTEN: &str = "0A";
        let mut words = line.split_whitespace().skip(1);
        let (local, remote) = (socket_address(words.next()?)?, socket_address(words.next()?)?);
        Some(Self { local, remote: (words.next()? != LISTEN).then_some(remote) })
    }
}

/// The kernel prints an address as 32-bit words in the machine's byte order.
fn socket_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let word = |at: usize| Some(u32::from_str_radix(ip.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    let ip = match ip.len() {
        8 => IpAddr::from(word(0)?),
        _ => <[u8; 16]>::try_from([word(0)?, word(8)?, word(16)?, word(24)?].concat()).ok()?.into(),
    };
    Some((ip.to_canonical(), u16::from_str_radix(port, 16).ok()?).into())
}

/// Returns the addresses in `fib_trie` and `if_inet6` that a neighbor may dial.
pub(super) fn own_addresses(fib_trie: &str, if_inet6: &str) -> Vec<IpAddr> {
    let (mut all, mut leaf) = (Vec::new(), None);
    for line in fib_trie.lines().map(str::trim) {
        match line.strip_prefix("|-- ") {
            Some(address) => leaf = address.parse::<Ipv4Addr>().ok().map(IpAddr::from),
            None => all.extend(leaf.filter(|_| line == "/32 host LOCAL")),
        }
    }
    let ipv6 = |line: &str| Some(Ipv6Addr::from(u128::from_str_radix(line.get(..32)?, 16).ok()?));
    let ipv6 = if_inet6.lines().filter_map(ipv6).filter(|ip| !ip.is_unicast_link_local());
    all.extend(ipv6.map(IpAddr::from));
    all.retain(|ip| !ip.is_loopback());
    all.sort();
    all.dedup();
    all
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn sockets_are_read_as_the_kernel_prints_them() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = listener.local_addr().unwrap();
        let client = TcpStream::connect(local).unwrap();
        let remote = client.local_addr().ok();
        // The kernel may skip a line while other sockets come and go.
        let is_listed = |want: TcpSocket| {
            let read = |_| std::fs::read_to_string("/proc/self/net/tcp").unwrap();
            (0..5)
                .map(read)
                .any(|all| all.lines().filter_map(TcpSocket::parse).any(|it| it == want))
        };
        assert!(is_listed(TcpSocket { local, remote: None }));
        assert!(is_listed(TcpSocket { local, remote }));
    }

    #[test]
    fn only_addresses_for_neighbors_count() {
        let trie = "Main:\n +-- 0.0.0.0/0 3 0 5\n |-- 127.0.0.1\n /32 host LOCAL\n\
                    |-- 172.18.0.0\n /16 link UNICAST\n |-- 172.18.0.2\n /32 host LOCAL\n\
                    |-- 172.18.255.255\n /32 link BROADCAST\n";
        let six = "fd000000000000000000000000000002 02 40 00 80 eth0\n\
                   fe800000000000000000000000000002 02 40 20 80 eth0\n\
                   00000000000000000000000000000001 01 80 10 80 lo\n";
        assert_eq!(format!("{:?}", own_addresses(trie, six)), "[172.18.0.2, fd00::2]");
    }
}
