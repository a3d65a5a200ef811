//! The verified identity of a caller, as the inbound side sees it.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, Weak};

use arc_swap::ArcSwapOption;
use mesh_core::access::Decision;
use mesh_core::flow::Wire;
use mesh_core::identity::SpiffeId;
use mesh_core::name::Datacenter;
use mesh_core::revision::Revision;
use mesh_core::snapshot::HostIdentity;
use mesh_net::tls::{PeerIdentity, TrustStore};
use mesh_sys::sync::Unpoisoned;

use crate::state::members::SourceRoute;
use crate::state::model::ServiceConfig;

/// Maximum number of renewed certificates that are remembered for a link.
const RENEWALS_MAX: usize = 8;

/// Maximum number of ports of applications whose routes are remembered for a caller.
const SOURCE_ROUTES_MAX: usize = 16;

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
    /// The contents of the certificate that it connected with.
    pub(crate) identity: PeerIdentity,
    /// Its local ID, if it is a service of another mesh.
    local_id: Option<Box<SpiffeId>>,
    /// Its short name, for metrics and logs.
    pub(crate) name: String,
    /// Its SPIFFE ID as a string, for the application.
    pub(crate) uri: Arc<str>,
    /// How it connected.
    pub(crate) transport: PeerTransport,
    /// Where it connected from, if it is on another host.
    pub(crate) address: Option<SocketAddr>,
    /// The address of this host that it connected to, if it is on another host.
    pub(crate) dialed: Option<IpAddr>,
    /// The certificate of the service that it calls, if both are on this host. Elsewhere the
    /// caller's agent watches that certificate.
    callee: Option<Box<PeerIdentity>>,
    /// The generation of this host's identities in which it was verified, if it is on this host.
    generation: Option<u64>,
    /// The latest certificates that it has proven since, oldest first.
    renewals: ArcSwapOption<Vec<PeerIdentity>>,
    /// The routes that the peer recently used to applications that see its address.
    source_routes: ArcSwapOption<Vec<Arc<SourceRoute>>>,
    /// What the rules of a service have decided for all of its requests. A change of the rules
    /// replaces the `ServiceConfig`, whose address this keeps from being reused.
    decision: Mutex<Option<(Weak<ServiceConfig>, Arc<Decision>)>>,
}

/// A verified caller, shared by all requests of a connection.
pub(crate) type Peer = Arc<VerifiedPeer>;

impl VerifiedPeer {
    #[cfg(test)]
    pub(crate) fn new(identity: PeerIdentity, transport: PeerTransport) -> Peer {
        Arc::new(Self::create((identity, None), transport, None))
    }

    /// Creates a caller on this host. An external service has no certificate for `callee`.
    pub(crate) fn local(
        (identity, callee): (PeerIdentity, Option<PeerIdentity>), generation: u64,
    ) -> Peer {
        let caller = Self::create((identity, None), PeerTransport::Host, None);
        Arc::new(Self { callee: callee.map(Box::new), generation: Some(generation), ..caller })
    }

    /// Creates the other end of a connection of `host`, unless it belongs to neither this mesh nor a
    /// current peer.
    pub(crate) fn remote(
        identity: PeerIdentity, (host, trust): (&HostIdentity, &TrustStore),
        transport: PeerTransport, addresses: Option<(SocketAddr, IpAddr)>,
    ) -> Option<Peer> {
        let local_id =
            if host.owns(&identity.id) { None } else { Some(trust.local_id(&identity.id)?) };
        Some(Arc::new(Self::create((identity, local_id), transport, addresses)))
    }

    fn create(
        (identity, local_id): (PeerIdentity, Option<SpiffeId>), transport: PeerTransport,
        addresses: Option<(SocketAddr, IpAddr)>,
    ) -> Self {
        let name = match local_id.as_ref().and_then(SpiffeId::as_service) {
            Some((peer, service)) => format!("{service}@{peer}"),
            None => short_name(&identity.id),
        };
        let uri = local_id.as_ref().unwrap_or(&identity.id).to_string().into();
        let ((address, dialed), renewals) = (addresses.unzip(), ArcSwapOption::empty());
        Self {
            identity,
            local_id: local_id.map(Box::new),
            name,
            uri,
            transport,
            address,
            dialed,
            callee: None,
            generation: None,
            renewals,
            source_routes: ArcSwapOption::empty(),
            decision: Mutex::default(),
        }
    }

