//! Listeners on service virtual IPs, for clients that connect by DNS name.
//!
//! A listener blocks other processes from binding the same port on all addresses, which many
//! applications do. The port of a local instance is therefore only bound while that instance is
//! listening. If it listens on all addresses, the bind fails; otherwise the two do not conflict. A
//! port that another program was seen using stays free for a while after the next start, because
//! that program may start later than the agent. Operators can also exclude ports.
//!
//! No listeners are needed if an nftables rule redirects all connections to virtual IPs to the
//! agent.

mod listening;
mod rule;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::intercept::SSH_PORT;
use mesh_core::name::ServiceName;
use mesh_core::resource::{ServiceEndpoints, ServiceRoutes};
use mesh_core::snapshot::ProxySnapshot;
use mesh_net::listeners::{Listeners, Listening};
pub(crate) use rule::rule_probe_address;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::accept;
use super::accept::ConnectionSpread;
use crate::connection::tracker::AuthzCheck;
use crate::listener::explicit::REBIND_PAUSE;
use crate::outbound;
use crate::worker::Worker;

/// Maximum number of listeners on service virtual IPs. Each takes a file descriptor and a task.
const NAMED_LISTENERS_MAX: usize = 2_000;

/// How long changes are batched before those listeners are reconciled.
const NAMED_SETTLE: Duration = Duration::from_millis(100);

/// How long after startup the agent leaves free the virtual IP ports that other programs used
/// before.
const FOREIGN_PORT_GRACE: Duration = Duration::from_secs(300);

/// Maximum number of virtual IP ports per service.
const NAMED_PORTS_MAX: usize = 16;

/// Which services need listeners on their virtual IPs, and which ports must stay free.
#[derive(Clone, Debug)]
pub struct VirtualIpSettings {
    /// The services that local clients call by name.
    pub services: watch::Receiver<BTreeSet<ServiceName>>,
    /// Ports that are reserved for other programs on this host.
    pub left: BTreeSet<u16>,
    /// Ports that other programs have been seen using, by this process or an earlier one. The proxy
    /// keeps this set up to date.
    pub others: watch::Sender<BTreeSet<u16>>,
    /// The first port of the transparent listener, if there is one.
    pub redirected: Option<u16>,
}

/// The state of the listeners on one service's virtual IP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VirtualIpState {
    /// The virtual IP.
    pub address: Ipv4Addr,
    /// The ports that are open.
    pub ports: Vec<u16>,
    /// Which ports are not open, and why.
    pub problem: Option<String>,
}

/// The listener state of every existing service that is called by name.
pub type VirtualIpStates = Arc<BTreeMap<ServiceName, VirtualIpState>>;

