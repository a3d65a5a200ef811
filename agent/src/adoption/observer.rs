//! Turns the kernel's records and sockets into observations.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_core::adoption::{AdoptionReport, Observations, Owner, Seen};
use mesh_core::intercept::{HelperEvent, HelperRequest, SynCounts, SynSource};
use mesh_core::time::UnixMillis;
use mesh_core::unit::UnitPath;
use mesh_net::listeners::canonical;
use mesh_proxy::state::config_store::ConfigStore;
use mesh_sys::sock_diag::{Diag, Socket, TcpState};

use super::helper::HelperClient;
use crate::cgroup_names::{CgroupNames, LISTED_ROOT};
use crate::firewall::HostConsent;
use crate::registry::Instance;

/// UDP sockets from this port on are those of clients, as are those of DHCP.
const EPHEMERAL_FIRST: u16 = 32_768;
const DHCP_PORTS: [u16; 2] = [68, 546];

/// How often the open connections are added. They may be older than the recording.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(600);

/// The state of a connection that a listener has answered.
const SYN_RECEIVED: TcpState = TcpState(3);

/// A redirected SYN arrives at once, and a busy listener gets it again after a second.
const LOST_AFTER: Duration = Duration::from_millis(1_500);

/// The sets are listed one after the other, so the ages of one SYN in two of them can differ.
const LISTING_SECONDS: u64 = 10;
/// An older entry may have expired from another set during the listing.
const COMPARED_SECONDS: u64 = 45;

/// The reader of the kernel's records. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(super) struct Observer {
    pub(super) cgroups: Option<Arc<CgroupNames>>,
    /// The counts of the previous listing, and its time.
    counts: BTreeMap<(SynSource, SocketAddr), u64>,
    listed_at: Option<Instant>,
    sampled_at: Option<Instant>,
    /// The ports at which the agent's own connections look like those of other hosts.
    pub(super) adopted_ports: BTreeSet<u16>,
    /// The listed addresses that are or were those of services. Their SYNs go to the agent instead
    /// of passing the firewall.
    carried: BTreeSet<SocketAddr>,
    /// By cookie, since when the SYNs of a socket have reached no local listener.
    unanswered: BTreeMap<u64, Instant>,
}

/// What tells whose a socket is.
struct Owners<'a> {
    cgroups: Option<&'a CgroupNames>,
    store: &'a ConfigStore,
    users: BTreeMap<String, u32>,
    /// The instances that the host itself declares.
    declared: &'a [Arc<Instance>],
}

impl Observer {
    pub(super) fn new(cgroup_root: Option<&Path>) -> Self {
        let cgroups = cgroup_root.map(|root| CgroupNames::follow(root, None)).transpose();
        let cgroups = cgroups.unwrap_or_else(|error| {
            tracing::error!("cannot watch cgroups, so adoption names callers by user: {error}");
            None
        });
        Self { cgroups, ..Self::default() }
    }

    /// Fills in the addresses and listeners of `report`, and adds to its observations.
    pub(super) fn observe(
        &mut self, helper: &mut HelperClient, consent: Option<&HostConsent>,
        declared: &[Arc<Instance>], store: &ConfigStore, report: &mut AdoptionReport,
    ) -> io::Result<()> {
        let (cgroups, listed_at) = (self.cgroups.clone(), self.listed_at.take());
        let users = crate::accounts::user_ids();
        let mut owners = Owners { cgroups: cgroups.as_deref(), store, users, declared };
        let mut diag = Diag::open().map_err(io::Error::other)?;
        let is_reachable = |socket: &Socket| !canonical(socket.local).ip().is_loopback();
        report.addresses = crate::host_addresses::host_addresses();
        report.addresses.retain(|address| !address.is_loopback());
        let listening = diag.list(TcpState::LISTEN).map_err(io::Error::other)?;
        for socket in listening.into_iter().filter(is_reachable) {
            let is_protected = consent.is_some_and(|root| root.protects(socket.local.port()));
            let owner = if is_protected { Owner::Reserved } else { owners.of_listener(&socket) };
            report.listeners.insert(canonical(socket.local), owner);
        }
        let udp = diag.list_udp().unwrap_or_default().into_iter().filter(is_reachable);
        report.udp_ports = udp.map(|socket| socket.local.port()).collect();
        report.udp_ports.retain(|port| *port < EPHEMERAL_FIRST && !DHCP_PORTS.contains(port));

        let Some(HelperEvent::Observed(counts)) = helper.ask(&HelperRequest::Observe)?.pop() else {
            return Err(io::Error::other("the firewall helper does not find /etc/mesh/adopt"));
        };
        if let Some(names) = owners.cgroups.filter(|_| counts.is_of_boot) {
            names.add_boot_log();
        }
        let ports = BTreeSet::from_iter(report.listeners.keys().map(SocketAddr::port));
        // A unit that was named for its long connections would lack the rules of its short ones.
        owners.cgroups = owners.cgroups.filter(|_| counts.has_cgroups);
        let refused = refused_clients(&counts);
        self.add_counts(counts, &owners, &ports, &mut report.observations);
        if self.sampled_at.is_none_or(|at| at.elapsed() >= SAMPLE_INTERVAL) {
            let mut open = diag.list(TcpState::ESTABLISHED).map_err(io::Error::other)?;
            open.retain(|socket| !self.adopted_ports.contains(&socket.local.port()));
            add_open_connections(&open, &owners, &ports, report);
            self.sampled_at = Some(Instant::now());
        }
        for (server, client) in refused.into_iter().filter(|(at, _)| ports.contains(&at.port())) {
            report.observations.add_refused(server, client, Seen::new(0, mesh_net::clock::now()));
        }
        report.observations.observed_ms +=
            listed_at.map_or(1, |at| at.elapsed().as_millis() as u64);
        self.listed_at = Some(Instant::now());
        Ok(())
    }

