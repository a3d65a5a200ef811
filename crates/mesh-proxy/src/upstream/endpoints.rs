//! What this process learned of endpoints, and the pick of one. *Ephemeral*: keyed beside the
//! snapshot, kept over swaps, lost at restart without harm.

mod group;
mod load;

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

pub(crate) use group::Tables;
use group::{Asked, Group};
use hashbrown::{Equivalent, HashMap};
use load::Load;
pub(crate) use load::{InFlight, Times};
use mesh_core::hash::GOLDEN;
use mesh_core::name::{InstanceId, NodeName, ServiceName, SubsetName, ZoneName};
use mesh_core::resource::{Balance, Endpoint, ServiceEndpoints, ServiceRoutes};
use mesh_core::snapshot::ProxySnapshot;
use mesh_traffic::balance::{locality, split_mix, unit};

use super::resilience::GuardMetrics;

/// How long an endpoint is left alone at most because it asked to be.
const LATER_MAX: Duration = Duration::from_secs(60);

/// Which instance: unique in the mesh.
type Key = (ServiceName, NodeName, InstanceId);

/// [`Key`], borrowed. It hashes alike.
#[derive(Hash)]
struct KeyRef<'a>(&'a ServiceName, &'a NodeName, &'a InstanceId);

impl Equivalent<Key> for KeyRef<'_> {
    fn equivalent(&self, (service, node, instance): &Key) -> bool {
        self.0 == service && self.1 == node && self.2 == instance
    }
}

/// A service, or a subset of it.
type GroupKey = (ServiceName, Option<SubsetName>);

/// [`GroupKey`], borrowed. It hashes alike.
#[derive(Hash)]
struct GroupRef<'a>(&'a ServiceName, Option<&'a SubsetName>);

impl Equivalent<GroupKey> for GroupRef<'_> {
    fn equivalent(&self, (service, subset): &GroupKey) -> bool {
        self.0 == service && self.1 == subset.as_ref()
    }
}

/// Says which endpoints this host does not trust for now.
pub(crate) type Ejected<'a> = &'a dyn Fn(&Endpoint) -> bool;

/// What an endpoint is picked from, and how.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Choice<'a> {
    /// Of the service.
    pub(crate) endpoints: &'a Arc<ServiceEndpoints>,
    /// Of which only these may be picked.
    pub(crate) subset: Option<&'a SubsetName>,
    /// By what.
    pub(crate) balance: &'a Balance,
    /// What calls that belong together share, for balancers that look at it.
    pub(crate) key: Option<u64>,
    /// Whether these are addresses outside of the mesh.
    pub(crate) is_outside: bool,
}

impl<'a> Choice<'a> {
    /// Among the endpoints of `service`, as `snapshot` says; `None` if it knows none. `routes` are
    /// those of the service.
    pub(crate) fn of(
        snapshot: &'a ProxySnapshot, (service, routes): (&ServiceName, Option<&'a ServiceRoutes>),
        subset: Option<&'a SubsetName>, key: Option<u64>,
    ) -> Option<Self> {
        let endpoints = snapshot.endpoints.get(service)?;
        Some(Self { endpoints, subset, balance: balance_of(routes), key, is_outside: false })
    }

    /// The same among the addresses of a service outside of the mesh, if these are given.
    pub(crate) fn or_outside(self, found: Option<&'a Arc<ServiceEndpoints>>) -> Self {
        let endpoints = found.unwrap_or(self.endpoints);
        Self { endpoints, is_outside: found.is_some(), ..self }
    }

    /// Whether `trusted` of `all` endpoints are so few that all are used.
    fn panics(&self, trusted: usize, all: usize) -> bool {
        // most addresses of a host may be out of reach for good, such as all of IPv6
        let is_enough = self.is_outside && trusted > 0;
        !is_enough && locality::panics(trusted, all, self.balance.panic_percent)
    }
}

/// How callers choose among the endpoints of the service that has `routes`.
pub(crate) fn balance_of(routes: Option<&ServiceRoutes>) -> &Balance {
    static USUAL: Balance = Balance::USUAL;
    routes.map_or(&USUAL, |routes| &routes.balance)
}

/// All endpoints in use by one worker.
#[derive(Debug)]
pub(crate) struct Endpoints {
    started: Instant,
    /// When one was picked last: reading a clock takes as long as the rest of it.
    picked_ns: AtomicU64,
    draws: AtomicU64,
    /// Where this host stands.
    zone: Option<ZoneName>,
    loads: RwLock<HashMap<Key, Arc<Load>>>,
    groups: RwLock<HashMap<GroupKey, Arc<Group>>>,
    /// Shared by all workers.
    tables: Arc<Tables>,
    /// Until when any endpoint asked to be left alone.
    later_ns: AtomicU64,
    metrics: GuardMetrics,
}

