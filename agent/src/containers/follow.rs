//! The agent's side: follows the helper's list, declares its instances, and serves their listeners.
//!
//! While the helper cannot be reached, the last list stays.

mod cluster;
mod ended;
mod instances;
mod redirects;
mod starting;

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ended::Ended;
use mesh_core::api::Condition;
use mesh_core::catalog::ContainerPlatform;
use mesh_core::hostfile::InstanceDefinition;
use mesh_core::name::ServiceName;
use mesh_core::remedy;
use mesh_proxy::container_sockets;
use mesh_proxy::listener::container::{ContainerCaller, ContainerListeners, LocalAddress};
use mesh_proxy::state::config_store::ConfigStore;
use starting::Starting;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::DropGuard;

use super::claim::Claim;
use super::direct::DirectClients;
use super::grant::grant_path;
use super::kubernetes::pods::Pods;
use super::neighbors::Directory;
use super::protocol::{self, Attachment, ListedContainer, Listing, Listings, Request};
use crate::config::SourceConfig;
use crate::flows::PlaintextFlows;
use crate::health::Report;
use crate::status::StatusRegistry;

const RETRY_PAUSE: Duration = Duration::from_millis(500);
const COUNT_EVERY: Duration = Duration::from_secs(5);
const LISTENERS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the helper may be away, as it is during an upgrade.
const FAULT_AFTER: Duration = Duration::from_secs(10);
/// How long replaced listeners stay open. A helper that did not inherit them loads the rules of one
/// container after another.
const REPLACED_KEPT: Duration = Duration::from_secs(60);

/// What the agent's other parts learn of containers.
#[derive(Debug, Default)]
pub(crate) struct Containers {
    pub(crate) instances: watch::Sender<Arc<Vec<InstanceDefinition>>>,
    pub(crate) dns_sockets: watch::Sender<Vec<Arc<UdpSocket>>>,
    directory: watch::Sender<Directory>,
}

/// Returns what the container with a key and a service reaches at one of the agent's own addresses.
pub(crate) type AgentServers =
    Arc<dyn Fn(&str, &ServiceName, SocketAddr) -> Option<LocalAddress> + Send + Sync>;

pub(crate) struct FollowerDeps {
    pub(crate) listeners: Arc<ContainerListeners>,
    pub(crate) servers: AgentServers,
    pub(crate) sources: BTreeMap<ServiceName, SourceConfig>,
    pub(crate) status: Arc<StatusRegistry>,
    pub(crate) config: Arc<ConfigStore>,
    pub(crate) health: watch::Receiver<Arc<Report>>,
    pub(crate) plaintext_flows: Arc<PlaintextFlows>,
    pub(crate) data_dir: PathBuf,
}

pub(crate) struct ContainerFollower {
    shared: Arc<Containers>,
    services_dir: PathBuf,
    stream: Option<Listings>,
    listing: watch::Sender<Listing>,
}

/// The sockets of one container that this process serves.
struct ServedSockets {
    dns: Vec<Arc<UdpSocket>>,
    _accepting: Vec<DropGuard>,
    replaced_at: Option<Instant>,
}

/// By key and the number of its listeners.
type Served = BTreeMap<(String, u64), ServedSockets>;

struct CallerAddresses {
    key: String,
    service: ServiceName,
    upstreams: BTreeMap<SocketAddr, ServiceName>,
    servers: AgentServers,
    directory: watch::Receiver<Directory>,
}

impl ContainerCaller for CallerAddresses {
    fn key(&self) -> &str {
        &self.key
    }

    fn service(&self) -> &ServiceName {
        &self.service
    }

    fn resolve(&self, address: SocketAddr) -> Option<LocalAddress> {
        self.resolve_for(address, 0)
    }

    fn resolve_for(&self, address: SocketAddr, client_port: u16) -> Option<LocalAddress> {
        let upstream = self.upstreams.get(&address).cloned().map(LocalAddress::Upstream);
        upstream.or_else(|| (self.servers)(&self.key, &self.service, address)).or_else(|| {
            let found = self.directory.borrow().resolve(address, &self.key, client_port.into());
            found.map(LocalAddress::Neighbors)
        })
    }
}

