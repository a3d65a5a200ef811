//! [`Peer`]: a caller whose certificate was verified, as the callee's side knows it.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_core::flow::Wire;
use mesh_core::identity::SpiffeId;
use mesh_net::tls::PeerIdentity;

/// How a caller comes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// By the link of its agent.
    Link,
    /// From this host.
    Host,
    /// By itself, with a certificate of the mesh and no agent.
    Plain,
}

impl Way {
    pub(crate) fn wire(self) -> Wire {
        match self {
            Self::Link | Self::Plain => Wire::Mtls,
            Self::Host => Wire::Host,
        }
    }
}

/// A caller, with what is said of it in each of its calls.
#[derive(Debug)]
pub(crate) struct Verified {
    /// What its certificate says.
    pub(crate) identity: PeerIdentity,
    /// Its short name, for metrics and logs.
    pub(crate) name: String,
    /// Its identity as text, for the application.
    pub(crate) uri: Arc<str>,
    /// How it came.
    pub(crate) way: Way,
    /// Where it connected from, if it is on another host.
    pub(crate) address: Option<SocketAddr>,
}

/// One is shared by all calls of a connection.
pub(crate) type Peer = Arc<Verified>;

impl Verified {
    pub(crate) fn new(identity: PeerIdentity, way: Way) -> Peer {
        Self::at(identity, way, None)
    }

    pub(crate) fn at(identity: PeerIdentity, way: Way, address: Option<SocketAddr>) -> Peer {
        let (name, uri) = (short(&identity.id), identity.id.to_string().into());
        Arc::new(Self { identity, name, uri, way, address })
    }

    /// Who it is.
    pub(crate) fn id(&self) -> &SpiffeId {
        &self.identity.id
    }
}

/// The short name of an identity for metrics and logs: a service's name, or `node:NAME`.
pub(crate) fn short(id: &SpiffeId) -> String {
    if let Some((_, service)) = id.as_service() {
        return service.to_string();
    }
    match id.as_node() {
        Some(node) => format!("node:{node}"),
        None => "other".to_owned(),
    }
}
