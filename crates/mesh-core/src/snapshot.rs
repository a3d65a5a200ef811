//! The complete configuration of one agent's proxy, which is replaced atomically.
//!
//! State kind: *derived*, from the resources that servers sent and from the host's own files. It is
//! plain data and holds no runtime state.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use crate::catalog::Health;
use crate::identity::{SpiffeId, TrustDomain};
use crate::name::{Datacenter, InstanceId, NodeName, ServiceName};
use crate::pseudo_service::PseudoService;
use crate::resource::{
    Endpoint, ExternalService, Resource, ResourceKey, ServiceAccess, ServiceEndpoints,
    ServiceRoutes,
};
use crate::revision::Revision;
use crate::trust::Bundle;

/// The active configuration of one proxy. Each request loads it once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProxySnapshot {
    /// This agent's identity.
    pub host: HostIdentity,
    /// The latest revision that has been applied completely.
    pub revision: Revision,
    /// The trust bundle.
    pub bundle: Arc<Bundle>,
    /// The routes, by service.
    pub routes: BTreeMap<ServiceName, Arc<ServiceRoutes>>,
    /// The endpoints, by service.
    pub endpoints: BTreeMap<ServiceName, Arc<ServiceEndpoints>>,
    /// The access rules of the services on this host.
    pub access: BTreeMap<ServiceName, Arc<ServiceAccess>>,
    /// The instances of this host.
    pub hosted: BTreeMap<InstanceId, Arc<HostedInstance>>,
}

/// An agent's identity, which is fixed at enrollment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostIdentity {
    /// The trust domain.
    pub trust_domain: TrustDomain,
    /// The datacenter.
    pub datacenter: Datacenter,
    /// This node.
    pub node: NodeName,
}

impl HostIdentity {
    /// The identity of `service` in this datacenter.
    pub fn service_id(&self, service: &ServiceName) -> SpiffeId {
        SpiffeId::service(&self.trust_domain, &self.datacenter, service)
    }

    /// Returns whether `id` belongs to this mesh.
    pub fn owns(&self, id: &SpiffeId) -> bool {
        id.datacenter() == Some(&self.datacenter) && id.trust_domain == self.trust_domain
    }

    /// The identity of this node.
    pub fn node_id(&self) -> SpiffeId {
        SpiffeId::node(&self.trust_domain, &self.datacenter, &self.node)
    }
}

/// An instance of this host, as its proxy sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostedInstance {
    /// Its name.
    pub id: InstanceId,
    /// The service that it belongs to.
    pub service: ServiceName,
    /// Where the application listens.
    pub address: SocketAddr,
    /// The combined result of its checks.
    pub health: Health,
    /// Whether the service specifies a unit or a user. If so, its explicit ports reject all other
    /// processes. If not, any process that connects to such a port acts as the service.
    pub exclusive: bool,
    /// The explicit ports through which it calls its upstreams.
    pub upstreams: Vec<UpstreamListener>,
    /// The upstream addresses that it dials and that nftables redirects.
    pub dials: Vec<DialledUpstream>,
}

/// An address that the host's applications dial to reach a service, although no instance listens
/// there.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DialledUpstream {
    /// The upstream service.
    pub service: ServiceName,
    /// Where the application connects.
    pub at: SocketAddr,
}

/// An explicit upstream port. Connections to it go to `service`, with the identity of the
/// instance's own service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UpstreamListener {
    /// The upstream service.
    pub service: ServiceName,
    /// A loopback address and port.
    pub listen: SocketAddr,
}

impl ProxySnapshot {
    /// Returns the routes of services, without those under which other data has arrived.
    pub fn service_routes(&self) -> impl Iterator<Item = &Arc<ServiceRoutes>> {
        self.routes.values().filter(|routes| {
            let endpoints = self.endpoints.get(&routes.service);
            PseudoService::of(&routes.service).is_none()
                || routes.origin.is_some()
                || routes.outside.is_some()
                || endpoints.is_some_and(|all| !all.endpoints.is_empty())
        })
    }

    /// Creates a snapshot with no services.
    pub fn empty(host: HostIdentity, bundle: Bundle) -> Self {
        Self {
            host,
            revision: Revision::ZERO,
            bundle: Arc::new(bundle),
            routes: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            access: BTreeMap::new(),
            hosted: BTreeMap::new(),
        }
    }

