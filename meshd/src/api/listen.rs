//! The API listener: TLS, HTTP/1.1 and HTTP/2 with resource limits, and graceful shutdown.
//!
//! No client can lock others out. Where a limit is reached, the client with the most connections
//! loses one. Clients are told apart by their certificate or token, or else by their network.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener as StdListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{Request, header};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use mesh_core::identity::CaRole;
use mesh_core::trust::Principal;
use mesh_net::fair_pool::{FairPool, Slot};
use mesh_net::listeners::{Listeners, Listening};
use mesh_net::log_throttle::LogThrottle;
use mesh_net::peer::network;
use mesh_net::tasks::Stop;
use mesh_net::tls::{ClientAuth, Resolver, SvidSource, TrustStore, describe, server_config};
use mesh_net::write_batch::CoalescingStream;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::auth::authenticate;
use super::caller_key::CallerKey;
use super::{Peer, Server, router};
use crate::bind::ListenError;
use crate::http_limits::{H2, HTTP1, connection_builder};

const HANDSHAKE_MAX: Duration = Duration::from_secs(5);
/// The limit on concurrent TLS handshakes. Each one only counts briefly, so that slow clients
/// cannot lock out others. The wait for a slot is limited too, because clients give up after two
/// seconds.
const HANDSHAKES_AT_ONCE: usize = 64;
const HANDSHAKE_COUNTED: Duration = Duration::from_millis(100);
const HANDSHAKE_WAIT_MAX: Duration = Duration::from_millis(1_500);
/// Networks with more unfinished handshakes than this share half of `HANDSHAKES_AT_ONCE`.
const HANDSHAKES_PER_NETWORK: usize = 8;
/// At the connection limit, only a client with more established connections than this loses one.
const CONNECTIONS_PER_CLIENT: usize = 64;
/// How long a new connection waits for the one that was evicted for it to close.
const EVICTION_WAIT_MAX: Duration = Duration::from_millis(100);
/// Clients without a certificate may hold at most one in this many connections, so that agents
/// always find a slot.
const ANONYMOUS_SHARE: usize = 4;
/// A connection without a certificate is closed after this long without a request.
const ANONYMOUS_IDLE_MAX: Duration = Duration::from_secs(60);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long in-flight requests may take to finish on shutdown.
const DRAIN_MAX: Duration = Duration::from_secs(4);

/// The bound API listener, ready to serve.
pub(crate) struct Listener {
    listener: TcpListener,
    /// Dropped together with `listener`. Clients that connect while this server restarts wait in
    /// the backlog.
    registered: Listening<StdListener>,
    acceptor: TlsAcceptor,
    connections_max: usize,
}

impl Listener {
    /// Binds the API port, or takes over the socket of the previous process.
    ///
    /// # Errors
    /// `ListenError` if the port cannot be bound or TLS cannot be set up.
    pub(crate) async fn bind(
        address: SocketAddr, listeners: &Listeners, identity: &Arc<SvidSource>,
        trust: &Arc<TrustStore>, connections_max: usize,
    ) -> Result<Self, ListenError> {
        let auth = ClientAuth::Optional { roles: &ACCEPTED_ROLES, allow_expired: true };
        let identity = Resolver::One(Arc::clone(identity));
        let config = server_config(identity, Arc::clone(trust), auth, &[H2, HTTP1])?;
        let failed = |source| ListenError::Bind { what: "api", address, source };
        let registered = listeners.tcp(address).map_err(failed)?;
        let listener = registered.try_clone().and_then(TcpListener::from_std).map_err(failed)?;
        Ok(Self { listener, registered, acceptor: TlsAcceptor::from(config), connections_max })
    }

