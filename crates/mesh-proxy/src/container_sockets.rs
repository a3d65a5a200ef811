//! Connects inside the network namespace of a container, without any privilege.
//!
//! A socket keeps its namespace when it is passed to another process. `mesh-containers.service` makes
//! one for each request, in a container that it has attached. An address that the engine reuses can
//! therefore never lead to another container.
//!
//! A request is one line of JSON on a new connection. So is its response, which may carry descriptors.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use mesh_http::message::Fields;
use mesh_net::local_app::probe_port_with;
use mesh_sys::fd_pass::recv_fds;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::{TcpSocket, TcpStream, UnixStream};

/// The path of `mesh-containers.socket`.
const DEFAULT_SOCKET: &str = "/run/mesh-containers.sock";
const RESPONSE_BYTES_MAX: usize = 16 << 10;

/// What a socket in a container is for. The container's nftables rules tell them apart by a mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SocketPurpose {
    /// It reaches the application, and cannot leave the container.
    App,
    /// It stays in the container too, but meets the rules for neighbors.
    Probe,
    /// It passes an intercepted connection on to its IPv4 destination.
    Outside4,
    /// The same for IPv6.
    Outside6,
    /// It reaches the application from a neighbor's IPv4 address, and cannot leave the container.
    Neighbor4,
    /// The same for IPv6.
    Neighbor6,
}

/// The two addresses of a call from one container to another, which the application sees too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NeighborPath {
    pub(crate) client: IpAddr,
    pub(crate) dialed: IpAddr,
}

impl NeighborPath {
    /// The field that carries it to the callee's side.
    pub(crate) const FIELD: &str = "x-mesh-neighbor";

    pub(crate) fn parse(value: &[u8]) -> Option<Self> {
        let (client, dialed) = str::from_utf8(value).ok()?.split_once(' ')?;
        Some(Self { client: client.parse().ok()?, dialed: dialed.parse().ok()? })
    }

    pub(crate) fn add_to(self, fields: &mut Fields) {
        fields.set(Self::FIELD, format!("{} {}", self.client, self.dialed).as_bytes());
    }

    /// Connects to `port` in the container `key`. The caller must apply a timeout.
    pub(crate) async fn connect(self, key: &str, port: u16) -> io::Result<TcpStream> {
        let stream =
            mesh_http::dial_with(self.socket(key).await?, (self.dialed, port).into()).await?;
        stream.set_nodelay(true).map(|()| stream)
    }

    /// Like `connect`, without the application seeing a connection.
    pub(crate) async fn probe(self, key: &str, port: u16) -> io::Result<()> {
        half_open(self.socket(key).await?, (self.dialed, port).into()).await
    }

    async fn socket(self, key: &str) -> io::Result<OwnedFd> {
        let purpose =
            if self.dialed.is_ipv4() { SocketPurpose::Neighbor4 } else { SocketPurpose::Neighbor6 };
        let (socket, _) = open(key, purpose).await?;
        rustix::net::bind(&socket, &SocketAddr::new(self.client, 0))?;
        Ok(socket)
    }
}

#[derive(Serialize)]
#[serde(tag = "op", rename = "socket")]
struct SocketRequest<'a> {
    key: &'a str,
    purpose: SocketPurpose,
}

#[derive(Serialize)]
#[serde(tag = "op", rename = "socket_to")]
struct SocketToRequest<'a> {
    key: &'a str,
    port: u16,
}

/// Returns the path of the helper's socket, which `MESH_AGENT_CONTAINERS_SOCKET` overrides.
pub fn helper_path() -> PathBuf {
    std::env::var_os("MESH_AGENT_CONTAINERS_SOCKET")
        .map_or_else(|| DEFAULT_SOCKET.into(), Into::into)
}

/// Connects to the helper and sends `request`. The caller must apply a timeout.
///
/// # Errors
/// Fails if the helper cannot be reached.
pub async fn send(request: &impl Serialize) -> io::Result<UnixStream> {
    let path = helper_path();
    let mut stream = UnixStream::connect(&path).await.map_err(|error| {
        let fix = "run `systemctl start mesh-containers.socket`";
        io::Error::other(format!("cannot connect to {}: {error}; {fix}", path.display()))
    })?;
    stream.write_all((serde_json::to_string(request)? + "\n").as_bytes()).await?;
    Ok(stream)
}

/// Sends `request` to the helper, and returns its response. The caller must apply a timeout.
///
/// # Errors
/// Fails if the helper cannot be reached, or refuses.
pub async fn call<T: DeserializeOwned>(request: &impl Serialize) -> io::Result<(T, Vec<OwnedFd>)> {
    // A helper that is being restarted drops the requests that it has accepted.
    match call_once(request).await {
        Err(error) if error.kind() != io::ErrorKind::Other => call_once(request).await,
        result => result,
    }
}

