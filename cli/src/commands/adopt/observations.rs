//! What `mesh service discover` has seen of a host's sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use mesh_core::api::OwnedSocket;

use crate::commands::service::adopt::templates::name_of;

/// SSH and DNS, which must keep working without the mesh.
const EXCLUDED_PORTS: [u16; 2] = [22, 53];

/// Maximum number of listeners, outbound connections and callers recorded, each.
const OBSERVATIONS_MAX: usize = 10_000;

/// The deduplicated observations of a host's sockets.
#[derive(Debug, Default)]
pub(crate) struct Observations {
    /// Ports that have a listener.
    pub(super) used_ports: BTreeSet<u16>,
    /// Units and the ports they listen on.
    pub(super) listeners: BTreeSet<(String, u16)>,
    /// The addresses on which each of those ports listens.
    pub(super) bound: BTreeMap<u16, BTreeSet<IpAddr>>,
    /// Units and the addresses they connect to.
    pub(super) outbound: BTreeSet<(String, SocketAddr)>,
    /// Local ports and the remote addresses that connect to them.
    pub(super) callers: BTreeSet<(u16, IpAddr)>,
}

impl Observations {
    /// Returns the ports on which `unit` listens.
    pub(super) fn ports_of(&self, unit: &str) -> BTreeSet<u16> {
        self.listeners.iter().filter(|(own, _)| own == unit).map(|(_, port)| *port).collect()
    }

    /// Returns the addresses at the other ends of connections.
    pub(super) fn remote_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.outbound
            .iter()
            .map(|(_, to)| to.ip())
            .chain(self.callers.iter().map(|(_, from)| *from))
    }

    /// Adds the listeners and connections from one poll.
    pub(super) fn add(&mut self, listening: &[OwnedSocket], connected: &[OwnedSocket]) {
        let ports: BTreeSet<u16> = listening.iter().map(|socket| socket.local.port()).collect();
        self.used_ports.extend(&ports);
        for socket in listening {
            let Some(unit) = socket.unit.as_deref().filter(|unit| is_application(unit)) else {
                continue;
            };
            if self.listeners.len() < OBSERVATIONS_MAX
                && !EXCLUDED_PORTS.contains(&socket.local.port())
            {
                self.listeners.insert((unit.to_owned(), socket.local.port()));
                let address = socket.local.ip().to_canonical();
                self.bound.entry(socket.local.port()).or_default().insert(address);
            }
        }
        for socket in connected {
            // A connection between two local processes appears once for each end.
            if ports.contains(&socket.local.port()) {
                if socket.local.ip() != socket.remote.ip() && self.callers.len() < OBSERVATIONS_MAX
                {
                    self.callers.insert((socket.local.port(), socket.remote.ip()));
                }
                continue;
            }
            let Some(unit) = socket.unit.as_deref().filter(|unit| is_application(unit)) else {
                continue;
            };
            if self.outbound.len() < OBSERVATIONS_MAX
                && !EXCLUDED_PORTS.contains(&socket.remote.port())
            {
                self.outbound.insert((unit.to_owned(), socket.remote));
            }
        }
    }
}

/// Returns whether `unit` is an application, rather than part of systemd, SSH, the mesh or a login
/// session.
fn is_application(unit: &str) -> bool {
    let name = unit.rsplit('/').next().unwrap_or_default();
    let excluded = ["ssh.service", "sshd.service", "meshd.service", "mesh-agent.service"];
    (name.ends_with(".service") || name.ends_with(".mount"))
        && !name.starts_with("systemd-")
        && !name.starts_with("user@")
        && !excluded.contains(&name)
}

/// Returns the name to propose for the service of `unit`.
pub(super) fn service_name(unit: &str) -> String {
    let name = name_of(unit.rsplit('/').next().unwrap_or_default());
    if name.is_empty() { "unnamed".to_owned() } else { name }
}
