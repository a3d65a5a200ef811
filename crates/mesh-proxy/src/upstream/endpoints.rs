//! Per-worker endpoint statistics and load balancing. The state is ephemeral: it is stored outside
//! the snapshot, survives snapshot swaps, and can safely be lost on restart.

mod counters;
mod group;
mod load;
mod responsive;

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, RwLock};
use std::time::{Duration, Instant};

pub(crate) use group::HashTableCache;
use group::{EndpointGroup, PickContext};
use hashbrown::{Equivalent, HashMap};
use load::EndpointLoad;
pub(crate) use load::{AttemptTimings, InFlight};
use mesh_core::flow::Traffic;
use mesh_core::hash::GOLDEN;
use mesh_core::name::{InstanceId, NodeName, ServiceName, SubsetName, ZoneName};
use mesh_core::resource::{Balance, Endpoint, ServiceEndpoints, ServiceRoutes};
use mesh_core::snapshot::ProxySnapshot;
use mesh_sys::sync::Unpoisoned;
use mesh_traffic::balance::{locality, split_mix, unit};
pub(crate) use responsive::ResponsiveHosts;

use super::resilience::ResilienceMetrics;

/// The longest time that an endpoint is avoided at its own request.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// Identifies an instance uniquely across the mesh.
pub(crate) type EndpointKey = (ServiceName, NodeName, InstanceId);

/// A borrowed `EndpointKey` with the same hash.
#[derive(Hash)]
struct EndpointKeyRef<'a>(&'a ServiceName, &'a NodeName, &'a InstanceId);

impl Equivalent<EndpointKey> for EndpointKeyRef<'_> {
    fn equivalent(&self, (service, node, instance): &EndpointKey) -> bool {
        self.0 == service && self.1 == node && self.2 == instance
    }
}

/// A service, or a subset of it.
type GroupKey = (ServiceName, Option<SubsetName>);

/// A borrowed `GroupKey` with the same hash.
#[derive(Hash)]
struct GroupRef<'a>(&'a ServiceName, Option<&'a SubsetName>);

impl Equivalent<GroupKey> for GroupRef<'_> {
    fn equivalent(&self, (service, subset): &GroupKey) -> bool {
        self.0 == service && self.1 == subset.as_ref()
    }
}

/// A predicate that tells whether this host has currently ejected an endpoint.
pub(crate) type IsEjected<'a> = &'a dyn Fn(&Endpoint) -> bool;

/// The candidates and settings for picking an endpoint.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PickParams<'a> {
    /// The service's endpoints.
    pub(crate) endpoints: &'a Arc<ServiceEndpoints>,
    /// If set, only endpoints in this subset may be picked.
    pub(crate) subset: Option<&'a SubsetName>,
    /// The load balancing settings.
    pub(crate) balance: &'a Balance,
    /// The affinity key, for hash-based balancers.
    pub(crate) key: Option<u64>,
    /// Whether the endpoints are addresses of an external service.
    pub(crate) is_external: bool,
}

impl<'a> PickParams<'a> {
    /// Creates the parameters for picking among the endpoints of `service`, whose routes are
    /// `routes`. Returns `None` if `snapshot` has no endpoints entry for it.
    pub(crate) fn for_service(
        snapshot: &'a ProxySnapshot, (service, routes): (&ServiceName, Option<&'a ServiceRoutes>),
        subset: Option<&'a SubsetName>, key: Option<u64>,
    ) -> Option<Self> {
        let endpoints = snapshot.endpoints.get(service)?;
        Some(Self { endpoints, subset, balance: balance_of(routes), key, is_external: false })
    }

    /// Switches to the resolved addresses of an external service, if `resolved` is set.
    pub(crate) fn with_external(self, resolved: Option<&'a Arc<ServiceEndpoints>>) -> Self {
        let endpoints = resolved.unwrap_or(self.endpoints);
        Self { endpoints, is_external: resolved.is_some(), ..self }
    }

    /// Returns whether panic mode applies: `trusted` is such a small share of `all` that every
    /// endpoint is used.
    fn is_panic_mode(&self, trusted: usize, all: usize) -> bool {
        // Most addresses of an external host may be permanently unreachable, for example all of its
        // IPv6 addresses.
        let is_enough = self.is_external && trusted > 0;
        !is_enough && locality::panics(trusted, all, self.balance.panic_percent)
    }
}

/// Returns the load balancing settings in `routes`, or the default.
pub(crate) fn balance_of(routes: Option<&ServiceRoutes>) -> &Balance {
    static DEFAULT_BALANCE: Balance = Balance::USUAL;
    routes.map_or(&DEFAULT_BALANCE, |routes| &routes.balance)
}

