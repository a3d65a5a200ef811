//! The endpoints of a service or subset, preprocessed for load balancing.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use hashbrown::HashMap;
use mesh_core::name::ZoneName;
use mesh_core::resource::{Balance, Balancer, Endpoint, EndpointState, ServiceEndpoints};
use mesh_sys::sync::Unpoisoned;
use mesh_traffic::balance::choice::Cost;
use mesh_traffic::balance::slow_start::ramp;
use mesh_traffic::balance::table::{Table, TableMember};
use mesh_traffic::balance::{choice, hash, locality, maglev, ring, split_mix, unit};

use super::PickParams;
use super::load::EndpointLoad;

/// The endpoints of a service or subset. A group is built once per endpoint change, and refers to
/// its members by index.
#[derive(Debug)]
pub(super) struct EndpointGroup {
    source: Arc<ServiceEndpoints>,
    /// Every endpoint in the subset, whatever its state, because hash keys are assigned by
    /// membership and not by health.
    members: Vec<GroupMember>,
    /// The healthy members and the suspect members. In each tier, those in the local zone come
    /// first.
    tiers: [Vec<u32>; 2],
    /// Both tiers together. Empty if there are no suspect members.
    usable: Vec<u32>,
    /// The members whose node's lease has expired, if no member is usable. Such a host may only
    /// have lost its control servers.
    last_resort: Vec<u32>,
    /// The number of members in the local zone that are expected to be usable.
    local_zone_count: usize,
    /// Whether all members have the same weight.
    equal_weights: bool,
    /// Whether the members are addresses of an external service.
    is_external: bool,
    /// When the newest member became usable, unless all did so at the same time.
    youngest_ns: Option<u64>,
    last_used_ns: AtomicU64,
    round_robin_counter: AtomicU64,
    ring: OnceLock<Arc<Table>>,
    maglev: OnceLock<Arc<Table>>,
}

#[derive(Debug)]
struct GroupMember {
    /// The member's index in the `ServiceEndpoints` resource.
    endpoint_index: usize,
    weight: u32,
    in_local_zone: bool,
    usable_since_ns: u64,
    load: Arc<EndpointLoad>,
}

/// The per-request inputs of a pick.
#[derive(Clone, Copy, Debug)]
pub(super) struct PickContext<'a> {
    pub(super) balance: &'a Balance,
    pub(super) key: Option<u64>,
    /// A random number.
    pub(super) draw: u64,
    /// A value in `[0, 1)` from a sequence that is evenly spread over requests.
    pub(super) point: f64,
    pub(super) now_ns: u64,
    /// Whether panic mode applies, in which case zones are ignored.
    pub(super) in_panic_mode: bool,
    /// The number of eligible members in the local zone before excluding those that this request
    /// has tried. `None` on the first attempt.
    pub(super) local_zone_count: Option<usize>,
}