/// Keeps the listeners in sync with the snapshot and `named` until the proxy stops.
pub(crate) async fn reconcile_virtual_ips(
    workers: Arc<[Arc<Worker>]>, sockets: Listeners, mut named: VirtualIpSettings,
    states: watch::Sender<VirtualIpStates>,
) {
    let proxy = &workers[0];
    let mut changed = proxy.shared.config.changed();
    let (running, taken) = (BTreeMap::new(), BTreeSet::new());
    let workers = Arc::clone(&workers);
    let mut listeners = VirtualIpListeners { workers, sockets, running, taken, redirected: false };
    let mut last_had: BTreeMap<u16, Instant> = BTreeMap::new();
    let mut ports = PortCache::default();
    let mut again = tokio::time::interval(REBIND_PAUSE);
    again.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let services = named.services.borrow_and_update().clone();
        let snapshot = proxy.load();
        let wanted = ports.addresses_of(&snapshot, &services);
        let is_settled = listeners.has_all(&wanted) && !listeners.blocks_local_instance(&snapshot);
        // Always probe for the rule, because it frees ports that other programs may want.
        listeners.redirected = match named.redirected {
            Some(first) => rule::is_rule_active(rule_probe_address(first)).await,
            None => false,
        };
        let in_use = match is_settled || listeners.redirected {
            true => BTreeSet::new(),
            false => ports_in_use(listeners.bound_addresses()).await,
        };
        let mut kept = reserved_ports(&snapshot, &named.left, &in_use);
        // Keep these ports free, so that restarting programs can bind them again.
        for port in named.others.borrow().iter() {
            let had = last_had.entry(*port).or_insert_with(Instant::now);
            if in_use.contains(port) {
                *had = Instant::now();
            } else if had.elapsed() < FOREIGN_PORT_GRACE {
                let whose = "the program that used it last, for five minutes";
                kept.entry(*port).or_insert_with(|| whose.to_owned());
            }
        }
        let next = listeners.reconcile(&wanted, &kept);
        listeners.update_foreign_ports(&named.others);
        publish_states(&states, next);
        // Cancel safe: no branch consumes anything.
        let is_gone = tokio::select! {
            changed = changed.changed() => {
                // Debounce, because in a large mesh something changes all the time.
                let settled = tokio::time::sleep(NAMED_SETTLE);
                changed.is_err() || proxy.shared.closing.run_until_cancelled(settled).await.is_none()
            }
            changed = named.services.changed() => changed.is_err(),
            // A failed bind may succeed now, and a reserved port may have become available.
            _ = again.tick(), if named.redirected.is_some() || !listeners.has_all(&wanted) => false,
            () = proxy.shared.closing.cancelled() => true,
        };
        if is_gone {
            return;
        }
    }
}

/// Returns the ports that have listeners other than `own`, or an empty set if that cannot be
/// determined.
async fn ports_in_use(own: BTreeSet<SocketAddrV4>) -> BTreeSet<u16> {
    match tokio::task::spawn_blocking(move || listening::ports(&own)).await {
        Ok(Ok(ports)) => ports,
        Ok(Err(error)) => {
            tracing::warn!(%error, "cannot list the listening sockets of this host");
            BTreeSet::new()
        }
        // The task panicked, which has already been logged.
        Err(_) => BTreeSet::new(),
    }
}

/// Publishes `next` and logs any new problems.
fn publish_states(
    states: &watch::Sender<VirtualIpStates>, next: BTreeMap<ServiceName, VirtualIpState>,
) {
    states.send_if_modified(|states| {
        if **states == next {
            return false;
        }
        for (service, state) in &next {
            let before = states.get(service).and_then(|state| state.problem.as_ref());
            if let Some(problem) = state.problem.as_ref().filter(|now| Some(*now) != before) {
                tracing::warn!(%service, address = %state.address, "not all ports are open on the service's virtual IP: {problem}");
            }
        }
        *states = Arc::new(next);
        true
    });
}

/// Returns the ports that must not be bound at present, each with a description of who it is
/// reserved for.
fn reserved_ports(
    snapshot: &ProxySnapshot, left: &BTreeSet<u16>, in_use: &BTreeSet<u16>,
) -> BTreeMap<u16, String> {
    let own = snapshot.hosted.values().map(|own| (own.address.port(), &own.id));
    let own = own.filter(|(port, _)| !in_use.contains(port));
    let own = own.map(|(port, id)| (port, format!("{id}, which does not listen there yet")));
    let left = left.iter().map(|port| (*port, "other programs (dns_left_ports)".to_owned()));
    own.chain(left).collect()
}

/// The virtual IP and ports of each service.
type ServiceAddresses = BTreeMap<ServiceName, (Ipv4Addr, Vec<u16>)>;

/// Caches the ports of each service. Unchanged services are not scanned again, because a service
/// may have thousands of endpoints and some service is always changing.
#[derive(Default)]
struct PortCache(BTreeMap<ServiceName, CachedPorts>);

struct CachedPorts {
    endpoints: Arc<ServiceEndpoints>,
    routes: Arc<ServiceRoutes>,
    found: (Ipv4Addr, Vec<u16>),
}

