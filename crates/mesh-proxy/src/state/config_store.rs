//! Holds the agent's active config in `ConfigStore`.
//!
//! A single task (`control`) publishes updates, and readers never block. Components that must react
//! to a change, such as the listeners and the connection registry, watch `ConfigStore::changed`.

mod adoption;
mod destinations;
mod edges;
mod egress;
mod options;
mod peers;
mod tls_alpn;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use arc_swap::ArcSwap;
pub use edges::Edges;
use mesh_core::hostfile::{Bridge, GatewayListeners, GatewayOptions, InstanceOptions};
use mesh_core::name::{InstanceId, ServiceName};
use mesh_core::policy::egress::index_service;
use mesh_core::resource::{EndpointState, EndpointsDelta, Resource, ResourceKey, ServiceEndpoints};
use mesh_core::revision::Revision;
use mesh_core::snapshot::{Health, HostedInstance, ProxySnapshot};
use mesh_sys::sync::Unpoisoned;
pub use options::Options;
use tokio::sync::watch;
use tokio_rustls::rustls::sign::CertifiedKey;

use super::canaries::Canaries;
use super::drain_fences::DrainFences;
use super::model::{
    AppListener, AppListeners, GatewayInstance, GatewayInstances, ProxyConfig, ServiceConfig,
};
use super::pools::PoolGates;

/// Maximum number of services subscribed on first use.
pub(crate) const WANTED_MAX: usize = 1024;

/// The instances on this host, as the proxy sees them.
pub type Hosted = BTreeMap<InstanceId, Arc<HostedInstance>>;

/// The gateway instances on this host, each with its service and public listeners.
pub type Gateways = BTreeMap<InstanceId, (ServiceName, GatewayListeners)>;

/// The further keys of each gateway instance, and whether it is drained or in maintenance.
pub type GatewayStates = BTreeMap<InstanceId, (GatewayOptions, bool)>;

/// The updates that the servers sent for one revision.
#[derive(Clone, Debug)]
pub struct MeshBatch {
    /// The revision that the agent has after applying the batch.
    pub revision: Revision,
    /// Whether the batch replaces everything that the servers sent before.
    pub full: bool,
    /// The resources that changed.
    pub resources: Vec<Resource>,
    /// Incremental changes to endpoints that the agent already has.
    pub deltas: Vec<EndpointsDelta>,
}

/// The reason why a batch was not applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchRejected {
    /// The batch is older than the active config, because the sender lags or resent it.
    #[error("batch is of revision {found}, expected {held} or later")]
    Older {
        /// The revision of the batch.
        found: Revision,
        /// The active revision.
        held: Revision,
    },
    /// The batch starts a new epoch but is not full. Existing resources may not exist in the new
    /// epoch.
    #[error("batch of revision {found} is not full, expected a full one after epoch {held}")]
    EpochNotFull {
        /// The revision of the batch.
        found: Revision,
        /// The active epoch.
        held: u64,
    },
    /// A delta is based on a different revision than the agent has.
    #[error("delta for {service} is based on revision {found}, expected {held}")]
    OtherBase {
        /// The service that the endpoints or the edge belong to.
        service: ServiceName,
        /// The base revision of the delta.
        found: Revision,
        /// The revision that the agent has, or `Revision::ZERO` if it has none.
        held: Revision,
    },
}

/// A snapshot with the options and edges of its services, as they are received and stored.
#[derive(Clone, Debug)]
pub struct ActiveConfig {
    pub snapshot: Arc<ProxySnapshot>,
    pub options: Arc<Options>,
    pub edges: Arc<Edges>,
}

