//! The inbound mTLS listener: accepts connections and the streams that they carry.

pub(crate) mod client_hello;
pub(crate) mod handshake;

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;

use handshake::{AuthenticatedPeer, HandshakeFailure, InboundSession, TlsAcceptorState};
use mesh_core::identity::{self, CaRole};
use mesh_core::name::ServiceName;
use mesh_link::Role;
use mesh_link::tls::Session;
use mesh_net::fair_pool::{FairPool, Slot};
use mesh_net::peer::network;
use mesh_net::tls::{self, ClientAuth, Resolver, TlsError};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use super::accept;
use super::accept::ConnectionSpread;
use crate::connection::peer::{PeerTransport, VerifiedPeer};
use crate::connection::tracker::{AuthzCheck, Registration};
use crate::inbound::{metrics_endpoint, native_client};
use crate::state::identities::Identities;
use crate::upstream::pool::{self, LinkCredentials, LinkSession};
use crate::worker::Worker;

/// Builds the TLS acceptor of the inbound port. It requires TLS 1.3 and a service or node
/// certificate, and presents the identity of the requested service or of the node.
pub(crate) fn acceptor(
    identities: &Arc<Identities>, datacenter: mesh_core::name::Datacenter,
) -> Result<TlsAcceptor, TlsError> {
    let known = Arc::clone(identities);
    let find = move |sni: &str| {
        if sni == identity::MESH_NAME {
            return Some(known.node());
        }
        let trust_domain = known.trust().bundle().trust_domain.clone();
        let service = identity::parse_server_name(&trust_domain, sni).map(|(service, _)| service);
        known.service(&service.or_else(|| identity::parse_connect_server_name(&datacenter, sni))?)
    };
    let roles = &[CaRole::Service, CaRole::Node];
    let config = tls::server_config(
        Resolver::BySni(Arc::new(find)),
        identities.trust(),
        ClientAuth::Required(roles),
        &[mesh_link::ALPN, b"h2", b"http/1.1"],
    )?;
    Ok(TlsAcceptor::from(config))
}

/// Serves other agents until the proxy shuts down.
///
/// # Errors
/// Fails if the listener cannot be shared between the workers.
pub(crate) fn serve(
    workers: &[Arc<Worker>], listener: &TcpListener, acceptor: TlsAcceptor,
) -> io::Result<()> {
    let acceptor_state = Arc::new(TlsAcceptorState::new(acceptor));
    // Anyone can start a handshake, so half of the connections are kept for authenticated peers.
    let handshakes_max = workers[0].shared.limits.connections_max / 2;
    let handshakes = Arc::new(FairPool::new("unfinished inbound TLS handshakes", handshakes_max));
    let serve = move |worker: Arc<Worker>, stream, from: SocketAddr| {
        let slot = handshakes.admit(network(from.ip()));
        let registration = worker.connections.register(AuthzCheck::Opening);
        serve_connection(worker, stream, from, Arc::clone(&acceptor_state), registration, slot)
    };
    accept::accept(workers, listener, ConnectionSpread::Even, &workers[0].shared.closing, serve)
}

async fn serve_connection(
    worker: Arc<Worker>, stream: TcpStream, from: SocketAddr,
    acceptor_state: Arc<TlsAcceptorState>, registration: Registration,
    handshake_slot: Slot<IpAddr>,
) {
    if let Err(error) = pool::configure_link_socket(&stream) {
        tracing::debug!(%from, %error, "connection ended before its handshake");
        return;
    }
    let addresses = stream.local_addr().ok().map(|dialed| (from, dialed.ip().to_canonical()));
    // Boxed, so that the connection does not hold the handshake's memory for its whole life.
    let handshake =
        Box::pin(handshake_slot.run(acceptor_state.accept(&worker, stream, from))).await;
    drop(handshake_slot);
    let Some(authenticated) = handshake.flatten() else { return };
    let AuthenticatedPeer { session, name, service: requested, peer } = authenticated;
    if let InboundSession::Plain(tls) = &session
        && let Err(error) = pool::configure_client_socket(tls.get_ref().0.get_ref())
    {
        tracing::debug!(%from, %error, "connection ended after its handshake");
        return;
    }
    let transport = if matches!(session, InboundSession::Link(_)) {
        PeerTransport::Link
    } else {
        PeerTransport::Native
    };
    let (config, trust) = (worker.shared.config.current(), worker.shared.identities.trust());
    let peer = peer.and_then(|peer| {
        VerifiedPeer::remote(peer, (&config.snapshot.host, &trust), transport, addresses)
    });
    let is_exported = |mesh: &mesh_core::name::Datacenter| {
        requested
            .as_ref()
            .is_some_and(|(service, _)| config.service(service).exported_to.contains(mesh))
    };
    let Some(peer) = peer.filter(|peer| peer.mesh().is_none_or(is_exported)) else {
        let error = "it belongs to another mesh, to which this name is not exported";
        return acceptor_state.record_rejection(
            &worker,
            from,
            HandshakeFailure::Certificate,
            &error,
        );
    };
    drop((config, trust));
    // Boxed, so that no branch pays for the memory of the others.
    match (session, requested) {
        (InboundSession::Plain(tls), _) if name.as_deref() == Some(identity::MESH_NAME) => {
            Box::pin(metrics_endpoint::serve(worker, *tls, peer, registration)).await;
        }
        (InboundSession::Plain(tls), Some((service, _))) => {
            Box::pin(native_client::serve(worker, *tls, peer, service, registration)).await;
        }
        (InboundSession::Link(link), Some((service, local))) => {
            // In a block, so that the box is freed before the link is served.
            let (tls, binding, chain) = *{ link };
            let credentials = LinkCredentials { role: Role::Server, binding, peer, chain, local };
            Box::pin(serve_link(worker, tls, credentials, service, registration)).await;
        }
        (_, None) => {
            acceptor_state.record_rejection(
                &worker,
                from,
                HandshakeFailure::Name,
                &"not a name of this datacenter",
            );
        }
    }
}

/// Serves the streams of one link until it closes, its peer is revoked, or either side's certificate
/// expires without renewal.
async fn serve_link(
    worker: Arc<Worker>, tls: Session<TcpStream>, credentials: LinkCredentials,
    service: ServiceName, registration: Registration,
) {
    let peer = Arc::clone(&credentials.peer);
    registration.set_check(AuthzCheck::Link(Arc::clone(&peer)));
    // Check after registering, so that any later revocation closes the link.
    if peer.is_revoked(&worker.shared.identities.trust()) {
        return;
    }
    let end = peer.identity.not_after.min(credentials.local.not_after);
    let (server, driver) = pool::start_link(tls, mesh_link::server);
    let (src, dst) = (peer.name.clone(), service.clone());
    let session = LinkSession { driver, credentials, src, dst, sampler: None };
    worker.spawn(Arc::clone(&worker).serve_streams(server.clone(), peer, service));
    let draining = worker.links.drain_when_due(&server, end);
    worker.links.run_session(Box::new(session), &registration.close, draining).await;
}