    /// Returns the local address of the listener.
    pub(crate) fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// Serves until `stop`, then gives in-flight requests up to `DRAIN_MAX` to finish.
pub(crate) async fn serve(
    server: Arc<Server>, listener: Listener, mut stop: Stop,
) -> Result<(), Infallible> {
    let Listener { listener, registered, acceptor, connections_max } = listener;
    let connection_permits = Arc::new(Semaphore::new(connections_max));
    let draining = CancellationToken::new();
    let shared = Arc::new(ListenerShared {
        server: Arc::clone(&server),
        acceptor,
        handshakes: Semaphore::new(HANDSHAKES_AT_ONCE),
        crowded_handshakes: Semaphore::new(HANDSHAKES_AT_ONCE / 2),
        // The connection limit bounds these two pools.
        handshaking: FairPool::new("unfinished API handshakes (limits.connections)", usize::MAX),
        with_certificate: FairPool::new("API connections (limits.connections)", usize::MAX),
        without_certificate: FairPool::new(
            "API connections without a certificate (a quarter of limits.connections)",
            connections_max / ANONYMOUS_SHARE,
        ),
        routes: router(&server),
        draining: draining.clone(),
    });
    let (accept_errors, refusals) = (LogThrottle::per_minute(1), LogThrottle::per_minute(1));
    let mut connections = JoinSet::new();
    loop {
        // All branches are cancel safe.
        let accepted = tokio::select! {
            () = stop.requested() => break,
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept() => accepted,
        };
        let (stream, address) = match accepted {
            Ok((stream, address)) => (stream, mesh_net::listeners::canonical(address)),
            Err(error) => {
                if let Some(suppressed) = accept_errors.allow() {
                    tracing::warn!(%error, suppressed, "the API listener cannot accept a connection");
                }
                // Most likely out of file descriptors. Wait for some to close.
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Some(permit) = shared.make_room(&connection_permits).await else {
            server.metrics.connections_refused.inc();
            if let Some(suppressed) = refusals.allow() {
                tracing::warn!(%address, suppressed, "refused an API connection: limits.connections is reached");
            }
            continue;
        };
        let slot = shared.admit(&shared.handshaking, network(address.ip()));
        let (shared, gauge) = (Arc::clone(&shared), server.metrics.connections.clone());
        gauge.inc();
        connections.spawn(async move {
            let _permit = permit;
            if let Err(cause) = serve_api_connection(stream, address, slot, &shared).await {
                tracing::debug!(%address, why = cause, "a connection to the API ended");
            }
            gauge.dec();
        });
    }
    drop((listener, registered));
    draining.cancel();
    let drained = async { while connections.join_next().await.is_some() {} };
    if timeout(DRAIN_MAX, drained).await.is_err() {
        connections.shutdown().await;
    }
    Ok(())
}

/// What all connections of the listener share.
struct ListenerShared {
    server: Arc<Server>,
    acceptor: TlsAcceptor,
    /// Permits for concurrent TLS handshakes.
    handshakes: Semaphore,
    /// Permits that a network with many unfinished handshakes needs in addition.
    crowded_handshakes: Semaphore,
    /// Every connection is in one of these three pools.
    handshaking: FairPool<IpAddr>,
    with_certificate: FairPool<CallerKey>,
    without_certificate: FairPool<CallerKey>,
    routes: Router,
    /// Cancelled when the listener starts to drain.
    draining: CancellationToken,
}

impl ListenerShared {
    /// Takes one of `permits` for a new connection. If none is free, tries to evict another one.
    async fn make_room(&self, permits: &Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
        if let Ok(permit) = Arc::clone(permits).try_acquire_owned() {
            return Some(permit);
        }
        if !evict_one(&self.handshaking, &self.without_certificate, &self.with_certificate) {
            return None;
        }
        timeout(EVICTION_WAIT_MAX, Arc::clone(permits).acquire_owned()).await.ok()?.ok()
    }

    /// Gives `owner` a slot in `pool`. Its eviction counts as a refused connection.
    fn admit<K: Ord + Clone + std::fmt::Debug>(&self, pool: &FairPool<K>, owner: K) -> Slot<K> {
        let refused = self.server.metrics.connections_refused.clone();
        pool.admit_with(owner, move || {
            refused.inc();
        })
    }
}

/// Evicts a connection of the client that has the most in any pool, so that a flood only closes its
/// own connections. Returns whether it did.
fn evict_one(
    handshaking: &FairPool<IpAddr>, without_certificate: &FairPool<CallerKey>,
    with_certificate: &FairPool<CallerKey>,
) -> bool {
    let spared = CONNECTIONS_PER_CLIENT.max(handshaking.most_held());
    with_certificate.evict_above(spared.max(without_certificate.most_held()))
        || without_certificate.evict_above(spared)
        || handshaking.evict_above(0)
}

async fn serve_api_connection(
    stream: TcpStream, address: SocketAddr, handshake_slot: Slot<IpAddr>, shared: &ListenerShared,
) -> Result<(), String> {
    let server = &shared.server;
    stream.set_nodelay(true).map_err(|e| describe(&e))?;
    let on_rejected = |reason: &str| server.events.record_certificate_rejection(address, reason);
    let stream = tokio::select! {
        stream = tls_handshake(stream, address, shared, on_rejected) => stream?,
        () = handshake_slot.evicted() => return Err(EVICTED.to_owned()),
    };
    drop(handshake_slot);
    let identity = server.node.trust().peer(stream.get_ref().1.peer_certificates());
    let identity = identity.map_err(|e| describe(&e))?;
    let denied = identity
        .as_ref()
        .filter(|one| server.node.trust().is_named(&one.id, &one.key, &one.serial));
    if let Some(denied) = denied {
        on_rejected(&format!("the certificate of {} is on the deny list", denied.id));
    }
    let pool = match identity {
        Some(_) => &shared.with_certificate,
        None => &shared.without_certificate,
    };
    let peer = Peer { address, identity };
    let principal = authenticate(server, None, Some(&peer)).unwrap_or(Principal::Anonymous);
    let slot = shared.admit(pool, CallerKey::of(&principal, address.ip()));
    tokio::select! {
        ended = serve_requests(stream, &peer, &slot, shared) => ended,
        () = slot.evicted() => Err(EVICTED.to_owned()),
    }
}

/// Serves requests until the connection ends. It counts for the first valid token that it presents.
async fn serve_requests(
    stream: TlsStream<TcpStream>, peer: &Peer, slot: &Slot<CallerKey>, shared: &ListenerShared,
) -> Result<(), String> {
    let ListenerShared { server, routes, draining, .. } = shared;
    let is_authenticated = peer.identity.is_some();
    let (request_count, has_token) = (AtomicUsize::new(0), AtomicBool::new(false));
    let builder = connection_builder(stream.get_ref().1.alpn_protocol() == Some(H2));
    let service = service_fn(|request: Request<Incoming>| {
        request_count.fetch_add(1, Ordering::Relaxed);
        let token = request.headers().get(header::AUTHORIZATION);
        let token = token.filter(|_| !has_token.load(Ordering::Relaxed));
        let principal = token.and_then(|token| authenticate(server, Some(token), None).ok());
        has_token.fetch_or(principal.is_some(), Ordering::Relaxed);
        slot.touch(principal.map(|principal| CallerKey::of(&principal, peer.address.ip())));
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(peer.clone());
        routes.clone().oneshot(request)
    });
    let connection = builder.serve_connection(TokioIo::new(CoalescingStream::new(stream)), service);
    tokio::pin!(connection);
    // After the signal the connection is polled further, not dropped.
    tokio::select! {
        ended = connection.as_mut() => return ended.map_err(|e| describe(&*e)),
        () = draining.cancelled() => {}
        () = wait_until_idle(&request_count), if !is_authenticated => {}
    }
    // In-flight requests run to completion.
    connection.as_mut().graceful_shutdown();
    connection.await.map_err(|e| describe(&*e))
}

/// Waits until the request counter `request_count` has not changed for `ANONYMOUS_IDLE_MAX`. This is needed
/// because pings alone also keep a connection open.
async fn wait_until_idle(request_count: &AtomicUsize) {
    let mut before = 0;
    loop {
        sleep(ANONYMOUS_IDLE_MAX).await;
        let now = request_count.load(Ordering::Relaxed);
        if now == before {
            return;
        }
        before = now;
    }
}

/// Performs the TLS handshake once a permit is available. Concurrency is limited so that each
/// handshake finishes quickly; if all started at once, all might time out and be retried. `on_rejected`
/// is called for an invalid certificate.
async fn tls_handshake(
    stream: TcpStream, address: SocketAddr, shared: &ListenerShared, on_rejected: impl Fn(&str),
) -> Result<TlsStream<TcpStream>, String> {
    // A silent client takes no permit.
    let spoke = timeout(HANDSHAKE_MAX, stream.readable()).await;
    spoke
        .map_err(|_| format!("no handshake within {HANDSHAKE_MAX:?}"))?
        .map_err(|e| describe(&e))?;
    let is_crowded = shared.handshaking.held_by(&network(address.ip())) > HANDSHAKES_PER_NETWORK;
    let acquire = async {
        // An operator on the server itself must be able to see why it is overloaded.
        if !address.ip().is_loopback() || is_crowded {
            shared.server.liveness.load.admit_handshake().await;
        }
        let extra = if is_crowded { Some(shared.crowded_handshakes.acquire().await) } else { None };
        (extra, shared.handshakes.acquire().await)
    };
    let permit = timeout(HANDSHAKE_WAIT_MAX, acquire).await;
    let permit = permit.map_err(|_| format!("no handshake slot within {HANDSHAKE_WAIT_MAX:?}"))?;
    let handshake = timeout(HANDSHAKE_MAX, shared.acceptor.accept(stream));
    tokio::pin!(handshake);
    // A slow client gives up its permit, so that it does not hold up other handshakes.
    let early_result = timeout(HANDSHAKE_COUNTED, handshake.as_mut()).await;
    drop(permit);
    let done = match early_result {
        Ok(done) => done,
        Err(_) => handshake.await,
    };
    let done = done.map_err(|_| format!("no handshake within {HANDSHAKE_MAX:?}"))?;
    done.map_err(|error| {
        let reason = describe(&error);
        let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
        if matches!(tls, Some(rustls::Error::InvalidCertificate(_))) {
            on_rejected(&reason);
        }
        reason
    })
}

/// The certificate roles that the API accepts. A service certificate is authenticated but has no
/// permissions yet.
const ACCEPTED_ROLES: [CaRole; 4] = CaRole::ALL;
const EVICTED: &str = "evicted to make room for another connection";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_with_the_most_connections_makes_room() {
        let address = IpAddr::from([10, 0, 0, 9]);
        let (stranger, login) = (CallerKey::Network(address), CallerKey::Principal("a".to_owned()));
        // The handshakes, connections without a certificate, and connections with one.
        let cases = [
            ([200, 0, 100], [199, 0, 100]),
            ([1, 200, 100], [1, 199, 100]),
            ([1, 100, 200], [1, 100, 199]),
            ([1, 64, 64], [0, 64, 64]),
            ([0, 64, 64], [0, 64, 64]),
        ];
        for (before, want) in cases {
            let handshaking = FairPool::new("handshakes", usize::MAX);
            let [without, with] = [(); 2].map(|()| FairPool::new("connections", usize::MAX));
            let [handshakes, strangers, logins] = before;
            let _handshakes: Vec<_> = (0..handshakes).map(|_| handshaking.admit(address)).collect();
            let _strangers: Vec<_> =
                (0..strangers).map(|_| without.admit(stranger.clone())).collect();
            let _logins: Vec<_> = (0..logins).map(|_| with.admit(login.clone())).collect();
            assert_eq!(evict_one(&handshaking, &without, &with), before != want, "{before:?}");
            assert_eq!([handshaking.most_held(), without.most_held(), with.most_held()], want);
        }
    }
}