/// Holds the active config. It is cheap to share.
#[derive(Debug)]
pub struct ConfigStore {
    active: ArcSwap<ProxyConfig>,
    generation: watch::Sender<u64>,
    /// Undeclared services that a local caller has requested.
    wanted: Mutex<BTreeSet<ServiceName>>,
    wanted_changed: watch::Sender<u64>,
    /// The original state of endpoints that are optimistically treated as usable until a server is
    /// reached.
    original_endpoints: Mutex<Vec<Arc<ServiceEndpoints>>>,
    /// The container networks of this host's instances.
    bridges: ArcSwap<BTreeMap<InstanceId, Bridge>>,
    gateways: ArcSwap<Gateways>,
    gateway_states: ArcSwap<GatewayStates>,
    is_node_drained: AtomicBool,
    is_unregistered: AtomicBool,
    app_listeners: ArcSwap<AppListeners>,
    /// The upstreams that the services on this host declare, as pairs of caller and upstream.
    declared_upstreams: ArcSwap<BTreeSet<(ServiceName, ServiceName)>>,
    meters: Arc<super::meters::Meters>,
    /// The calls that the agent has yet to report for an adoption.
    call_events: Mutex<mesh_core::adoption::CallEvents>,
    /// The destinations of redirected calls, each with a source address that has been used.
    pub(crate) used_paths: Mutex<BTreeSet<(std::net::SocketAddr, std::net::IpAddr)>>,
    pools: PoolGates,
    canaries: Canaries,
    pub(crate) failover: super::failover::FailoverState,
    drain_fences: DrainFences,
}

impl ConfigStore {
    /// Creates a store from a snapshot cached on disk. If none of a service's endpoints was usable
    /// when the snapshot was saved, all of them are tried, because draining or gone instances may
    /// have returned and no server may be reachable to report it.
    pub fn kept(mut snapshot: ProxySnapshot) -> Arc<Self> {
        let mut original_endpoints = Vec::new();
        for endpoints in snapshot.endpoints.values_mut() {
            if endpoints.endpoints.is_empty()
                || endpoints.endpoints.iter().any(|one| one.state.usable())
            {
                continue;
            }
            let mut optimistic = ServiceEndpoints::clone(endpoints);
            optimistic.endpoints.iter_mut().for_each(|one| one.state = EndpointState::Suspect);
            original_endpoints.push(std::mem::replace(endpoints, Arc::new(optimistic)));
        }
        let store = Self::new(snapshot);
        *store.lock_original_endpoints() = original_endpoints;
        store
    }

    /// Restores the reported endpoint states. Call it once a server is reachable.
    pub fn confirm(&self) {
        let originals = std::mem::take(&mut *self.lock_original_endpoints());
        if originals.is_empty() {
            return;
        }
        self.update_snapshot(|current| {
            let mut next = current.clone();
            let all = originals.iter().map(|of| (of.service.clone(), Arc::clone(of)));
            next.endpoints.extend(all);
            next
        });
    }

    /// Returns whether any endpoints are optimistically treated as usable.
    pub fn hopes(&self) -> bool {
        !self.lock_original_endpoints().is_empty()
    }

