//! Decides which addresses this host claims for its instances, and notices when they change.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use mesh_core::catalog::HostAddresses;
use mesh_core::intercept::Net;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep, sleep_until};

use crate::host_addresses::{host_addresses, temporary_addresses};
use crate::registry::{Host, Instance};

/// How long an address is still claimed after the host has lost it. A floating address then stays
/// redirected until its next holder has claimed it.
const FORMER_KEPT_FOR: Duration = Duration::from_secs(15);

/// The changes of one reconfiguration arrive within this time.
const CHANGES_SETTLE: Duration = Duration::from_millis(200);

/// The address of `mesh0`, which every host has (RFC 7600).
const DUMMY_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 0, 8));

/// `RTMGRP_IPV4_IFADDR` and `RTMGRP_IPV6_IFADDR`.
const ADDRESS_GROUPS: u32 = 0x10 | 0x100;

/// The addresses of the host's interfaces. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(super) struct AddressWatch {
    /// Without it, changes are found by the registrar's periodic comparison.
    events: Option<UdpSocket>,
    /// Each address, and when the host lost it.
    known: BTreeMap<IpAddr, Option<Instant>>,
    /// Whether an event has been taken and is not acted on yet.
    is_changed: bool,
}

impl AddressWatch {
    pub(super) fn open() -> Self {
        let events = subscribe().inspect_err(|error| {
            tracing::warn!(
                "cannot watch this host's addresses, so changes are noticed late: {error}"
            );
        });
        Self { events: events.ok(), ..Self::default() }
    }

    /// Returns what `host` claims now. A mesh on loopback claims nothing.
    pub(super) async fn claims(&mut self, host: &Host, advertised: IpAddr) -> HostAddresses {
        self.is_changed = false;
        if !HostAddresses::is_claimable(advertised) {
            return HostAddresses::default();
        }
        let read = || &host_addresses() - &temporary_addresses();
        let (current, now) =
            (tokio::task::spawn_blocking(read).await.unwrap_or_default(), Instant::now());
        self.known.retain(|_, lost_at| *lost_at.get_or_insert(now) + FORMER_KEPT_FOR > now);
        self.known.extend(current.into_iter().map(|address| (address, None)));
        let mut claims = claims(host, advertised, &self.known.keys().copied().collect());
        let is_lost = |ip: &IpAddr| self.known.get(ip).is_some_and(Option::is_some);
        claims.former = claims.host.iter().copied().filter(is_lost).collect();
        claims
    }

    /// Waits until `claims` may return something else. Cancel safe.
    pub(super) async fn changed(&mut self) {
        let expires_at = self.known.values().flatten().min().map(|at| *at + FORMER_KEPT_FOR);
        if !self.is_changed {
            let expiry = sleep_until(expires_at.unwrap_or_else(Instant::now));
            tokio::select! {
                () = expiry, if expires_at.is_some() => {}
                () = next_event(self.events.as_ref()) => {}
            }
            self.is_changed = true;
        }
        sleep(CHANGES_SETTLE).await;
        while self.events.as_ref().is_some_and(|socket| receive(socket).is_ok()) {}
        self.is_changed = false;
        self.known.retain(|_, lost_at| lost_at.is_none_or(|at| at.elapsed() < FORMER_KEPT_FOR));
    }
}

fn subscribe() -> io::Result<UdpSocket> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, ADDRESS_GROUPS))?;
    // Tokio only waits for it, as for any datagram socket.
    UdpSocket::from_std(socket.into())
}

async fn next_event(socket: Option<&UdpSocket>) {
    let Some(socket) = socket else { return std::future::pending().await };
    // An error says that events were lost, which is a change too.
    let _overflow = socket.async_io(Interest::READABLE, || receive(socket)).await;
}

fn receive(socket: &UdpSocket) -> io::Result<()> {
    Ok(rustix::net::recv(socket, &mut [0; 1][..], RecvFlags::empty()).map(drop)?)
}

/// Returns the claims of `host`, whose interfaces have the addresses `own`. Pure.
///
/// An instance with an `address` has only that. Any other has all addresses, except those that
/// another instance with its port declares.
fn claims(host: &Host, advertised: IpAddr, own: &BTreeSet<IpAddr>) -> HostAddresses {
    let listening = || host.instances.values().filter(|instance| !instance.is_client_only());
    let is_declared = |instance: &Instance| !instance.address.is_loopback();
    let declared = listening().map(|instance| instance.address).filter(|ip| own.contains(ip));
    let mut claims = HostAddresses::default();
    for address in [advertised].into_iter().chain(declared).chain(own.iter().copied()) {
        // The routes to the aliases of names make those look like addresses of the host.
        let is_wanted = HostAddresses::is_claimable(address)
            && address != DUMMY_ADDRESS
            && !Net::ALIASES.contains(address);
        if is_wanted && claims.host.len() < HostAddresses::HOST_MAX {
            claims.host.insert(address);
        }
    }
    for instance in listening() {
        let mut addresses = claims.host.clone();
        if is_declared(instance) {
            // An advertised address that the host does not have is translated to one that it has.
            let is_translated = |ip: &IpAddr| *ip == advertised && !own.contains(ip);
            addresses.retain(|ip| *ip == instance.address || is_translated(ip));
        } else {
            let rivals = listening().filter(|other| other.port == instance.port);
            rivals.for_each(|other| _ = addresses.remove(&other.address));
        }
        if addresses != claims.host && claims.size() + addresses.len() < HostAddresses::SIZE_MAX {
            claims.instances.insert(instance.id.clone(), addresses);
        }
    }
    claims
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::tests::host;

    #[test]
    fn instances_claim_the_addresses_that_reach_them() {
        let host = host(
            "[instance.any]\nservice = \"a\"\nport = 80\n\
             [instance.bound]\nservice = \"b\"\nport = 80\naddress = \"10.1.0.1\"\n\
             [instance.elsewhere]\nservice = \"c\"\nport = 81\naddress = \"172.17.0.2\"\n\
             [instance.other]\nservice = \"d\"\nport = 82\n",
        );
        let set = |all: &[&str]| BTreeSet::from_iter(all.iter().map(|ip| ip.parse().unwrap()));
        let own = set(&[
            "127.0.0.1",
            "10.0.0.1",
            "10.1.0.1",
            "fd00::1",
            "169.254.0.7",
            "192.0.0.8",
            "240.64.0.1",
        ]);
        let found = claims(&host, "10.0.0.1".parse().unwrap(), &own);
        let claimed = |id: &str| found.of(&id.parse().unwrap()).clone();
        assert_eq!(claimed("other"), set(&["10.0.0.1", "10.1.0.1", "fd00::1"]));
        assert_eq!(claimed("any"), set(&["10.0.0.1", "fd00::1"]));
        assert_eq!(claimed("bound"), set(&["10.1.0.1"]));
        assert_eq!(claimed("elsewhere"), set(&[]));

        let behind_nat = claims(&host, "203.0.113.9".parse().unwrap(), &own);
        assert_eq!(behind_nat.of(&"bound".parse().unwrap()), &set(&["10.1.0.1", "203.0.113.9"]));
    }
}
