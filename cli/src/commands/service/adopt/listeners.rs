//! Finds where a unit listens, and whether the mesh can carry its calls there.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use mesh_core::intercept::{HostFirewall, RuleEffect, SSH_PORT};
use mesh_proxy::attest::SocketLister;
use mesh_sys::sock_diag::TcpState;

use super::systemctl;
use super::templates::{address_line, transparent_line};
use crate::error::CliError;
use crate::output::note;

/// The TCP listeners of a unit.
pub(super) struct UnitListeners<'a> {
    unit: &'a str,
    /// Those of its processes. The kernel may be unable to tell, which `--port` gets around.
    own: Result<Vec<SocketAddr>, CliError>,
    /// Those of the socket units that start it.
    activating: Vec<SocketAddr>,
}

impl<'a> UnitListeners<'a> {
    pub(super) async fn find(unit: &'a str, cgroup: &str) -> Result<Self, CliError> {
        let triggers =
            systemctl(&["show", "--property=TriggeredBy", "--value", "--", unit]).await?;
        let mut activating = Vec::new();
        let sockets = triggers.split_whitespace().filter(|name| name.ends_with(".socket"));
        let units = sockets.clone().chain([unit]).collect();
        let blocked = mesh_agent::units_without_loopback(&units).await.unwrap_or_default();
        if let Some(name) = blocked.keys().next() {
            return Err(CliError::Refused(format!(
                "IPAddressDeny= of {name} blocks loopback, which calls through the mesh use\n  \
                 hint: add IPAddressAllow=localhost to {name}"
            )));
        }
        for socket in sockets {
            let shown = systemctl(&["show", "--property=ActiveState,Listen", "--", socket]).await?;
            activating.extend(stream_addresses(&shown));
        }
        let own = || {
            let listening = SocketLister::open()?.look(TcpState::LISTEN)?;
            let of_unit = listening.iter().filter(|one| one.unit.as_deref() == Some(cgroup));
            Ok(of_unit.map(|one| one.local).collect())
        };
        Ok(Self { unit, own: own(), activating })
    }

    pub(super) fn is_socket_activated(&self) -> bool {
        !self.activating.is_empty()
    }

    fn all(&self) -> impl Iterator<Item = &SocketAddr> {
        self.own.iter().flatten().chain(&self.activating)
    }

    /// Returns a warning if the unit now listens at one address, which is not the `declared` one.
    pub(super) fn stale_address_warning(&self, declared: SocketAddr) -> Option<String> {
        let at_port = self.all().filter(|address| address.port() == declared.port());
        let bound = BTreeSet::from_iter(at_port.map(|address| address.ip().to_canonical()));
        let line = address_line(&bound);
        (!line.is_empty() && !bound.contains(&declared.ip())).then(|| {
            let (unit, line) = (self.unit, line.trim_end());
            format!(
                "warning: {unit} does not listen at {declared}, so its checks and calls by name \
                 can fail; set {line} in its service file"
            )
        })
    }

    pub(super) fn only_port(&self) -> Result<u16, CliError> {
        let (unit, ports) = (self.unit, BTreeSet::from_iter(self.all().map(SocketAddr::port)));
        Err(CliError::Refused(match (&Vec::from_iter(ports)[..], &self.own) {
            ([port], _) => return Ok(*port),
            ([], Err(error)) => format!("{error}\n  hint: specify the port with --port"),
            ([], Ok(_)) => format!(
                "found no listening port for {unit}\n  hint: if it only calls other services, run \
                 `mesh service add NAME --unit {unit}`; otherwise specify the port with --port"
            ),
            (several, _) => format!(
                "{unit} listens on {}\n  hint: choose one with --port; the others stay outside the \
                 mesh, unless you write a service file that lists them in `ports`",
                Vec::from_iter(several.iter().map(u16::to_string)).join(", ")
            ),
        }))
    }