impl PortCache {
    /// Returns the virtual IP and ports of each of `services` that exists.
    fn addresses_of(
        &mut self, snapshot: &ProxySnapshot, services: &BTreeSet<ServiceName>,
    ) -> ServiceAddresses {
        let mut before = std::mem::take(&mut self.0);
        for service in services {
            let (Some(endpoints), Some(routes)) =
                (snapshot.endpoints.get(service), snapshot.routes.get(service))
            else {
                continue;
            };
            let is_same = |seen: &CachedPorts| {
                Arc::ptr_eq(&seen.endpoints, endpoints) && Arc::ptr_eq(&seen.routes, routes)
            };
            let seen = before.remove(service).filter(is_same).or_else(|| {
                let found = (endpoints.address?, ports(endpoints, routes));
                let (endpoints, routes) = (Arc::clone(endpoints), Arc::clone(routes));
                Some(CachedPorts { endpoints, routes, found })
            });
            self.0.extend(seen.map(|seen| (service.clone(), seen)));
        }
        self.0.iter().map(|(service, seen)| (service.clone(), seen.found.clone())).collect()
    }
}

/// Returns a service's ports: 80 if it speaks HTTP, then the ports of its instances or external
/// hosts in ascending order.
pub(crate) fn ports(endpoints: &ServiceEndpoints, routes: &ServiceRoutes) -> Vec<u16> {
    let http = routes.protocol.is_some_and(|protocol| protocol.is_http()).then_some(HTTP_PORT);
    let outside = routes.outside.iter().flat_map(|outside| &outside.hosts);
    let mut declared: BTreeSet<u16> = outside.map(|host| host.port()).collect();
    declared.extend(endpoints.endpoints.iter().map(|endpoint| endpoint.port));
    let others = declared.into_iter().filter(|port| Some(*port) != http);
    http.into_iter().chain(others).take(NAMED_PORTS_MAX).collect()
}

fn socket_addresses(wanted: &ServiceAddresses) -> impl Iterator<Item = SocketAddrV4> {
    wanted
        .values()
        .flat_map(|(address, ports)| ports.iter().map(|port| SocketAddrV4::new(*address, *port)))
}

struct VirtualIpListeners {
    workers: Arc<[Arc<Worker>]>,
    sockets: Listeners,
    running: BTreeMap<SocketAddrV4, VirtualIpListener>,
    /// Ports that could not be bound because other programs use them.
    taken: BTreeSet<u16>,
    /// Whether nftables redirects the connections, which makes listeners unnecessary.
    redirected: bool,
}

struct VirtualIpListener {
    stop: CancellationToken,
    _socket: Listening<TcpListener>,
}

impl VirtualIpListeners {
    /// Returns whether every address in `wanted` has a listener.
    fn has_all(&self, wanted: &ServiceAddresses) -> bool {
        socket_addresses(wanted).all(|place| self.running.contains_key(&place))
    }

    fn bound_addresses(&self) -> BTreeSet<SocketAddrV4> {
        self.running.keys().copied().collect()
    }

    /// Returns whether a listener uses the port of a local instance, which may be about to bind it.
    fn blocks_local_instance(&self, snapshot: &ProxySnapshot) -> bool {
        let own: BTreeSet<u16> = snapshot.hosted.values().map(|own| own.address.port()).collect();
        self.running.keys().any(|place| own.contains(&place.port()))
    }