    /// Returns the name of the other mesh that it belongs to.
    pub(crate) fn mesh(&self) -> Option<&Datacenter> {
        self.local_id.as_ref()?.datacenter()
    }

    /// Returns the result of `decide`, which evaluates the rules in `settings`. It is called once
    /// unless a rule reads the request.
    pub(crate) fn decision(
        &self, settings: &Arc<ServiceConfig>, decide: impl FnOnce() -> Decision,
    ) -> Arc<Decision> {
        if settings.reads_requests {
            return Arc::new(decide());
        }
        let mut kept = self.decision.lock().unpoisoned();
        kept.take_if(|(of, _)| of.as_ptr() != Arc::as_ptr(settings));
        Arc::clone(&kept.get_or_insert_with(|| (Arc::downgrade(settings), Arc::new(decide()))).1)
    }

    /// Returns the route that was computed from `key`.
    pub(crate) fn source_route(&self, key: (SocketAddr, Revision)) -> Option<Arc<SourceRoute>> {
        self.source_routes.load().as_ref()?.iter().find(|route| route.key == key).cloned()
    }

    pub(crate) fn keep_source_route(&self, route: &Arc<SourceRoute>) {
        let known = self.source_routes.load_full().unwrap_or_default();
        let kept = [route].into_iter().chain(known.iter()).take(SOURCE_ROUTES_MAX).cloned();
        self.source_routes.store(Some(Arc::new(kept.collect())));
    }

    /// Remembers a certificate that the peer has proven on its link.
    pub(crate) fn add_renewal(&self, renewed: PeerIdentity) {
        let known = self.renewals.load_full().unwrap_or_default();
        let kept = known.iter().skip((known.len() + 1).saturating_sub(RENEWALS_MAX)).cloned();
        self.renewals.store(Some(Arc::new(kept.chain([renewed]).collect())));
    }

    /// Returns whether the certificate that it connected with, or a renewed one or its callee's is
    /// revoked. The first always counts, because it vouches for the connection's keys.
    pub(crate) fn is_revoked(&self, trust: &TrustStore) -> bool {
        let is_revoked = |one: &PeerIdentity| match &self.local_id {
            Some(id) => trust.is_foreign_revoked(one, id),
            None => trust.is_revoked(one),
        };
        is_revoked(&self.identity)
            || self.callee.as_deref().is_some_and(is_revoked)
            || self.renewals.load().as_ref().is_some_and(|all| all.iter().any(is_revoked))
    }

    /// Returns whether it is on this host, and its certificates were checked in `generation`.
    pub(crate) fn is_verified_in(&self, generation: u64) -> bool {
        self.generation == Some(generation)
    }

    /// Returns whether this is a call within the host from or to `id` that began by `generation`.
    pub(crate) fn has_local_end(&self, id: &SpiffeId, generation: u64) -> bool {
        self.generation.is_some_and(|began| began <= generation)
            && (self.identity.id == *id || self.callee.as_ref().is_some_and(|it| it.id == *id))
    }

    /// Returns the caller's SPIFFE ID, as rules and applications see it.
    pub(crate) fn id(&self) -> &SpiffeId {
        self.local_id.as_deref().unwrap_or(&self.identity.id)
    }
}

/// Returns the short name of an identity of this mesh for metrics and logs: the service name, or `node:NAME`.
pub(crate) fn short_name(id: &SpiffeId) -> String {
    if let Some((_, service)) = id.as_service() {
        return service.to_string();
    }
    match id.as_node() {
        Some(node) => format!("node:{node}"),
        None => "other".to_owned(),
    }
}
