//! Decides how the agent connects to a local instance: at which port or Unix socket, and from which
//! address.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::Condition;
use mesh_core::intercept::CarriedCall;
use mesh_core::remedy;
use mesh_core::snapshot::{HostedInstance, ProxySnapshot};
use mesh_http::http1::{self, SendError};
use mesh_net::hash::sha256;
use mesh_net::local_app::connect_unix;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::attest::Callers;
use crate::connection::peer::VerifiedPeer;
use crate::container_sockets::NeighborPath;
use crate::error::RequestError;
use crate::state::members::{SourceRoute, is_listening};
use crate::state::model::ServiceConfig;
use crate::state::source_port::SourcePort;
use crate::worker::Worker;
use crate::{container_sockets, published_port};

/// How long Docker's port forwarder gets to find out that nothing listens behind it.
const FORWARDER_PATIENCE: Duration = Duration::from_millis(10);

/// The timeout for a connection that is not a plain one. It may have to wait for a new rule. It ends
/// before the caller's agent gives up, which so learns that only the application is slow.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);

/// How long status shows that a caller was refused for its address.
const FAULT_SHOWN: Duration = Duration::from_secs(60);

/// The remedy that applies to every host that cannot preserve source addresses.
pub(crate) const OPT_OUT: &str = "or set preserve_source_address = false in the service's policy";

/// Opens connections to one port of an application, for one caller.
#[derive(Clone, Debug)]
pub(crate) struct AppDialer {
    /// Where the application listens.
    pub(crate) address: SocketAddr,
    /// `None` for a TCP connection in the host's network.
    route: Option<Arc<AppRoute>>,
    /// Set if the application sees the caller's address.
    source: Option<Arc<SourceRoute>>,
    /// The source port of a connection from the caller's address.
    pub(super) source_port: SourcePort,
    /// Whether the caller has dialed an address of this host, which does not reach loopback.
    pub(super) is_by_address: bool,
    /// Set if another container on this host has dialed the application's container.
    pub(super) neighbor: Option<NeighborPath>,
    /// Whether the instance's own file says `transparent`. A listener on loopback alone then means
    /// that the application has withdrawn from the network.
    is_on_network: bool,
    /// The port under which a drain counts its requests.
    pub(super) counted_port: u16,
}

#[derive(Debug)]
enum AppRoute {
    Socket(PathBuf),
    /// The key of a container's network.
    Container(Box<str>),
}

/// The address that the application sees, and whether it is local to this host.
type SourceAddress = (IpAddr, bool);

impl AppDialer {
    fn plain(address: SocketAddr, route: Option<AppRoute>, counted_port: u16) -> Self {
        let route = route.map(Arc::new);
        Self {
            address,
            route,
            source: None,
            source_port: SourcePort::default(),
            is_by_address: false,
            neighbor: None,
            is_on_network: false,
            counted_port,
        }
    }

    /// Returns the address under which connections are pooled. Those with another socket or source
    /// address get another one.
    pub(crate) fn pool_address(&self) -> SocketAddr {
        match (self.route.as_deref(), &self.source) {
            (Some(AppRoute::Socket(path)), _) => pool_address(&format!("{path:?}")),
            (Some(AppRoute::Container(key)), _) => {
                pool_address(&format!("{key} {} {:?}", self.address, self.neighbor))
            }
            (None, source) => source.as_ref().map_or(self.address, |source| source.pool_address),
        }
    }

    /// Returns whether an application that listens only on loopback is reached too.
    pub(crate) fn may_use_loopback(&self) -> bool {
        !self.is_on_network && self.guessed_route().is_some()
    }

    /// Returns whether `connect` reports a listener that is on another address of the host.
    pub(crate) fn reports_other_address(&self, callers: &Callers) -> bool {
        self.guessed_route().is_some()
            && callers.listeners_at(self.address.port()).iter().any(|ip| !ip.is_loopback())
    }

