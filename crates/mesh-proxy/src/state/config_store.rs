//! [`Live`]: the config in force, the agent's one mutable cell.
//!
//! One owner task (`control`) publishes; readers never wait. Whoever must act on a change
//! (listeners, the registry of connections) watches [`Live::changed`].

mod options;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arc_swap::ArcSwap;
use mesh_core::inspect::Inspector;
use mesh_core::name::{InstanceId, ServiceName};
use mesh_core::resource::{EndpointState, EndpointsDelta, Resource, ResourceKey, ServiceEndpoints};
use mesh_core::revision::Revision;
use mesh_core::snapshot::{HostedInstance, ProxySnapshot};
pub use options::Options;
use tokio::sync::watch;

/// How many services may be asked for by first use.
pub(crate) const WANTED_MAX: usize = 1024;

/// The instances of this host, as the proxy sees them.
pub type Hosted = BTreeMap<InstanceId, Arc<HostedInstance>>;

/// What servers sent at one revision.
#[derive(Clone, Debug)]
pub struct MeshBatch {
    /// The state it brings the agent to.
    pub revision: Revision,
    /// Whether it replaces all that servers sent before.
    pub full: bool,
    /// What changed.
    pub resources: Vec<Resource>,
    /// What changed of endpoints that are held.
    pub deltas: Vec<EndpointsDelta>,
}

/// Why a batch is not put in force.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// The sender lags, or repeats.
    #[error("batch is of revision {found}, expected {held} or later")]
    Older {
        /// The batch's revision.
        found: Revision,
        /// What is in force.
        held: Revision,
    },
    /// What is held may not exist in the new epoch.
    #[error("batch of revision {found} is not full, expected a full one after epoch {held}")]
    EpochNotFull {
        /// The batch's revision.
        found: Revision,
        /// The epoch in force.
        held: u64,
    },
    /// It tells what changed of something else than is held.
    #[error("changes of {service} are to its endpoints of revision {found}, expected {held}")]
    OtherBase {
        /// Whose endpoints.
        service: ServiceName,
        /// What the changes are made for.
        found: Revision,
        /// What is held; [`Revision::ZERO`] for nothing.
        held: Revision,
    },
}

/// A snapshot with the options of its services. They are replaced together.
#[derive(Debug)]
pub(crate) struct InForce {
    pub(crate) snapshot: Arc<ProxySnapshot>,
    pub(crate) options: Arc<Options>,
}

impl InForce {
    /// What the agent of `service` knows of its policy.
    pub(crate) fn inspector(&self, service: &ServiceName) -> Inspector<'_> {
        let routes = self.snapshot.routes.get(service).map(|routes| &**routes);
        Inspector::new(self.snapshot.rules(service), routes, self.options.of(service))
    }
}

/// The config in force. Cheap to share.
#[derive(Debug)]
pub struct Live {
    in_force: ArcSwap<InForce>,
    generation: watch::Sender<u64>,
    /// Services that a local caller asked for and that nobody declared.
    wanted: Mutex<BTreeSet<ServiceName>>,
    wanted_changed: watch::Sender<u64>,
    /// Endpoints that are taken for better than they were, until a server says how they are.
    hoped: Mutex<Vec<Arc<ServiceEndpoints>>>,
}

impl Live {
    /// A cell that holds what was in force when it was kept on disk. Where none of a service's endpoints
    /// could be called then, all are tried: who was leaving, or gone, may be back, and perhaps no server
    /// is there to say so.
    pub fn kept(mut snapshot: ProxySnapshot) -> Arc<Self> {
        let mut hoped = Vec::new();
        for of in snapshot.endpoints.values_mut() {
            if of.endpoints.is_empty() || of.endpoints.iter().any(|one| one.state.usable()) {
                continue;
            }
            let mut tried = ServiceEndpoints::clone(of);
            tried.endpoints.iter_mut().for_each(|one| one.state = EndpointState::Suspect);
            hoped.push(std::mem::replace(of, Arc::new(tried)));
        }
        let live = Self::new(snapshot);
        *live.lock_hoped() = hoped;
        live
    }

