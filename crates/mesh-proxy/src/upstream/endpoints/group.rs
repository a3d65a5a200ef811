//! [`Group`]: the endpoints of a service, or of a subset, made ready to choose among.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use hashbrown::HashMap;
use mesh_core::name::ZoneName;
use mesh_core::resource::{Balance, Balancer, Endpoint, EndpointState, ServiceEndpoints};
use mesh_traffic::balance::choice::Cost;
use mesh_traffic::balance::slow_start::ramp;
use mesh_traffic::balance::table::{Placed, Table};
use mesh_traffic::balance::{choice, hash, locality, maglev, ring, split_mix, unit};

use super::Choice;
use super::load::Load;

/// Made once for each change of the endpoints, and called by numbers from then on.
#[derive(Debug)]
pub(super) struct Group {
    of: Arc<ServiceEndpoints>,
    /// All in the subset, whatever their state: keys go by who there is, not by how they fare.
    members: Vec<Member>,
    /// The healthy ones, and the suspect ones; in each those of the own zone first.
    tiers: [Vec<u32>; 2],
    /// Both together, if there are any of the second.
    usable: Vec<u32>,
    /// Those of the own zone that should be usable.
    near: usize,
    /// Whether all have the same weight.
    even: bool,
    /// See [`Choice::is_outside`].
    is_outside: bool,
    /// When the last one came, if not all came at once.
    youngest_ns: Option<u64>,
    used_ns: AtomicU64,
    turns: AtomicU64,
    ring: OnceLock<Arc<Table>>,
    maglev: OnceLock<Arc<Table>>,
}

#[derive(Debug)]
struct Member {
    /// Its place in the resource.
    place: usize,
    weight: u32,
    near: bool,
    since_ns: u64,
    load: Arc<Load>,
}

/// What a choice goes by, besides the group.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asked<'a> {
    pub(super) balance: &'a Balance,
    pub(super) key: Option<u64>,
    /// Any number, by chance.
    pub(super) draw: u64,
    /// From 0 to below 1, by turns: spread evenly over calls.
    pub(super) point: f64,
    pub(super) now_ns: u64,
    /// So few are trusted that zones do not count.
    pub(super) panics: bool,
    /// How many of the own zone were fit before those went that this call has tried; `None` if none has.
    pub(super) near: Option<usize>,
}

impl Group {
    pub(super) fn new(
        choice: &Choice<'_>, zone: Option<&ZoneName>, load: impl Fn(&Endpoint) -> Arc<Load>,
        now_ns: u64,
    ) -> Self {
        let in_subset =
            |e: &Endpoint| choice.subset.is_none_or(|subset| e.subsets.contains(subset));
        let all = choice.endpoints.endpoints.iter().enumerate();
        let (mut members, mut tiers, mut near) = (Vec::new(), [Vec::new(), Vec::new()], 0);
        for (place, endpoint) in all.filter(|(_, endpoint)| in_subset(endpoint)) {
            let number = u32::try_from(members.len()).unwrap_or(u32::MAX);
            let load = load(endpoint);
            let since_ns = load.seen(endpoint.state.usable(), now_ns);
            let is_near = zone.is_some() && endpoint.zone.as_ref() == zone;
            members.push(Member { place, weight: endpoint.weight, near: is_near, since_ns, load });
            match endpoint.state {
                EndpointState::Healthy => tiers[0].push(number),
                EndpointState::Suspect => tiers[1].push(number),
                EndpointState::Critical | EndpointState::Draining | EndpointState::Gone => {}
            }
            near += usize::from(is_near && endpoint.state != EndpointState::Draining);
        }
        let is_far = |at: &u32| members.get(*at as usize).is_some_and(|member| !member.near);
        let mut usable = if tiers[1].is_empty() { Vec::new() } else { tiers.concat() };
        tiers.iter_mut().chain([&mut usable]).for_each(|tier| tier.sort_by_key(is_far));
        let ages =
            || tiers.iter().flatten().filter_map(|at| Some(members.get(*at as usize)?.since_ns));
        let youngest_ns = ages().max().filter(|youngest| ages().min() != Some(*youngest));
        Self {
            of: Arc::clone(choice.endpoints),
            is_outside: choice.is_outside,
            near,
            even: members.windows(2).all(|two| two[0].weight == two[1].weight),
            youngest_ns,
            used_ns: AtomicU64::new(now_ns),
            // or the first endpoint would have the first call of every worker and host
            turns: AtomicU64::new(split_mix(now_ns)),
            members,
            tiers,
            usable,
            ring: OnceLock::new(),
            maglev: OnceLock::new(),
        }
    }