    /// Returns the route if neither the caller nor the service file has named its address.
    fn guessed_route(&self) -> Option<&SourceRoute> {
        self.source.as_deref().filter(|source| !self.is_by_address && source.may_use_loopback)
    }

    pub(crate) async fn connect(mut self) -> Result<TcpStream, SendError> {
        // Such an application has only ever had callers on loopback. Any other must never take a
        // caller from another host for a local one.
        if let Some(source) = self.guessed_route()
            && !source.callers.has_listener(self.address)
        {
            let listeners = source.callers.listeners_at(self.address.port());
            match listeners.iter().find(|address| !address.is_loopback()) {
                Some(other) => report_other_address(source, *other),
                None if listeners.is_empty() || self.is_on_network => {}
                None => (self.address, self.source) = (source.key.0, None),
            }
        }
        let Self { address, route, source, source_port, neighbor, .. } = self;
        if route.is_none() && source.is_none() {
            let stream = http1::connect(address).await?;
            if published_port::has_forwarder_accepted(address) {
                let confirmed =
                    Box::pin(published_port::confirm(&stream, FORWARDER_PATIENCE)).await;
                confirmed.map_err(|source| SendError::Connect { address, source })?;
            }
            return Ok(stream);
        }
        let connecting = async {
            match (route.as_deref(), &source) {
                (Some(AppRoute::Socket(path)), _) => connect_unix(path).await,
                (Some(AppRoute::Container(key)), _) => match neighbor {
                    Some(path) => path.connect(key, address.port()).await,
                    None => container_sockets::connect(key, address.port()).await,
                },
                (None, Some(route)) => {
                    let call = CarriedCall::inbound(route.source, address);
                    let note = |is_connected| {
                        if let Some(service) = &route.transparent {
                            route.members.note_carried(call, service, is_connected);
                        }
                    };
                    note(false);
                    let from = (route.source, route.is_local);
                    let stream = route.members.connect_from(from, address, source_port).await?;
                    note(true);
                    source_port.report_if_replaced(&stream, route);
                    stream.set_nodelay(true).map(|()| stream)
                }
                (None, None) => TcpStream::connect(address).await,
            }
        };
        // Boxed, so that plain connections do not carry this future's state.
        let connected = Box::pin(timeout(CONNECT_TIMEOUT, connecting)).await;
        let connected = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        connected.map_err(|source| SendError::Connect { address, source })
    }

    /// Returns whether the application listens now.
    pub(crate) async fn is_open(&self, callers: &Callers) -> bool {
        match self.route.as_deref() {
            Some(AppRoute::Socket(_)) => self.clone().connect().await.is_ok(),
            Some(AppRoute::Container(key)) => {
                let probe = async {
                    match self.neighbor {
                        Some(path) => path.probe(key, self.address.port()).await,
                        None => container_sockets::probe(key, self.address.port()).await,
                    }
                };
                // A listener whose backlog is full does not answer.
                !matches!(timeout(CONNECT_TIMEOUT, probe).await, Ok(Err(_)))
            }
            // A published port has no listener on this host.
            None => callers.has_listener(self.address) || is_listening(self.address).await,
        }
    }
}

/// Reports that calls by name fail, because the port's listener is at `other`. That may be another
/// program, so it gets no calls.
#[cold]
fn report_other_address(route: &SourceRoute, other: IpAddr) {
    let is_elsewhere = !other.is_unspecified() && other != route.address.ip();
    let Some(service) = route.transparent.as_ref().filter(|_| is_elsewhere) else { return };
    let (dialed, port) = (route.address, route.address.port());
    let message = format!(
        "calls to {service} by name are refused at {dialed}, because port {port} has a listener \
         only at {other}"
    );
    let fix = remedy::bind_address(service, other).into();
    let condition = Condition::warning("connection_refused", Some(service.clone()), message, fix);
    route.members.report(&format!("listener {dialed}"), FAULT_SHOWN, condition);
}

