//! The certificates and trust bundle that the proxy uses. The agent renews them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use arc_swap::ArcSwap;
use mesh_core::identity::SpiffeId;
use mesh_core::name::ServiceName;
use mesh_core::time::UnixMillis;
use mesh_net::pem;
use mesh_net::telemetry::Chain;
use mesh_net::tls::{Svid, SvidSource, TlsError, TrustStore};
use serde::{Deserialize, Serialize};

/// When a certificate is good.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Life {
    /// From when on.
    pub begins: UnixMillis,
    /// Until when.
    pub ends: UnixMillis,
}

/// The identities of this host, each in a cell that renewal swaps.
///
/// Shared by all workers; readers never wait. One task (the keeper) writes.
#[derive(Debug)]
pub struct Identities {
    node: Arc<SvidSource>,
    services: ArcSwap<BTreeMap<ServiceName, Arc<SvidSource>>>,
    /// The cells of services that have no identity any more. Connections may still have them, and go on
    /// once there is one again.
    left: Mutex<BTreeMap<ServiceName, Weak<SvidSource>>>,
    trust: Arc<TrustStore>,
}

impl Identities {
    /// The identities of a node that has no services yet.
    pub fn new(node: Arc<SvidSource>, trust: Arc<TrustStore>) -> Self {
        Self { node, services: ArcSwap::default(), left: Mutex::default(), trust }
    }

    /// The node's own identity.
    pub fn node(&self) -> Arc<SvidSource> {
        self.node.clone()
    }

    /// The identity of a service of this host, once it has a certificate.
    pub fn service(&self, service: &ServiceName) -> Option<Arc<SvidSource>> {
        self.services.load().get(service).cloned()
    }

    /// Whether who acts as `id` by `source` may still do so: the identity of a service may be taken
    /// back while its connections last.
    pub fn holds(&self, id: &SpiffeId, source: &Arc<SvidSource>) -> bool {
        let Some((_, service)) = id.as_service() else { return true };
        self.services.load().get(service).is_some_and(|held| Arc::ptr_eq(held, source))
    }

    /// Whom to believe.
    pub fn trust(&self) -> Arc<TrustStore> {
        self.trust.clone()
    }

    /// Every certificate held, by identity.
    pub fn leaves(&self) -> BTreeMap<String, Life> {
        let services = self.services.load();
        std::iter::once(&self.node)
            .chain(services.values())
            .map(|source| source.current())
            .map(|svid| {
                (svid.id.to_string(), Life { begins: svid.not_before, ends: svid.not_after })
            })
            .collect()
    }

    /// Gives `service` an identity, or renews the one it has.
    pub fn put(&self, service: &ServiceName, svid: Svid) {
        match self.service(service) {
            Some(source) => source.swap(svid),
            None => {
                let mut left = self.left.lock().unwrap_or_else(PoisonError::into_inner);
                let source = match left.remove(service).and_then(|source| source.upgrade()) {
                    Some(source) => {
                        source.swap(svid);
                        source
                    }
                    None => SvidSource::new(svid),
                };
                drop(left);
                self.services.rcu(|now| {
                    let mut next = BTreeMap::clone(now);
                    next.insert(service.clone(), source.clone());
                    next
                });
            }
        }
    }

    /// Gives services their first identities, in one step.
    pub fn begin_with(&self, all: impl Iterator<Item = (ServiceName, Svid)>) {
        let all = all.map(|(service, svid)| (service, SvidSource::new(svid)));
        self.services.store(Arc::new(all.collect()));
    }

    /// Forgets the identity of `service`.
    pub fn remove(&self, service: &ServiceName) {
        if let Some(source) = self.service(service) {
            let mut left = self.left.lock().unwrap_or_else(PoisonError::into_inner);
            left.insert(service.clone(), Arc::downgrade(&source));
        }
        self.services.rcu(|now| {
            let mut next = BTreeMap::clone(now);
            next.remove(service);
            next
        });
    }

    /// The services that have one.
    pub fn services(&self) -> Vec<ServiceName> {
        self.services.load().keys().cloned().collect()
    }
}