    /// A server is there: from now on endpoints are as it says.
    pub fn confirm(&self) {
        let before = std::mem::take(&mut *self.lock_hoped());
        if before.is_empty() {
            return;
        }
        self.change(|now| {
            let mut next = now.clone();
            let all = before.iter().map(|of| (of.service.clone(), Arc::clone(of)));
            next.endpoints.extend(all);
            next
        });
    }

    /// Whether some of it is better than what was kept.
    pub fn hopes(&self) -> bool {
        !self.lock_hoped().is_empty()
    }

    fn lock_hoped(&self) -> MutexGuard<'_, Vec<Arc<ServiceEndpoints>>> {
        self.hoped.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A cell that holds `first`.
    pub fn new(first: ProxySnapshot) -> Arc<Self> {
        Arc::new(Self {
            in_force: ArcSwap::from_pointee(InForce {
                snapshot: first.into(),
                options: Arc::default(),
            }),
            generation: watch::Sender::new(0),
            wanted: Mutex::new(BTreeSet::new()),
            wanted_changed: watch::Sender::new(0),
            hoped: Mutex::default(),
        })
    }

    /// The config in force. Load once per request, so that a request sees one revision.
    pub fn load(&self) -> Arc<ProxySnapshot> {
        Arc::clone(&self.in_force.load().snapshot)
    }

    /// [`Self::load`], with the options of the same revision.
    pub fn in_force(&self) -> Arc<InForce> {
        self.in_force.load_full()
    }

    /// Calls `read` with the current options.
    pub(crate) fn read_options<T>(&self, read: impl FnOnce(&Options) -> T) -> T {
        read(&self.in_force.load().options)
    }

    /// Replaces the options, for example by those that were kept on disk with the snapshot.
    pub fn set_options(&self, options: &Arc<Options>) {
        self.replace(|now| InForce { snapshot: now.snapshot.clone(), options: options.clone() });
    }

    /// Puts `next` in force unless its revision is older; says whether it did. The same revision
    /// with other local parts is newer by being published later. Called by one task only.
    pub fn publish(&self, next: ProxySnapshot) -> bool {
        if next.revision < self.load().revision {
            return false;
        }
        let snapshot = Arc::new(next);
        self.replace(|now| InForce { snapshot: snapshot.clone(), options: now.options.clone() });
        true
    }

    /// Puts a batch in force, without what `wanted` no longer holds; the host's own part stays.
    ///
    /// # Errors
    /// [`Refused`]; what was in force stays.
    pub fn publish_mesh(
        &self, batch: &MeshBatch, wanted: &BTreeSet<ResourceKey>,
    ) -> Result<(), Refused> {
        self.accepts(batch, wanted)?;
        self.replace(|InForce { snapshot: now, options }| {
            let next = now.with_batch(batch.revision, batch.full, whole(batch, now));
            // Revisions rise only here, in one task: a batch that was new enough still is.
            let mut next = next.unwrap_or_else(|| ProxySnapshot::clone(now));
            next.retain(|key| wanted.contains(key));
            let changed = Some(options.after(batch, &next)).filter(|after| after != &**options);
            let options = changed.map_or_else(|| Arc::clone(options), Arc::new);
            InForce { snapshot: Arc::new(next), options }
        });
        Ok(())
    }

    /// Whether [`Self::publish_mesh`] would put `batch` in force.
    ///
    /// # Errors
    /// [`Refused`], why not.
    pub fn accepts(
        &self, batch: &MeshBatch, wanted: &BTreeSet<ResourceKey>,
    ) -> Result<(), Refused> {
        check(batch, &self.load(), wanted)
    }

    /// Puts the host's own instances in force, and keeps what servers sent; says whether that
    /// changed anything.
    pub fn publish_local(&self, hosted: &Hosted) -> bool {
        if self.load().hosted == *hosted {
            return false;
        }
        self.change(|now| ProxySnapshot { hosted: hosted.clone(), ..now.clone() });
        true
    }