    /// Returns the addresses to which a process keeps sending SYNs that the agent does not get. For
    /// a redirected address, nothing else would notice that.
    pub(super) fn lost_calls(&mut self) -> BTreeSet<SocketAddr> {
        let list = |state| Diag::open().ok().and_then(|mut diag| diag.list(state).ok());
        let (before, mut lost) = (std::mem::take(&mut self.unanswered), BTreeSet::new());
        let sending = list(TcpState::SYN_SENT).unwrap_or_default();
        let received = if sending.is_empty() { None } else { list(SYN_RECEIVED) };
        let clients = BTreeSet::from_iter(received.iter().flatten().map(|got| got.remote.port()));
        for socket in sending.iter().filter(|socket| !clients.contains(&socket.local.port())) {
            let since = before.get(&socket.info.cookie).copied().unwrap_or_else(Instant::now);
            self.unanswered.insert(socket.info.cookie, since);
            lost.extend((since.elapsed() >= LOST_AFTER).then(|| canonical(socket.remote)));
        }
        lost
    }

    /// Arrivals count only at the listening `ports`, so that a port scan does not fill the table.
    fn add_counts(
        &mut self, counts: SynCounts, owners: &Owners<'_>, ports: &BTreeSet<u16>,
        observations: &mut Observations,
    ) {
        let (before, now) = (std::mem::take(&mut self.counts), mesh_net::clock::now());
        observations.has_overflowed |= counts.has_overflowed;
        let passed = counts.entries.iter().map(|entry| (entry.source.clone(), entry.server));
        let passed =
            BTreeSet::from_iter(passed.filter(|key| matches!(key.0, SynSource::Passed(_))));
        for entry in counts.entries {
            let mut key = (entry.source.clone(), entry.server);
            // nft prints a cgroup's path while that exists, and afterwards its ID.
            if let SynSource::Process(_, Some(listed)) = &mut key.0
                && let Ok(directory) = Path::new(LISTED_ROOT).join(&listed).metadata()
            {
                *listed = directory.ino().to_string();
            }
            // A lower count is that of a new entry.
            let known = before.get(&key).copied().filter(|known| *known <= entry.count);
            // The previous process has counted what this one finds at first.
            let is_counted = self.sampled_at.is_none() && !counts.is_of_boot;
            let known = if is_counted { Some(entry.count) } else { known };
            let last = UnixMillis(now.0.saturating_sub(1000 * entry.age_seconds));
            let seen = Seen::new(entry.count - known.unwrap_or(0), last);
            self.counts.extend((!counts.is_of_boot).then_some((key, entry.count)));
            let owner = match entry.source {
                SynSource::Client(client) => {
                    if ports.contains(&entry.server.port()) {
                        observations.add_admitted(entry.server, client, seen);
                    }
                    continue;
                }
                SynSource::Passed(_) | SynSource::Offered(_) => continue,
                SynSource::Process(uid, _)
                    if !passed.contains(&(SynSource::Passed(uid), entry.server))
                        && !self.is_carried(owners.store, entry.server) =>
                {
                    // The sets are listed one after the other, while entries come and go.
                    if seen.count == 0 || counts.has_overflowed {
                        continue;
                    }
                    Owner::Blocked
                }
                SynSource::Process(uid, listed) => {
                    let names = owners.cgroups.zip(listed);
                    match names.map(|(names, listed)| names.path_of_listed(&listed)) {
                        // The unit ended before this process began. Its user gets no rule for it.
                        Some(None) if seen.count == 0 => continue,
                        cgroup => owners.of_caller(uid, cgroup.flatten().as_deref()),
                    }
                }
                SynSource::Forwarded => Owner::Forwarded,
                _ => Owner::Kernel,
            };
            observations.add_call(owner, entry.server, seen);
        }
        self.carried = &self.carried & &self.counts.keys().map(|(_, server)| *server).collect();
        observations.expire(now, &self.adopted_ports);
    }

