//! Connections to the other members: one persistent HTTP/2 connection over mutual TLS for each.
//!
//! State kind: *ephemeral*. A connection is opened on first use by a separate task, so that one
//! call's short deadline cannot keep it from ever being established. Any error drops it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::Full;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use mesh_core::identity::{SpiffeId, TrustDomain};
use mesh_core::name::{Datacenter, ServerName};
use mesh_net::body::read_whole;
use mesh_net::tls::{Expected, Svid, SvidSource, TrustStore, client_config};
use mesh_net::write_batch::CoalescingStream;
use mesh_sys::sync::Unpoisoned;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::task::AbortOnDropHandle;

use crate::absence::Absence;
use crate::types::ServerNode;
use crate::wire;

const PEERS_CONNECT_MAX: Duration = Duration::from_secs(3);
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(1);
pub(crate) const KEEP_ALIVE_MAX: Duration = Duration::from_secs(2);
/// The flow-control window: the bytes in flight before the receiver acknowledges them.
pub(crate) const WINDOW: u32 = 4 << 20;
/// The number of bytes kept of a peer's error message.
const PEERS_TEXT_MAX: usize = 1024;

/// This server's identity towards its peers.
#[derive(Clone, Debug)]
pub(crate) struct LocalPeer {
    pub(crate) id: u64,
    pub(crate) name: ServerName,
    pub(crate) trust_domain: TrustDomain,
    pub(crate) datacenter: Datacenter,
    pub(crate) identity: Arc<SvidSource>,
    pub(crate) trust: Arc<TrustStore>,
    /// Partitions this server from the others, in tests.
    #[cfg(test)]
    pub(crate) partitioned: Arc<std::sync::atomic::AtomicBool>,
    /// Carries this server's RPCs instead of a real network, in simulations.
    #[cfg(test)]
    pub(crate) port: Option<crate::tests::simulation::Port>,
}

impl LocalPeer {
    /// Returns whether a test has partitioned this server.
    pub(crate) fn is_cut(&self) -> bool {
        #[cfg(test)]
        return self.partitioned.load(std::sync::atomic::Ordering::Relaxed);
        #[cfg(not(test))]
        false
    }
}

/// The reason why an RPC failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// Nothing was sent, so the peer has not seen the request.
    #[error("cannot reach server {peer}: {why}")]
    Unreachable {
        /// The name of the peer.
        peer: ServerName,
        /// The cause.
        why: String,
    },
    /// The peer rejected the request without acting on it.
    #[error("server {peer} refused: {why}")]
    Refused {
        /// The name of the peer.
        peer: ServerName,
        /// The peer's error message.
        why: String,
    },
    /// The request was sent, but its outcome is unknown.
    #[error("no response from server {peer}: {why}")]
    Lost {
        /// The name of the peer.
        peer: ServerName,
        /// The cause.
        why: String,
    },
}

impl CallError {
    /// Returns whether the peer certainly did not act on the request.
    pub fn was_not_done(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Refused { .. } => true,
            Self::Lost { .. } => false,
        }
    }
}

/// All peers, by Raft ID.
#[derive(Debug)]
pub(crate) struct Peers {
    me: LocalPeer,
    /// By ID, and whether the connection is for the server's own calls.
    peers: Mutex<BTreeMap<(u64, bool), Arc<Peer>>>,
    /// The runtime of Raft, which drives all connections.
    runtime: Option<Handle>,
}

impl Peers {
    pub(crate) fn new(me: LocalPeer) -> Arc<Self> {
        Arc::new(Self { me, peers: Mutex::default(), runtime: Handle::try_current().ok() })
    }

    pub(crate) fn me(&self) -> &LocalPeer {
        &self.me
    }

    /// Returns the peer with this ID, replacing it if `node` has changed.
    pub(crate) fn get(&self, id: u64, node: &ServerNode) -> Arc<Peer> {
        self.shared((id, false), node)
    }

    /// Like `get`, with a second connection, on which reports delay no heartbeat.
    pub(crate) fn for_calls(&self, id: u64, node: &ServerNode) -> Arc<Peer> {
        self.shared((id, true), node)
    }

    fn shared(&self, key @ (id, _): (u64, bool), node: &ServerNode) -> Arc<Peer> {
        let mut peers = self.peers.lock().unpoisoned();
        match peers.get(&key) {
            Some(peer) if peer.node == *node => Arc::clone(peer),
            _ => {
                let peer = self.dedicated(id, node);
                peers.insert(key, Arc::clone(&peer));
                peer
            }
        }
    }

    /// Returns a peer with its own connection, for bulk transfers.
    pub(crate) fn dedicated(&self, id: u64, node: &ServerNode) -> Arc<Peer> {
        let (state, _) = watch::channel(ConnectionState::Down(None));
        Arc::new(Peer {
            me: self.me.clone(),
            id,
            node: node.clone(),
            state: Arc::new(state),
            connecting: Mutex::default(),
            runtime: self.runtime.clone(),
            absence: Absence::default(),
        })
    }

