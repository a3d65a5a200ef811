//! Decides how the agent connects to a local instance: at which port or Unix socket, and from which
//! address.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::snapshot::{HostedInstance, ProxySnapshot};
use mesh_http::http1::{self, SendError};
use mesh_net::hash::sha256;
use mesh_net::local_app::connect_unix;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::attest::Callers;
use crate::connection::peer::VerifiedPeer;
use crate::error::RequestError;
use crate::state::members::{MemberState, is_listening};
use crate::state::model::ServiceConfig;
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
    /// `None` for a plain TCP connection.
    route: Option<Arc<AppRoute>>,
    /// Whether a connection from the caller's address gets a source port below 1024.
    pub(super) is_privileged: bool,
    /// The port under which a drain counts its requests.
    pub(super) counted_port: u16,
}

#[derive(Debug)]
enum AppRoute {
    Socket(PathBuf),
    /// The key of a container's network.
    Container(Box<str>),
    From(SourceAddress, Arc<MemberState>),
}

/// The address that the application sees, and whether it is local to this host.
type SourceAddress = (IpAddr, bool);

impl AppDialer {
    /// Returns the address under which connections are pooled. Those with another socket or source
    /// address get another one, in the discard prefix of RFC 6666.
    pub(crate) fn pool_address(&self) -> SocketAddr {
        let Some(route) = &self.route else { return self.address };
        let text = match &**route {
            AppRoute::Socket(path) => format!("{path:?}"),
            AppRoute::Container(key) => format!("{key} {}", self.address),
            AppRoute::From((source, _), _) => format!("{source} {}", self.address),
        };
        let (hash, mut bytes) =
            (sha256(text.as_bytes()), Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 0).octets());
        bytes[8..].copy_from_slice(&hash[..8]);
        SocketAddr::new(Ipv6Addr::from(bytes).into(), u16::from_be_bytes([hash[8], hash[9]]))
    }

    pub(crate) async fn connect(self) -> Result<TcpStream, SendError> {
        let Self { address, route, is_privileged, .. } = self;
        let Some(route) = route else {
            let stream = http1::connect(address).await?;
            if published_port::has_forwarder_accepted(address) {
                let confirmed =
                    Box::pin(published_port::confirm(&stream, FORWARDER_PATIENCE)).await;
                confirmed.map_err(|source| SendError::Connect { address, source })?;
            }
            return Ok(stream);
        };
        let connecting = async {
            match &*route {
                AppRoute::Socket(path) => connect_unix(path).await,
                AppRoute::Container(key) => container_sockets::connect(key, address.port()).await,
                AppRoute::From(source, members) => {
                    let stream = members.connect_from(*source, address, is_privileged).await?;
                    stream.set_nodelay(true).map(|()| stream)
                }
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
                let probe = container_sockets::probe(key, self.address.port());
                matches!(timeout(CONNECT_TIMEOUT, probe).await, Ok(Ok(())))
            }
            // A published port has no listener on this host.
            Some(AppRoute::From(..)) | None => {
                callers.has_listener(self.address) || is_listening(self.address).await
            }
        }
    }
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
        if !settings.preserves_source_address() {
            let route = socket.map(|path| AppRoute::Socket(path.clone()));
            let route = route.or_else(|| network.map(|key| AppRoute::Container(key.into())));
            let route = route.map(Arc::new);
            return Ok(AppDialer { address, route, is_privileged: false, counted_port });
        }
        let found = match (socket, network) {
            (Some(_), _) => Err(("listens on a Unix socket".to_owned(), "give it a TCP port")),
            (None, Some(_)) => {
                Err(("is in a container's network".to_owned(), "run it on the host's network"))
            }
            (None, None) => source_route(&self.load(), instance, address, peer),
        };
        let (source, address) = found.map_err(|fault| self.refuse_source(instance, fault))?;
        let route = AppRoute::From(source, Arc::clone(&self.shared.members));
        Ok(AppDialer { address, route: Some(Arc::new(route)), is_privileged: false, counted_port })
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

/// Returns the source address of `peer` and whether it is local, and the address of the application
/// that it can reach. An error has the cause and the fix.
fn source_route(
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
        && UdpSocket::bind((address.ip(), 0)).is_err()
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
