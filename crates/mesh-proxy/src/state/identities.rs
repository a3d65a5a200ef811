//! The certificates and trust bundle that the proxy uses. The agent renews them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use arc_swap::ArcSwap;
use mesh_core::identity::SpiffeId;
use mesh_core::name::ServiceName;
use mesh_core::time::UnixMillis;
use mesh_net::clock;
use mesh_net::tls::{PeerIdentity, Svid, SvidSource, TrustStore};
use mesh_sys::sync::Unpoisoned;
use serde::{Deserialize, Serialize};

/// The most replaced certificates that are remembered. A service normally has one.
const REPLACED_MAX: usize = 10_000;

/// The validity period of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Validity {
    /// The start of the period.
    pub begins: UnixMillis,
    /// The expiry time.
    pub ends: UnixMillis,
}

/// This host's identities, each in a cell that renewal swaps.
///
/// All workers share it, and readers never block. The certificate manager is the only writer.
#[derive(Debug)]
pub struct Identities {
    node: Arc<SvidSource>,
    services: ArcSwap<BTreeMap<ServiceName, Arc<SvidSource>>>,
    /// The cells of services whose identity was removed. Connections may still hold them, and
    /// resume if the service gets an identity again.
    removed: Mutex<BTreeMap<ServiceName, Weak<SvidSource>>>,
    /// The replaced certificates of services that have not expired, oldest first, each with the
    /// last generation in which it was current.
    replaced: Mutex<VecDeque<(PeerIdentity, u64)>>,
    trust: Arc<TrustStore>,
    /// Counts the changes of `services`.
    changes: AtomicU64,
}

impl Identities {
    /// Creates the identities of a node that has no services yet.
    pub fn new(node: Arc<SvidSource>, trust: Arc<TrustStore>) -> Self {
        let (services, removed, replaced, changes) = Default::default();
        Self { node, services, removed, replaced, trust, changes }
    }

    /// Returns a number that has grown after every change of a certificate or of the trust store.
    pub(crate) fn generation(&self) -> u64 {
        self.changes.load(Ordering::Acquire) + mesh_net::tls::generation()
    }

    /// Returns the node's identity.
    pub fn node(&self) -> Arc<SvidSource> {
        self.node.clone()
    }

    /// Returns the identity of a local service, if it has a certificate.
    pub fn service(&self, service: &ServiceName) -> Option<Arc<SvidSource>> {
        self.services.load().get(service).cloned()
    }

    /// Returns whether `source` is still valid for `id`. A service's identity can be removed while
    /// its connections are open.
    pub fn is_current(&self, id: &SpiffeId, source: &Arc<SvidSource>) -> bool {
        let Some((_, service)) = id.as_service() else { return true };
        self.services.load().get(service).is_some_and(|current| Arc::ptr_eq(current, source))
    }

    /// Returns the trust store.
    pub fn trust(&self) -> Arc<TrustStore> {
        self.trust.clone()
    }

    /// Returns the validity period of every certificate, by identity.
    pub fn leaves(&self) -> BTreeMap<String, Validity> {
        let services = self.services.load();
        std::iter::once(&self.node)
            .chain(services.values())
            .map(|source| source.current())
            .map(|svid| {
                (svid.id.to_string(), Validity { begins: svid.not_before, ends: svid.not_after })
            })
            .collect()
    }

    /// Sets or renews the identity of `service`.
    pub fn put(&self, service: &ServiceName, svid: Svid) {
        match self.service(service) {
            Some(source) => self.replace(&source, svid),
            None => {
                let mut removed = self.removed.lock().unpoisoned();
                let source = match removed.remove(service).and_then(|source| source.upgrade()) {
                    Some(source) => {
                        self.replace(&source, svid);
                        source
                    }
                    None => SvidSource::new(svid),
                };
                drop(removed);
                self.services.rcu(|current| {
                    let mut next = BTreeMap::clone(current);
                    next.insert(service.clone(), source.clone());
                    next
                });
                self.changes.fetch_add(1, Ordering::Release);
            }
        }
    }

    fn replace(&self, source: &SvidSource, svid: Svid) {
        let (mut replaced, now) = (self.replaced.lock().unpoisoned(), clock::now());
        replaced.retain(|(old, _)| now < old.not_after);
        if replaced.len() >= REPLACED_MAX {
            replaced.pop_front();
        }
        replaced.push_back((identity_of(&source.current()), self.generation()));
        source.swap(svid);
    }

    /// Returns the identity in each revoked certificate of a service, with the last generation in
    /// which that certificate was current.
    pub(crate) fn revoked(&self) -> Vec<(SpiffeId, u64)> {
        let replaced = self.replaced.lock().unpoisoned();
        let current = Vec::from_iter(self.services.load().values().map(|it| it.current()));
        let current = current.iter().map(|it| (&it.id, &it.key_hash, &it.serial, u64::MAX));
        let all = replaced.iter().map(|(it, last)| (&it.id, &it.key, &it.serial, *last));
        all.chain(current)
            .filter(|(id, key, serial, _)| self.trust.is_named(id, key, serial))
            .map(|(id, _, _, last)| (id.clone(), last))
            .collect()
    }

    /// Sets the initial identities of all services at once.
    pub fn set_initial(&self, all: impl Iterator<Item = (ServiceName, Svid)>) {
        let all = all.map(|(service, svid)| (service, SvidSource::new(svid)));
        self.services.store(Arc::new(all.collect()));
        self.changes.fetch_add(1, Ordering::Release);
    }

    /// Removes the identity of `service`.
    pub fn remove(&self, service: &ServiceName) {
        if let Some(source) = self.service(service) {
            let mut removed = self.removed.lock().unpoisoned();
            removed.insert(service.clone(), Arc::downgrade(&source));
        }
        self.services.rcu(|current| {
            let mut next = BTreeMap::clone(current);
            next.remove(service);
            next
        });
        self.changes.fetch_add(1, Ordering::Release);
    }

    /// Returns the services that have an identity.
    pub fn services(&self) -> Vec<ServiceName> {
        self.services.load().keys().cloned().collect()
    }
}

/// Returns what a handshake would learn from one of this host's certificates, without its issuers.
pub(crate) fn identity_of(svid: &Svid) -> PeerIdentity {
    PeerIdentity {
        id: svid.id.clone(),
        key: svid.key_hash,
        serial: svid.serial.clone(),
        not_after: svid.not_after,
        expired: false,
        beside: Vec::new(),
    }
}