    /// Drops all connections.
    pub(crate) fn close(&self) {
        self.peers.lock().unpoisoned().clear();
    }
}

/// One peer and the connection to it.
pub(crate) struct Peer {
    me: LocalPeer,
    id: u64,
    node: ServerNode,
    state: Arc<watch::Sender<ConnectionState>>,
    connecting: Mutex<Option<AbortOnDropHandle<()>>>,
    runtime: Option<Handle>,
    pub(crate) absence: Absence,
}

#[derive(Clone)]
enum ConnectionState {
    /// Not connected, with the error of the last attempt if it failed.
    Down(Option<String>),
    Connecting,
    Up(Arc<Connection>),
}

struct Connection {
    sender: SendRequest<Full<Bytes>>,
    /// The certificate that the connection was authenticated with. A renewed certificate needs a
    /// new connection.
    svid: Arc<Svid>,
    _driver: AbortOnDropHandle<()>,
}

impl Peer {
    pub(crate) fn name(&self) -> &ServerName {
        &self.node.name
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn me(&self) -> &LocalPeer {
        &self.me
    }

    pub(crate) fn node(&self) -> &ServerNode {
        &self.node
    }

    /// Waits until there is a connection or one connection attempt has failed. Cancel safe.
    ///
    /// # Errors
    /// `CallError::Unreachable` if the attempt failed.
    pub(crate) async fn ready(&self) -> Result<(), CallError> {
        #[cfg(test)]
        if self.me.port.is_some() {
            return Ok(());
        }
        self.connection().await.map(drop).map_err(|error| self.unreachable(error))
    }

    /// POSTs `body` and returns the response body of at most `max` bytes, within `limit`.
    ///
    /// # Errors
    /// `CallError`, which says whether the peer may have acted.
    pub(crate) async fn call(
        &self, route: &str, body: Bytes, max: usize, limit: Duration,
    ) -> Result<Bytes, CallError> {
        let deadline = Instant::now() + limit;
        if self.me.is_cut() {
            return Err(self.unreachable("cut off by a test"));
        }
        let request = self.request(route, body).map_err(|e| self.unreachable(e))?;
        #[cfg(test)]
        if let Some(port) = &self.me.port {
            let carried = port.carry(self.id, request).map_err(|error| self.unreachable(error))?;
            let response = timeout_at(deadline, carried).await;
            return response.map_or_else(
                |_| Err(self.timed_out(limit)),
                |response| self.interpret_response(response),
            );
        }
        let connection = timeout_at(deadline, self.connection())
            .await
            .map_err(|_| self.unreachable(format!("no connection within {limit:?}")))?
            .map_err(|error| self.unreachable(error))?;
        // A timeout keeps the connection, because the peer may only be slow. Keep-alives detect a
        // dead one.
        let response = timeout_at(deadline, exchange(&connection, request, max)).await;
        let result = self.interpret_response(response.map_err(|_| self.timed_out(limit))?);
        if result.is_err() {
            self.drop_connection(&connection);
        }
        result
    }

    /// Converts an HTTP response to the result of the RPC.
    fn interpret_response(
        &self, response: Result<(StatusCode, Bytes), String>,
    ) -> Result<Bytes, CallError> {
        match response {
            Ok((StatusCode::OK, body)) => Ok(body),
            Ok((StatusCode::INTERNAL_SERVER_ERROR, body)) => Err(self.lost(error_text(&body))),
            Ok((_, body)) => Err(self.refused(&body)),
            Err(error) => Err(self.lost(error)),
        }
    }

    pub(crate) fn timed_out(&self, limit: Duration) -> CallError {
        self.lost(format!("timed out after {limit:?}"))
    }

    /// Returns the connection, opening one if needed. Cancel safe.
    async fn connection(&self) -> Result<Arc<Connection>, String> {
        let mut state = self.state.subscribe();
        let mut waited = false;
        loop {
            let current = state.borrow_and_update().clone();
            match current {
                ConnectionState::Up(connection) if self.is_usable(&connection) => {
                    return Ok(connection);
                }
                ConnectionState::Down(Some(reason)) if waited => return Err(reason),
                ConnectionState::Connecting => {}
                ConnectionState::Up(_) | ConnectionState::Down(_) => self.connect(),
            }
            waited = true;
            state.changed().await.map_err(|_| "closed".to_owned())?;
        }
    }

    fn is_usable(&self, connection: &Connection) -> bool {
        !connection.sender.is_closed() && Arc::ptr_eq(&connection.svid, &self.me.identity.current())
    }

    /// Starts a connection attempt, unless one is in progress.
    fn connect(&self) {
        let mut connecting = self.connecting.lock().unpoisoned();
        let started = self.state.send_if_modified(|state| match state {
            ConnectionState::Connecting => false,
            ConnectionState::Up(connection) if self.is_usable(connection) => false,
            ConnectionState::Up(_) | ConnectionState::Down(_) => {
                *state = ConnectionState::Connecting;
                true
            }
        });
        if !started {
            return;
        }
        let (me, node, state) = (self.me.clone(), self.node.clone(), Arc::clone(&self.state));
        let attempt = async move {
            let next = match timeout(PEERS_CONNECT_MAX, dial(&me, &node)).await {
                Ok(Ok(connection)) => ConnectionState::Up(Arc::new(connection)),
                Ok(Err(reason)) => ConnectionState::Down(Some(reason)),
                Err(_) => ConnectionState::Down(Some(format!(
                    "no connection within {PEERS_CONNECT_MAX:?}"
                ))),
            };
            state.send_replace(next);
        };
        let runtime = self.runtime.clone().unwrap_or_else(Handle::current);
        *connecting = Some(AbortOnDropHandle::new(runtime.spawn(attempt)));
    }

    fn drop_connection(&self, bad: &Arc<Connection>) {
        self.state.send_if_modified(|state| match state {
            ConnectionState::Up(connection) if Arc::ptr_eq(connection, bad) => {
                *state = ConnectionState::Down(None);
                true
            }
            ConnectionState::Up(_) | ConnectionState::Down(_) | ConnectionState::Connecting => {
                false
            }
        });
    }

    fn request(&self, route: &str, body: Bytes) -> Result<Request<Full<Bytes>>, http::Error> {
        Request::post(format!("https://{TLS_NAME}{route}"))
            .header(wire::CLUSTER, self.me.trust_domain.as_str())
            .header(wire::TO, self.id)
            .header(wire::FROM, self.me.id)
            .body(Full::new(body))
    }

    pub(crate) fn unreachable(&self, reason: impl ToString) -> CallError {
        CallError::Unreachable { peer: self.node.name.clone(), why: reason.to_string() }
    }

    pub(crate) fn refused(&self, reason: &[u8]) -> CallError {
        CallError::Refused { peer: self.node.name.clone(), why: error_text(reason) }
    }

    pub(crate) fn lost(&self, reason: impl ToString) -> CallError {
        CallError::Lost { peer: self.node.name.clone(), why: reason.to_string() }
    }
}

impl fmt::Debug for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peer").field("id", &self.id).field("node", &self.node).finish()
    }
}

