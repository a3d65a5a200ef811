//! Where processes of this host listen, as the kernel lists it.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddrV4};

/// The ports on which anybody listens in this network namespace but at `own`. Blocks on reading.
///
/// # Errors
/// If the kernel's lists cannot be read.
pub(super) fn ports(own: &BTreeSet<SocketAddrV4>) -> io::Result<BTreeSet<u16>> {
    let mut ports = BTreeSet::new();
    for list in ["/proc/self/net/tcp", "/proc/self/net/tcp6"] {
        let lines = match File::open(list) {
            Ok(file) => BufReader::new(file).lines(),
            Err(why) if why.kind() == io::ErrorKind::NotFound => continue, // no IPv6
            Err(why) => return Err(why),
        };
        for line in lines.skip(1) {
            // listeners come first, and behind them there may be a hundred thousand connections
            let Some((address, port)) = listener(&line?) else { break };
            if !address.is_some_and(|address| own.contains(&SocketAddrV4::new(address, port))) {
                ports.insert(port);
            }
        }
    }
    Ok(ports)
}

/// The address, if it is one of IPv4, and the port of a line that tells of a listener:
/// `0: 0100007F:1F90 00000000:0000 0A ...`.
fn listener(line: &str) -> Option<(Option<Ipv4Addr>, u16)> {
    let mut words = line.split_whitespace().skip(1);
    let (local, _remote, state) = (words.next()?, words.next()?, words.next()?);
    let (address, port) = local.rsplit_once(':')?;
    let port = u16::from_str_radix(port, 16).ok().filter(|_| state == "0A")?;
    // the address as it lies in memory
    let address = u32::from_str_radix(address, 16).ok().filter(|_| address.len() == 8);
    Some((address.map(|address| Ipv4Addr::from(address.to_ne_bytes())), port))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use std::net::{SocketAddr, TcpListener, TcpStream};

    use super::*;

    #[test]
    fn listeners_are_found_and_connections_are_not() {
        let [four, six] = ["127.0.0.1:0", "[::1]:0"].map(|any| TcpListener::bind(any).ok());
        let port = |listener: &TcpListener| listener.local_addr().unwrap().port();
        let four = four.unwrap();
        let stream = TcpStream::connect(four.local_addr().unwrap()).unwrap();
        let found = ports(&BTreeSet::new()).unwrap();
        assert!(found.contains(&port(&four)));
        assert!(six.iter().all(|six| found.contains(&port(six))));
        assert!(!found.contains(&stream.local_addr().unwrap().port()));
        let SocketAddr::V4(own) = four.local_addr().unwrap() else { panic!("of IPv4") };
        assert!(!ports(&BTreeSet::from([own])).unwrap().contains(&own.port()), "it is our own");
    }
}