    fn lock_original_endpoints(&self) -> MutexGuard<'_, Vec<Arc<ServiceEndpoints>>> {
        self.original_endpoints.lock().unpoisoned()
    }

    /// Returns the counters of the meters and quotas that the config defines.
    pub fn meters(&self) -> &Arc<super::meters::Meters> {
        &self.meters
    }

    /// Creates a store that holds `first`.
    pub fn new(first: ProxySnapshot) -> Arc<Self> {
        let first =
            ActiveConfig { snapshot: first.into(), options: Arc::default(), edges: Arc::default() };
        Arc::new(Self {
            active: ArcSwap::from_pointee(ProxyConfig::new(first, None)),
            generation: watch::Sender::new(0),
            wanted: Mutex::new(BTreeSet::new()),
            wanted_changed: watch::Sender::new(0),
            original_endpoints: Mutex::default(),
            bridges: ArcSwap::default(),
            gateways: ArcSwap::default(),
            gateway_states: ArcSwap::default(),
            is_node_drained: AtomicBool::new(false),
            is_unregistered: AtomicBool::new(false),
            app_listeners: ArcSwap::default(),
            declared_upstreams: ArcSwap::default(),
            call_events: Mutex::default(),
            used_paths: Mutex::default(),
            meters: Arc::default(),
            failover: Default::default(),
            pools: PoolGates::default(),
            canaries: Canaries::default(),
            drain_fences: DrainFences::default(),
        })
    }

    /// Returns the snapshot of the active config.
    pub fn load(&self) -> Arc<ProxySnapshot> {
        Arc::clone(&self.active.load().snapshot)
    }

    /// Returns the active config as it was received.
    pub fn load_active(&self) -> Arc<ActiveConfig> {
        Arc::clone(&self.active.load().received)
    }

    /// Returns the active config. Load it once per request, so that the request sees a single
    /// revision.
    pub fn current(&self) -> Arc<ProxyConfig> {
        self.active.load_full()
    }

    /// Returns the rollouts and gates that the options define.
    pub fn canaries(&self) -> &Canaries {
        &self.canaries
    }

    /// Calls `read` with the active config.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&ProxyConfig) -> T) -> T {
        read(&self.active.load())
    }

    /// Calls `read` with the current settings of the service `name`.
    pub(crate) fn read_service<T>(
        &self, name: &ServiceName, read: impl FnOnce(&Arc<ServiceConfig>) -> T,
    ) -> T {
        read(self.active.load().service(name))
    }

    /// Replaces the options, for example with those cached on disk alongside the snapshot.
    pub fn set_options(&self, options: &Arc<Options>) {
        self.replace(|current| ActiveConfig { options: options.clone(), ..current.clone() });
    }

    /// Replaces the edges, for example with those cached on disk alongside the snapshot.
    pub fn set_edges(&self, edges: &Arc<Edges>) {
        self.replace(|current| ActiveConfig { edges: edges.clone(), ..current.clone() });
    }

    /// Returns the TLS-ALPN-01 certificate for the lowercase `host`, if a challenge is pending.
    pub fn challenge_certificate(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        tls_alpn::certificate(self.active.load().edges.challenge(host)?)
            .inspect_err(|error| tracing::error!(host, "cannot answer the ACME challenge: {error}"))
            .ok()
            .map(Arc::new)
    }

    /// Activates `next` unless its revision is older, and returns whether it did. At the same
    /// revision, the snapshot published later wins, because its local parts may differ. Only one
    /// task may call this.
    pub fn publish(&self, next: ProxySnapshot) -> bool {
        if next.revision < self.load().revision {
            return false;
        }
        let snapshot = Arc::new(next);
        self.replace(|current| ActiveConfig { snapshot: snapshot.clone(), ..current.clone() });
        true
    }

    /// Applies a batch and drops resources that are no longer in `wanted`. The host's local config
    /// is preserved.
    ///
    /// # Errors
    /// Returns `BatchRejected` and leaves the active config unchanged.
    pub fn publish_mesh(
        &self, batch: &MeshBatch, wanted: &BTreeSet<ResourceKey>,
    ) -> Result<(), BatchRejected> {
        self.accepts(batch, wanted)?;
        self.replace(|ActiveConfig { snapshot: current, options, edges }| {
            let next =
                current.with_batch(batch.revision, batch.full, resolve_deltas(batch, current));
            // Only this task advances the revision, so a batch that passed the check is still new
            // enough.
            let mut next = next.unwrap_or_else(|| ProxySnapshot::clone(current));
            next.retain(|key| wanted.contains(key));
            let changed =
                Some(options.with_batch_applied(batch, &next)).filter(|after| after != &**options);
            let options = changed.map_or_else(|| Arc::clone(options), Arc::new);
            let edges = edges.with_batch_applied(batch, &next);
            ActiveConfig { snapshot: Arc::new(next), options, edges }
        });
        Ok(())
    }

    /// Checks whether `Self::publish_mesh` would apply `batch`.
    ///
    /// # Errors
    /// Returns the reason why the batch would be rejected.
    pub fn accepts(
        &self, batch: &MeshBatch, wanted: &BTreeSet<ResourceKey>,
    ) -> Result<(), BatchRejected> {
        check_batch(batch, &self.load(), wanted)
    }

    /// Publishes the host's own instances, preserving the config from the servers. Returns whether
    /// anything changed.
    pub fn publish_local(&self, hosted: &Hosted) -> bool {
        self.drain_fences
            .retain(|id| hosted.get(id).is_some_and(|one| one.health == Health::Draining));
        if self.load().hosted == *hosted {
            return false;
        }
        self.update_snapshot(|current| ProxySnapshot { hosted: hosted.clone(), ..current.clone() });
        true
    }

    /// Publishes the container networks that may use the instances' non-loopback explicit ports.
    pub fn publish_bridges(&self, bridges: BTreeMap<InstanceId, Bridge>) {
        if *self.bridges() != bridges {
            self.bridges.store(Arc::new(bridges));
            self.generation.send_modify(|generation| *generation += 1);
        }
    }

    /// Returns what `publish_bridges` was given.
    pub fn bridges(&self) -> Arc<BTreeMap<InstanceId, Bridge>> {
        self.bridges.load_full()
    }

    /// Publishes the further ports and Unix sockets in the `options` of the host's instances. Call it
    /// before `publish_local`.
    pub fn publish_app_listeners(&self, options: &BTreeMap<InstanceId, InstanceOptions>) {
        let (before, snapshot) = (self.app_listeners.load_full(), self.load());
        // An instance keeps its socket for as long as it is hosted, or its port would be dialed.
        let leaving = before
            .iter()
            .filter(|(id, _)| !options.contains_key(*id) && snapshot.hosted.contains_key(*id));
        let leaving = leaving.map(|(id, listener)| (id.clone(), listener.clone()));
        let declared =
            options.iter().filter_map(|(id, keys)| Some((id.clone(), AppListener::new(keys)?)));
        let next: AppListeners = declared.chain(leaving).collect();
        if *before != next {
            self.app_listeners.store(Arc::new(next));
            self.generation.send_modify(|generation| *generation += 1);
        }
    }

    pub(crate) fn app_listeners(&self) -> arc_swap::Guard<Arc<AppListeners>> {
        self.app_listeners.load()
    }

    /// Returns the instance in `snapshot` that is called `name`, or was before it was renamed.
    pub(crate) fn instance_named<'a>(
        &self, snapshot: &'a ProxySnapshot, name: &str,
    ) -> Option<&'a Arc<HostedInstance>> {
        snapshot.hosted.get(name).or_else(|| {
            let listeners = self.app_listeners();
            let mut renamed = listeners.iter().filter(|(_, of)| of.was_called(name));
            renamed.find_map(|(id, _)| snapshot.hosted.get(id))
        })
    }

    /// Publishes the host's gateway instances.
    pub fn publish_gateways(&self, gateways: Gateways) {
        if *self.gateways() != gateways {
            self.gateways.store(Arc::new(gateways));
            self.generation.send_modify(|generation| *generation += 1);
        }
    }

    /// Publishes the rest of what is known about the gateways. Call it before `publish_gateways`.
    pub fn publish_gateway_states(&self, states: GatewayStates) {
        if **self.gateway_states.load() != states {
            self.gateway_states.store(Arc::new(states));
            self.generation.send_modify(|generation| *generation += 1);
        }
    }

    /// Returns the host's gateway instances with all their settings.
    pub(crate) fn gateway_instances(&self) -> GatewayInstances {
        GatewayInstance::all_of(&self.gateways.load(), &self.gateway_states.load())
    }

    /// Records whether the servers have this node as drained.
    pub fn set_node_drained(&self, is_drained: bool) {
        self.is_node_drained.store(is_drained, Ordering::Relaxed);
    }

    pub(crate) fn is_node_drained(&self) -> bool {
        self.is_node_drained.load(Ordering::Relaxed)
    }

    /// Records whether the servers, and so the callers, have missed a change of the host's instances.
    pub fn set_unregistered(&self, is_unregistered: bool) {
        self.is_unregistered.store(is_unregistered, Ordering::Relaxed);
    }

    pub(crate) fn is_unregistered(&self) -> bool {
        self.is_unregistered.load(Ordering::Relaxed)
    }

    /// Returns the host's gateway instances.
    pub fn gateways(&self) -> Arc<Gateways> {
        self.gateways.load_full()
    }

    /// Returns the drained instances that accept nothing more.
    pub fn drain_fences(&self) -> &DrainFences {
        &self.drain_fences
    }

    /// Returns the gates of the host's pools.
    pub fn pools(&self) -> &PoolGates {
        &self.pools
    }

    fn update_snapshot(&self, change: impl Fn(&ProxySnapshot) -> ProxySnapshot) {
        self.replace(|current| ActiveConfig {
            snapshot: Arc::new(change(&current.snapshot)),
            ..current.clone()
        });
    }

    fn replace(&self, next: impl Fn(&ActiveConfig) -> ActiveConfig) {
        self.active.rcu(|current| {
            let (before, mut received) = (&current.received, next(&current.received));
            let has_new_options = !Arc::ptr_eq(&received.options, &before.options);
            if has_new_options {
                received.edges = received.edges.for_new_options(&before.options, &received.options);
            }
            let next = ProxyConfig::new(received, Some(current));
            // This comes first, so that no request sees a service's routes without its split.
            if has_new_options {
                self.canaries.update(next.services());
            }
            next
        });
        self.generation.send_modify(|generation| *generation += 1);
    }

    /// Returns a receiver for a counter that increments on every publish.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.generation.subscribe()
    }

    /// Requests the config of `service`, an undeclared service that a local caller wants to reach.
    /// Returns `false` if the limit on such services has been reached.
    pub fn want(&self, service: &ServiceName) -> bool {
        let mut wanted = self.wanted.lock().unpoisoned();
        if wanted.contains(service) {
            return true;
        }
        if wanted.len() >= WANTED_MAX {
            // Make room by evicting names that resolved to nothing.
            let current = self.load();
            let instances =
                |name: &ServiceName| current.endpoints.get(name).map_or(0, |of| of.endpoints.len());
            wanted.retain(|name| {
                instances(name) > 0 || current.outside(name).is_some() || name == index_service()
            });
        }
        if wanted.len() >= WANTED_MAX {
            return false;
        }
        wanted.insert(service.clone());
        drop(wanted);
        self.wanted_changed.send_modify(|count| *count += 1);
        true
    }

    /// Returns the services requested on first use.
    pub fn wanted(&self) -> BTreeSet<ServiceName> {
        self.wanted.lock().unpoisoned().clone()
    }

    /// Returns a receiver that is notified whenever `Self::wanted` changes.
    pub fn wanted_changed(&self) -> watch::Receiver<u64> {
        self.wanted_changed.subscribe()
    }
}