impl EndpointGroup {
    pub(super) fn new(
        params: &PickParams<'_>, zone: Option<&ZoneName>,
        load: impl Fn(&Endpoint) -> Arc<EndpointLoad>, now_ns: u64,
    ) -> Self {
        let in_subset =
            |e: &Endpoint| params.subset.is_none_or(|subset| e.subsets.contains(subset));
        let (all, mut last_resort) = (params.endpoints.endpoints.iter().enumerate(), Vec::new());
        let (mut members, mut tiers, mut local_zone_count) =
            (Vec::new(), [Vec::new(), Vec::new()], 0);
        for (endpoint_index, endpoint) in all.filter(|(_, endpoint)| in_subset(endpoint)) {
            let number = u32::try_from(members.len()).unwrap_or(u32::MAX);
            let load = load(endpoint);
            let usable_since_ns = load.set_usable(endpoint.state.usable(), now_ns);
            let is_local_zone = zone.is_some() && endpoint.zone.as_ref() == zone;
            members.push(GroupMember {
                endpoint_index,
                weight: endpoint.weight,
                in_local_zone: is_local_zone,
                usable_since_ns,
                load,
            });
            match endpoint.state {
                EndpointState::Healthy => tiers[0].push(number),
                EndpointState::Suspect => tiers[1].push(number),
                EndpointState::Gone => last_resort.push(number),
                EndpointState::Critical | EndpointState::Draining => {}
            }
            local_zone_count +=
                usize::from(is_local_zone && endpoint.state != EndpointState::Draining);
        }
        let is_other_zone =
            |at: &u32| members.get(*at as usize).is_some_and(|member| !member.in_local_zone);
        let mut usable = if tiers[1].is_empty() { Vec::new() } else { tiers.concat() };
        if params.is_external || tiers.iter().any(|tier| !tier.is_empty()) {
            last_resort = Vec::new();
        }
        tiers
            .iter_mut()
            .chain([&mut usable, &mut last_resort])
            .for_each(|tier| tier.sort_by_key(is_other_zone));
        let ages = || {
            tiers.iter().flatten().filter_map(|at| Some(members.get(*at as usize)?.usable_since_ns))
        };
        let youngest_ns = ages().max().filter(|youngest| ages().min() != Some(*youngest));
        Self {
            source: Arc::clone(params.endpoints),
            is_external: params.is_external,
            local_zone_count,
            equal_weights: members.windows(2).all(|two| two[0].weight == two[1].weight),
            youngest_ns,
            last_used_ns: AtomicU64::new(now_ns),
            // Otherwise every worker on every host would send its first request to the first
            // endpoint.
            round_robin_counter: AtomicU64::new(split_mix(now_ns)),
            members,
            tiers,
            usable,
            last_resort,
            ring: OnceLock::new(),
            maglev: OnceLock::new(),
        }
    }

    /// Returns whether the group was built from `endpoints`.
    pub(super) fn is_built_from(&self, endpoints: &Arc<ServiceEndpoints>) -> bool {
        Arc::ptr_eq(&self.source, endpoints)
    }

    /// Returns whether the group was built from a newer revision than `endpoints`.
    pub(super) fn is_newer(&self, endpoints: &ServiceEndpoints) -> bool {
        self.source.revision > endpoints.revision
    }

    pub(super) fn mark_used(&self, now_ns: u64) {
        self.last_used_ns.store(now_ns, Ordering::Relaxed);
    }

    pub(super) fn used_ns(&self) -> u64 {
        self.last_used_ns.load(Ordering::Relaxed)
    }

    /// Acquires the kinds of hash table that `previous` had. They are reused if the membership is
    /// unchanged.
    pub(super) fn inherit_tables(&self, previous: &Self, tables: &HashTableCache) {
        if previous.ring.get().is_some() {
            self.ring(tables);
        }
        if previous.maglev.get().is_some() {
            self.maglev(tables);
        }
    }

    /// Returns the indexes of the usable members in priority tiers. The tiers are merged if the
    /// healthy members are so few that they would be overloaded.
    pub(super) fn tiers(&self, panic_percent: u32) -> [&[u32]; 2] {
        let [healthy, suspect] = &self.tiers;
        // The second tier of an external service holds its backup endpoints.
        let all = healthy.len() + suspect.len();
        match locality::panics(healthy.len(), all, panic_percent) && !self.is_external {
            true => [&self.usable, &[]],
            false => [healthy, suspect],
        }
    }

    /// Returns the members to try when none is usable.
    pub(super) fn last_resort(&self) -> &[u32] {
        &self.last_resort
    }

    /// Returns the index in the `ServiceEndpoints` resource of member `at`.
    pub(super) fn endpoint_index(&self, at: u32) -> usize {
        self.members.get(at as usize).map_or(usize::MAX, |member| member.endpoint_index)
    }

    pub(super) fn load(&self, at: u32) -> Option<&EndpointLoad> {
        self.members.get(at as usize).map(|member| &*member.load)
    }