impl ContainerFollower {
    pub(crate) fn new(shared: Arc<Containers>, services_dir: &Path) -> Self {
        Self {
            shared,
            services_dir: services_dir.to_owned(),
            stream: None,
            listing: watch::Sender::default(),
        }
    }

    /// Declares the running containers, so that a new process does not deregister them.
    pub(crate) async fn start(&mut self) -> io::Result<()> {
        if self.is_installed() {
            let (stream, listing) = Listings::open().await?;
            // The previous process may have let a starting container take calls.
            let mut first = listing.clone();
            first
                .containers
                .iter_mut()
                .filter(|it| it.is_starting)
                .for_each(|it| it.unready = None);
            self.shared.declare(&first, &Pods::default());
            self.listing.send_replace(listing);
            self.stream = Some(stream);
        }
        Ok(())
    }

    fn is_installed(&self) -> bool {
        ContainerPlatform::ALL
            .iter()
            .any(|platform| grant_path(&self.services_dir, *platform).exists())
    }

    /// Serves the containers that `start` has found, and returns the task that follows all changes.
    pub(crate) async fn serve(mut self, deps: FollowerDeps) -> impl Future<Output = ()> + Send {
        let (mut served, first) = (Served::new(), self.listing.borrow().clone());
        let table = watch::Sender::default();
        if first.pods.is_some() && first.neighbors.is_some() {
            match protocol::neighbors().await {
                Ok(neighbors) => drop(table.send_replace(Arc::new(neighbors.cluster))),
                Err(error) => tracing::warn!("cannot read the cluster's last addresses: {error}"),
            }
        }
        let (directory, _) = redirects::directory(&first, Arc::clone(&table.borrow()), &deps);
        self.shared.directory.send_replace(directory);
        self.shared.serve_listeners(&first, &mut served, &deps).await;
        async move {
            let (pods, shared, listings) =
                (watch::Sender::default(), self.shared.clone(), self.listing.subscribe());
            tokio::join!(
                self.read_listings(&deps.status),
                cluster::run(listings.clone(), &deps, &pods, &table),
                redirects::run(listings.clone(), table.subscribe(), &deps, &shared.directory),
                count_direct(listings.clone(), &deps),
                shared.apply(listings, pods.subscribe(), served, &deps),
            );
        }
    }

    async fn read_listings(&mut self, status: &StatusRegistry) {
        let mut failing_since = None;
        loop {
            let result = match self.stream.take() {
                Some(mut stream) => stream.next().await.map(|listing| (stream, listing)),
                None if self.is_installed() => Listings::open().await,
                None => {
                    self.listing.send_if_modified(|listing| std::mem::take(listing) != *listing);
                    status.report("container helper", None);
                    sleep(2 * RETRY_PAUSE).await;
                    continue;
                }
            };
            match result {
                Ok((stream, listing)) => {
                    (self.stream, failing_since) = (Some(stream), None);
                    self.listing.send_replace(listing);
                    status.report("container helper", None);
                }
                Err(error) => {
                    if failing_since.get_or_insert_with(Instant::now).elapsed() >= FAULT_AFTER {
                        let message =
                            format!("its containers cannot start or take new connections: {error}");
                        let fix = remedy::start_container_helper().into();
                        status.report(
                            "container helper",
                            Some(Condition::outage("container_helper", None, message, fix)),
                        );
                    }
                    sleep(RETRY_PAUSE / 5).await;
                }
            }
        }
    }
}

impl Containers {
    async fn apply(
        &self, mut listings: watch::Receiver<Listing>, mut pods: watch::Receiver<Pods>,
        mut served: Served, deps: &FollowerDeps,
    ) {
        let (mut unattached_since, mut starting) = (BTreeMap::new(), Starting::default());
        let mut ended = Ended::default();
        loop {
            let (mut listing, known) =
                (listings.borrow_and_update().clone(), pods.borrow_and_update().clone());
            let has_waiting = starting.admit(&mut listing, &deps.config);
            let mut declared = listing.clone();
            let has_ended = ended.keep(&mut declared, |service| deps.listeners.is_in_use(service));
            self.declare(&declared, &known);
            let is_complete = self.serve_listeners(&listing, &mut served, deps).await;
            deps.status.report_all(
                "containers",
                instances::conditions(&listing, &known, &mut unattached_since),
            );
            let has_timer = !is_complete
                || has_waiting
                || has_ended
                || !unattached_since.is_empty()
                || served.values().any(|it| it.replaced_at.is_some());
            tokio::select! {
                _ = listings.changed() => {}
                _ = pods.changed() => {}
                () = sleep(RETRY_PAUSE), if has_timer => {}
            }
        }
    }

