//! Decides whether mesh names resolve to aliases.
//!
//! Container engines pass their containers' queries to the host's resolver, and a virtual IP is each
//! container's own loopback address. On a host with containers, all programs therefore get its alias.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use mesh_core::intercept::alias_of;
use mesh_sys::sync::Unpoisoned;

/// How the names of the engines' bridges begin.
const BRIDGES: [&str; 8] = ["docker", "br-", "podman", "cni", "nomad", "lxcbr", "lxdbr", "incusbr"];
/// Podman has a bridge only while a container runs.
const PODMAN_DIR: &str = "/run/libpod";
/// No service has this virtual IP, so it has no route of its own.
const UNASSIGNED: Ipv4Addr = Ipv4Addr::new(127, 127, 255, 254);
const REMEMBERED: Duration = Duration::from_millis(500);

/// Whether the host had containers, and when. State kind: *derived*.
#[derive(Debug, Default)]
pub(crate) struct Aliases(Mutex<Option<(Instant, bool)>>);

impl Aliases {
    /// Returns the address that stands for `virtual_ip` on a host that `declares_bridge`, or not.
    pub(super) fn apply(&self, virtual_ip: Ipv4Addr, declares_bridge: bool) -> Ipv4Addr {
        let is_used = (declares_bridge || self.has_containers()) && are_routed();
        if is_used { alias_of(virtual_ip) } else { virtual_ip }
    }

    /// Returns whether containers get virtual IPs, although they should not.
    pub(crate) fn are_missing(&self) -> bool {
        self.has_containers() && !are_routed()
    }

    fn has_containers(&self) -> bool {
        let mut last = self.0.lock().unpoisoned();
        let recent = last.filter(|(at, _)| at.elapsed() < REMEMBERED);
        last.insert(recent.unwrap_or_else(|| (Instant::now(), find_containers()))).1
    }
}

fn find_containers() -> bool {
    let interfaces = std::fs::read_to_string("/proc/self/net/dev").unwrap_or_default();
    let is_bridge = |line: &str| BRIDGES.iter().any(|start| line.trim_start().starts_with(start));
    interfaces.lines().any(is_bridge) || Path::new(PODMAN_DIR).exists()
}

/// Returns whether `mesh-virtual-ips.service` has added its route. No packet is sent.
fn are_routed() -> bool {
    let source = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|socket| {
        socket.connect((alias_of(UNASSIGNED), 1)).and_then(|()| socket.local_addr())
    });
    source.is_ok_and(|source| source.ip().is_loopback())
}