    /// Chooses a member of `pool`, in which members of the local zone must come first.
    pub(super) fn choose(
        &self, pool: &[u32], context: &PickContext<'_>, tables: &HashTableCache,
    ) -> Option<u32> {
        let pool = self.select_zone(pool, context);
        let window_ns = self.window_ns(context.balance, context.now_ns);
        let in_slow_start = window_ns > 0;
        let ramp = |member: &GroupMember| {
            ramp(context.now_ns.saturating_sub(member.usable_since_ns), window_ns)
        };
        let member = |index: usize| self.members.get(*pool.get(index)? as usize);
        if let Some(table) = self.table(&context.balance.by, tables) {
            let max = if in_slow_start {
                max_of(pool.len(), |i| member(i).map_or(0.0, ramp))
            } else {
                1.0
            };
            return self.choose_by_key(&table, pool, context, |member| ramp(member) / max);
        }
        let effective_weight =
            |index: usize| member(index).map_or(0.0, |m| f64::from(m.weight) * ramp(m));
        let is_even = self.equal_weights && !in_slow_start;
        let max = if is_even { 1.0 } else { max_of(pool.len(), effective_weight) };
        let share = |index: usize| if is_even { 1.0 } else { effective_weight(index) / max };
        let cheaper = |cost: &dyn Fn(usize) -> Cost| match is_even {
            true => choice::cheaper(pool.len(), context.draw, cost),
            false => {
                choice::cheaper_by_share(pool.len(), (context.point, context.draw), share, cost)
            }
        };
        let index = match context.balance.by {
            Balancer::Ewma => cheaper(&|index| {
                member(index).map_or(Cost::MOST, |m| m.load.cost(share(index), context.now_ns))
            }),
            Balancer::LeastRequest => cheaper(&|index| {
                let load = |m: &GroupMember| m.load.outstanding() / share(index);
                member(index).map_or(Cost::MOST, |m| Cost { each: 1.0, load: load(m) })
            }),
            Balancer::RoundRobin => {
                let turn = self.round_robin_counter.fetch_add(1, Ordering::Relaxed);
                match is_even {
                    true => turn.checked_rem(pool.len() as u64).map(|index| index as usize),
                    false => choice::at(pool.len(), choice::turn(turn), share),
                }
            }
            Balancer::Random | Balancer::RingHash(_) | Balancer::Maglev(_) => {
                choice::at(pool.len(), context.point, share)
            }
        };
        index.and_then(|index| pool.get(index)).copied()
    }

    /// Returns the slow-start factor of a member that has been usable since `since_ns`.
    pub(super) fn slow_start_factor(&self, since_ns: u64, balance: &Balance, now_ns: u64) -> f64 {
        ramp(now_ns.saturating_sub(since_ns), self.window_ns(balance, now_ns))
    }

    /// Returns the slow-start window, or 0 if no slow start is in progress because all members
    /// appeared together or the newest has reached its full weight.
    fn window_ns(&self, balance: &Balance, now_ns: u64) -> u64 {
        let window_ns = balance.slow_start_ms.map_or(0, |ms| ms.saturating_mul(1_000_000));
        let in_slow_start =
            self.youngest_ns.is_some_and(|it| now_ns < it.saturating_add(window_ns));
        if in_slow_start { window_ns } else { 0 }
    }

    /// Returns either the members of `pool` in the local zone or those in other zones.
    fn select_zone<'p>(&self, pool: &'p [u32], context: &PickContext<'_>) -> &'p [u32] {
        let Some(locality) = context.balance.locality.filter(|_| !context.in_panic_mode) else {
            return pool;
        };
        let is_local_zone =
            |at: &u32| self.members.get(*at as usize).is_some_and(|member| member.in_local_zone);
        let (near, far) = pool.split_at(pool.partition_point(is_local_zone));
        let eligible = context.local_zone_count.unwrap_or(near.len());
        let staying = locality::staying(eligible, self.local_zone_count, locality.spill_percent);
        // Requests with the same key either all stay in the zone or all leave it.
        let stays = unit(split_mix(context.key.unwrap_or(context.draw))) < staying;
        if far.is_empty() || (stays && !near.is_empty()) { near } else { far }
    }