impl Endpoints {
    pub(crate) fn new(zone: Option<ZoneName>, tables: Arc<Tables>, metrics: GuardMetrics) -> Self {
        let started = Instant::now();
        // two processes should not draw alike: the address of a local is different with ASLR
        let seed = std::ptr::from_ref(&started) as u64 ^ u64::from(std::process::id());
        Self {
            started,
            picked_ns: AtomicU64::new(0),
            draws: AtomicU64::new(seed),
            zone,
            loads: RwLock::default(),
            groups: RwLock::default(),
            tables,
            later_ns: AtomicU64::new(0),
            metrics,
        }
    }

    /// A number like random, for choices that need not be secret.
    pub(crate) fn draw(&self) -> u64 {
        split_mix(self.turn())
    }

    /// The next multiple of the golden ratio.
    fn turn(&self) -> u64 {
        self.draws.fetch_add(GOLDEN, Ordering::Relaxed)
    }

    /// Picks one that was not `tried`, if possible on another host: healthy ones first, suspect ones if
    /// there are none. Those
    /// that are `ejected`, or asked to be left alone, are avoided unless that leaves too few.
    pub(crate) fn pick<'a>(
        &self, choice: &Choice<'a>, tried: &[&Endpoint], ejected: Option<Ejected<'_>>,
    ) -> Option<&'a Endpoint> {
        let now_ns = self.now_ns();
        self.picked_ns.store(now_ns, Ordering::Relaxed);
        let group = self.group(choice, now_ns);
        let all = &choice.endpoints.endpoints;
        let avoids = ejected.is_some() || now_ns < self.later_ns.load(Ordering::Relaxed);
        let trusted = |at: &u32| {
            let ejected = ejected.zip(all.get(group.place(*at)));
            !ejected.is_some_and(|(ejected, endpoint)| ejected(endpoint))
                && group.load(*at).is_none_or(|load| !load.is_later(now_ns))
        };
        for tier in group.tiers(choice.balance.panic_percent) {
            let mut pool = Cow::Borrowed(tier);
            let mut panics = false;
            if avoids {
                let few: Vec<u32> = pool.iter().copied().filter(trusted).collect();
                panics = choice.panics(few.len(), pool.len());
                pool = if panics { pool } else { Cow::Owned(few) };
            }
            let near = (!tried.is_empty()).then(|| group.near_of(&pool));
            if !tried.is_empty() {
                let those = |wanted: &dyn Fn(&Endpoint) -> bool| -> Vec<u32> {
                    let is_wanted = |at: &u32| all.get(group.place(*at)).is_some_and(wanted);
                    pool.iter().copied().filter(is_wanted).collect()
                };
                // it may be the host that fails, and not the instance
                let elsewhere = those(&|e| tried.iter().all(|tried| tried.node != e.node));
                let others = || those(&|e| !tried.contains(&e));
                pool = if elsewhere.is_empty() { others() } else { elsewhere }.into();
            }
            let turn = self.turn();
            let (draw, point) = (split_mix(turn), unit(turn));
            let Choice { balance, key, .. } = *choice;
            let asked = Asked { balance, key, draw, point, now_ns, panics, near };
            if let Some(at) = group.choose(&pool, &asked, &self.tables) {
                return all.get(group.place(at));
            }
        }
        None
    }

    /// Whether each endpoint that could be picked refused its last call a moment ago.
    pub(crate) fn all_refuse(&self, choice: &Choice<'_>, ejected: Ejected<'_>) -> bool {
        let now_ns = self.now_ns();
        let group = self.group(choice, now_ns);
        let is_out = |at| choice.endpoints.endpoints.get(group.place(at)).is_some_and(ejected);
        let refuses = |at| group.load(at).is_some_and(|load| load.is_refusing(now_ns));
        group.tiers(choice.balance.panic_percent).into_iter().all(|tier| {
            let panics = choice.panics(tier.iter().filter(|at| !is_out(**at)).count(), tier.len());
            tier.iter().all(|&at| refuses(at) || (!panics && is_out(at)))
        })
    }

    /// Counts a call on `endpoint`, which was just picked, until the guard is done.
    pub(crate) fn begin(&self, service: &ServiceName, endpoint: &Endpoint) -> InFlight {
        let made_ns = self.picked_ns.load(Ordering::Relaxed);
        InFlight::new(self.load(service, endpoint), self.started, made_ns)
    }

    /// The endpoint of `flight` asked to be left alone for `wait`. It is, if not for too long.
    pub(crate) fn later(&self, flight: &InFlight, wait: Duration) {
        let wait = u64::try_from(wait.min(LATER_MAX).as_nanos()).unwrap_or(u64::MAX);
        let until = self.now_ns().saturating_add(wait);
        flight.later(until);
        self.later_ns.fetch_max(until, Ordering::Relaxed);
    }

    /// Calls in flight on `endpoint` and its latency as it counts now, in nanoseconds; `None` if no
    /// call went there yet.
    pub(crate) fn seen(&self, service: &ServiceName, endpoint: &Endpoint) -> Option<(u32, f64)> {
        let known = KeyRef(service, &endpoint.node, &endpoint.instance);
        let loads = self.loads.read().unwrap_or_else(PoisonError::into_inner);
        loads.get(&known).map(|load| load.figures(self.now_ns()))
    }

    /// The part of its weight that counts for `endpoint` now: less than 1 in a slow start. Where several
    /// subsets have it, the least that it gets in one.
    pub(crate) fn part(
        &self, service: &ServiceName, endpoint: &Endpoint, balance: &Balance,
    ) -> f64 {
        let now_ns = self.now_ns();
        let known = KeyRef(service, &endpoint.node, &endpoint.instance);
        let loads = self.loads.read().unwrap_or_else(PoisonError::into_inner);
        let Some(since_ns) = loads.get(&known).map(|load| load.since_ns()) else { return 1.0 };
        drop(loads);
        let groups = self.groups.read().unwrap_or_else(PoisonError::into_inner);
        let subsets = endpoint.subsets.iter().map(Some).chain([None]);
        subsets
            .filter_map(|subset| groups.get(&GroupRef(service, subset)))
            .map(|group| group.part(since_ns, balance, now_ns))
            .fold(1.0, f64::min)
    }

    /// For how many more milliseconds `endpoint` is left alone, as it asked.
    pub(crate) fn later_ms(&self, service: &ServiceName, endpoint: &Endpoint) -> Option<u64> {
        let known = KeyRef(service, &endpoint.node, &endpoint.instance);
        let loads = self.loads.read().unwrap_or_else(PoisonError::into_inner);
        loads.get(&known)?.later(self.now_ns()).map(|left| left.div_ceil(1_000_000))
    }

    /// Forgets endpoints that no snapshot names any more.
    pub(crate) fn reconcile(&self, snapshot: &ProxySnapshot) {
        let all = snapshot.endpoints.values();
        let known: HashSet<_> = all
            .flat_map(|of| of.endpoints.iter().map(|e| (&of.service, &e.node, &e.instance)))
            .collect();
        let mut loads = self.loads.write().unwrap_or_else(PoisonError::into_inner);
        loads.retain(|(service, node, instance), _| {
            known.contains(&(service, node, instance)) || snapshot.outside(service).is_some()
        });
        drop(loads);
        let mut groups = self.groups.write().unwrap_or_else(PoisonError::into_inner);
        groups.retain(|(service, _), _| snapshot.endpoints.contains_key(service));
    }

    /// Gives back what was made for services that nobody called for `idle`, and what was learned of
    /// addresses that names outside of the mesh, as `snapshot` has it, lead to no more.
    pub(crate) fn prune(&self, idle: Duration, snapshot: &ProxySnapshot) {
        let idle = u64::try_from(idle.as_nanos()).unwrap_or(u64::MAX);
        let since = self.now_ns().saturating_sub(idle);
        let mut groups = self.groups.write().unwrap_or_else(PoisonError::into_inner);
        groups.retain(|_, group| group.used_ns() >= since);
        drop(groups);
        let mut loads = self.loads.write().unwrap_or_else(PoisonError::into_inner);
        loads.retain(|(service, ..), load| {
            Arc::strong_count(load) > 1 || snapshot.outside(service).is_none()
        });
    }

    /// Those that `choice` is among, made anew when the snapshot has others.
    fn group(&self, choice: &Choice<'_>, now_ns: u64) -> Arc<Group> {
        let service = &choice.endpoints.service;
        let groups = self.groups.read().unwrap_or_else(PoisonError::into_inner);
        let known = groups.get(&GroupRef(service, choice.subset)).cloned();
        drop(groups);
        if let Some(group) = known.as_ref().filter(|group| group.is_of(choice.endpoints)) {
            group.used(now_ns);
            return Arc::clone(group);
        }
        let load = |endpoint: &Endpoint| self.load(service, endpoint);
        let group = Group::new(choice, self.zone.as_ref(), load, now_ns);
        // before the last one goes, for it may hold the same tables
        known.iter().for_each(|known| group.take_over(known, &self.tables));
        let group = Arc::new(group);
        // a call that began by an older snapshot does not put it back
        if known.is_none_or(|known| !known.is_newer(choice.endpoints)) {
            let key = (service.clone(), choice.subset.cloned());
            let mut groups = self.groups.write().unwrap_or_else(PoisonError::into_inner);
            groups.insert(key, Arc::clone(&group));
        }
        group
    }

    fn load(&self, service: &ServiceName, endpoint: &Endpoint) -> Arc<Load> {
        let known = KeyRef(service, &endpoint.node, &endpoint.instance);
        let loads = self.loads.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(load) = loads.get(&known) {
            return Arc::clone(load);
        }
        drop(loads);
        let key = (service.clone(), endpoint.node.clone(), endpoint.instance.clone());
        let mut loads = self.loads.write().unwrap_or_else(PoisonError::into_inner);
        let new = || Arc::new(Load::new(self.now_ns(), self.metrics.broken(service)));
        Arc::clone(loads.entry(key).or_insert_with(new))
    }

    fn now_ns(&self) -> u64 {
        load::nanos(self.started)
    }
}

#[cfg(test)]
mod tests;
