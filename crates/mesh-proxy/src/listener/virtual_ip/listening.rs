//! Reads this host's listening TCP ports from `/proc`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddrV4};

/// The addresses of a listener, from the narrowest to the widest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    OneAddress,
    /// It may or may not take IPv4 too.
    AllIpv6,
    AllIpv4,
}

/// Returns the ports of all listeners in this network namespace except those in `own`, each with its
/// widest scope. Does blocking I/O.
///
/// # Errors
/// Fails if the kernel's socket tables cannot be read.
pub(super) fn ports(own: &BTreeSet<SocketAddrV4>) -> io::Result<BTreeMap<u16, Scope>> {
    let mut ports = BTreeMap::new();
    for list in ["/proc/self/net/tcp", "/proc/self/net/tcp6"] {
        let lines = match File::open(list) {
            Ok(file) => BufReader::new(file).lines(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue, // The host has no IPv6.
            Err(error) => return Err(error),
        };
        for line in lines.skip(1) {
            // Listeners are listed first, and may be followed by a hundred thousand connections.
            let Some((address, scope, port)) = parse_listener(&line?) else { break };
            if !address.is_some_and(|address| own.contains(&SocketAddrV4::new(address, port))) {
                let widest = ports.entry(port).or_insert(scope);
                *widest = scope.max(*widest);
            }
        }
    }
    Ok(ports)
}

/// Parses a line that describes a listener, such as `0: 0100007F:1F90 00000000:0000 0A ...`.
/// Returns the address, if it is IPv4, the scope and the port.
fn parse_listener(line: &str) -> Option<(Option<Ipv4Addr>, Scope, u16)> {
    let mut words = line.split_whitespace().skip(1);
    let (local, _remote, state) = (words.next()?, words.next()?, words.next()?);
    let (address, port) = local.rsplit_once(':')?;
    let port = u16::from_str_radix(port, 16).ok().filter(|_| state == "0A")?;
    let scope = match address.len() {
        _ if address.bytes().any(|digit| digit != b'0') => Scope::OneAddress,
        8 => Scope::AllIpv4,
        _ => Scope::AllIpv6,
    };
    // The kernel prints the address as a native-endian integer.
    let address = u32::from_str_radix(address, 16).ok().filter(|_| address.len() == 8);
    Some((address.map(|address| Ipv4Addr::from(address.to_ne_bytes())), scope, port))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use std::net::{SocketAddr, TcpListener, TcpStream};

    use super::*;

    #[test]
    fn listeners_are_found_and_connections_are_not() {
        // Another test may listen on another address at a port that the kernel chooses.
        let four = (29_000..29_100).find_map(|port| TcpListener::bind(("127.0.0.1", port)).ok());
        let six = TcpListener::bind("[::1]:0").ok();
        let port = |listener: &TcpListener| listener.local_addr().unwrap().port();
        let four = four.unwrap();
        let closed = (29_500..29_600).find_map(|port| TcpListener::bind(("127.0.0.1", port)).ok());
        let closed = closed.unwrap();
        let _client = TcpStream::connect(closed.local_addr().unwrap()).unwrap();
        let (stream, _) = closed.accept().unwrap();
        drop(closed);
        let everywhere = TcpListener::bind("0.0.0.0:0").unwrap();
        let found = ports(&BTreeSet::new()).unwrap();
        assert_eq!(found[&port(&four)], Scope::OneAddress);
        assert_eq!(found[&port(&everywhere)], Scope::AllIpv4);
        assert!(six.iter().all(|six| found.contains_key(&port(six))));
        assert!(!found.contains_key(&stream.local_addr().unwrap().port()));
        let SocketAddr::V4(own) = four.local_addr().unwrap() else {
            panic!("expected an IPv4 address")
        };
        assert!(!ports(&BTreeSet::from([own])).unwrap().contains_key(&own.port()), "it is our own");
    }
}