    /// Whether it was made of `endpoints`.
    pub(super) fn is_of(&self, endpoints: &Arc<ServiceEndpoints>) -> bool {
        Arc::ptr_eq(&self.of, endpoints)
    }

    /// Whether it was made of later ones than `endpoints`.
    pub(super) fn is_newer(&self, endpoints: &ServiceEndpoints) -> bool {
        self.of.revision > endpoints.revision
    }

    pub(super) fn used(&self, now_ns: u64) {
        self.used_ns.store(now_ns, Ordering::Relaxed);
    }

    pub(super) fn used_ns(&self) -> u64 {
        self.used_ns.load(Ordering::Relaxed)
    }

    /// Has the tables that `last` had, which are the same if the same endpoints are there.
    pub(super) fn take_over(&self, last: &Self, tables: &Tables) {
        if last.ring.get().is_some() {
            self.ring(tables);
        }
        if last.maglev.get().is_some() {
            self.maglev(tables);
        }
    }

    /// Numbers of those that may be used: better ones first, unless these are so few that they would be
    /// overloaded.
    pub(super) fn tiers(&self, panic_percent: u32) -> [&[u32]; 2] {
        let [healthy, suspect] = &self.tiers;
        match locality::panics(healthy.len(), healthy.len() + suspect.len(), panic_percent) {
            true => [&self.usable, &[]],
            false => [healthy, suspect],
        }
    }

    /// The place in the resource of number `at`.
    pub(super) fn place(&self, at: u32) -> usize {
        self.members.get(at as usize).map_or(usize::MAX, |member| member.place)
    }

    pub(super) fn load(&self, at: u32) -> Option<&Load> {
        self.members.get(at as usize).map(|member| &*member.load)
    }

    /// One of `pool`, which holds those of the own zone first.
    pub(super) fn choose(&self, pool: &[u32], asked: &Asked<'_>, tables: &Tables) -> Option<u32> {
        let pool = self.in_zone(pool, asked);
        let window_ns = self.window_ns(asked.balance, asked.now_ns);
        let ramps = window_ns > 0;
        let ramp = |member: &Member| ramp(asked.now_ns.saturating_sub(member.since_ns), window_ns);
        let member = |index: usize| self.members.get(*pool.get(index)? as usize);
        if let Some(table) = self.table(&asked.balance.by, tables) {
            let most = if ramps { most(pool.len(), |i| member(i).map_or(0.0, ramp)) } else { 1.0 };
            return self.by_key(&table, pool, asked, |member| ramp(member) / most);
        }
        let due = |index: usize| member(index).map_or(0.0, |m| f64::from(m.weight) * ramp(m));
        let is_even = self.even && !ramps;
        let most = if is_even { 1.0 } else { most(pool.len(), due) };
        let share = |index: usize| if is_even { 1.0 } else { due(index) / most };
        let cheaper = |cost: &dyn Fn(usize) -> Cost| match is_even {
            true => choice::cheaper(pool.len(), asked.draw, cost),
            false => choice::cheaper_by_share(pool.len(), (asked.point, asked.draw), share, cost),
        };
        let index = match asked.balance.by {
            Balancer::Ewma => cheaper(&|index| {
                member(index).map_or(Cost::MOST, |m| m.load.cost(share(index), asked.now_ns))
            }),
            Balancer::LeastRequest => cheaper(&|index| {
                let load = |m: &Member| m.load.outstanding() / share(index);
                member(index).map_or(Cost::MOST, |m| Cost { each: 1.0, load: load(m) })
            }),
            Balancer::RoundRobin => {
                let turn = self.turns.fetch_add(1, Ordering::Relaxed);
                match is_even {
                    true => turn.checked_rem(pool.len() as u64).map(|index| index as usize),
                    false => choice::at(pool.len(), choice::turn(turn), share),
                }
            }
            Balancer::Random | Balancer::RingHash(_) | Balancer::Maglev(_) => {
                choice::at(pool.len(), asked.point, share)
            }
        };
        index.and_then(|index| pool.get(index)).copied()
    }

    /// The part of its share that one gets now which may be used since `since_ns`.
    pub(super) fn part(&self, since_ns: u64, balance: &Balance, now_ns: u64) -> f64 {
        ramp(now_ns.saturating_sub(since_ns), self.window_ns(balance, now_ns))
    }

