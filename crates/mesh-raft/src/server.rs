//! The Raft port's listener, which only accepts control servers.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use mesh_core::identity::CaRole;
use mesh_net::fair_pool::{FairPool, Slot};
use mesh_net::log_throttle::LogThrottle;
use mesh_net::peer::network;
use mesh_net::tls::{ClientAuth, PeerIdentity, Resolver, TlsError, peer_identity, server_config};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::peers::{KEEP_ALIVE, KEEP_ALIVE_MAX, LocalPeer, WINDOW, describe};
use crate::replication_stream;
use crate::service::Service;
use crate::wire::SERVER_HANDSHAKE_MAX;

/// A cluster has at most five members. The rest is headroom for reconnects.
pub(crate) const SERVER_CONNECTIONS_MAX: usize = 64;
const SERVER_STREAMS_MAX: u32 = 256;
const HEADER_BYTES_MAX: u32 = 8 << 10;
/// The maximum number of handshakes in progress. Anyone can start one, so they do not count against
/// the members' connection limit.
const SERVER_HANDSHAKES_MAX: usize = 256;
const SERVER_ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Returns a TLS acceptor that only completes handshakes with servers.
pub(crate) fn acceptor(me: &LocalPeer, protocols: &[&[u8]]) -> Result<TlsAcceptor, TlsError> {
    let identity = Resolver::One(Arc::clone(&me.identity));
    let roles = ClientAuth::Required(&[CaRole::Server]);
    let config = server_config(identity, Arc::clone(&me.trust), roles, protocols)?;
    Ok(TlsAcceptor::from(config))
}

/// Serves until `stop`, then drops all open connections.
pub(crate) async fn serve(
    listener: TcpListener, acceptor: TlsAcceptor, service: Arc<Service>, stop: CancellationToken,
) {
    let connection_permits = Arc::new(Semaphore::new(SERVER_CONNECTIONS_MAX));
    let handshakes = FairPool::new("unfinished handshakes on the Raft port", SERVER_HANDSHAKES_MAX);
    let accept_errors = LogThrottle::per_minute(1);
    let mut connections = JoinSet::new();
    loop {
        // All branches are cancel safe.
        let accepted = tokio::select! {
            () = stop.cancelled() => break,
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept() => accepted,
        };
        let (stream, address) = match accepted {
            Ok((stream, address)) => (stream, mesh_net::listeners::canonical(address)),
            Err(error) => {
                if let Some(suppressed) = accept_errors.allow() {
                    tracing::warn!(%error, suppressed, "the Raft port cannot accept a connection");
                }
                // Most likely out of file descriptors. Wait for some to close.
                tokio::time::sleep(SERVER_ACCEPT_PAUSE).await;
                continue;
            }
        };
        let handshake_slot = handshakes.admit(network(address.ip()));
        let (acceptor, service) = (acceptor.clone(), Arc::clone(&service));
        let connection_permits = Arc::clone(&connection_permits);
        connections.spawn(async move {
            if let Err(cause) = serve_raft_connection(
                stream,
                &acceptor,
                handshake_slot,
                &connection_permits,
                service,
            )
            .await
            {
                tracing::debug!(%address, why = cause, "a connection on the Raft port ended");
            }
        });
    }
    connections.shutdown().await;
}

async fn serve_raft_connection(
    stream: TcpStream, acceptor: &TlsAcceptor, handshake_slot: Slot<IpAddr>,
    connection_permits: &Semaphore, service: Arc<Service>,
) -> Result<(), String> {
    stream.set_nodelay(true).map_err(|e| describe(&e))?;
    let stream = handshake_slot
        .run(timeout(SERVER_HANDSHAKE_MAX, acceptor.accept(stream)))
        .await
        .ok_or("too many unfinished handshakes")?
        .map_err(|_| format!("no handshake within {SERVER_HANDSHAKE_MAX:?}"))?
        .map_err(|e| describe(&e))?;
    let peer = identify(stream.get_ref().1)?;
    drop(handshake_slot);
    let Ok(_permit) = connection_permits.try_acquire() else {
        tracing::warn!(max = SERVER_CONNECTIONS_MAX, "the Raft port has too many connections");
        return Ok(());
    };
    let (tcp, tls) = stream.get_ref();
    if tls.alpn_protocol() == Some(replication_stream::ALPN) {
        replication_stream::keep_alive(tcp).map_err(|e| describe(&e))?;
        return replication_stream::serve(stream, &peer, &service).await.map_err(|e| describe(&e));
    }
    let handler = service_fn(move |request: Request<Incoming>| {
        let (service, peer) = (Arc::clone(&service), Arc::clone(&peer));
        let request = request.map(BodyExt::boxed_unsync);
        async move { Ok::<_, std::convert::Infallible>(service.handle(&peer, request).await) }
    });
    Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE_MAX)
        .initial_stream_window_size(WINDOW)
        .initial_connection_window_size(WINDOW)
        .max_concurrent_streams(SERVER_STREAMS_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), handler)
        .await
        .map_err(|e| describe(&e))
}

fn identify(connection: &rustls::ServerConnection) -> Result<Arc<PeerIdentity>, String> {
    let peer = peer_identity(connection.peer_certificates()).map_err(|e| describe(&e))?;
    peer.map(Arc::new).ok_or_else(|| "it has no certificate".to_owned())
}