    fn is_carried(&mut self, store: &ConfigStore, server: SocketAddr) -> bool {
        self.carried.contains(&server)
            || mesh_proxy::service_at(store, server).is_some() && self.carried.insert(server)
    }
}

/// Returns the clients whose latest SYN the firewall has refused. It may have admitted earlier ones
/// only because it was being reloaded or stopped. Pure.
fn refused_clients(counts: &SynCounts) -> Vec<(SocketAddr, IpAddr)> {
    let (mut offered, mut admitted) = (BTreeMap::new(), BTreeMap::new());
    for entry in counts.entries.iter().filter(|_| !counts.has_overflowed) {
        match entry.source {
            SynSource::Offered(client) => offered.insert((entry.server, client), entry.age_seconds),
            SynSource::Client(client) => admitted.insert((entry.server, client), entry.age_seconds),
            _ => None,
        };
    }
    offered.retain(|key, age| {
        *age < COMPARED_SECONDS && admitted.get(key).is_none_or(|old| *old > *age + LISTING_SECONDS)
    });
    offered.into_keys().collect()
}

fn add_open_connections(
    open: &[Socket], owners: &Owners<'_>, ports: &BTreeSet<u16>, report: &mut AdoptionReport,
) {
    let seen = Seen::new(0, mesh_net::clock::now());
    let is_local = |ip: IpAddr| ip.is_loopback() || report.addresses.contains(&ip);
    for socket in open {
        let (local, remote) = (canonical(socket.local), canonical(socket.remote));
        if is_local(remote.ip()) || local.ip().is_loopback() || is_own(socket) {
            continue;
        } else if ports.contains(&local.port()) {
            report.observations.add_admitted(local, remote.ip(), seen);
        } else {
            let owner = owners.of_caller(socket.info.uid, owners.cgroup_of(socket).as_deref());
            report.observations.add_call(owner, remote, seen);
        }
    }
}

fn is_own(socket: &Socket) -> bool {
    socket.info.uid == rustix::process::geteuid().as_raw()
}

impl Owners<'_> {
    fn of_listener(&self, socket: &Socket) -> Owner {
        let port = socket.local.port();
        let mut all = self.declared.iter().filter(|instance| instance.network().is_none());
        match all.find(|instance| instance.port == port || instance.attributes.has_port(port)) {
            Some(instance) => Owner::Service(instance.service.clone()),
            None if is_own(socket) => Owner::Reserved,
            None => Owner::of(self.cgroup_of(socket).as_deref(), self.name(socket.info.uid), true),
        }
    }

    fn of_caller(&self, uid: u32, cgroup: Option<&str>) -> Owner {
        let is_user =
            |user: &String| user.parse().ok().or(self.users.get(user).copied()) == Some(uid);
        let holds = |unit: &String| {
            unit.parse::<UnitPath>().is_ok_and(|unit| unit.holds(cgroup.unwrap_or_default()))
        };
        let matching = self.declared.iter().filter(|instance| {
            (instance.unit.is_some() || instance.user.is_some())
                && instance.unit.iter().all(holds)
                && instance.user.iter().all(is_user)
        });
        match matching.max_by_key(|instance| (instance.unit.is_some(), instance.user.is_some())) {
            Some(instance) => {
                Owner::Service(instance.calls_as.as_ref().unwrap_or(&instance.service).clone())
            }
            None => Owner::of(cgroup, self.name(uid), false),
        }
    }

    fn cgroup_of(&self, socket: &Socket) -> Option<String> {
        self.cgroups?.path_of(socket.info.cgroup_id?)
    }

    /// A user of a directory service gets its number, which resolves without the network.
    fn name(&self, uid: u32) -> String {
        let found = self.users.iter().find(|(_, id)| **id == uid);
        found.map_or_else(|| uid.to_string(), |(name, _)| name.clone())
    }
}
