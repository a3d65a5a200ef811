//! Determines the address that this agent advertises to other agents, and keeps it up to date.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use mesh_core::api::AddressRequest;
use mesh_core::name::ZoneName;
use mesh_core::wording::or_none;
use mesh_net::files;
use mesh_net::telemetry::Chain;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::config::AgentSettings;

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
    /// Whether every server advertises a loopback address, so that no other host is in the mesh.
    is_single_host: bool,
}

impl AdvertiseAddress {
    /// Creates the state for an agent whose listener is bound to `inbound`. `address` is used until
    /// another one is detected.
    pub(crate) fn new(
        config: &AgentSettings, address: Option<IpAddr>, inbound: SocketAddr,
    ) -> Self {
        Self {
            // The listener may be IPv4 only, although the setting is `[::]`.
            detector: AddressDetector { inbound, ..AddressDetector::new(config) },
            address: watch::Sender::new(address),
            port: inbound.port(),
            zone: config.zone.clone(),
            is_single_host: false,
        }
    }

    /// Advertises `port`, if there is one, instead of the listener's.
    pub(crate) fn with_port(self, port: Option<u16>) -> Self {
        Self { port: port.unwrap_or(self.port), ..self }
    }

    /// Sets the addresses that the servers advertise.
    pub(crate) fn with_servers(self, servers: &[String]) -> Self {
        Self { is_single_host: servers.iter().all(|server| is_loopback_literal(server)), ..self }
    }

    /// Logs a warning if other hosts cannot use the advertised address. The agent keeps running,
    /// because its own callers are not affected.
    pub(crate) fn warn_if_unusable(&self) {
        let Some(address) = *self.address.borrow() else { return };
        if let Some(reason) = why_unusable(address, self.detector.inbound, self.is_single_host) {
            let advertised = SocketAddr::new(address, self.port);
            tracing::warn!("other hosts cannot reach this agent at {advertised}: {reason}");
        }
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
            tracing::info!(before = %or_none(before), address = %or_none(address), "this host's advertise address changed");
            self.address.send_replace(address);
            self.warn_if_unusable();
        }
        address.map(|address| AddressRequest { address, port: self.port, zone: self.zone.clone() })
    }
}

