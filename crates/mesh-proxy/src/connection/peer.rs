//! The verified identity of a caller, as the inbound side sees it.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_core::flow::Wire;
use mesh_core::identity::SpiffeId;
use mesh_net::tls::PeerIdentity;

/// How a caller reaches this agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerTransport {
    /// Over a link from its agent.
    Link,
    /// From this host.
    Host,
    /// Directly, with a mesh certificate and no agent.
    Native,
}

impl PeerTransport {
    pub(crate) fn wire(self) -> Wire {
        match self {
            Self::Link | Self::Native => Wire::Mtls,
            Self::Host => Wire::Host,
        }
    }
}

/// A verified caller, with the strings that each of its requests needs.
#[derive(Debug)]
pub(crate) struct VerifiedPeer {
    /// The contents of its certificate.
    pub(crate) identity: PeerIdentity,
    /// Its short name, for metrics and logs.
    pub(crate) name: String,
    /// Its SPIFFE ID as a string, for the application.
    pub(crate) uri: Arc<str>,
    /// How it connected.
    pub(crate) transport: PeerTransport,
    /// Where it connected from, if it is on another host.
    pub(crate) address: Option<SocketAddr>,
}

/// A verified caller, shared by all requests of a connection.
pub(crate) type Peer = Arc<VerifiedPeer>;

impl VerifiedPeer {
    pub(crate) fn new(identity: PeerIdentity, transport: PeerTransport) -> Peer {
        Self::with_address(identity, transport, None)
    }

    pub(crate) fn with_address(
        identity: PeerIdentity, transport: PeerTransport, address: Option<SocketAddr>,
    ) -> Peer {
        let (name, uri) = (short_name(&identity.id), identity.id.to_string().into());
        Arc::new(Self { identity, name, uri, transport, address })
    }

    /// Returns the caller's SPIFFE ID.
    pub(crate) fn id(&self) -> &SpiffeId {
        &self.identity.id
    }
}

/// Returns the short name of an identity for metrics and logs: the service name, or `node:NAME`.
pub(crate) fn short_name(id: &SpiffeId) -> String {
    if let Some((_, service)) = id.as_service() {
        return service.to_string();
    }
    match id.as_node() {
        Some(node) => format!("node:{node}"),
        None => "other".to_owned(),
    }
}