    fn change(&self, change: impl Fn(&ProxySnapshot) -> ProxySnapshot) {
        self.replace(|now| InForce {
            snapshot: Arc::new(change(&now.snapshot)),
            options: Arc::clone(&now.options),
        });
    }

    fn replace(&self, next: impl Fn(&InForce) -> InForce) {
        self.in_force.rcu(|now| next(now));
        self.generation.send_modify(|generation| *generation += 1);
    }

    /// Counts what was published; changes with each.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.generation.subscribe()
    }

    /// Asks for `service`, which a local caller wants to call and nobody declared. Says whether
    /// it is, or already was, taken note of: there is a bound.
    pub fn want(&self, service: &ServiceName) -> bool {
        let mut wanted = self.wanted.lock().unwrap_or_else(PoisonError::into_inner);
        if wanted.contains(service) {
            return true;
        }
        if wanted.len() >= WANTED_MAX {
            // names that turned out to be nobody's make room
            let held = self.load();
            let instances =
                |name: &ServiceName| held.endpoints.get(name).map_or(0, |of| of.endpoints.len());
            wanted.retain(|name| instances(name) > 0 || held.outside(name).is_some());
        }
        if wanted.len() >= WANTED_MAX {
            return false;
        }
        wanted.insert(service.clone());
        drop(wanted);
        self.wanted_changed.send_modify(|count| *count += 1);
        true
    }

    /// The services asked for by first use.
    pub fn wanted(&self) -> BTreeSet<ServiceName> {
        self.wanted.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Changes whenever [`Self::wanted`] does.
    pub fn wanted_changed(&self) -> watch::Receiver<u64> {
        self.wanted_changed.subscribe()
    }
}

fn check(
    batch: &MeshBatch, now: &ProxySnapshot, wanted: &BTreeSet<ResourceKey>,
) -> Result<(), Refused> {
    let (found, held) = (batch.revision, now.revision);
    if found < held {
        return Err(Refused::Older { found, held });
    }
    if found.epoch > held.epoch && !batch.full && held != Revision::ZERO {
        return Err(Refused::EpochNotFull { found, held: held.epoch });
    }
    for delta in &batch.deltas {
        let held = now.endpoints.get(&delta.service).map(|held| held.revision);
        // Sent before the server knew that nobody wants it any more: it changes nothing.
        if held.is_none() && !wanted.contains(&ResourceKey::Endpoints(delta.service.clone())) {
            continue;
        }
        let held = held.unwrap_or(Revision::ZERO);
        if held != delta.base {
            let (service, found) = (delta.service.clone(), delta.base);
            return Err(Refused::OtherBase { service, found, held });
        }
    }
    Ok(())
}