/// One worker's load balancer, with statistics for every endpoint that it uses.
#[derive(Debug)]
pub(crate) struct LoadBalancer {
    started: Instant,
    /// The time of the last pick. It is cached because reading the clock costs as much as the rest
    /// of a pick.
    last_pick_ns: AtomicU64,
    rng_state: AtomicU64,
    /// This host's zone.
    zone: Option<ZoneName>,
    loads: RwLock<HashMap<EndpointKey, Arc<EndpointLoad>>>,
    groups: RwLock<HashMap<GroupKey, Arc<EndpointGroup>>>,
    /// Shared by all workers.
    tables: Arc<HashTableCache>,
    /// Shared by all workers.
    pub(crate) responsive: Arc<ResponsiveHosts>,
    /// The latest time until which any endpoint has asked callers to back off.
    backoff_until_ns: AtomicU64,
    metrics: ResilienceMetrics,
}

impl LoadBalancer {
    pub(crate) fn new(
        zone: Option<ZoneName>, tables: Arc<HashTableCache>, responsive: Arc<ResponsiveHosts>,
        metrics: ResilienceMetrics,
    ) -> Self {
        let started = Instant::now();
        // Seed each process differently. With ASLR, the address of a local variable varies between
        // processes.
        let seed = std::ptr::from_ref(&started) as u64 ^ u64::from(std::process::id());
        Self {
            started,
            last_pick_ns: AtomicU64::new(0),
            rng_state: AtomicU64::new(seed),
            zone,
            loads: RwLock::default(),
            groups: RwLock::default(),
            tables,
            responsive,
            backoff_until_ns: AtomicU64::new(0),
            metrics,
        }
    }

    /// Returns a pseudo-random number. It is not cryptographically secure.
    pub(crate) fn draw(&self) -> u64 {
        split_mix(self.next_golden())
    }

    /// Returns the next multiple of the golden ratio, in fixed point.
    fn next_golden(&self) -> u64 {
        self.rng_state.fetch_add(GOLDEN, Ordering::Relaxed)
    }

