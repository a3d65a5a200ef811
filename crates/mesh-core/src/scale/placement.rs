//! Spreads instances over zones, and then over hosts.

use std::collections::BTreeMap;

use crate::api::PoolStatus;

/// Changes `running` in the available `pools` until their sum is as close to `total` as possible.
pub(super) fn place(pools: &mut [PoolStatus], total: u32) {
    let current: u32 = pools.iter().map(counted).sum();
    let (mut zones, mut nodes) =
        (Tally::new(pools, |pool| &pool.zone), Tally::new(pools, |pool| &pool.node));
    let step = if total > current { 1 } else { -1 };
    for _ in 0..total.abs_diff(current) {
        let candidates =
            pools.iter_mut().enumerate().filter(|(_, pool)| pool.available && pool.reporting);
        let chosen = if total > current {
            candidates
                .filter(|(_, pool)| pool.running < pool.slots && !pool.backing_off)
                .min_by_key(|(at, pool)| (pool.error.is_some(), zones.get(*at), nodes.get(*at)))
        } else {
            candidates.filter(|(_, pool)| pool.running > 0).max_by_key(|(at, pool)| {
                (pool.running > pool.ready, zones.get(*at), nodes.get(*at))
            })
        };
        let Some((at, pool)) = chosen else { return };
        pool.running = pool.running.saturating_add_signed(step);
        zones.add(at, step);
        nodes.add(at, step);
    }
}

/// Returns a healthy pool on another host, if one host has all of several ready instances.
pub(super) fn second_host(pools: &[PoolStatus]) -> Option<&PoolStatus> {
    let available = || pools.iter().filter(|pool| pool.available);
    let ready = |pool: &PoolStatus| pool.ready.min(pool.running);
    let only = &available().find(|pool| ready(pool) > 0)?.node;
    let others = || available().filter(|pool| pool.node != *only);
    if available().map(ready).sum::<u32>() < 2 || others().any(|pool| ready(pool) > 0) {
        return None;
    }
    let healthy =
        others().filter(|pool| pool.reporting && !pool.backing_off && pool.error.is_none());
    healthy.max_by_key(|pool| pool.running)
}

/// Returns the instances of `pool` that count toward the total.
pub(super) fn counted(pool: &PoolStatus) -> u32 {
    if pool.available { pool.running } else { 0 }
}

/// The number of instances per zone or per node, looked up by the index of a pool.
struct Tally {
    /// For each pool, the index of the first pool with the same key.
    firsts: Vec<usize>,
    counts: Vec<u32>,
}

impl Tally {
    fn new<K: Ord>(pools: &[PoolStatus], key: impl Fn(&PoolStatus) -> &K) -> Self {
        let mut first_by_key = BTreeMap::new();
        let mut tally = Self { firsts: Vec::new(), counts: vec![0; pools.len()] };
        for (at, pool) in pools.iter().enumerate() {
            let first = *first_by_key.entry(key(pool)).or_insert(at);
            tally.firsts.push(first);
            tally.counts[first] += counted(pool);
        }
        tally
    }

    fn get(&self, pool: usize) -> u32 {
        self.counts[self.firsts[pool]]
    }

    fn add(&mut self, pool: usize, step: i32) {
        self.counts[self.firsts[pool]] = self.get(pool).saturating_add_signed(step);
    }
}