    fn declare(&self, listing: &Listing, pods: &Pods) {
        let all = instances::of(listing, pods);
        self.instances
            .send_if_modified(|current| **std::mem::replace(current, Arc::new(all)) != ***current);
    }

    /// Returns whether the listeners of all attached containers are served.
    async fn serve_listeners(
        &self, listing: &Listing, served: &mut Served, deps: &FollowerDeps,
    ) -> bool {
        let attached = listing.containers.iter().filter_map(|listed| match listed.attachment {
            Ok(Attachment::Listeners(number)) => Some((listed.key.as_str(), (number, listed))),
            _ => None,
        });
        let attached = BTreeMap::from_iter(attached);
        served.retain(|(key, number), sockets| match attached.get(key.as_str()) {
            Some((current, _)) if current == number => true,
            Some(_) => {
                sockets.replaced_at.get_or_insert_with(Instant::now).elapsed() < REPLACED_KEPT
            }
            None => false,
        });
        let mut is_complete = true;
        for (number, listed) in attached.into_values() {
            let std::collections::btree_map::Entry::Vacant(entry) =
                served.entry((listed.key.clone(), number))
            else {
                continue;
            };
            match serve_container(listed, self.directory.subscribe(), deps).await {
                Ok(sockets) => drop(entry.insert(sockets)),
                Err(error) => {
                    tracing::debug!("cannot serve {}: {error}", listed.container);
                    is_complete = false;
                }
            }
        }
        self.dns_sockets
            .send_replace(served.values().flat_map(|sockets| sockets.dns.clone()).collect());
        is_complete
    }
}

async fn serve_container(
    listed: &ListedContainer, directory: watch::Receiver<Directory>, deps: &FollowerDeps,
) -> io::Result<ServedSockets> {
    let Claim { instance, addresses, .. } =
        Claim::of(&listed.container, false).map_err(io::Error::other)?;
    let request = Request::Listeners { key: listed.key.clone() };
    let ((), fds): (_, Vec<OwnedFd>) =
        timeout(LISTENERS_TIMEOUT, container_sockets::call(&request)).await??;
    let caller = Arc::new(CallerAddresses {
        key: listed.key.clone(),
        service: instance.file.service,
        upstreams: addresses,
        servers: deps.servers.clone(),
        directory,
    });
    let (mut fds, mut dns, mut accepting) = (fds.into_iter(), Vec::new(), Vec::new());
    while let (Some(tcp), Some(udp)) = (fds.next(), fds.next()) {
        accepting.push(deps.listeners.serve(&TcpListener::from(tcp), caller.clone())?.drop_guard());
        dns.push(Arc::new(udp.into()));
    }
    accepting.push(deps.listeners.hold_handshakes(caller).drop_guard());
    Ok(ServedSockets { dns, _accepting: accepting, replaced_at: None })
}

/// Adds what the containers' tables count to the traffic report, and warns of refused clients.
async fn count_direct(mut listings: watch::Receiver<Listing>, deps: &FollowerDeps) {
    // The previous process has counted these.
    let mut before = listings.borrow().clone();
    loop {
        let (listing, mut refusals) = (listings.borrow_and_update().clone(), Vec::new());
        for clients in DirectClients::all(&listing).filter(|_| !deps.listeners.is_closing()) {
            refusals.extend(clients.refusal());
            let file = &clients.claim.instance.file;
            for is_refused in [false, true] {
                let counts = clients.since(&before, is_refused);
                if !file.is_client_only() || counts.values().any(|count| *count > 0) {
                    deps.plaintext_flows.add_adopted(file.service.as_str(), counts, |_| is_refused);
                }
            }
        }
        deps.status.report_all("container refusals", refusals);
        before = listing;
        tokio::select! {
            _ = listings.changed() => {}
            () = sleep(COUNT_EVERY), if !before.containers.is_empty() => {}
        }
    }
}