    /// Returns the number of members of `pool` in the local zone.
    pub(super) fn count_in_local_zone(&self, pool: &[u32]) -> usize {
        let is_local_zone =
            |at: &&u32| self.members.get(**at as usize).is_some_and(|member| member.in_local_zone);
        pool.iter().filter(is_local_zone).count()
    }

    fn table(&self, by: &Balancer, tables: &HashTableCache) -> Option<Arc<Table>> {
        match by {
            Balancer::RingHash(_) => Some(self.ring(tables)),
            Balancer::Maglev(_) => Some(self.maglev(tables)),
            Balancer::Ewma | Balancer::RoundRobin | Balancer::LeastRequest | Balancer::Random => {
                None
            }
        }
    }

    /// Returns the member of `pool` that the hash key prefers. During slow start, a new member only
    /// receives a growing fraction of its keys.
    fn choose_by_key(
        &self, table: &Table, pool: &[u32], context: &PickContext<'_>,
        share: impl Fn(&GroupMember) -> f64,
    ) -> Option<u32> {
        let key = context.key.unwrap_or(context.draw);
        let ready = |at: usize| {
            let drawn = |member: &GroupMember| unit(split_mix(key ^ at as u64)) < share(member);
            pool.contains(&(at as u32)) && self.members.get(at).is_some_and(drawn)
        };
        let picked = table.pick(key, ready).and_then(|at| u32::try_from(at).ok());
        // Fall back to a member whose weight is too small to get a slot.
        picked.or_else(|| pool.first().copied())
    }

    fn ring(&self, tables: &HashTableCache) -> Arc<Table> {
        Arc::clone(self.ring.get_or_init(|| tables.get(1, ring::place, &self.table_members())))
    }

    fn maglev(&self, tables: &HashTableCache) -> Arc<Table> {
        Arc::clone(self.maglev.get_or_init(|| tables.get(2, maglev::fill, &self.table_members())))
    }

    fn table_members(&self) -> Vec<TableMember> {
        let name = |e: &Endpoint| {
            // An external address must hash the same on all hosts, but each host lists itself as
            // its node.
            let node = if self.is_external { "" } else { e.node.as_str() };
            hash([node.as_bytes(), e.instance.as_str().as_bytes()])
        };
        let all = self.members.iter();
        all.filter_map(|member| {
            let endpoint = self.source.endpoints.get(member.endpoint_index)?;
            Some(TableMember { hash: name(endpoint), weight: member.weight })
        })
        .collect()
    }
}

fn max_of(len: usize, of: impl Fn(usize) -> f64) -> f64 {
    (0..len).map(of).fold(f64::MIN_POSITIVE, f64::max)
}

/// The ring hash and Maglev tables in use on this host, shared by all workers. Each is built once
/// and freed with the last group that uses it.
#[derive(Debug, Default)]
pub(crate) struct HashTableCache(Mutex<HashMap<u64, Weak<Table>>>);

impl HashTableCache {
    /// Returns the table that `make` builds from `members`. `kind` distinguishes the table types.
    fn get(
        &self, kind: u64, make: fn(&[TableMember]) -> Table, members: &[TableMember],
    ) -> Arc<Table> {
        let step =
            |id, one: &TableMember| split_mix(split_mix(id ^ one.hash) ^ u64::from(one.weight));
        let id = members.iter().fold(kind, step);
        let mut tables = self.0.lock().unpoisoned();
        if let Some(table) = tables.get(&id).and_then(Weak::upgrade) {
            return table;
        }
        tables.retain(|_, table| table.strong_count() > 0);
        // Build under the lock, so that other workers wait instead of building the same table.
        let table = Arc::new(make(members));
        tables.insert(id, Arc::downgrade(&table));
        table
    }

    #[cfg(test)]
    pub(super) fn held(&self) -> usize {
        let tables = self.0.lock().unpoisoned();
        tables.values().filter(|table| table.strong_count() > 0).count()
    }
}
