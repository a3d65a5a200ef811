//! Determines the address that this agent advertises to other agents, and keeps it up to date.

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

/// How long registration waits for name resolution.
const FIND_WITHIN: Duration = Duration::from_secs(2);

/// Maximum size of the cached address file, in bytes.
const ADDRESS_BYTES_MAX: u64 = 64;

/// The address, port and zone that this agent advertises to the servers.
#[derive(Clone, Debug)]
pub(crate) struct AdvertiseAddress {
    detector: AddressDetector,
    /// The most recently detected address, or `None` while it is unknown.
    address: watch::Sender<Option<IpAddr>>,
    port: u16,
    zone: Option<ZoneName>,
}

impl AdvertiseAddress {
    /// Creates the state for an agent that listens on `port`. `address` is used until another one
    /// is detected.
    pub(crate) fn new(config: &Config, address: Option<IpAddr>, port: u16) -> Self {
        let address = watch::Sender::new(address);
        Self { detector: AddressDetector::new(config), address, port, zone: config.zone.clone() }
    }

    /// Returns a receiver that is notified when the address changes.
    pub(crate) fn address(&self) -> watch::Receiver<Option<IpAddr>> {
        self.address.subscribe()
    }

    /// Returns the address to report to the servers, or `None` while it is unknown.
    ///
    /// Detection runs until it succeeds once, which `is_detected` records, and again whenever the host
    /// loses the address. A working address is retained even if DNS changes later.
    pub(crate) async fn refresh(&self, is_detected: &mut bool) -> Option<AddressRequest> {
        let before = *self.address.borrow();
        let mut address = before;
        if !*is_detected || !before.is_some_and(is_local_address) {
            let detector = self.detector.clone();
            let detection = tokio::task::spawn_blocking(move || detector.detect_and_cache());
            // An error is a timeout, or a panic that is already logged.
            let found = timeout(FIND_WITHIN, detection).await.ok().and_then(Result::ok).flatten();
            *is_detected = found.is_some();
            address = found.or_else(|| self.detector.guess(before));
        }
        if address != before {
            tracing::info!(?before, ?address, "this host's advertise address changed");
            self.address.send_replace(address);
        }
        address.map(|address| AddressRequest { address, port: self.port, zone: self.zone.clone() })
    }
}

/// Detects this host's address and caches it on disk, for starts during which DNS does not work.
#[derive(Clone, Debug)]
pub(crate) struct AddressDetector {
    /// The configured address, which disables detection.
    configured: Option<IpAddr>,
    inbound: SocketAddr,
    servers: Vec<String>,
    path: PathBuf,
}

impl AddressDetector {
    pub(crate) fn new(config: &Config) -> Self {
        let listen_ip = Some(config.inbound.ip()).filter(|address| !address.is_unspecified());
        Self {
            configured: config.address.or(listen_ip),
            inbound: config.inbound,
            servers: config.servers.clone(),
            path: config.data_dir.join("address"),
        }
    }

    /// Returns the configured address, or this host's source address towards the servers. Blocks on
    /// name resolution, which is slow if DNS is unreachable.
    ///
    /// # Errors
    /// Lists each server with the reason why it yielded no address.
    pub(crate) fn find(&self) -> Result<IpAddr, Vec<String>> {
        if let Some(address) = self.configured {
            return Ok(address);
        }
        let (mut tried, mut resolved) = (Vec::new(), false);
        for server in &self.servers {
            match address_towards(server, self.inbound) {
                Ok(Some(address)) => return Ok(address),
                Ok(None) => {
                    resolved = true;
                    let error =
                        "only reachable over loopback, or only over IPv6 while inbound is IPv4";
                    tried.push(format!("{server}: {error}"));
                }
                Err(error) => tried.push(format!("{server}: {error}")),
            }
        }
        // The server names resolve to this host, so fall back to the default route's source
        // address.
        self.default_route_address().filter(|_| resolved).ok_or(tried)
    }

    /// Returns the best address that is available without DNS: the configured one, else `known` if
    /// this host still has it, else the default route's source address.
    ///
    /// Returns `None` if no address is known, because a guess could overwrite a correct address
    /// that the servers already have.
    pub(crate) fn guess(&self, known: Option<IpAddr>) -> Option<IpAddr> {
        let validate = |known| {
            if is_local_address(known) {
                known
            } else {
                self.default_route_address().unwrap_or(known)
            }
        };
        self.configured.or_else(|| known.map(validate))
    }

    /// Returns the address cached on disk, possibly by an earlier process.
    pub(crate) fn load_cached(&self) -> Option<IpAddr> {
        let bytes = files::read_checked(&self.path, ADDRESS_BYTES_MAX).ok()?;
        let address: IpAddr = String::from_utf8(bytes).ok()?.parse().ok()?;
        Some(address).filter(|address| address.is_ipv4() || self.inbound.is_ipv6())
    }

    fn detect_and_cache(&self) -> Option<IpAddr> {
        let found = self.find();
        match &found {
            Ok(address) => self.store_cached(*address),
            Err(tried) => {
                let tried = tried.join("; ");
                tracing::warn!(
                    "cannot determine this host's address towards the servers ({tried})"
                );
            }
        }
        found.ok()
    }