    /// Returns the addresses on which the unit listens at `port`, unless the mesh cannot carry it.
    pub(super) fn checked_addresses(&self, port: u16) -> Result<BTreeSet<IpAddr>, CliError> {
        let unit = self.unit;
        if port == SSH_PORT {
            return Err(CliError::Refused(format!(
                "{unit} listens on port 22, which the mesh never carries, so that a host stays \
                 reachable\n  hint: leave SSH outside the mesh"
            )));
        }
        let at_port = self.all().filter(|address| address.port() == port);
        let bound = at_port.map(|address| address.ip().to_canonical()).collect();
        check_firewall(unit, port, &bound)?;
        if transparent_line(&bound).is_empty() {
            note(&format!(
                "warning: {unit} listens only on loopback, so it sees allowed callers on other \
                 hosts as 127.0.0.1; if it trusts loopback, let it listen on this host's address, \
                 and set transparent = true"
            ));
        }
        Ok(bound)
    }
}

/// Returns the TCP addresses in what `systemctl show` prints for a socket unit, if it is active.
fn stream_addresses(shown: &str) -> Vec<SocketAddr> {
    let is_active = shown.lines().any(|line| line == "ActiveState=active");
    let address =
        |line: &str| line.strip_prefix("Listen=")?.strip_suffix(" (Stream)")?.parse().ok();
    shown.lines().filter(|_| is_active).filter_map(address).collect()
}

/// Fails if a rule of the host's firewall would break calls to `port` once the mesh carries them.
fn check_firewall(unit: &str, port: u16, bound: &BTreeSet<IpAddr>) -> Result<(), CliError> {
    let listing = match mesh_agent::firewall::host_rules() {
        Ok(listing) => listing,
        Err(error) if error.kind() == io::ErrorKind::Unsupported => {
            note(&format!("warning: the host's firewall was not checked: {error}"));
            return Ok(());
        }
        Err(error) => {
            return Err(CliError::Refused(format!(
                "the host uses iptables-legacy, whose rules cannot be read: {error}"
            )));
        }
    };
    let firewall = HostFirewall::parse(&listing);
    // A listener on all IPv6 addresses usually has those of IPv4 too.
    let any = bound.iter().any(IpAddr::is_unspecified).then_some(IpAddr::from([0; 4]));
    let mut addresses = bound.iter().copied().chain(any).filter(|ip| !ip.is_loopback());
    let Some(rule) = addresses.find_map(|ip| firewall.obstacle((ip, port).into())) else {
        return Ok(());
    };
    let (cause, hint) = match rule.effect {
        RuleEffect::StopsAgent => (
            "would stop calls through the mesh, which arrive on loopback with the caller's address",
            "let it first accept everything on the interface lo",
        ),
        RuleEffect::Limits => (
            "has a limit that calls through the mesh would skip, because they arrive on loopback",
            "move all rules of that limit, with one that refuses the calls beyond it, before the \
             rule that accepts the interface lo",
        ),
        RuleEffect::Tracks => (
            "admits related connections by a conntrack helper, which cannot follow calls through \
             the mesh",
            "give the application a fixed range of ports, and write a service file with `ports`",
        ),
        _ => (
            "sends connections elsewhere, which calls through the mesh would skip",
            "adopt the unit that gets those connections, or remove the rule",
        ),
    };
    Err(CliError::Refused(format!(
        "at port {port} of {unit}, the firewall {cause}: {}\n  hint: {hint}",
        rule.text
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_that_moved_to_one_address_gets_a_warning() {
        let warning = |listens: &str, declared: &str| {
            let own = Ok(vec![listens.parse().unwrap()]);
            let listeners = UnitListeners { unit: "web.service", own, activating: Vec::new() };
            listeners.stale_address_warning(declared.parse().unwrap())
        };
        let moved = warning("10.0.0.2:80", "127.0.0.1:80").unwrap();
        assert!(moved.contains("set address = \"10.0.0.2\" in"), "{moved}");
        assert_eq!(warning("10.0.0.2:80", "10.0.0.2:80"), None);
        assert_eq!(warning("0.0.0.0:80", "127.0.0.1:80"), None);
        assert_eq!(warning("10.0.0.2:81", "127.0.0.1:80"), None);
    }
}
