//! Listeners on service virtual IPs, for clients that connect by DNS name.
//!
//! A listener blocks other processes from binding the same port on all addresses, which many
//! applications do. The port of a local instance is therefore only bound while that instance is
//! listening. If it listens on all addresses, no bind is tried, because that would take the port if
//! the instance had just exited. Otherwise the two do not conflict. A port that another program was
//! seen using stays free for a while after the next start, because that program may start later than
//! the agent. Operators can also exclude ports.
//!
//! No listeners are needed if an nftables rule redirects all connections to virtual IPs to the
//! agent, as `mesh-virtual-ips.service` does. Nor are they on a port where a gateway listens on all
//! addresses: it receives these connections too, and passes them on (`dialed_service`).

mod listening;
mod rule;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use listening::Scope;
use mesh_core::api::NameStatus;
use mesh_core::intercept::SSH_PORT;
use mesh_core::name::{InstanceId, ServiceName};
use mesh_core::resource::{ExternalHost, ServiceEndpoints, ServiceRoutes};
use mesh_core::snapshot::ProxySnapshot;
use mesh_net::listeners::{Listeners, Listening};
use rule::rule_probe_address;
pub(crate) use rule::{PROBE_IP, PROBE_REPLY};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::accept::accept_callers;
use crate::listener::explicit::REBIND_PAUSE;
use crate::outbound;
use crate::state::config_store::ActiveConfig;
use crate::state::model::{AppListeners, GatewayInstances, ProxyConfig, ServiceConfig};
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

/// Returns the service and port of the virtual IP that a local client has dialed, if `stream` is such a connection.
pub(crate) fn dialed_service(worker: &Worker, stream: &TcpStream) -> Option<(ServiceName, u16)> {
    let local = stream.local_addr().ok()?;
    let IpAddr::V4(ip) = local.ip().to_canonical() else { return None };
    if !ip.is_loopback() || ip == Ipv4Addr::LOCALHOST {
        return None;
    }
    let config = worker.shared.config.current();
    let snapshot = &config.snapshot;
    let endpoints = snapshot.endpoints.values().find(|one| one.address == Some(ip))?;
    let routes = snapshot.routes.get(&endpoints.service)?;
    let (service, port) = (&endpoints.service, local.port());
    let is_open = ports(endpoints, routes, config.service(service)).contains(&port)
        || worker.shared.name_ports.served(service).contains(&port);
    is_open.then(|| (service.clone(), port))
}

impl ProxyConfig {
    /// Returns the ports of the name of `service`, if that has an instance or is external.
    pub fn name_ports(&self, service: &ServiceName) -> Option<Vec<u16>> {
        let (endpoints, routes) =
            (self.snapshot.endpoints.get(service)?, self.snapshot.routes.get(service)?);
        let exists =
            routes.outside.is_some() || endpoints.endpoints.iter().any(|one| !one.is_idle_pool());
        exists.then(|| ports(endpoints, routes, self.service(service)))
    }
}

/// Like [`ProxyConfig::name_ports`]. It converts the whole of `config`, which is slow.
pub fn current_ports(config: &ActiveConfig, service: &ServiceName) -> Option<Vec<u16>> {
    ProxyConfig::new(config.clone(), None).name_ports(service)
}

