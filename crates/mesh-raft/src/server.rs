//! The Raft port's listener, which only accepts control servers.

use std::collections::BTreeMap;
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
use mesh_net::tls::{ClientAuth, PeerIdentity, Resolver, TlsError, peer_identity, server_config};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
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
/// The maximum number of handshakes in progress in total.
const SERVER_HANDSHAKES_MAX: usize = 256;
/// The maximum number of handshakes in progress per address. A member makes one or two.
const SERVER_HANDSHAKES_EACH_MAX: usize = 8;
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
    let (connection_permits, mut handshakes) =
        (Arc::new(Semaphore::new(SERVER_CONNECTIONS_MAX)), HandshakeLimiter::new());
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
                tracing::warn!(%error, "the Raft port cannot accept a connection");
                // Most likely out of file descriptors. Wait for some to close.
                tokio::time::sleep(SERVER_ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Some(handshake_permit) = handshakes.try_acquire(address.ip()) else {
            tracing::warn!(%address, "the Raft port has too many unfinished handshakes");
            continue;
        };
        let (acceptor, service) = (acceptor.clone(), Arc::clone(&service));
        let connection_permits = Arc::clone(&connection_permits);
        connections.spawn(async move {
            if let Err(cause) = serve_raft_connection(
                stream,
                &acceptor,
                handshake_permit,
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

/// Limits the handshakes in progress. Unauthenticated peers can start them too, so they do not
/// count against the members' connection limit, and one address only gets a few of the slots.
struct HandshakeLimiter {
    total: Arc<Semaphore>,
    per_address: BTreeMap<IpAddr, Arc<Semaphore>>,
}

/// Held until a handshake is done.
type HandshakePermit = (OwnedSemaphorePermit, OwnedSemaphorePermit);

impl HandshakeLimiter {
    fn new() -> Self {
        Self {
            total: Arc::new(Semaphore::new(SERVER_HANDSHAKES_MAX)),
            per_address: BTreeMap::new(),
        }
    }

    /// Returns a permit for `from`, unless the per-address or the total limit is reached.
    fn try_acquire(&mut self, from: IpAddr) -> Option<HandshakePermit> {
        // Only track addresses that have handshakes in progress.
        self.per_address.retain(|_, own| own.available_permits() < SERVER_HANDSHAKES_EACH_MAX);
        let new_semaphore = || Arc::new(Semaphore::new(SERVER_HANDSHAKES_EACH_MAX));
        let own = Arc::clone(self.per_address.entry(from).or_insert_with(new_semaphore));
        let own = own.try_acquire_owned().ok()?;
        Some((own, Arc::clone(&self.total).try_acquire_owned().ok()?))
    }
}

async fn serve_raft_connection(
    stream: TcpStream, acceptor: &TlsAcceptor, handshake_permit: HandshakePermit,
    connection_permits: &Semaphore, service: Arc<Service>,
) -> Result<(), String> {
    stream.set_nodelay(true).map_err(|e| describe(&e))?;
    let stream = timeout(SERVER_HANDSHAKE_MAX, acceptor.accept(stream))
        .await
        .map_err(|_| format!("no handshake within {SERVER_HANDSHAKE_MAX:?}"))?
        .map_err(|e| describe(&e))?;
    let peer = identify(stream.get_ref().1)?;
    drop(handshake_permit);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_gets_few_handshake_slots() {
        let (idle, member) = (IpAddr::from([10, 0, 0, 9]), IpAddr::from([10, 0, 0, 2]));
        let mut handshakes = HandshakeLimiter::new();
        let held: Vec<HandshakePermit> =
            std::iter::from_fn(|| handshakes.try_acquire(idle)).collect();
        assert_eq!(held.len(), SERVER_HANDSHAKES_EACH_MAX);
        assert!(handshakes.try_acquire(member).is_some());
        drop(held);
        assert!(handshakes.try_acquire(idle).is_some(), "permits are released");
        assert_eq!(handshakes.per_address.len(), 1, "addresses without handshakes are removed");
    }
}