async fn call_once<T: DeserializeOwned>(request: &impl Serialize) -> io::Result<(T, Vec<OwnedFd>)> {
    let (stream, mut line, mut fds) = (send(request).await?, Vec::new(), Vec::new());
    while line.last() != Some(&b'\n') {
        let mut chunk = [0; 256];
        let received =
            stream.async_io(Interest::READABLE, || recv_fds(&stream, &mut chunk)).await?;
        if received.len == 0 || line.len() > RESPONSE_BYTES_MAX {
            let message = "no response from mesh-containers.service";
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, message));
        }
        line.extend(&chunk[..received.len]);
        fds.extend(received.fds);
    }
    Ok((serde_json::from_slice::<Result<T, String>>(&line)?.map_err(io::Error::other)?, fds))
}

/// Returns a new socket in the container `key`, and that container's own address.
async fn open(key: &str, purpose: SocketPurpose) -> io::Result<(OwnedFd, Ipv4Addr)> {
    let (address, mut fds) = call::<Ipv4Addr>(&SocketRequest { key, purpose }).await?;
    Ok((fds.pop().ok_or(io::ErrorKind::InvalidData)?, address))
}

/// Returns the cookie of the network namespace of the container `key`. The caller must apply a timeout.
///
/// # Errors
/// Fails if the helper cannot be reached, or does not know the container.
pub async fn network_cookie(key: &str) -> io::Result<u64> {
    mesh_sys::unix_peer::network_cookie(open(key, SocketPurpose::App).await?.0)
}

/// Runs `attempt` on the container's own address, then on its loopback address, and then wherever
/// else `port` has a listener. Many images trust clients on loopback more than others.
async fn reach<T: Send, F: Future<Output = io::Result<T>>>(
    key: &str, port: u16, attempt: impl Fn(OwnedFd, SocketAddr) -> F,
) -> io::Result<T> {
    let (socket, own) = open(key, SocketPurpose::App).await?;
    if own.is_loopback() {
        // The kernel would choose 127.0.0.1.
        rustix::net::bind(&socket, &SocketAddr::from((own, 0)))?;
    }
    let is_refused = |result: &io::Result<T>| {
        result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    };
    let mut result = attempt(socket, (own, port).into()).await;
    if is_refused(&result) {
        let (socket, _) = open(key, SocketPurpose::App).await?;
        result = attempt(socket, (Ipv4Addr::LOCALHOST, port).into()).await;
    }
    // The helper refuses if nothing listens, and the application's refusal then stands.
    if is_refused(&result)
        && let Ok((address, mut fds)) = call::<IpAddr>(&SocketToRequest { key, port }).await
        && let Some(socket) = fds.pop()
    {
        result = attempt(socket, (address, port).into()).await;
    }
    result
}

/// Connects to `port` of the application in the container `key`. The caller must apply a timeout.
///
/// # Errors
/// Returns the error of the helper or of the connection attempt.
pub async fn connect(key: &str, port: u16) -> io::Result<TcpStream> {
    let stream = reach(key, port, mesh_http::dial_with).await?;
    stream.set_nodelay(true).map(|()| stream)
}

/// Like [`connect`], without the application seeing a connection.
///
/// # Errors
/// As [`connect`].
pub async fn probe(key: &str, port: u16) -> io::Result<()> {
    reach(key, port, half_open).await
}

/// Returns the address at which a neighbor reaches `port` of the container `key`, if it does.
///
/// # Errors
/// Fails if the attempt is neither accepted nor refused.
pub async fn probe_as_neighbor(key: &str, port: u16) -> io::Result<Option<SocketAddr>> {
    let (socket, own) = open(key, SocketPurpose::Probe).await?;
    match half_open(socket, (own, port).into()).await {
        Ok(()) => Ok(Some((own, port).into())),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(None),
        Err(error) => Err(error),
    }
}

/// Fails unless the container `key` could connect to `destination` without the mesh.
pub(crate) async fn probe_outside(key: &str, destination: SocketAddr) -> io::Result<()> {
    half_open(open(key, outside(destination.ip())).await?.0, destination).await
}

/// Returns whether `ip` is an address of the container `key`.
///
/// # Errors
/// Returns the error of the helper.
pub async fn has_address(key: &str, ip: IpAddr) -> io::Result<bool> {
    let (socket, _) = open(key, outside(ip)).await?;
    Ok(rustix::net::bind(&socket, &SocketAddr::new(ip, 0)).is_ok())
}

fn outside(ip: IpAddr) -> SocketPurpose {
    if ip.is_ipv4() { SocketPurpose::Outside4 } else { SocketPurpose::Outside6 }
}

/// Connects to `destination` as a program in the container `key` would, or else from the host.
pub(crate) async fn dial_outside(
    key: Option<&str>, destination: SocketAddr,
) -> io::Result<TcpStream> {
    let Some(key) = key else { return mesh_http::dial(None, destination).await };
    mesh_http::dial_with(Box::pin(open(key, outside(destination.ip()))).await?.0, destination).await
}

async fn half_open(socket: OwnedFd, address: SocketAddr) -> io::Result<()> {
    probe_port_with(TcpSocket::from_std_stream(socket.into()), address).await
}