/// Keeps the listeners in sync with the snapshot and `settings` until the proxy stops.
pub(crate) async fn reconcile_virtual_ips(
    workers: Arc<[Arc<Worker>]>, sockets: Listeners, mut settings: VirtualIpSettings,
    states: watch::Sender<VirtualIpStates>,
) {
    let worker = &workers[0];
    let mut changed = worker.shared.config.changed();
    let (running, busy_ports) = (BTreeMap::new(), BTreeSet::new());
    let workers = Arc::clone(&workers);
    let mut listeners = VirtualIpListeners {
        workers,
        sockets,
        running,
        busy_ports,
        in_use: BTreeMap::new(),
        redirected: false,
        probes: rule::PortProbes::default(),
        gateway_ports: BTreeSet::new(),
    };
    let mut last_in_use: BTreeMap<u16, Instant> = BTreeMap::new();
    let mut ports = PortCache::default();
    let mut retry = tokio::time::interval(REBIND_PAUSE);
    retry.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let services = settings.services.borrow_and_update().clone();
        let config = worker.shared.config.current();
        let own = own_ports(&config.snapshot, &worker.shared.config.app_listeners());
        let mut wanted = ports.addresses_of(&config, &services);
        for (service, (_, ports)) in &mut wanted {
            let mut served = worker.shared.name_ports.served(service);
            served.retain(|port| !ports.contains(port));
            ports.append(&mut served);
        }
        listeners.gateway_ports = wildcard_ports(&worker.shared.config.gateway_instances());
        let is_settled = listeners.has_all(&wanted) && !listeners.blocks_local_instance(&own);
        // Always probe for the rule, because it frees ports that other programs may want.
        listeners.redirected = match settings.redirected {
            Some(first) => rule::is_rule_active(rule_probe_address(first)).await,
            None => false,
        };
        let probed = socket_addresses(&wanted).map(|address| address.port());
        let probed = probed.filter(|port| listeners.redirected && *port != SSH_PORT).collect();
        listeners.probes.refresh(probed).await;
        listeners.in_use = match is_settled || listeners.redirected {
            true => BTreeMap::new(),
            false => ports_in_use(listeners.bound_addresses()).await,
        };
        let in_use: BTreeSet<u16> = listeners.in_use.keys().copied().collect();
        let mut reserved = reserved_ports(&own, &settings.left, &in_use);
        // Keep these ports free, so that restarting programs can bind them again.
        for port in settings.others.borrow().iter() {
            let used_at = last_in_use.entry(*port).or_insert_with(Instant::now);
            if in_use.contains(port) {
                *used_at = Instant::now();
            } else if used_at.elapsed() < FOREIGN_PORT_GRACE {
                let reserved_for = "the program that used it last, for five minutes";
                reserved.entry(*port).or_insert_with(|| reserved_for.to_owned());
            }
        }
        let next = listeners.reconcile(&wanted, &reserved);
        listeners.update_foreign_ports(&settings.others);
        publish_states(&states, next);
        // Cancel safe: no branch consumes anything.
        let should_stop = tokio::select! {
            changed = changed.changed() => {
                // Debounce, because in a large mesh something changes all the time.
                let settled = tokio::time::sleep(NAMED_SETTLE);
                changed.is_err() || worker.shared.closing.run_until_cancelled(settled).await.is_none()
            }
            changed = settings.services.changed() => changed.is_err(),
            // A failed bind may succeed now, and a reserved port may have become available.
            _ = retry.tick(), if settings.redirected.is_some() || !listeners.has_all(&wanted) => false,
            () = worker.shared.closing.cancelled() => true,
        };
        if should_stop {
            return;
        }
    }
}

/// Returns the ports on which `gateways` listen on all addresses.
fn wildcard_ports(gateways: &GatewayInstances) -> BTreeSet<u16> {
    let addresses = gateways
        .values()
        .flat_map(|gateway| gateway.https.iter().chain(&gateway.http).chain(&gateway.tcp));
    addresses
        .filter(|address| address.ip().is_unspecified())
        .map(|address| address.port())
        .collect()
}