fn check_batch(
    batch: &MeshBatch, snapshot: &ProxySnapshot, wanted: &BTreeSet<ResourceKey>,
) -> Result<(), BatchRejected> {
    let (found, current) = (batch.revision, snapshot.revision);
    if found < current {
        return Err(BatchRejected::Older { found, held: current });
    }
    if found.epoch > current.epoch && !batch.full && current != Revision::ZERO {
        return Err(BatchRejected::EpochNotFull { found, held: current.epoch });
    }
    for delta in &batch.deltas {
        let current = snapshot.endpoints.get(&delta.service).map(|current| current.revision);
        // The server sent this delta before it learned of the unsubscription, so it has no effect.
        if current.is_none() && !wanted.contains(&ResourceKey::Endpoints(delta.service.clone())) {
            continue;
        }
        let current = current.unwrap_or(Revision::ZERO);
        if current != delta.base {
            let (service, found) = (delta.service.clone(), delta.base);
            return Err(BatchRejected::OtherBase { service, found, held: current });
        }
    }
    for (service, change) in edges::edge_changes(batch) {
        let held = snapshot.access.get(service).map_or(Revision::ZERO, |access| access.revision);
        let is_wanted = wanted.contains(&ResourceKey::Access(service.clone()));
        if let Some(found) = change.base.filter(|base| is_wanted && *base != held) {
            return Err(BatchRejected::OtherBase { service: service.clone(), found, held });
        }
    }
    Ok(())
}