    /// How long a slow start takes; 0 if none is under way: all came at once, or the last one has all
    /// of its share.
    fn window_ns(&self, balance: &Balance, now_ns: u64) -> u64 {
        let window_ns = balance.slow_start_ms.map_or(0, |ms| ms.saturating_mul(1_000_000));
        let ramps = self.youngest_ns.is_some_and(|it| now_ns < it.saturating_add(window_ns));
        if ramps { window_ns } else { 0 }
    }

    /// The part of `pool` in the own zone, or the one beyond.
    fn in_zone<'p>(&self, pool: &'p [u32], asked: &Asked<'_>) -> &'p [u32] {
        let Some(locality) = asked.balance.locality.filter(|_| !asked.panics) else { return pool };
        let is_near = |at: &u32| self.members.get(*at as usize).is_some_and(|member| member.near);
        let (near, far) = pool.split_at(pool.partition_point(is_near));
        let fit = asked.near.unwrap_or(near.len());
        let staying = locality::staying(fit, self.near, locality.spill_percent);
        // the calls of one key stay, or leave, together
        let stays = unit(split_mix(asked.key.unwrap_or(asked.draw))) < staying;
        if far.is_empty() || (stays && !near.is_empty()) { near } else { far }
    }

    /// How many of `pool` are in the own zone.
    pub(super) fn near_of(&self, pool: &[u32]) -> usize {
        let is_near = |at: &&u32| self.members.get(**at as usize).is_some_and(|member| member.near);
        pool.iter().filter(is_near).count()
    }

    fn table(&self, by: &Balancer, tables: &Tables) -> Option<Arc<Table>> {
        match by {
            Balancer::RingHash(_) => Some(self.ring(tables)),
            Balancer::Maglev(_) => Some(self.maglev(tables)),
            Balancer::Ewma | Balancer::RoundRobin | Balancer::LeastRequest | Balancer::Random => {
                None
            }
        }
    }

    /// The first of `pool` that the key prefers. In a slow start only a part of the keys, which
    /// grows, goes to one that is new.
    fn by_key(
        &self, table: &Table, pool: &[u32], asked: &Asked<'_>, share: impl Fn(&Member) -> f64,
    ) -> Option<u32> {
        let key = asked.key.unwrap_or(asked.draw);
        let ready = |at: usize| {
            let drawn = |member: &Member| unit(split_mix(key ^ at as u64)) < share(member);
            pool.contains(&(at as u32)) && self.members.get(at).is_some_and(drawn)
        };
        let picked = table.pick(key, ready).and_then(|at| u32::try_from(at).ok());
        // one that is too light for a slot
        picked.or_else(|| pool.first().copied())
    }

    fn ring(&self, tables: &Tables) -> Arc<Table> {
        Arc::clone(self.ring.get_or_init(|| tables.get(1, ring::place, &self.placed())))
    }

    fn maglev(&self, tables: &Tables) -> Arc<Table> {
        Arc::clone(self.maglev.get_or_init(|| tables.get(2, maglev::fill, &self.placed())))
    }

    fn placed(&self) -> Vec<Placed> {
        let name = |e: &Endpoint| {
            // an address outside is the same for all hosts, each of which is the node of its own
            let node = if self.is_outside { "" } else { e.node.as_str() };
            hash([node.as_bytes(), e.instance.as_str().as_bytes()])
        };
        let all = self.members.iter();
        all.filter_map(|member| {
            let endpoint = self.of.endpoints.get(member.place)?;
            Some(Placed { hash: name(endpoint), weight: member.weight })
        })
        .collect()
    }
}

fn most(len: usize, of: impl Fn(usize) -> f64) -> f64 {
    (0..len).map(of).fold(f64::MIN_POSITIVE, f64::max)
}

/// The tables in use on this host, shared by its workers: each is made once, and gone with the last
/// group that has it.
#[derive(Debug, Default)]
pub(crate) struct Tables(Mutex<HashMap<u64, Weak<Table>>>);

impl Tables {
    /// The table that `make` makes of `members`; `kind` tells makers apart.
    fn get(&self, kind: u64, make: fn(&[Placed]) -> Table, members: &[Placed]) -> Arc<Table> {
        let step = |id, one: &Placed| split_mix(split_mix(id ^ one.hash) ^ u64::from(one.weight));
        let id = members.iter().fold(kind, step);
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(table) = known.get(&id).and_then(Weak::upgrade) {
            return table;
        }
        known.retain(|_, table| table.strong_count() > 0);
        // within the lock, so that other workers wait for it and do not make it too
        let table = Arc::new(make(members));
        known.insert(id, Arc::downgrade(&table));
        table
    }

    #[cfg(test)]
    pub(super) fn held(&self) -> usize {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.values().filter(|table| table.strong_count() > 0).count()
    }
}