/// Returns why other hosts cannot reach the listener `inbound` at `address`, and how to fix it.
///
/// An address that this host does not have is acceptable, because NAT may forward it.
fn why_unusable(address: IpAddr, inbound: SocketAddr, is_single_host: bool) -> Option<String> {
    let set_address = "set address in agent.toml to one that they can reach";
    if address.is_loopback() && !is_single_host {
        Some(format!("it is a loopback address; {set_address}"))
    } else if is_ipv6_link_local(address) {
        Some(format!("it is a link-local address; {set_address}"))
    } else if address.is_ipv6() && inbound.is_ipv4() {
        Some(format!(
            "it is an IPv6 address, but the agent listens on {inbound}; set inbound = \"[::]:{}\" \
             in agent.toml and restart the agent",
            inbound.port()
        ))
    } else if inbound.ip().is_loopback() && !address.is_loopback() {
        Some(format!("the agent listens only on {inbound}; change inbound in agent.toml"))
    } else {
        None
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
    pub(crate) fn new(config: &AgentSettings) -> Self {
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
        let cached = self.load_cached().map(Family::of);
        let mut lookups: Vec<io::Result<Vec<SocketAddr>>> = Vec::new();
        for family in self.families(cached) {
            // Whether this family is in use, although it may not lead to a server.
            let mut is_in_use = false;
            for (index, server) in self.servers.iter().enumerate() {
                // Each name is resolved once, and only when it is needed.
                if index == lookups.len() {
                    lookups.push(server.to_socket_addrs().map(Iterator::collect));
                }
                let Some(Ok(targets)) = lookups.get(index) else { continue };
                if let Some(address) = address_towards(server, targets, family) {
                    return Ok(address);
                }
                is_in_use |= cached == Some(family)
                    || targets.iter().any(|target| Family::of(target.ip()) == family);
            }
            // The server names resolve to this host, or only in the other family.
            if is_in_use && let Some(address) = family.default_route_address() {
                return Ok(address);
            }
        }
        let is_resolved = lookups.iter().any(Result::is_ok);
        let describe = |(server, lookup): (&String, &io::Result<Vec<SocketAddr>>)| match lookup {
            Ok(_) => format!("{server}: no route from an address that other hosts can reach"),
            Err(error) => format!("{server}: {error}"),
        };
        let fallback = self.default_route_address(cached).filter(|_| is_resolved);
        fallback.ok_or_else(|| self.servers.iter().zip(&lookups).map(describe).collect())
    }

    /// Returns the families that the listener accepts, in order of preference. IPv4 is first unless
    /// the host already advertises IPv6, because some peers may have no IPv6.
    fn families(&self, current: Option<Family>) -> Vec<Family> {
        match (self.inbound.is_ipv4(), current) {
            (true, _) => vec![Family::V4],
            (false, Some(Family::V6)) => vec![Family::V6, Family::V4],
            (false, Some(Family::V4) | None) => vec![Family::V4, Family::V6],
        }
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
                self.default_route_address(Some(Family::of(known))).unwrap_or(known)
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

    fn default_route_address(&self, current: Option<Family>) -> Option<IpAddr> {
        self.families(current).into_iter().find_map(Family::default_route_address)
    }
}

/// An IP address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Family {
    V4,
    V6,
}

impl Family {
    fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Returns the source address of this family's default route.
    fn default_route_address(self) -> Option<IpAddr> {
        // Documentation addresses (RFC 5737, RFC 3849), which only the default route covers.
        let target = match self {
            Self::V4 => SocketAddr::from(([192, 0, 2, 1], 7300)),
            Self::V6 => SocketAddr::from(([0x2001_u16, 0xdb8, 0, 0, 0, 0, 0, 1], 7300)),
        };
        source_towards(target).ok().filter(|address| is_routable(*address))
    }
}

/// Returns the source address in `family` for packets to `server`, which resolves to `targets`, if
/// other hosts can reach it. No packets are sent.
///
/// All targets are tried, because the Debian and Ubuntu installers map the host's own name to
/// 127.0.1.1.
fn address_towards(server: &str, targets: &[SocketAddr], family: Family) -> Option<IpAddr> {
    // An explicit loopback server address usually means that the whole mesh runs on this host.
    let allows_loopback = is_loopback_literal(server);
    targets
        .iter()
        .filter(|target| Family::of(target.ip()) == family)
        .filter_map(|target| source_towards(*target).ok())
        .find(|address| is_routable(*address) || (allows_loopback && address.is_loopback()))
}

fn is_loopback_literal(server: &str) -> bool {
    server.parse::<SocketAddr>().is_ok_and(|server| server.ip().is_loopback())
}

fn is_routable(address: IpAddr) -> bool {
    !address.is_unspecified() && !address.is_loopback() && !is_ipv6_link_local(address)
}

/// Such an address is useless without an interface, which the catalog does not store.
fn is_ipv6_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;
    use crate::config::Config;

    const LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);
    /// A documentation address that no host has (RFC 5737).
    const GONE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 7));

    fn config(servers: &[&str], data_dir: PathBuf) -> AgentSettings {
        let servers = servers.iter().map(|server| (*server).to_owned()).collect();
        let config = Config::new("web-1".parse().unwrap(), servers, data_dir);
        Config { inbound: SocketAddr::from(([0, 0, 0, 0], 7443)), ..config }.into()
    }

    #[test]
    fn dual_stack_host_prefers_ipv4_and_keeps_its_family() {
        if UdpSocket::bind("[::1]:0").is_err() {
            return; // This machine has no IPv6.
        }
        let (dir, ipv6) = (tempfile::tempdir().unwrap(), "::1".parse::<IpAddr>().unwrap());
        let detector = |servers: &[&str]| {
            let inbound = "[::]:7443".parse().unwrap();
            let mut config = config(servers, dir.path().to_owned());
            config.inbound = inbound;
            AddressDetector::new(&config)
        };
        assert_eq!(detector(&["[::1]:7300"]).find(), Ok(ipv6), "the only family");
        let both = detector(&["[::1]:7300", "127.0.0.1:7300"]);
        assert_eq!(both.find(), Ok(LOOPBACK));
        both.store_cached(ipv6);
        assert_eq!(both.find(), Ok(ipv6), "it already advertises IPv6");
    }

    #[test]
    fn unusable_addresses_are_explained() {
        let cases = [
            ("10.0.0.7", "[::]:7443", false, None),
            ("fd00::7", "[::]:7443", false, None),
            ("203.0.113.7", "10.0.0.7:7443", false, None),
            ("127.0.0.1", "127.0.0.1:7443", true, None),
            ("127.0.0.1", "[::]:7443", false, Some("loopback")),
            ("::1", "[::]:7443", false, Some("loopback")),
            ("fe80::7", "[::]:7443", false, Some("link-local")),
            ("fd00::7", "0.0.0.0:9443", false, Some("set inbound = \"[::]:9443\"")),
            ("10.0.0.7", "127.0.0.1:7443", true, Some("listens only on 127.0.0.1:7443")),
        ];
        for (address, inbound, is_single_host, want) in cases {
            let found =
                why_unusable(address.parse().unwrap(), inbound.parse().unwrap(), is_single_host);
            assert_eq!(found.is_some(), want.is_some(), "{address} on {inbound}: {found:?}");
            let found = found.unwrap_or_default();
            assert!(found.contains(want.unwrap_or_default()), "{address}: {found}");
        }
    }

    #[tokio::test]
    async fn configured_address_and_port_are_advertised() {
        let mut config = config(&["ctl-1:port"], "/nowhere".into());
        config.address = Some(GONE);
        let advertise = AdvertiseAddress::new(&config, None, config.inbound).with_port(Some(17443));
        let request = advertise.refresh(&mut false).await.unwrap();
        assert_eq!((request.address, request.port), (GONE, 17443));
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
        let config = config(&["ctl-1:port"], dir.path().to_owned());
        let place = AdvertiseAddress::new(&config, None, config.inbound);
        let mut is_detected = false;
        assert_eq!(place.refresh(&mut is_detected).await, None);
        assert!(!is_detected, "detection must be retried");
    }

    #[tokio::test]
    async fn changed_address_is_advertised() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(&["127.0.0.1:7300"], dir.path().to_owned());
        let mut place = AdvertiseAddress::new(&config, Some(GONE), config.inbound);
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