    /// Picks an endpoint that is not in `tried`, on another host if possible. Healthy endpoints are
    /// preferred, then suspect ones, and if there are neither, those that are gone.
    /// Endpoints that are `ejected` or have asked callers to back off
    /// are avoided, unless too few would remain.
    pub(crate) fn pick<'a>(
        &self, params: &PickParams<'a>, tried: &[&Endpoint], ejected: Option<IsEjected<'_>>,
    ) -> Option<&'a Endpoint> {
        let now_ns = self.now_ns();
        self.last_pick_ns.store(now_ns, Ordering::Relaxed);
        let group = self.group(params, now_ns);
        let all = &params.endpoints.endpoints;
        let may_exclude =
            ejected.is_some() || now_ns < self.backoff_until_ns.load(Ordering::Relaxed);
        let trusted = |at: &u32| {
            let ejected = ejected.zip(all.get(group.endpoint_index(*at)));
            !ejected.is_some_and(|(ejected, endpoint)| ejected(endpoint))
                && group.load(*at).is_none_or(|load| !load.is_backing_off(now_ns))
        };
        for tier in group.tiers(params.balance.panic_percent) {
            let mut pool = Cow::Borrowed(tier);
            let mut in_panic_mode = false;
            if may_exclude {
                let eligible: Vec<u32> = pool.iter().copied().filter(trusted).collect();
                let has_backup = || params.is_external && group.tiers(0)[1].iter().any(trusted);
                in_panic_mode = params.is_panic_mode(eligible.len(), pool.len()) && !has_backup();
                pool = if in_panic_mode { pool } else { Cow::Owned(eligible) };
            }
            let local_zone_count = (!tried.is_empty()).then(|| group.count_in_local_zone(&pool));
            if !tried.is_empty() {
                let select = |wanted: &dyn Fn(&Endpoint) -> bool| -> Vec<u32> {
                    let is_wanted =
                        |at: &u32| all.get(group.endpoint_index(*at)).is_some_and(wanted);
                    pool.iter().copied().filter(is_wanted).collect()
                };
                // Prefer another host, because the failure may be the host's and not the
                // instance's.
                let other_hosts = select(&|e| tried.iter().all(|tried| tried.node != e.node));
                let others = || select(&|e| !tried.contains(&e));
                pool = if other_hosts.is_empty() { others() } else { other_hosts }.into();
            }
            let turn = self.next_golden();
            let (draw, point) = (split_mix(turn), unit(turn));
            let PickParams { balance, key, .. } = *params;
            let context =
                PickContext { balance, key, draw, point, now_ns, in_panic_mode, local_zone_count };
            if let Some(at) = group.choose(&pool, &context, &self.tables) {
                return all.get(group.endpoint_index(at));
            }
        }
        self.pick_last_resort(params, &group, tried, now_ns)
    }

    #[cold]
    fn pick_last_resort<'a>(
        &self, params: &PickParams<'a>, group: &EndpointGroup, tried: &[&Endpoint], now_ns: u64,
    ) -> Option<&'a Endpoint> {
        let endpoint = |at| params.endpoints.endpoints.get(group.endpoint_index(at));
        let is_worth_trying = |at: &u32| {
            let has_just_failed = group.load(*at).is_some_and(|load| load.is_unreachable(now_ns));
            endpoint(*at).is_some_and(|one| {
                !tried.contains(&one)
                    && (!has_just_failed || self.responsive.contains(&one.node, Instant::now()))
            })
        };
        let pool: Vec<u32> = group.last_resort().iter().copied().filter(is_worth_trying).collect();
        let (PickParams { balance, key, .. }, turn) = (*params, self.next_golden());
        let (draw, point) = (split_mix(turn), unit(turn));
        let context = PickContext {
            balance,
            key,
            draw,
            point,
            now_ns,
            in_panic_mode: true,
            local_zone_count: None,
        };
        endpoint(group.choose(&pool, &context, &self.tables)?)
    }

    /// Returns whether every endpoint that could be picked has just refused its most recent
    /// request.
    pub(crate) fn all_refusing(&self, params: &PickParams<'_>, ejected: IsEjected<'_>) -> bool {
        let now_ns = self.now_ns();
        let group = self.group(params, now_ns);
        let is_ejected =
            |at| params.endpoints.endpoints.get(group.endpoint_index(at)).is_some_and(ejected);
        let refuses = |at| group.load(at).is_some_and(|load| load.is_refusing(now_ns));
        group.tiers(params.balance.panic_percent).into_iter().all(|tier| {
            let in_panic_mode = params
                .is_panic_mode(tier.iter().filter(|at| !is_ejected(**at)).count(), tier.len());
            tier.iter().all(|&at| refuses(at) || (!in_panic_mode && is_ejected(at)))
        })
    }

    /// Prepares `begin` for an endpoint that the client picked.
    pub(crate) fn note_pick(&self) {
        self.last_pick_ns.store(self.now_ns(), Ordering::Relaxed);
    }

    /// Counts a request as in flight on the just-picked `endpoint` until the returned guard is
    /// dropped.
    pub(crate) fn begin(&self, service: &ServiceName, endpoint: &Endpoint) -> InFlight {
        let created_ns = self.last_pick_ns.load(Ordering::Relaxed);
        InFlight::new(self.load(service, endpoint), self.started, created_ns)
    }

    /// Avoids the endpoint of `in_flight` for `wait`, as it requested, capped at `RETRY_AFTER_MAX`.
    pub(crate) fn back_off(&self, in_flight: &InFlight, wait: Duration) {
        let wait = u64::try_from(wait.min(RETRY_AFTER_MAX).as_nanos()).unwrap_or(u64::MAX);
        let until = self.now_ns().saturating_add(wait);
        in_flight.back_off_until(until);
        self.backoff_until_ns.fetch_max(until, Ordering::Relaxed);
    }

    /// Returns the number of requests in flight on `endpoint` and its current latency estimate in
    /// nanoseconds, or `None` if it has not been used yet.
    pub(crate) fn load_stats(
        &self, service: &ServiceName, endpoint: &Endpoint,
    ) -> Option<(u32, f64)> {
        let key = EndpointKeyRef(service, &endpoint.node, &endpoint.instance);
        let loads = self.loads.read().unpoisoned();
        loads.get(&key).map(|load| load.stats(self.now_ns()))
    }

    /// Returns the fraction of its weight that `endpoint` currently gets, which is less than 1
    /// during slow start. If it is in several subsets, returns the smallest fraction.
    pub(crate) fn slow_start_factor(
        &self, service: &ServiceName, endpoint: &Endpoint, balance: &Balance,
    ) -> f64 {
        let now_ns = self.now_ns();
        let key = EndpointKeyRef(service, &endpoint.node, &endpoint.instance);
        let loads = self.loads.read().unpoisoned();
        let Some(since_ns) = loads.get(&key).map(|load| load.since_ns()) else { return 1.0 };
        drop(loads);
        let groups = self.groups.read().unpoisoned();
        let subsets = endpoint.subsets.iter().map(Some).chain([None]);
        subsets
            .filter_map(|subset| groups.get(&GroupRef(service, subset)))
            .map(|group| group.slow_start_factor(since_ns, balance, now_ns))
            .fold(1.0, f64::min)
    }

    /// Returns the remaining milliseconds of the backoff that `endpoint` requested.
    pub(crate) fn backoff_remaining_ms(
        &self, service: &ServiceName, endpoint: &Endpoint,
    ) -> Option<u64> {
        let key = EndpointKeyRef(service, &endpoint.node, &endpoint.instance);
        let loads = self.loads.read().unpoisoned();
        loads.get(&key)?.backoff_remaining_ns(self.now_ns()).map(|left| left.div_ceil(1_000_000))
    }

    /// Returns the attempts on each endpoint since the last call. Idle endpoints are omitted.
    pub(crate) fn take_attempts(&self) -> Vec<(EndpointKey, Traffic)> {
        let loads = self.loads.read().unpoisoned();
        let taken = loads.iter().filter_map(|(key, load)| Some((key, load.attempts.take()?)));
        taken.map(|(key, traffic)| (key.clone(), traffic)).collect()
    }

    /// Forgets endpoints that are no longer in the snapshot.
    pub(crate) fn reconcile(&self, snapshot: &ProxySnapshot) {
        let all = snapshot.endpoints.values();
        let known: HashSet<_> = all
            .flat_map(|of| of.endpoints.iter().map(|e| (&of.service, &e.node, &e.instance)))
            .collect();
        let mut loads = self.loads.write().unpoisoned();
        loads.retain(|(service, node, instance), _| {
            known.contains(&(service, node, instance)) || snapshot.outside(service).is_some()
        });
        drop(loads);
        let mut groups = self.groups.write().unpoisoned();
        groups.retain(|(service, _), _| snapshot.endpoints.contains_key(service));
    }

    /// Frees the groups of services that have not been called for `idle`, and the statistics of
    /// addresses that the external services in `snapshot` no longer resolve to.
    pub(crate) fn prune(&self, idle: Duration, snapshot: &ProxySnapshot) {
        let idle = u64::try_from(idle.as_nanos()).unwrap_or(u64::MAX);
        let since = self.now_ns().saturating_sub(idle);
        let mut groups = self.groups.write().unpoisoned();
        groups.retain(|_, group| group.used_ns() >= since);
        drop(groups);
        let mut loads = self.loads.write().unpoisoned();
        loads.retain(|(service, ..), load| {
            Arc::strong_count(load) > 1 || snapshot.outside(service).is_none()
        });
    }

    /// Returns the endpoint group for `params`, rebuilding it if the snapshot's endpoints have
    /// changed.
    fn group(&self, params: &PickParams<'_>, now_ns: u64) -> Arc<EndpointGroup> {
        let service = &params.endpoints.service;
        let groups = self.groups.read().unpoisoned();
        let cached = groups.get(&GroupRef(service, params.subset)).cloned();
        drop(groups);
        if let Some(group) = cached.as_ref().filter(|group| group.is_built_from(params.endpoints)) {
            group.mark_used(now_ns);
            return Arc::clone(group);
        }
        let load = |endpoint: &Endpoint| self.load(service, endpoint);
        let group = EndpointGroup::new(params, self.zone.as_ref(), load, now_ns);
        // Do this before the old group is dropped, because it may hold the same tables.
        cached.iter().for_each(|cached| group.inherit_tables(cached, &self.tables));
        let group = Arc::new(group);
        // A request that started with an older snapshot must not overwrite a newer group.
        if cached.is_none_or(|cached| !cached.is_newer(params.endpoints)) {
            let key = (service.clone(), params.subset.cloned());
            let mut groups = self.groups.write().unpoisoned();
            groups.insert(key, Arc::clone(&group));
        }
        group
    }

    fn load(&self, service: &ServiceName, endpoint: &Endpoint) -> Arc<EndpointLoad> {
        let key_ref = EndpointKeyRef(service, &endpoint.node, &endpoint.instance);
        let loads = self.loads.read().unpoisoned();
        if let Some(load) = loads.get(&key_ref) {
            return Arc::clone(load);
        }
        drop(loads);
        let key = (service.clone(), endpoint.node.clone(), endpoint.instance.clone());
        let mut loads = self.loads.write().unpoisoned();
        let new =
            || Arc::new(EndpointLoad::new(self.now_ns(), self.metrics.aborted_responses(service)));
        Arc::clone(loads.entry(key).or_insert_with(new))
    }

    fn now_ns(&self) -> u64 {
        load::elapsed_ns(self.started)
    }
}

#[cfg(test)]
mod tests;