    /// Returns a copy with the batch `resources` applied at `revision`, or `None` if the batch is
    /// older than this snapshot. If `full` is set, resources that are not in the batch are dropped.
    pub fn with_batch(
        &self, revision: Revision, full: bool, resources: Vec<Resource>,
    ) -> Option<Self> {
        if revision < self.revision {
            return None;
        }
        let mut next = self.clone();
        next.revision = revision;
        if full {
            next.routes.clear();
            next.endpoints.clear();
            next.access.clear();
        }
        for resource in resources {
            match resource {
                Resource::Bundle(bundle) => next.bundle = Arc::new(bundle),
                Resource::Routes(new) => {
                    drop(next.routes.insert(new.service.clone(), Arc::from(new)))
                }
                Resource::Endpoints(new) => {
                    drop(next.endpoints.insert(new.service.clone(), Arc::new(new)));
                }
                // The agent stores these outside the snapshot.
                Resource::Options(_) | Resource::Edge(_) => {}
                Resource::Access(new) => {
                    drop(next.access.insert(new.service.clone(), Arc::new(new)))
                }
            }
        }
        Some(next)
    }

    /// Drops the resources for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(&ResourceKey) -> bool) {
        self.routes.retain(|name, _| keep(&ResourceKey::Routes(name.clone())));
        self.endpoints.retain(|name, _| keep(&ResourceKey::Endpoints(name.clone())));
        self.access.retain(|name, _| keep(&ResourceKey::Access(name.clone())));
    }

    /// Returns the revision of each resource in the snapshot. The bundle has the snapshot's own
    /// revision.
    pub fn held(&self) -> BTreeMap<ResourceKey, Revision> {
        let mut held = BTreeMap::from([(ResourceKey::Bundle, self.revision)]);
        held.extend(self.routes.iter().map(|(n, r)| (ResourceKey::Routes(n.clone()), r.revision)));
        held.extend(
            self.endpoints.iter().map(|(n, e)| (ResourceKey::Endpoints(n.clone()), e.revision)),
        );
        held.extend(self.access.iter().map(|(n, a)| (ResourceKey::Access(n.clone()), a.revision)));
        held
    }

    /// Returns whether `service` stands for the service of a peer, whose nodes and addresses may equal
    /// this mesh's.
    pub fn is_import(&self, service: &ServiceName) -> bool {
        self.routes.get(service).is_some_and(|routes| !self.host.owns(&routes.id))
    }

    /// Returns whether `endpoint` of `service` is on this host.
    pub fn is_local(&self, service: &ServiceName, endpoint: &Endpoint) -> bool {
        endpoint.node == self.host.node && !self.is_import(service)
    }

    /// Returns the identity at the other end of a link to `service`. For an external service, that is
    /// its gateway.
    pub fn link_identity(&self, service: &ServiceName) -> SpiffeId {
        self.routes
            .get(service)
            .map_or_else(|| self.host.service_id(service), |routes| routes.id.clone())
    }

    /// The inverse of `link_identity`, for a service that is not external.
    pub fn service_at<'a>(&'a self, id: &'a SpiffeId) -> Option<&'a ServiceName> {
        if self.host.owns(id) {
            return id.as_service().map(|(_, service)| service);
        }
        self.routes.values().find(|routes| routes.id == *id).map(|routes| &routes.service)
    }

    /// Returns the definition of `service` if it is an external service.
    pub fn outside(&self, service: &ServiceName) -> Option<&ExternalService> {
        self.routes.get(service)?.outside.as_deref()
    }

    /// Returns the access rules that this host enforces for `service`, either because it hosts the
    /// service or because the service is external.
    pub fn rules(&self, service: &ServiceName) -> Option<&ServiceAccess> {
        let hosted = self.access.get(service).map(|access| &**access);
        hosted.or_else(|| self.outside(service).map(|outside| &outside.access))
    }

    /// Returns the access rules of all services, as `rules` would.
    pub fn all_rules(&self) -> impl Iterator<Item = &ServiceAccess> {
        let outside = self.routes.values().filter_map(|routes| routes.outside.as_deref());
        let outside = outside.map(|outside| &outside.access);
        let outside = outside.filter(|access| !self.access.contains_key(&access.service));
        self.access.values().map(|access| &**access).chain(outside)
    }

    /// Returns the instances of `service` on this host, sorted by name.
    pub fn instances_of(
        &self, service: &ServiceName,
    ) -> impl Iterator<Item = &Arc<HostedInstance>> {
        self.hosted.values().filter(move |instance| instance.service == *service)
    }

    /// Returns the resources that a host needs: the bundle, the routes and endpoints of its
    /// services and their upstreams, and the access rules of its own services.
    pub fn wanted<'a>(
        hosted: impl IntoIterator<Item = (&'a ServiceName, &'a [ServiceName])>,
    ) -> Vec<ResourceKey> {
        let mut keys = vec![ResourceKey::Bundle];
        for (service, upstreams) in hosted {
            keys.push(ResourceKey::Access(service.clone()));
            keys.push(ResourceKey::Routes(service.clone()));
            keys.push(ResourceKey::Endpoints(service.clone()));
            for upstream in upstreams {
                keys.push(ResourceKey::Routes(upstream.clone()));
                keys.push(ResourceKey::Endpoints(upstream.clone()));
            }
        }
        keys.sort();
        keys.dedup();
        keys
    }
}

#[cfg(test)]
mod tests;