/// Returns the ports that have listeners other than `own`, or none if that cannot be determined.
async fn ports_in_use(own: BTreeSet<SocketAddrV4>) -> BTreeMap<u16, Scope> {
    match tokio::task::spawn_blocking(move || listening::ports(&own)).await {
        Ok(Ok(ports)) => ports,
        Ok(Err(error)) => {
            tracing::warn!(%error, "cannot list the listening sockets of this host");
            BTreeMap::new()
        }
        // The task panicked, which has already been logged.
        Err(_) => BTreeMap::new(),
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

/// Returns the TCP ports of the host's instances.
fn own_ports(snapshot: &ProxySnapshot, listeners: &AppListeners) -> BTreeMap<u16, InstanceId> {
    let mut all = BTreeMap::new();
    for own in snapshot.hosted.values() {
        let attributes = listeners.get(&own.id).map(|of| &of.attributes);
        if attributes.is_some_and(|of| of.container.is_some()) {
            continue;
        }
        let main = attributes.is_none_or(|of| !of.unix_socket).then_some(own.address.port());
        let ports = attributes.into_iter().flat_map(|of| of.further_ports()).chain(main);
        all.extend(ports.map(|port| (port, own.id.clone())));
    }
    all
}

/// Returns the ports that must not be bound at present, each with a description of who it is
/// reserved for.
fn reserved_ports(
    own: &BTreeMap<u16, InstanceId>, excluded_ports: &BTreeSet<u16>, in_use: &BTreeSet<u16>,
) -> BTreeMap<u16, String> {
    let own = own.iter().map(|(port, id)| (*port, id));
    let own = own.filter(|(port, _)| !in_use.contains(port));
    let own = own.map(|(port, id)| (port, format!("{id}, which does not listen there yet")));
    let excluded_ports =
        excluded_ports.iter().map(|port| (*port, "other programs (dns_left_ports)".to_owned()));
    own.chain(excluded_ports).collect()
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
    address_and_ports: (Ipv4Addr, Vec<u16>),
}

impl PortCache {
    /// Returns the virtual IP and ports of each of `services` that exists.
    fn addresses_of(
        &mut self, config: &ProxyConfig, services: &BTreeSet<ServiceName>,
    ) -> ServiceAddresses {
        let (snapshot, mut before) = (&config.snapshot, std::mem::take(&mut self.0));
        for service in services {
            let (Some(endpoints), Some(routes)) =
                (snapshot.endpoints.get(service), snapshot.routes.get(service))
            else {
                continue;
            };
            let is_same = |cached: &CachedPorts| {
                Arc::ptr_eq(&cached.endpoints, endpoints) && Arc::ptr_eq(&cached.routes, routes)
            };
            let cached = before.remove(service).filter(is_same).or_else(|| {
                let address_and_ports =
                    (endpoints.address?, ports(endpoints, routes, config.service(service)));
                let (endpoints, routes) = (Arc::clone(endpoints), Arc::clone(routes));
                Some(CachedPorts { endpoints, routes, address_and_ports })
            });
            self.0.extend(cached.map(|cached| (service.clone(), cached)));
        }
        self.0
            .iter()
            .map(|(service, cached)| (service.clone(), cached.address_and_ports.clone()))
            .collect()
    }
}

/// Returns a service's ports: 80 if it speaks HTTP, then the ports of its instances or external
/// hosts in ascending order, then its declared ports and the further ports of its instances.
pub(crate) fn ports(
    endpoints: &ServiceEndpoints, routes: &ServiceRoutes, settings: &ServiceConfig,
) -> Vec<u16> {
    let http = routes.protocol.is_some_and(|protocol| protocol.is_http()).then_some(HTTP_PORT);
    let external = routes.outside.iter().flat_map(|external| ExternalHost::expand(&external.hosts));
    let mut declared: BTreeSet<u16> = external.map(|host| host.port()).collect();
    let listens = |one: &&mesh_core::resource::Endpoint| {
        let attributes = settings.attributes(&one.node, &one.instance);
        !one.is_idle_pool() && attributes.is_none_or(|of| !of.egress_gateway)
    };
    declared.extend(endpoints.endpoints.iter().filter(listens).map(|one| one.port));
    let others = declared.into_iter().filter(|port| Some(*port) != http);
    let mut all: Vec<u16> = http.into_iter().chain(others).take(NAMED_PORTS_MAX).collect();
    let further = settings
        .all_attributes()
        .flat_map(|of| of.further_ports())
        .chain(settings.ports.iter().copied());
    let further: BTreeSet<u16> = further.filter(|port| !all.contains(port)).collect();
    all.extend(further);
    all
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
    busy_ports: BTreeSet<u16>,
    /// The ports of other listeners, as last seen.
    in_use: BTreeMap<u16, Scope>,
    /// Whether nftables redirects the connections, which makes listeners unnecessary.
    redirected: bool,
    probes: rule::PortProbes,
    /// Ports on which a gateway receives the connections.
    gateway_ports: BTreeSet<u16>,
}

struct VirtualIpListener {
    stop: CancellationToken,
    _socket: Listening<TcpListener>,
}

impl VirtualIpListeners {
    /// Returns whether every address in `wanted` has a listener.
    fn has_all(&self, wanted: &ServiceAddresses) -> bool {
        socket_addresses(wanted).all(|socket_addr| {
            self.running.contains_key(&socket_addr)
                || self.gateway_ports.contains(&socket_addr.port())
        })
    }

    fn bound_addresses(&self) -> BTreeSet<SocketAddrV4> {
        self.running.keys().copied().collect()
    }

    /// Returns whether a listener uses the port of a local instance, which may be about to bind it.
    fn blocks_local_instance(&self, own: &BTreeMap<u16, InstanceId>) -> bool {
        self.running.keys().any(|socket_addr| own.contains_key(&socket_addr.port()))
    }

    /// Starts and stops listeners, and returns the resulting state.
    fn reconcile(
        &mut self, wanted: &ServiceAddresses, reserved: &BTreeMap<u16, String>,
    ) -> BTreeMap<ServiceName, VirtualIpState> {
        // The rule does not redirect SSH.
        let (redirected, gateway_ports) = (self.redirected, self.gateway_ports.clone());
        let is_redirected =
            |port: u16| (redirected && port != SSH_PORT) || gateway_ports.contains(&port);
        // A virtual IP always belongs to the same service, so only the ports change.
        let wanted_addrs: BTreeSet<SocketAddrV4> = socket_addresses(wanted).collect();
        self.running.retain(|socket_addr, running| {
            let is_needed =
                !reserved.contains_key(&socket_addr.port()) && !is_redirected(socket_addr.port());
            let keep = wanted_addrs.contains(socket_addr) && is_needed;
            if !keep {
                running.stop.cancel();
            }
            keep
        });
        let mut states = BTreeMap::new();
        for (service, (address, ports)) in wanted {
            let (mut open, mut problems) = (Vec::new(), Vec::new());
            for port in ports {
                if self.probes.taken.contains(port) {
                    problems.push((*port, NameStatus::PORT_TAKEN.to_owned()));
                    continue;
                }
                if is_redirected(*port) {
                    open.push(*port);
                    continue;
                }
                let socket_addr = SocketAddrV4::new(*address, *port);
                match self.open(socket_addr, service, reserved.get(port)) {
                    Ok(()) => open.push(*port),
                    Err(error) => problems.push((*port, error)),
                }
            }
            open.sort_unstable();
            let problem = NameStatus::describe_ports(&problems);
            states.insert(
                service.clone(),
                VirtualIpState { address: *address, ports: open, problem },
            );
        }
        states
    }

    /// Listens on `socket_addr` for `service`, unless a listener exists already or the port is reserved.
    fn open(
        &mut self, socket_addr: SocketAddrV4, service: &ServiceName, reserved: Option<&String>,
    ) -> Result<(), String> {
        if self.running.contains_key(&socket_addr) {
            return Ok(());
        }
        if let Some(reserved_for) = reserved {
            return Err(format!("is left to {reserved_for}"));
        }
        let was_busy = self.busy_ports.remove(&socket_addr.port());
        let scope = self.in_use.get(&socket_addr.port());
        if scope == Some(&Scope::AllIpv4) || scope == Some(&Scope::AllIpv6) && was_busy {
            self.busy_ports.insert(socket_addr.port());
            return Err(NameStatus::PORT_TAKEN.to_owned());
        }
        if self.running.len() >= NAMED_LISTENERS_MAX {
            let message =
                format!("exceeds the limit of {NAMED_LISTENERS_MAX} listeners on virtual IPs");
            return Err(format!("{message}; mesh-virtual-ips.service makes them unnecessary"));
        }
        let socket = self.sockets.tcp(socket_addr.into());
        let started = socket.and_then(|socket| start(&self.workers, socket_addr, socket, service));
        if started.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse) {
            self.busy_ports.insert(socket_addr.port());
        }
        self.running.insert(socket_addr, started.map_err(|error| describe_bind_error(&error))?);
        Ok(())
    }

    /// Adds the ports that other programs use to `foreign_ports`, and removes those that the proxy has
    /// bound.
    fn update_foreign_ports(&self, foreign_ports: &watch::Sender<BTreeSet<u16>>) {
        let ours: BTreeSet<u16> = self.running.keys().map(SocketAddrV4::port).collect();
        foreign_ports.send_if_modified(|foreign_ports| {
            let next = &(&*foreign_ports - &ours) | &self.busy_ports;
            let is_new = *foreign_ports != next;
            *foreign_ports = next;
            is_new
        });
    }
}

impl Drop for VirtualIpListeners {
    fn drop(&mut self) {
        self.running.values().for_each(|running| running.stop.cancel());
    }
}

fn describe_bind_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => NameStatus::PORT_TAKEN.to_owned(),
        _ => format!("cannot be bound: {error}"),
    }
}

fn start(
    workers: &[Arc<Worker>], socket_addr: SocketAddrV4, socket: Listening<TcpListener>,
    service: &ServiceName,
) -> io::Result<VirtualIpListener> {
    let (stop, service) = (workers[0].shared.closing.child_token(), service.clone());
    let serve = move |worker, stream, caller| {
        outbound::serve_virtual_ip(worker, stream, (service.clone(), socket_addr.port()), caller)
    };
    // There can be many of these listeners, so only one worker accepts on each.
    let worker_index = socket_addr.ip().to_bits() as usize % workers.len();
    accept_callers(workers, worker_index..worker_index + 1, (&socket, true), &stop, serve)?;
    Ok(VirtualIpListener { stop, _socket: socket })
}

/// The default HTTP port.
const HTTP_PORT: u16 = 80;