/// All that `batch` brings to whoever holds `now`, whole.
fn whole(batch: &MeshBatch, now: &ProxySnapshot) -> Vec<Resource> {
    let changed = batch.deltas.iter().filter_map(|delta| {
        let held = now.endpoints.get(&delta.service)?;
        Some(Resource::Endpoints(delta.apply(held)?))
    });
    batch.resources.iter().cloned().chain(changed).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

    use mesh_core::catalog::Health;
    use mesh_core::resource::{Endpoint, EndpointState, ServiceEndpoints};
    use mesh_core::snapshot::HostIdentity;
    use mesh_core::trust::{Bundle, CertDer};
    use proptest::prelude::*;

    use super::*;
    use crate::testing::{empty, endpoints};

    fn batch(epoch: u64, index: u64, full: bool, services: &[&str]) -> MeshBatch {
        let revision = Revision::new(epoch, index);
        let resources = services.iter().map(|s| endpoints(s, revision)).collect();
        MeshBatch { revision, full, resources, deltas: Vec::new() }
    }

    fn all(services: &[&str]) -> BTreeSet<ResourceKey> {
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
    fn names_that_are_nobodys_do_not_use_up_first_use() {
        let live = Live::new(empty());
        for number in 0..WANTED_MAX + 10 {
            assert!(live.want(&format!("nobody-{number}").parse().unwrap()), "{number}");
        }
        assert!(live.wanted().len() <= WANTED_MAX);
    }

    #[test]
    fn mesh_and_local_parts_keep_each_other() {
        let live = Live::new(empty());
        let changed = live.changed();
        assert!(live.publish_local(&hosted()));
        assert!(!live.publish_local(&hosted()), "nothing new");
        live.publish_mesh(&batch(1, 5, false, &["a", "b"]), &all(&["a"])).unwrap();
        let now = live.load();
        assert_eq!(now.hosted, hosted());
        assert_eq!(now.endpoints.len(), 1, "b is not wanted");
        assert_eq!(*changed.borrow(), 2);
    }

    #[test]
    fn who_was_gone_when_the_config_was_kept_is_tried_until_a_server_speaks() {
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
        let live = Live::kept(snapshot.clone());
        let states = |name: &str| -> Vec<_> {
            let now = live.load();
            now.endpoints[name].endpoints.iter().map(|endpoint| endpoint.state).collect()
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
    fn older_and_partial_epochs_are_refused() {
        let live = Live::new(empty());
        let wanted = all(&["a", "b"]);
        live.publish_mesh(&batch(1, 5, true, &["a"]), &wanted).unwrap();
        let older = live.publish_mesh(&batch(1, 4, false, &["b"]), &wanted);
        assert!(matches!(older, Err(Refused::Older { .. })));
        let partial = live.publish_mesh(&batch(2, 1, false, &["b"]), &wanted);
        assert!(matches!(partial, Err(Refused::EpochNotFull { .. })));
        live.publish_mesh(&batch(2, 1, true, &["b"]), &wanted).unwrap();
        let held: Vec<_> = live.load().endpoints.keys().cloned().collect();
        assert_eq!(held, ["b".parse().unwrap()], "a full batch drops the rest");
    }

    #[test]
    fn changes_are_put_in_force_on_exactly_what_they_are_for() {
        let live = Live::new(empty());
        let wanted = all(&["a"]);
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
        assert!(matches!(early, Err(Refused::OtherBase { held: Revision::ZERO, .. })), "{early:?}");
        live.publish_mesh(&batch(1, 5, true, &["a"]), &wanted).unwrap();
        live.publish_mesh(&with(6, delta(at(5), 6, "i-1")), &wanted).unwrap();
        live.publish_mesh(&with(8, delta(at(6), 8, "i-2")), &wanted).unwrap();
        let before = live.load();
        assert_eq!(before.endpoints["a"].endpoints, [endpoint("i-1"), endpoint("i-2")]);
        let other = live.publish_mesh(&with(9, delta(at(6), 9, "i-3")), &wanted);
        assert!(matches!(other, Err(Refused::OtherBase { .. })), "{other:?}");
        assert_eq!(*live.load(), *before, "nothing of it is in force");
        // A host file dropped it, and the server did not know yet.
        let none = BTreeSet::new();
        live.publish_mesh(&with(9, delta(at(8), 9, "i-3")), &none).unwrap();
        assert!(live.load().endpoints.is_empty());
        live.publish_mesh(&with(10, delta(at(9), 10, "i-4")), &none).unwrap();
        assert_eq!((live.load().revision, live.load().endpoints.len()), (at(10), 0));
    }

    proptest! {
        #[test]
        fn revisions_never_fall(
            batches in prop::collection::vec((0..3u64, 0..9u64, any::<bool>()), 0..40)
        ) {
            let live = Live::new(empty());
            for (epoch, index, full) in batches {
                let before = live.load().revision;
                let batch = batch(epoch, index, full, &["a"]);
                let accepted = live.publish_mesh(&batch, &all(&["a"])).is_ok();
                let after = live.load().revision;
                prop_assert!(after >= before);
                prop_assert_eq!(after, if accepted { batch.revision } else { before });
            }
        }
    }
}