    fn store_cached(&self, address: IpAddr) {
        if self.configured.is_some() || self.load_cached() == Some(address) {
            return;
        }
        if let Err(error) = files::write_checked(&self.path, address.to_string().as_bytes()) {
            tracing::warn!("cannot save this host's address: {}", Chain(&error));
        }
    }

    fn default_route_address(&self) -> Option<IpAddr> {
        DEFAULT_ROUTE_PROBES
            .iter()
            .find_map(|probe| address_towards(probe, self.inbound).ok().flatten())
    }
}

/// Returns the source address for packets to `server`, if other hosts can reach `inbound` there. No
/// packets are sent.
///
/// All resolved addresses are tried, because the Debian and Ubuntu installers map the host's own
/// name to 127.0.1.1, and IPv6 addresses often come first.
fn address_towards(server: &str, inbound: SocketAddr) -> io::Result<Option<IpAddr>> {
    // An explicit loopback server address means that the whole mesh runs on this host.
    let is_single_host = server.parse::<SocketAddr>().is_ok_and(|server| server.ip().is_loopback());
    let is_usable = |target: &SocketAddr| target.is_ipv4() || inbound.is_ipv6();
    let mut last_error = None;
    for target in server.to_socket_addrs()?.filter(is_usable) {
        match source_towards(target) {
            Ok(address) if address.is_unspecified() => {}
            Ok(address) if address.is_loopback() && !is_single_host => {}
            Ok(address) => return Ok(Some(address)),
            Err(error) => last_error = Some(error),
        }
    }
    last_error.map_or(Ok(None), Err)
}

/// Returns whether `address` belongs to this host, in which case it is its own source address.
fn is_local_address(address: IpAddr) -> bool {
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

/// Documentation addresses (RFC 5737, RFC 3849), which only the default route covers.
const DEFAULT_ROUTE_PROBES: [&str; 2] = ["192.0.2.1:7300", "[2001:db8::1]:7300"];

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    const LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);
    /// A documentation address that no host has (RFC 5737).
    const GONE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 7));

    fn config(servers: &[&str], data_dir: PathBuf) -> Config {
        let servers = servers.iter().map(|server| (*server).to_owned()).collect();
        Config::new("web-1".parse().unwrap(), servers, data_dir)
    }

    #[test]
    fn unresolvable_server_is_reported_with_reason() {
        let find =
            |servers: &[&str]| AddressDetector::new(&config(servers, "/nowhere".into())).find();
        assert_eq!(find(&["ctl-1:port", "127.0.0.1:7300"]), Ok(LOOPBACK));
        assert_eq!(find(&["ctl-1:port"]), Err(vec!["ctl-1:port: invalid port value".to_owned()]));
    }

    #[test]
    fn loopback_and_unserved_families_are_not_advertised() {
        for server in ["localhost:7300", "[::1]:7300"] {
            // Whether there is a default route depends on the machine.
            match AddressDetector::new(&config(&[server], "/nowhere".into())).find() {
                Ok(address) => {
                    assert!(address.is_ipv4() && !address.is_loopback(), "{server}: {address}");
                }
                Err(tried) => assert!(tried[0].starts_with(server), "{tried:?}"),
            }
        }
    }

    #[test]
    fn address_is_cached_for_start_without_dns() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(&["ctl-1:port"], dir.path().to_owned());
        let detector = AddressDetector::new(&config);
        assert_eq!((detector.load_cached(), detector.guess(None)), (None, None));
        detector.store_cached(LOOPBACK);
        assert_eq!(detector.guess(detector.load_cached()), Some(LOOPBACK));
        detector.store_cached("::1".parse().unwrap());
        assert_eq!(detector.load_cached(), None, "inbound is IPv4");
        config.address = Some(GONE);
        let detector = AddressDetector::new(&config);
        assert_eq!((detector.find(), detector.guess(Some(LOOPBACK))), (Ok(GONE), Some(GONE)));
        detector.store_cached(GONE);
        config.address = None;
        assert_eq!(
            AddressDetector::new(&config).load_cached(),
            None,
            "a configured address is not cached"
        );
    }

    #[tokio::test]
    async fn undetected_address_is_not_advertised() {
        let dir = tempfile::tempdir().unwrap();
        let place =
            AdvertiseAddress::new(&config(&["ctl-1:port"], dir.path().to_owned()), None, 7443);
        let mut is_detected = false;
        assert_eq!(place.refresh(&mut is_detected).await, None);
        assert!(!is_detected, "detection must be retried");
    }

    #[tokio::test]
    async fn changed_address_is_advertised() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(&["127.0.0.1:7300"], dir.path().to_owned());
        let mut place = AdvertiseAddress::new(&config, Some(GONE), 7443);
        let (seen, mut is_detected) = (place.address(), true);
        let told = place.refresh(&mut is_detected).await.unwrap();
        assert_eq!((told.address, told.port, *seen.borrow()), (LOOPBACK, 7443, Some(LOOPBACK)));
        assert_eq!(AddressDetector::new(&config).load_cached(), Some(LOOPBACK));
        // The address is detected and still local, so no name is resolved.
        place.detector.servers.clear();
        assert_eq!(place.refresh(&mut is_detected).await, Some(told));
        assert!(is_detected);
    }
}
