//! The API listener: TLS, HTTP/1.1 and HTTP/2 with resource limits, and graceful shutdown.

use std::convert::Infallible;
use std::io;
use std::net::{SocketAddr, TcpListener as StdListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use mesh_core::identity::CaRole;
use mesh_net::listeners::{Listeners, Listening};
use mesh_net::tasks::Stop;
use mesh_net::tls::{ClientAuth, Resolver, SvidSource, TrustStore, describe, server_config};
use mesh_net::write_batch::CoalescingStream;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::{Peer, Server, router};
use crate::bind::ListenError;

const HANDSHAKE_MAX: Duration = Duration::from_secs(5);
/// The limit on concurrent TLS handshakes. Each one only counts briefly, so that slow clients
/// cannot lock out others. The wait for a slot is limited too, because clients give up after two
/// seconds.
const HANDSHAKES_AT_ONCE: usize = 64;
const HANDSHAKE_COUNTED: Duration = Duration::from_millis(100);
const HANDSHAKE_WAIT_MAX: Duration = Duration::from_millis(1_500);
const HEADER_MAX: Duration = Duration::from_secs(10);
/// Clients without a certificate may hold at most one in this many connections, so that agents
/// always find a slot.
const ANONYMOUS_SHARE: usize = 4;
/// A connection without a certificate is closed after this long without a request.
const ANONYMOUS_IDLE_MAX: Duration = Duration::from_secs(60);
const PING_EVERY: Duration = Duration::from_secs(20);
const PONG_MAX: Duration = Duration::from_secs(5);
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
        unauthenticated: Semaphore::new((connections_max / ANONYMOUS_SHARE).max(1)),
        routes: router(&server),
        draining: draining.clone(),
    });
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
                tracing::warn!(%error, "the API listener cannot accept a connection");
                // Most likely out of file descriptors. Wait for some to close.
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Ok(permit) = Arc::clone(&connection_permits).try_acquire_owned() else {
            server.metrics.connections_refused.inc();
            continue;
        };
        let (shared, gauge) = (Arc::clone(&shared), server.metrics.connections.clone());
        gauge.inc();
        connections.spawn(async move {
            let _permit = permit;
            if let Err(cause) = serve_api_connection(stream, address, &shared).await {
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
    /// Permits for connections without a client certificate.
    unauthenticated: Semaphore,
    routes: Router,
    /// Cancelled when the listener starts to drain.
    draining: CancellationToken,
}

async fn serve_api_connection(
    stream: TcpStream, address: SocketAddr, shared: &ListenerShared,
) -> Result<(), String> {
    let ListenerShared { server, acceptor, handshakes, unauthenticated, routes, draining } = shared;
    stream.set_nodelay(true).map_err(|e| describe(&e))?;
    let on_rejected = |reason: &str| server.events.record_certificate_rejection(address, reason);
    let stream = tls_handshake(stream, acceptor, handshakes, on_rejected).await?;
    let identity = server.node.trust().peer(stream.get_ref().1.peer_certificates());
    let identity = identity.map_err(|e| describe(&e))?;
    let denied = identity
        .as_ref()
        .filter(|one| server.node.trust().is_named(&one.id, &one.key, &one.serial));
    if let Some(denied) = denied {
        on_rejected(&format!("the certificate of {} is on the deny list", denied.id));
    }
    let is_authenticated = identity.is_some();
    let _permit = match unauthenticated.try_acquire() {
        _ if is_authenticated => None,
        Ok(permit) => Some(permit),
        Err(_) => {
            server.metrics.connections_refused.inc();
            return Err("too many connections without a certificate".to_owned());
        }
    };
    let peer = Peer { address, identity };
    let request_count = AtomicUsize::new(0);
    let builder = connection_builder(&stream);
    let service = service_fn(|request: Request<Incoming>| {
        request_count.fetch_add(1, Ordering::Relaxed);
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
    stream: TcpStream, acceptor: &TlsAcceptor, handshakes: &Semaphore, on_rejected: impl Fn(&str),
) -> Result<TlsStream<TcpStream>, String> {
    let permit = timeout(HANDSHAKE_WAIT_MAX, handshakes.acquire()).await;
    let permit = permit.map_err(|_| format!("no handshake slot within {HANDSHAKE_WAIT_MAX:?}"))?;
    let handshake = timeout(HANDSHAKE_MAX, acceptor.accept(stream));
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

/// Returns a builder for the protocol that ALPN negotiated, with limits for unauthenticated
/// clients. The defaults of hyper assume trusted clients.
fn connection_builder(stream: &TlsStream<TcpStream>) -> Builder<TokioExecutor> {
    let is_h2 = stream.get_ref().1.alpn_protocol() == Some(H2);
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_MAX)
        .max_headers(100)
        .max_buf_size(64 << 10)
        .half_close(false);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(100)
        .initial_stream_window_size(256 << 10)
        .initial_connection_window_size(1 << 20)
        .max_header_list_size(16 << 10)
        .max_pending_accept_reset_streams(20)
        .max_local_error_reset_streams(200)
        .max_send_buf_size(64 << 10)
        .keep_alive_interval(PING_EVERY)
        .keep_alive_timeout(PONG_MAX);
    // Choose the protocol by ALPN, never by sniffing bytes that may not arrive.
    if is_h2 { builder.http2_only() } else { builder.http1_only() }
}

/// The certificate roles that the API accepts. A service certificate is authenticated but has no
/// permissions yet.
const ACCEPTED_ROLES: [CaRole; 4] = CaRole::ALL;
const H2: &[u8] = b"h2";
const HTTP1: &[u8] = b"http/1.1";