/// Returns an address in the discard prefix of RFC 6666 that stands for `route`.
fn pool_address(route: &str) -> SocketAddr {
    let (hash, mut bytes) =
        (sha256(route.as_bytes()), Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 0).octets());
    bytes[8..].copy_from_slice(&hash[..8]);
    SocketAddr::new(Ipv6Addr::from(bytes).into(), u16::from_be_bytes([hash[8], hash[9]]))
}

/// The instance that a caller has reached.
#[derive(Clone, Copy)]
pub(crate) struct DialTarget<'a> {
    pub(crate) instance: &'a HostedInstance,
    /// Where the instance listens, or the slot of its pool that takes the request.
    pub(crate) address: SocketAddr,
    /// One of the instance's further ports, or 0.
    pub(crate) port: u16,
}

impl Worker {
    /// Returns the dialer for the connections of `peer` to `target`, or of a caller on this host if
    /// there is no `peer`.
    ///
    /// # Errors
    /// Fails if the instance lacks the port, or cannot be shown the caller's address.
    pub(crate) fn app_dialer(
        &self, DialTarget { instance, mut address, port }: DialTarget<'_>,
        peer: Option<&VerifiedPeer>, settings: &ServiceConfig,
    ) -> Result<AppDialer, RequestError> {
        let listeners = self.shared.config.app_listeners();
        let listeners = listeners.get(&instance.id);
        let counted_port = listeners.map_or(address.port(), |of| of.counted_port(address.port()));
        if port != 0 && port != address.port() {
            if !listeners.is_some_and(|of| of.attributes.has_port(port)) {
                return Err(RequestError::NoEndpoint(format!(
                    "{} at port {port} on this host",
                    instance.service
                )));
            }
            address.set_port(port);
        }
        let socket = listeners.and_then(|of| of.socket.as_ref());
        let network = listeners.and_then(|of| of.network());
        let is_required = requires_source(settings);
        let route = match (socket, network) {
            (Some(_), _) if is_required => {
                let fault = ("listens on a Unix socket".to_owned(), "give it a TCP port");
                return Err(self.refuse_source(instance, fault));
            }
            (None, Some(_)) if is_required => {
                let cause = "is in a container's network".to_owned();
                return Err(self.refuse_source(instance, (cause, "run it on the host's network")));
            }
            (Some(path), _) => Some(AppRoute::Socket(path.clone())),
            (None, network) => network.map(|key| AppRoute::Container(key.into())),
        };
        let mut dialer = AppDialer::plain(address, route, counted_port);
        dialer.is_on_network = listeners.is_some_and(|app| app.attributes.transparent);
        let shows_caller = settings.preserves_source_address()
            || dialer.is_on_network && self.is_adopted(instance);
        if dialer.route.is_none() && shows_caller {
            dialer.source = self.source_route(instance, address, peer, settings)?;
            dialer.address = dialer.source.as_ref().map_or(address, |source| source.address);
        }
        Ok(dialer)
    }

    /// Returns how `peer` reaches `instance` at `declared`. It is kept for the peer's next
    /// requests.
    fn source_route(
        &self, instance: &HostedInstance, declared: SocketAddr, peer: Option<&VerifiedPeer>,
        settings: &ServiceConfig,
    ) -> Result<Option<Arc<SourceRoute>>, RequestError> {
        let is_required = requires_source(settings) || self.is_adopted(instance);
        let key = (declared, self.shared.config.read(|config| config.snapshot.revision));
        if let Some(known) = peer.and_then(|peer| peer.source_route(key)) {
            return Ok(Some(known));
        }
        let found = find_source(&self.load(), instance, declared, peer);
        let ((source, is_local), address) = match found {
            Ok(found) => found,
            // It is in another network, where this host's address means nothing special.
            Err(_) if !is_required && !is_own(declared.ip()) => return Ok(None),
            Err(fault) => return Err(self.refuse_source(instance, fault)),
        };
        let route = Arc::new(SourceRoute {
            key,
            source,
            is_local,
            address,
            pool_address: pool_address(&format!("{source} {address}")),
            may_use_loopback: !is_required && declared.ip().is_loopback() && address != declared,
            transparent: (settings.is_transparent() && !is_local).then(|| instance.service.clone()),
            members: Arc::clone(&self.shared.members),
            callers: Arc::clone(&self.shared.callers),
        });
        peer.into_iter().for_each(|peer| peer.keep_source_route(&route));
        Ok(Some(route))
    }

