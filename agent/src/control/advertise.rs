//! [`Place`]: where other agents dial this one, for as long as it runs.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use mesh_core::api::AddressRequest;
use mesh_core::name::ZoneName;
use mesh_net::files;
use mesh_net::telemetry::Chain;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::config::Config;

/// How long registration waits for names.
const FIND_WITHIN: Duration = Duration::from_secs(2);

/// Bytes of an address as text.
const ADDRESS_BYTES_MAX: u64 = 64;

/// Where other agents dial this one, as servers are told.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    finder: Finder,
    /// As found last; `None` while nobody can tell.
    address: watch::Sender<Option<IpAddr>>,
    port: u16,
    zone: Option<ZoneName>,
}

impl Place {
    /// The place of an agent that listens on `port`, at `address` until another one is found.
    pub(crate) fn new(config: &Config, address: Option<IpAddr>, port: u16) -> Self {
        let address = watch::Sender::new(address);
        Self { finder: Finder::new(config), address, port, zone: config.zone.clone() }
    }

    /// Changes when the address does.
    pub(crate) fn address(&self) -> watch::Receiver<Option<IpAddr>> {
        self.address.subscribe()
    }

    /// What to tell servers now; nothing while the address is not known.
    ///
    /// It is looked for until it was found once, which `is_found` remembers, and again when this host
    /// has it no more. An address that serves is kept, whatever names lead to later.
    pub(crate) async fn look(&self, is_found: &mut bool) -> Option<AddressRequest> {
        let before = *self.address.borrow();
        let mut address = before;
        if !*is_found || !before.is_some_and(is_here) {
            let finder = self.finder.clone();
            let finding = tokio::task::spawn_blocking(move || finder.find_and_keep());
            // late, or a panic that has been said
            let found = timeout(FIND_WITHIN, finding).await.ok().and_then(Result::ok).flatten();
            *is_found = found.is_some();
            address = found.or_else(|| self.finder.guess(before));
        }
        if address != before {
            tracing::info!(?before, ?address, "this host has another address");
            self.address.send_replace(address);
        }
        address.map(|address| AddressRequest { address, port: self.port, zone: self.zone.clone() })
    }
}

/// Finds this host's address, and keeps it on disk for a start at which names lead nowhere.
#[derive(Clone, Debug)]
pub(crate) struct Finder {
    /// As configured: then nothing is looked for.
    fixed: Option<IpAddr>,
    inbound: SocketAddr,
    servers: Vec<String>,
    path: PathBuf,
}

impl Finder {
    pub(crate) fn new(config: &Config) -> Self {
        let listens = Some(config.inbound.ip()).filter(|address| !address.is_unspecified());
        Self {
            fixed: config.address.or(listens),
            inbound: config.inbound,
            servers: config.servers.clone(),
            path: config.data_dir.join("address"),
        }
    }

    /// The address as configured, or this host's towards the servers. Blocks until their names are
    /// looked up, which takes long where no DNS server answers.
    ///
    /// # Errors
    /// Each server, and why not by it.
    pub(crate) fn find(&self) -> Result<IpAddr, Vec<String>> {
        if let Some(address) = self.fixed {
            return Ok(address);
        }
        let (mut tried, mut resolved) = (Vec::new(), false);
        for server in &self.servers {
            match address_towards(server, self.inbound) {
                Ok(Some(address)) => return Ok(address),
                Ok(None) => {
                    resolved = true;
                    let why =
                        "reached from here by loopback, or by IPv6 alone while inbound is IPv4";
                    tried.push(format!("{server}: {why}"));
                }
                Err(why) => tried.push(format!("{server}: {why}")),
            }
        }
        // The servers are on this host, as far as names tell: what leads out of it has to do.
        self.outside().filter(|_| resolved).ok_or(tried)
    }

    /// The address as far as it can be told at once: as configured, or `known` while this host has it,
    /// or else the one of its default route.
    ///
    /// None while none is known: servers may have been told the right one, which a guess would replace.
    pub(crate) fn guess(&self, known: Option<IpAddr>) -> Option<IpAddr> {
        let near = |known| if is_here(known) { known } else { self.outside().unwrap_or(known) };
        self.fixed.or_else(|| known.map(near))
    }

    /// The address found last, perhaps by a process before this one.
    pub(crate) fn kept(&self) -> Option<IpAddr> {
        let bytes = files::read_checked(&self.path, ADDRESS_BYTES_MAX).ok()?;
        let address: IpAddr = String::from_utf8(bytes).ok()?.parse().ok()?;
        Some(address).filter(|address| address.is_ipv4() || self.inbound.is_ipv6())
    }

    fn find_and_keep(&self) -> Option<IpAddr> {
        let found = self.find();
        match &found {
            Ok(address) => self.keep(*address),
            Err(tried) => {
                let tried = tried.join("; ");
                tracing::warn!("cannot tell this host's address towards the servers ({tried})");
            }
        }
        found.ok()
    }

    fn keep(&self, address: IpAddr) {
        if self.fixed.is_some() || self.kept() == Some(address) {
            return;
        }
        if let Err(why) = files::write_checked(&self.path, address.to_string().as_bytes()) {
            tracing::warn!("this host's address is not kept: {}", Chain(&why));
        }
    }