    /// Starts and stops listeners, and returns the resulting state.
    fn reconcile(
        &mut self, wanted: &ServiceAddresses, kept: &BTreeMap<u16, String>,
    ) -> BTreeMap<ServiceName, VirtualIpState> {
        // The rule does not redirect SSH.
        let redirected = self.redirected;
        let comes_alone = |port: u16| redirected && port != SSH_PORT;
        // A virtual IP always belongs to the same service, so only the ports change.
        let places: BTreeSet<SocketAddrV4> = socket_addresses(wanted).collect();
        self.running.retain(|place, running| {
            let is_needed = !kept.contains_key(&place.port()) && !comes_alone(place.port());
            let keep = places.contains(place) && is_needed;
            if !keep {
                running.stop.cancel();
            }
            keep
        });
        let mut states = BTreeMap::new();
        for (service, (address, ports)) in wanted {
            let (mut open, mut problems) = (Vec::new(), Vec::new());
            for port in ports {
                if comes_alone(*port) {
                    open.push(*port);
                    continue;
                }
                let place = SocketAddrV4::new(*address, *port);
                match self.open(place, service, kept.get(port)) {
                    Ok(()) => open.push(*port),
                    Err(why) => problems.push(format!("port {port} {why}")),
                }
            }
            open.sort_unstable();
            let problem = (!problems.is_empty()).then(|| problems.join("; "));
            states.insert(
                service.clone(),
                VirtualIpState { address: *address, ports: open, problem },
            );
        }
        states
    }

    /// Listens on `place` for `service`, unless a listener exists already or the port is reserved.
    fn open(
        &mut self, place: SocketAddrV4, service: &ServiceName, kept: Option<&String>,
    ) -> Result<(), String> {
        if self.running.contains_key(&place) {
            return Ok(());
        }
        if let Some(whose) = kept {
            return Err(format!("is left to {whose}"));
        }
        self.taken.remove(&place.port());
        if self.running.len() >= NAMED_LISTENERS_MAX {
            let many =
                format!("exceeds the limit of {NAMED_LISTENERS_MAX} listeners on virtual IPs");
            return Err(format!("{many}; `names = true` in intercept.toml needs none"));
        }
        let socket = self.sockets.tcp(place.into());
        let started = socket.and_then(|socket| start(&self.workers, place, socket, service));
        if started.as_ref().is_err_and(|why| why.kind() == io::ErrorKind::AddrInUse) {
            self.taken.insert(place.port());
        }
        self.running.insert(place, started.map_err(|why| describe_bind_error(&why))?);
        Ok(())
    }

    /// Adds the ports that other programs use to `others`, and removes those that the proxy has
    /// bound.
    fn update_foreign_ports(&self, others: &watch::Sender<BTreeSet<u16>>) {
        let ours: BTreeSet<u16> = self.running.keys().map(SocketAddrV4::port).collect();
        others.send_if_modified(|others| {
            let next = &(&*others - &ours) | &self.taken;
            let is_new = *others != next;
            *others = next;
            is_new
        });
    }
}

impl Drop for VirtualIpListeners {
    fn drop(&mut self) {
        self.running.values().for_each(|running| running.stop.cancel());
    }
}

fn describe_bind_error(why: &io::Error) -> String {
    match why.kind() {
        io::ErrorKind::AddrInUse => {
            "is taken by a process of this host that listens on all addresses".to_owned()
        }
        _ => format!("cannot be bound: {why}"),
    }
}

fn start(
    workers: &[Arc<Worker>], place: SocketAddrV4, socket: Listening<TcpListener>,
    service: &ServiceName,
) -> io::Result<VirtualIpListener> {
    let (stop, service) = (workers[0].shared.closing.child_token(), service.clone());
    let serve = move |proxy: Arc<Worker>, stream: TcpStream, _| {
        let registered = proxy.connections.register(AuthzCheck::Opening);
        outbound::serve_virtual_ip(proxy, stream, service.clone(), registered)
    };
    // There can be many of these listeners, so only one worker accepts on each.
    let at = place.ip().to_bits() as usize % workers.len();
    accept::accept_at(workers, at..at + 1, &socket, ConnectionSpread::Near, &stop, serve)?;
    Ok(VirtualIpListener { stop, _socket: socket })
}

/// The default HTTP port.
const HTTP_PORT: u16 = 80;