/// Returns the complete resources of `batch`, with its deltas applied to the endpoints in `now`.
fn resolve_deltas(batch: &MeshBatch, snapshot: &ProxySnapshot) -> Vec<Resource> {
    let changed = batch.deltas.iter().filter_map(|delta| {
        let current = snapshot.endpoints.get(&delta.service)?;
        Some(Resource::Endpoints(delta.apply(current)?))
    });
    batch.resources.iter().cloned().chain(changed).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

    use mesh_core::catalog::Health;
    use mesh_core::resource::{Endpoint, EndpointState, ServiceEdge, ServiceEndpoints};
    use proptest::prelude::*;

    use super::*;
    use crate::testing::{empty, endpoints};

    fn batch(epoch: u64, index: u64, full: bool, services: &[&str]) -> MeshBatch {
        let revision = Revision::new(epoch, index);
        let resources = services.iter().map(|s| endpoints(s, revision)).collect();
        MeshBatch { revision, full, resources, deltas: Vec::new() }
    }

    fn endpoint_keys(services: &[&str]) -> BTreeSet<ResourceKey> {
        services.iter().map(|s| ResourceKey::Endpoints(s.parse().unwrap())).collect()
    }

    fn hosted() -> Hosted {
        let id: InstanceId = "web-1".parse().unwrap();
        let instance = HostedInstance {
            id: id.clone(),
            service: "web".parse().unwrap(),
            address: "127.0.0.1:80".parse().unwrap(),
            health: Health::Passing,
            exclusive: false,
            upstreams: vec![],
            dials: vec![],
        };
        BTreeMap::from([(id, Arc::new(instance))])
    }

    #[test]
    fn unknown_names_do_not_exhaust_first_use_limit() {
        let live = ConfigStore::new(empty());
        for number in 0..WANTED_MAX + 10 {
            assert!(live.want(&format!("nobody-{number}").parse().unwrap()), "{number}");
        }
        assert!(live.wanted().len() <= WANTED_MAX);
    }

    #[test]
    fn mesh_and_local_updates_preserve_each_other() {
        let live = ConfigStore::new(empty());
        let changed = live.changed();
        assert!(live.publish_local(&hosted()));
        assert!(!live.publish_local(&hosted()), "nothing new");
        live.publish_mesh(&batch(1, 5, false, &["a", "b"]), &endpoint_keys(&["a"])).unwrap();
        let current = live.load();
        assert_eq!(current.hosted, hosted());
        assert_eq!(current.endpoints.len(), 1, "b is not wanted");
        assert_eq!(*changed.borrow(), 2);
    }

    #[test]
    fn cached_unusable_endpoints_are_tried_until_server_confirms() {
        let mut snapshot = empty();
        let of = |name: &str, states: &[EndpointState]| {
            let endpoint = |state: &EndpointState| Endpoint {
                instance: format!("{name}-{state:?}").to_lowercase().parse().unwrap(),
                node: "n1".parse().unwrap(),
                address: "127.0.0.1:7443".parse().unwrap(),
                weight: 100,
                zone: None,
                subsets: Vec::new(),
                state: *state,
                port: 8080,
            };
            let (service, revision) = (name.parse::<ServiceName>().unwrap(), Revision::ZERO);
            let endpoints = states.iter().map(endpoint).collect();
            let all =
                ServiceEndpoints { service: service.clone(), revision, endpoints, address: None };
            (service, Arc::new(all))
        };
        use EndpointState::{Draining, Gone, Healthy, Suspect};
        snapshot.endpoints.extend([of("a", &[Healthy, Gone]), of("b", &[Draining, Gone])]);
        let live = ConfigStore::kept(snapshot.clone());
        let states = |name: &str| -> Vec<_> {
            let current = live.load();
            current.endpoints[name].endpoints.iter().map(|endpoint| endpoint.state).collect()
        };
        assert!(live.hopes());
        assert_eq!((states("a"), states("b")), (vec![Healthy, Gone], vec![Suspect, Suspect]));
        live.publish_local(&hosted());
        live.confirm();
        assert!(!live.hopes());
        assert_eq!(live.load().endpoints, snapshot.endpoints);
        assert_eq!(live.load().hosted, hosted());
    }

    #[test]
    fn edge_comes_and_goes_with_its_access_rules() {
        let (live, web) = (ConfigStore::new(empty()), "web".parse::<ServiceName>().unwrap());
        let access = Resource::Access(mesh_core::resource::ServiceAccess {
            service: web.clone(),
            id: empty().host.service_id(&web),
            revision: Revision::new(1, 1),
            protocol: None,
            mode: Default::default(),
            version: 0,
            rules: vec![],
            limits: vec![],
            path_allows: Default::default(),
        });
        let both = [access, Resource::Edge(Box::new(ServiceEdge::empty(web.clone())))];
        let wanted = BTreeSet::from([ResourceKey::Access(web.clone())]);
        let edge_after = |resources: &[Resource], full, wanted: &BTreeSet<ResourceKey>| {
            let batch = MeshBatch { resources: resources.to_vec(), ..batch(1, 1, full, &[]) };
            live.publish_mesh(&batch, wanted).unwrap();
            live.load_active().edges.of(&web).cloned()
        };
        let first = edge_after(&both, true, &wanted).unwrap();
        for resources in [&both[..], &[]] {
            assert!(Arc::ptr_eq(&first, &edge_after(resources, false, &wanted).unwrap()));
        }
        let removals =
            [(&both[..1], false, &wanted), (&[], true, &wanted), (&[], false, &BTreeSet::new())];
        for (resources, full, still_wanted) in removals {
            assert!(edge_after(&both, false, &wanted).is_some());
            assert_eq!(edge_after(resources, full, still_wanted), None);
        }
    }

    #[test]
    fn older_batch_and_partial_new_epoch_are_rejected() {
        let live = ConfigStore::new(empty());
        let wanted = endpoint_keys(&["a", "b"]);
        live.publish_mesh(&batch(1, 5, true, &["a"]), &wanted).unwrap();
        let older = live.publish_mesh(&batch(1, 4, false, &["b"]), &wanted);
        assert!(matches!(older, Err(BatchRejected::Older { .. })));
        let partial = live.publish_mesh(&batch(2, 1, false, &["b"]), &wanted);
        assert!(matches!(partial, Err(BatchRejected::EpochNotFull { .. })));
        live.publish_mesh(&batch(2, 1, true, &["b"]), &wanted).unwrap();
        let current: Vec<_> = live.load().endpoints.keys().cloned().collect();
        assert_eq!(current, ["b".parse().unwrap()], "a full batch drops the rest");
    }

    #[test]
    fn delta_applies_only_to_its_base_revision() {
        let live = ConfigStore::new(empty());
        let wanted = endpoint_keys(&["a"]);
        let endpoint = |name: &str| Endpoint {
            instance: name.parse().unwrap(),
            node: "n-1".parse().unwrap(),
            address: "10.0.0.1:7443".parse().unwrap(),
            weight: 100,
            zone: None,
            subsets: vec![],
            state: EndpointState::Healthy,
            port: 8080,
        };
        let delta = |base, index, name: &str| EndpointsDelta {
            service: "a".parse().unwrap(),
            base,
            revision: Revision::new(1, index),
            changed: vec![endpoint(name)],
            removed: vec![],
            address: None,
        };
        let with = |index, delta| MeshBatch { deltas: vec![delta], ..batch(1, index, false, &[]) };
        let at = |index| Revision::new(1, index);
        let early = live.publish_mesh(&with(4, delta(at(3), 4, "i-1")), &wanted);
        assert!(
            matches!(early, Err(BatchRejected::OtherBase { held: Revision::ZERO, .. })),
            "{early:?}"
        );
        live.publish_mesh(&batch(1, 5, true, &["a"]), &wanted).unwrap();
        live.publish_mesh(&with(6, delta(at(5), 6, "i-1")), &wanted).unwrap();
        live.publish_mesh(&with(8, delta(at(6), 8, "i-2")), &wanted).unwrap();
        let before = live.load();
        assert_eq!(before.endpoints["a"].endpoints, [endpoint("i-1"), endpoint("i-2")]);
        let other = live.publish_mesh(&with(9, delta(at(6), 9, "i-3")), &wanted);
        assert!(matches!(other, Err(BatchRejected::OtherBase { .. })), "{other:?}");
        assert_eq!(*live.load(), *before, "no part of the batch is applied");
        // A host file dropped the service, and the server does not know that yet.
        let none = BTreeSet::new();
        live.publish_mesh(&with(9, delta(at(8), 9, "i-3")), &none).unwrap();
        assert!(live.load().endpoints.is_empty());
        live.publish_mesh(&with(10, delta(at(9), 10, "i-4")), &none).unwrap();
        assert_eq!((live.load().revision, live.load().endpoints.len()), (at(10), 0));
    }

    proptest! {
        #[test]
        fn revision_never_decreases(
            batches in prop::collection::vec((0..3u64, 0..9u64, any::<bool>()), 0..40)
        ) {
            let live = ConfigStore::new(empty());
            for (epoch, index, full) in batches {
                let before = live.load().revision;
                let batch = batch(epoch, index, full, &["a"]);
                let accepted = live.publish_mesh(&batch, &endpoint_keys(&["a"])).is_ok();
                let after = live.load().revision;
                prop_assert!(after >= before);
                prop_assert_eq!(after, if accepted { batch.revision } else { before });
            }
        }
    }
}
