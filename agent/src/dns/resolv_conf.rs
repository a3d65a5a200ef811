//! Finds the upstream name servers in resolv.conf(5) files, and follows changes to them.
//!
//! The agent forwards only if it listens on port 53 and either `HOST_FILE` lists it or
//! `UPSTREAM_FILE` exists. Its own address is never an upstream.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use mesh_net::files::{self, FileError};
use mesh_net::telemetry::Chain;

use super::forward::Forwarder;
use super::limits::{RESOLV_CONF_BYTES_MAX, UPSTREAM_SERVERS_MAX};

/// Keeps a `Forwarder`'s upstreams in sync with the files. Ephemeral.
#[derive(Debug)]
pub(super) struct UpstreamWatcher {
    own_ip: IpAddr,
    /// The outcome of the last reload, so that only changes are logged.
    last: Result<Upstreams, String>,
}

/// The name servers found in the files, and any warnings about them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Upstreams {
    pub(super) servers: Vec<SocketAddr>,
    pub(super) warnings: Vec<String>,
}

impl UpstreamWatcher {
    /// `None` unless `listener` is on port 53: resolv.conf cannot name another port.
    pub(super) fn new(listener: SocketAddr) -> Option<Self> {
        let own_ip = listener.ip().to_canonical();
        (listener.port() == PORT).then(|| Self { own_ip, last: Ok(Upstreams::default()) })
    }

    /// Reads the files again. If one cannot be read, the upstreams stay as they are.
    pub(super) async fn reload(&mut self, forwarder: &Forwarder) {
        let own_ip = self.own_ip;
        let loading = tokio::task::spawn_blocking(move || load(own_ip));
        // A panic there has already been logged.
        let Ok(loaded) = loading.await else { return };
        let loaded = loaded.map_err(|error| Chain(&error).to_string());
        if loaded == self.last {
            return;
        }
        match &loaded {
            Ok(Upstreams { servers, warnings }) => {
                warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
                tracing::info!(?servers, "upstream name servers changed");
                forwarder.set_upstreams(servers.clone());
            }
            Err(error) => tracing::warn!("keeping the current upstream name servers: {error}"),
        }
        self.last = loaded;
    }
}

/// Returns the name servers that other programs on this host use. Blocks on disk I/O.
pub(crate) fn host_name_servers() -> Result<Vec<SocketAddr>, FileError> {
    let bytes = files::read_bounded(Path::new(HOST_FILE), RESOLV_CONF_BYTES_MAX)?;
    Ok(nameservers(&String::from_utf8_lossy(&bytes)).filter_map(address).collect())
}

/// Reads both files and selects the upstreams. Blocks on disk I/O.
fn load(own_ip: IpAddr) -> Result<Upstreams, FileError> {
    let read = |path: &str| match files::read_bounded(Path::new(path), RESOLV_CONF_BYTES_MAX) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    };
    Ok(select(own_ip, &read(HOST_FILE)?.unwrap_or_default(), read(UPSTREAM_FILE)?.as_deref()))
}

/// The upstreams of an agent at `own_ip`, given the texts of [`HOST_FILE`] and [`UPSTREAM_FILE`].
pub(super) fn select(own_ip: IpAddr, host_file: &str, upstream_file: Option<&str>) -> Upstreams {
    let is_own = |server: SocketAddr| server.ip() == own_ip;
    let (path, text) = match upstream_file {
        Some(text) => (UPSTREAM_FILE, text),
        None if nameservers(host_file).filter_map(address).any(is_own) => (HOST_FILE, host_file),
        None => return Upstreams::default(),
    };
    let (mut servers, mut warnings) = (Vec::new(), Vec::new());
    for word in nameservers(text) {
        match address(word) {
            Some(server) if is_own(server) || servers.contains(&server) => {}
            Some(server) if servers.len() < UPSTREAM_SERVERS_MAX => servers.push(server),
            Some(_) => warnings.push(format!(
                "{path}: ignoring nameserver {word}: only the first {UPSTREAM_SERVERS_MAX} are used"
            )),
            None => warnings.push(format!(
                "{path}: ignoring nameserver {word:?}: expected an IP address such as 10.0.0.2, \
                 or fe80::1%eth0 with an interface of this host"
            )),
        }
    }
    if servers.is_empty() {
        warnings.push(format!(
            "{path} lists no name server besides this agent, so names outside the mesh are refused: \
             add nameserver lines to {UPSTREAM_FILE}"
        ));
    }
    Upstreams { servers, warnings }
}

/// The value of each `nameserver` line.
fn nameservers(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| {
        let mut words = line.split(['#', ';']).next()?.split_whitespace();
        (words.next()? == "nameserver").then(|| words.next().unwrap_or_default())
    })
}

/// The address that a query to `word` reaches, so that no spelling hides the agent's own.
fn address(word: &str) -> Option<SocketAddr> {
    if let Some((ip, interface)) = word.split_once('%') {
        let scope = interface.parse().ok().or_else(|| interface_index(interface))?;
        let ip: Ipv6Addr = ip.parse().ok()?;
        if ip.is_unicast_link_local() {
            return Some(SocketAddrV6::new(ip, PORT, 0, scope).into());
        }
        return address(&ip.to_string());
    }
    let ip = match word.parse::<IpAddr>().ok()?.to_canonical() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    Some(SocketAddr::new(ip, PORT))
}

fn interface_index(name: &str) -> Option<u32> {
    rustix::net::netdevice::name_to_index(UnixDatagram::unbound().ok()?, name).ok()
}

const PORT: u16 = 53;
const HOST_FILE: &str = "/etc/resolv.conf";
/// Holds the upstreams of a host whose [`HOST_FILE`] lists only the agent.
const UPSTREAM_FILE: &str = "/etc/mesh/resolv.conf";