async fn exchange(
    connection: &Connection, request: Request<Full<Bytes>>, max: usize,
) -> Result<(StatusCode, Bytes), String> {
    let mut sender = connection.sender.clone();
    let response = sender.send_request(request).await.map_err(|e| describe(&e))?;
    let (head, body) = response.into_parts();
    let body = read_whole(body, max).await.map_err(|e| describe(&*e))?;
    Ok((head.status, body))
}

/// Connects with mutual TLS, and rejects any peer other than the intended server.
pub(crate) async fn connect_tls(
    me: &LocalPeer, node: &ServerNode, protocols: &[&[u8]],
) -> Result<TlsStream<TcpStream>, String> {
    let id = SpiffeId::server(&me.trust_domain, &me.datacenter, &node.name);
    let (identity, trust) = (Arc::clone(&me.identity), Arc::clone(&me.trust));
    let config = client_config(Some(identity), trust, Expected::Id(id), protocols)
        .map_err(|e| describe(&e))?;
    let stream = TcpStream::connect(&node.raft_address).await.map_err(|e| describe(&e))?;
    stream.set_nodelay(true).map_err(|e| describe(&e))?;
    let name = rustls_pki_types::ServerName::try_from(TLS_NAME).map_err(|e| describe(&e))?;
    TlsConnector::from(config).connect(name, stream).await.map_err(|e| describe(&e))
}

async fn dial(me: &LocalPeer, node: &ServerNode) -> Result<Connection, String> {
    let svid = me.identity.current();
    let stream = connect_tls(me, node, &[ALPN]).await?;
    if stream.get_ref().1.alpn_protocol() != Some(ALPN) {
        return Err("it does not speak HTTP/2".to_owned());
    }
    let (sender, connection) = Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE_MAX)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(WINDOW)
        .initial_connection_window_size(WINDOW)
        .handshake(TokioIo::new(CoalescingStream::new(stream)))
        .await
        .map_err(|e| describe(&e))?;
    let driver = tokio::spawn(async move {
        // Callers that are waiting for responses see the connection error.
        let _ = connection.await;
    });
    Ok(Connection { sender, svid, _driver: AbortOnDropHandle::new(driver) })
}

/// Returns whether anything accepts connections on a Raft port, without checking its identity.
pub async fn is_listening(raft_address: &str, limit: Duration) -> bool {
    matches!(timeout(limit, TcpStream::connect(raft_address)).await, Ok(Ok(_)))
}

/// Formats an error and all of its causes on one line.
pub(crate) fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    mesh_net::tls::describe(error)
}

/// Decodes a peer's error message, truncated to the size limit.
pub(crate) fn error_text(body: &[u8]) -> String {
    String::from_utf8_lossy(&body[..body.len().min(PEERS_TEXT_MAX)]).into_owned()
}

pub(crate) const ALPN: &[u8] = b"h2";
/// A placeholder for the name that TLS and HTTP require. Servers are identified by their SPIFFE ID.
const TLS_NAME: &str = "raft.mesh.internal";