    /// Root has not declared such an instance, so no policy may make the agent dial its loopback.
    fn is_adopted(&self, instance: &HostedInstance) -> bool {
        self.shared.config.read(|config| config.local.adopted.contains_key(&instance.service))
    }

    #[cold]
    fn refuse_source(
        &self, instance: &HostedInstance, (cause, fix): (String, &str),
    ) -> RequestError {
        let HostedInstance { id, service, .. } = instance;
        let message = format!(
            "callers of {service} are refused, because {id} must see their real addresses but {cause}"
        );
        let fault = (message.clone(), &*format!("{fix}, {OPT_OUT}"));
        self.shared.members.report_fault(&format!("route {id}"), FAULT_SHOWN, Some(service), fault);
        RequestError::Connect(message)
    }
}

/// `transparent` alone shows a caller's address only where the application could have seen it.
fn requires_source(settings: &ServiceConfig) -> bool {
    settings.preserve_source_address.unwrap_or(settings.clustered)
}

/// Returns the source address of `peer` and whether it is local, and the address of the application
/// that it can reach. An error has the cause and the fix.
fn find_source(
    snapshot: &ProxySnapshot, instance: &HostedInstance, mut address: SocketAddr,
    peer: Option<&VerifiedPeer>,
) -> Result<(SourceAddress, SocketAddr), (String, &'static str)> {
    let remote = peer.and_then(|peer| Some((peer.address?.ip().to_canonical(), peer.dialed?)));
    let own = || match address.ip().is_loopback() {
        true => host_address(snapshot, instance),
        false => Some(address.ip()),
    };
    let Some((source, host)) = remote.or_else(|| own().map(|host| (host, host))) else {
        return Err(("is not registered yet".to_owned(), "see `mesh service list` on this host"));
    };
    // The kernel does not route a reply from loopback to another address.
    if address.ip().is_loopback() && !source.is_loopback() {
        address.set_ip(host);
    } else if !address.ip().is_loopback()
        && remote.is_none_or(|_| address.ip() != host)
        && !is_own(address.ip())
    {
        let cause = format!("listens on {}, which is not an address of this host", address.ip());
        return Err((cause, "run it in the host's network namespace"));
    }
    if source.is_loopback() && source.is_ipv4() != address.is_ipv4() {
        return Ok(((address.ip(), true), address));
    }
    if source.is_ipv4() != address.is_ipv4() {
        let cause = format!("listens on {}, and a caller has the address {source}", address.ip());
        return Err((
            cause,
            "remove `address` from its service file and let it listen on all addresses",
        ));
    }
    Ok(((source, source.is_loopback() || source == host), address))
}

fn is_own(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

/// Returns the address by which other hosts know this one, or the local address behind that.
fn host_address(snapshot: &ProxySnapshot, instance: &HostedInstance) -> Option<IpAddr> {
    let mut endpoints =
        snapshot.endpoints.get(&instance.service).into_iter().flat_map(|of| &of.endpoints);
    let own = endpoints.find(|one| one.node == snapshot.host.node)?;
    // Connecting a datagram socket selects a source address, and sends nothing.
    let any: IpAddr = if own.address.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let local = UdpSocket::bind((any, 0))
        .and_then(|socket| socket.connect(own.address).and_then(|()| socket.local_addr()));
    Some(local.unwrap_or(own.address).ip())
}