    fn outside(&self) -> Option<IpAddr> {
        OUTSIDE.iter().find_map(|nobody| address_towards(nobody, self.inbound).ok().flatten())
    }
}

/// The address from which packets to `server` would leave, if others reach `inbound` there. Sends
/// none.
///
/// All that the name leads to is looked at: the installers of Debian and Ubuntu have a host's own name
/// lead to 127.0.1.1, and IPv6 often comes first.
fn address_towards(server: &str, inbound: SocketAddr) -> io::Result<Option<IpAddr>> {
    // Who writes loopback himself has all of the mesh on this host.
    let alone = server.parse::<SocketAddr>().is_ok_and(|server| server.ip().is_loopback());
    let serves = |target: &SocketAddr| target.is_ipv4() || inbound.is_ipv6();
    let mut failed = None;
    for target in server.to_socket_addrs()?.filter(serves) {
        match source_towards(target) {
            Ok(address) if address.is_unspecified() => {}
            Ok(address) if address.is_loopback() && !alone => {}
            Ok(address) => return Ok(Some(address)),
            Err(why) => failed = Some(why),
        }
    }
    failed.map_or(Ok(None), Err)
}

/// Whether `address` is one of this host's: what it sends there leaves from there.
fn is_here(address: IpAddr) -> bool {
    source_towards(SocketAddr::new(address, 1)).is_ok_and(|source| source == address)
}

fn source_towards(target: SocketAddr) -> io::Result<IpAddr> {
    let any: SocketAddr = match target {
        SocketAddr::V4(_) => ([0, 0, 0, 0], 0).into(),
        SocketAddr::V6(_) => ([0u16; 8], 0).into(),
    };
    let socket = UdpSocket::bind(any)?;
    socket.connect(target)?;
    Ok(socket.local_addr()?.ip())
}

/// Addresses that are nobody's (RFC 5737, RFC 3849), so that only the default route leads there.
const OUTSIDE: [&str; 2] = ["192.0.2.1:7300", "[2001:db8::1]:7300"];

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    const LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);
    /// Of no host (RFC 5737).
    const GONE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 7));

    fn config(servers: &[&str], data_dir: PathBuf) -> Config {
        let servers = servers.iter().map(|server| (*server).to_owned()).collect();
        Config::new("web-1".parse().unwrap(), servers, data_dir)
    }

    #[test]
    fn a_server_that_cannot_be_resolved_is_named_with_the_reason() {
        let find = |servers: &[&str]| Finder::new(&config(servers, "/nowhere".into())).find();
        assert_eq!(find(&["ctl-1:port", "127.0.0.1:7300"]), Ok(LOOPBACK));
        assert_eq!(find(&["ctl-1:port"]), Err(vec!["ctl-1:port: invalid port value".to_owned()]));
    }

    #[test]
    fn loopback_and_what_inbound_does_not_serve_are_told_to_nobody() {
        for server in ["localhost:7300", "[::1]:7300"] {
            // whether there is a way out is the machine's affair
            match Finder::new(&config(&[server], "/nowhere".into())).find() {
                Ok(address) => {
                    assert!(address.is_ipv4() && !address.is_loopback(), "{server}: {address}");
                }
                Err(tried) => assert!(tried[0].starts_with(server), "{tried:?}"),
            }
        }
    }

    #[test]
    fn an_address_is_kept_for_a_start_without_names() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(&["ctl-1:port"], dir.path().to_owned());
        let finder = Finder::new(&config);
        assert_eq!((finder.kept(), finder.guess(None)), (None, None));
        finder.keep(LOOPBACK);
        assert_eq!(finder.guess(finder.kept()), Some(LOOPBACK));
        finder.keep("::1".parse().unwrap());
        assert_eq!(finder.kept(), None, "inbound is IPv4");
        config.address = Some(GONE);
        let finder = Finder::new(&config);
        assert_eq!((finder.find(), finder.guess(Some(LOOPBACK))), (Ok(GONE), Some(GONE)));
        finder.keep(GONE);
        config.address = None;
        assert_eq!(Finder::new(&config).kept(), None, "as configured is not as found");
    }

    #[tokio::test]
    async fn servers_are_told_no_address_that_was_never_found() {
        let dir = tempfile::tempdir().unwrap();
        let place = Place::new(&config(&["ctl-1:port"], dir.path().to_owned()), None, 7443);
        let mut is_found = false;
        assert_eq!(place.look(&mut is_found).await, None);
        assert!(!is_found, "it is looked for again");
    }

    #[tokio::test]
    async fn a_host_that_moved_is_told_at_its_new_address() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(&["127.0.0.1:7300"], dir.path().to_owned());
        let mut place = Place::new(&config, Some(GONE), 7443);
        let (seen, mut is_found) = (place.address(), true);
        let told = place.look(&mut is_found).await.unwrap();
        assert_eq!((told.address, told.port, *seen.borrow()), (LOOPBACK, 7443, Some(LOOPBACK)));
        assert_eq!(Finder::new(&config).kept(), Some(LOOPBACK));
        // found, and still here: no name is looked up
        place.finder.servers.clear();
        assert_eq!(place.look(&mut is_found).await, Some(told));
        assert!(is_found);
    }
}
