//! Storage for pooled links, by worker and key, under one host-wide limit. The state is ephemeral.

use std::collections::{BTreeSet, HashSet};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use hashbrown::HashMap;
use mesh_core::identity::SpiffeId;
use mesh_link::{LinkClient, Load};
use mesh_sys::sync::Unpoisoned;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::LinkKey;
use super::choose::{LinkChoice, SaturationReason, choose};
use super::metrics::{LinkMetrics, RetireReason};
use super::reachability::Suspects;
use super::segments::SegmentCounts;
use crate::upstream::pool::choose::LINKS_PER_KEY_MAX;

/// Eviction closes the link limit divided by this value at once, so that the links do not all have
/// to be reopened.
const LINKS_EVICTED: usize = 16;

/// How often a request that is waiting for pool capacity checks for links that have become idle.
const POOL_SLOT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The number of requests within `BORROWED_WITHIN` that use another worker's link before a worker
/// opens its own.
const BORROWED_MAX: u32 = 8;

/// The window for counting requests that use another worker's link.
const BORROWED_WITHIN: Duration = Duration::from_secs(30);

/// The initial delay before retrying a failed prewarm. It doubles each time.
pub(crate) const WARM_RETRY: Duration = Duration::from_secs(1);

/// The maximum delay before retrying a failed prewarm.
pub(crate) const WARM_RETRY_MAX: Duration = Duration::from_secs(60);

/// All links of the host, in one table per worker.
#[derive(Debug)]
pub(crate) struct LinkPool {
    tables: Box<[SlotTable]>,
    /// One permit for each link that may be open.
    permits: Arc<Semaphore>,
    /// For callers that have few links, while those of others fill the pool.
    reserve: Arc<Semaphore>,
    max: usize,
    /// The number of requests waiting for a permit.
    waiting: AtomicUsize,
    eviction: Mutex<EvictionState>,
    /// The declared (caller, service) pairs. The last link of such a pair is never closed for being
    /// idle.
    declared: Mutex<BTreeSet<(SpiffeId, SpiffeId)>>,
    /// The origin of the pool's clock.
    origin: Instant,
    /// Notified when links may need to be opened in advance.
    pub(super) changed: Notify,
    stopped: AtomicBool,
    pub(super) metrics: LinkMetrics,
    pub(super) suspects: Suspects,
    pub(crate) segments: Arc<SegmentCounts>,
}

type SlotTable = Mutex<HashMap<LinkKey, Arc<LinkSlot>>>;

/// A permit that is held for as long as its link is open.
pub(super) type LinkPermit = Arc<OwnedSemaphorePermit>;

/// The state of the most recent eviction.
#[derive(Debug, Default)]
struct EvictionState {
    /// The permits that are about to be released.
    pending_permits: Vec<Weak<OwnedSemaphorePermit>>,
    /// The earliest time for the next scan, set when too few links were idle.
    next_scan_at: u64,
}

/// The links for one key on one worker, and the state that is kept for the key even without links.
#[derive(Debug, Default)]
pub(super) struct LinkSlot {
    state: Mutex<SlotState>,
    /// Held while connecting, so that a cold key opens only one link.
    pub(super) connecting: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Default)]
struct SlotState {
    /// The links that accept new streams, in order of preference.
    links: Vec<Arc<PooledLink>>,
    /// When a request last asked for this key, in milliseconds of the pool's clock.
    last_used: Option<u64>,
    /// The start of the current window, and the number of requests in it that borrowed another
    /// worker's link.
    borrowed: (u64, u32),
    /// Whether a link is being opened in the background.
    opening: bool,
    /// After a failure, the earliest time for the next background attempt.
    retry_at: u64,
    failures: u32,
}

/// One pooled link.
#[derive(Debug)]
pub(super) struct PooledLink {
    pub(super) link: LinkClient,
    last_used: AtomicU64,
    /// Whether a replacement is due.
    pub(super) aging: AtomicBool,
    permit: Weak<OwnedSemaphorePermit>,
}

/// The state of one key on one worker, as input for prewarming.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SlotStatus {
    pub(super) key: LinkKey,
    pub(super) worker: usize,
    /// The number of links that accept streams, and how many of those are due for replacement.
    pub(super) open: usize,
    pub(super) aging: usize,
    /// The time since a request last asked for this key.
    pub(super) since_last_use: Option<Duration>,
    /// Whether no link should be opened now, because an attempt is in progress or has just failed.
    pub(super) blocked: bool,
}

/// The result of looking for a link without waiting.
pub(super) enum LinkLookup {
    Link(LinkClient),
    /// The link is usable but saturated, so another should be opened.
    Saturated(LinkClient, SaturationReason),
    Miss,
}

impl LinkPool {
    /// Creates an empty pool that allows `max` open links.
    pub(crate) fn new(workers: usize, max: usize, metrics: LinkMetrics) -> Arc<Self> {
        let max = max.max(1);
        Arc::new(Self {
            tables: (0..workers.max(1)).map(|_| SlotTable::default()).collect(),
            permits: Arc::new(Semaphore::new(max)),
            reserve: Arc::new(Semaphore::new(max / 8)),
            max,
            waiting: AtomicUsize::new(0),
            eviction: Mutex::default(),
            declared: Mutex::default(),
            origin: Instant::now(),
            changed: Notify::new(),
            segments: Arc::default(),
            stopped: AtomicBool::new(false),
            metrics,
            suspects: Suspects::default(),
        })
    }

    /// Returns the slot of `key` on `worker`, creating it if necessary.
    pub(super) fn slot(&self, worker: usize, key: &LinkKey) -> Arc<LinkSlot> {
        let mut table = self.tables[worker].lock().unpoisoned();
        if let Some(slot) = table.get(key) {
            return Arc::clone(slot);
        }
        if table.len() >= self.max {
            // Keep slots that a waiting request still holds.
            table.retain(|_, slot| Arc::strong_count(slot) > 1 || !slot.state().links.is_empty());
        }
        Arc::clone(table.entry(key.clone()).or_default())
    }

    /// Finds another worker's link for a key that this worker has none for. A saturated link is
    /// only returned if there is no other.
    pub(super) fn borrow(&self, worker: usize, key: &LinkKey) -> LinkLookup {
        let mut best = LinkLookup::Miss;
        for (_, table) in self.tables.iter().enumerate().filter(|(index, _)| *index != worker) {
            let Some(slot) = table.lock().unpoisoned().get(key).cloned() else { continue };
            match slot.find(self.now()) {
                LinkLookup::Link(link) => return LinkLookup::Link(link),
                saturated @ LinkLookup::Saturated(..) => best = saturated,
                LinkLookup::Miss => {}
            }
        }
        best
    }

    /// Acquires a permit for one more link of `source`, evicting idle links if necessary. Waits if all links
    /// are busy, so the caller must apply a timeout. Cancel safe.
    pub(super) async fn acquire_permit(&self, source: &SpiffeId) -> Option<LinkPermit> {
        if let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() {
            return Some(Arc::new(permit));
        }
        let _waiting = WaiterGuard::new(&self.waiting);
        // Reuse one future, so that it keeps its position in the queue.
        let mut acquiring = pin!(Arc::clone(&self.permits).acquire_owned());
        loop {
            self.evict();
            // Check again periodically, because links that are busy now may become idle.
            if let Ok(permit) = timeout(POOL_SLOT_POLL_INTERVAL, acquiring.as_mut()).await {
                return permit.ok().map(Arc::new);
            }
            if let Ok(permit) = Arc::clone(&self.reserve).try_acquire_owned()
                && self.links_of(source) < self.max / 16
            {
                return Some(Arc::new(permit));
            }
        }
    }

    fn links_of(&self, source: &SpiffeId) -> usize {
        let mut count = 0;
        for table in &self.tables {
            let table = table.lock().unpoisoned();
            let own = table.iter().filter(|(key, _)| key.source == *source);
            count += own.map(|(_, slot)| slot.state().links.len()).sum::<usize>();
        }
        count
    }

    /// Retires idle links if more requests are waiting than permits are about to be released. It
    /// retires as many as are missing, but at least a fixed fraction of the pool, so that not every
    /// new link has to scan all of them.
    fn evict(&self) {
        let mut eviction = self.eviction.lock().unpoisoned();
        eviction.pending_permits.retain(|permit| permit.strong_count() > 0);
        let (now, waiting) = (self.now(), self.waiting.load(Ordering::Relaxed));
        let missing = waiting.saturating_sub(eviction.pending_permits.len());
        if missing == 0 || now < eviction.next_scan_at {
            return;
        }
        for (slot, pooled) in self.idle_links().take(missing.max(self.max / LINKS_EVICTED)) {
            self.retire(&slot, &pooled, RetireReason::Evicted);
            // A stream may have started on it in the meantime.
            if pooled.link.in_flight() == 0 {
                eviction.pending_permits.push(Weak::clone(&pooled.permit));
            }
        }
        if eviction.pending_permits.len() < waiting {
            let pause = u64::try_from(POOL_SLOT_POLL_INTERVAL.as_millis()).unwrap_or(u64::MAX);
            eviction.next_scan_at = now.saturating_add(pause);
        }
    }

    /// Returns the idle links, least recently used first.
    fn idle_links(&self) -> impl Iterator<Item = (Arc<LinkSlot>, Arc<PooledLink>)> {
        let mut idle: Vec<(u64, Arc<LinkSlot>, Arc<PooledLink>)> = Vec::new();
        for table in &self.tables {
            for slot in table.lock().unpoisoned().values() {
                let pooled = slot.state().links.clone();
                let unused = pooled.into_iter().filter(|pooled| pooled.link.load().streams == 0);
                idle.extend(unused.map(|pooled| (pooled.last_used(), Arc::clone(slot), pooled)));
            }
        }
        idle.sort_unstable_by_key(|(used, ..)| *used);
        idle.into_iter().map(|(_, slot, pooled)| (slot, pooled))
    }

    /// Adds a new link as the least preferred one, and retires the links that it replaces.
    pub(super) fn insert(
        &self, slot: &LinkSlot, link: LinkClient, permit: &LinkPermit,
    ) -> Arc<PooledLink> {
        let (used, aging) = (AtomicU64::new(self.now()), AtomicBool::new(false));
        let pooled =
            Arc::new(PooledLink { link, last_used: used, aging, permit: Arc::downgrade(permit) });
        let mut state = slot.state();
        (state.failures, state.retry_at, state.borrowed) = (0, 0, (0, 0));
        let is_replaced = |pooled: &Arc<PooledLink>| {
            pooled.aging.load(Ordering::Relaxed) || !pooled.link.load().open
        };
        let (old, fresh): (Vec<_>, Vec<_>) = state.links.drain(..).partition(is_replaced);
        state.links = fresh;
        // If there is another link, the new one is the second choice.
        state.links.push(Arc::clone(&pooled));
        debug_assert!(
            state.links.len() <= LINKS_PER_KEY_MAX,
            "a key never has more than two links"
        );
        drop(state);
        for pooled in old {
            pooled.link.close_gracefully();
            self.metrics.retired(RetireReason::Aged);
        }
        if self.stopped.load(Ordering::SeqCst) {
            self.retire(slot, &pooled, RetireReason::Stopped);
        }
        pooled
    }

    /// Stops using the link for new streams, and lets open ones finish. Each link is counted only
    /// once.
    pub(super) fn retire(&self, slot: &LinkSlot, pooled: &Arc<PooledLink>, reason: RetireReason) {
        let mut state = slot.state();
        let before = state.links.len();
        state.links.retain(|other| !Arc::ptr_eq(other, pooled));
        let was_pooled = state.links.len() < before;
        drop(state);
        if was_pooled {
            self.metrics.retired(reason);
        }
        pooled.link.close_gracefully();
    }

    /// Sets which callers declare which services as upstreams.
    pub(super) fn set_declared(&self, pairs: BTreeSet<(SpiffeId, SpiffeId)>) {
        *self.declared.lock().unpoisoned() = pairs;
    }

    /// Retires an idle link, unless it is a caller's last link to a declared upstream, which the
    /// next request should find ready.
    pub(super) fn retire_idle(&self, key: &LinkKey, slot: &LinkSlot, pooled: &Arc<PooledLink>) {
        // Hold the lock, so that one link remains if several become idle at once.
        let declared = self.declared.lock().unpoisoned();
        let pair = (key.source.clone(), key.destination.clone());
        if !declared.contains(&pair) || self.count_links(&pair) > 1 {
            self.retire(slot, pooled, RetireReason::Idle);
        }
    }

    /// Returns the number of links from a caller to a service, across all of its agents.
    fn count_links(&self, (source, destination): &(SpiffeId, SpiffeId)) -> usize {
        let count_in = |table: &SlotTable| -> usize {
            let table = table.lock().unpoisoned();
            let own = table
                .iter()
                .filter(|(key, _)| key.source == *source && key.destination == *destination);
            own.map(|(_, slot)| slot.state().links.len()).sum()
        };
        self.tables.iter().map(count_in).sum()
    }

    /// Retires every link of `worker` for which `unwanted` returns `true`.
    pub(super) fn retire_all(
        &self, worker: usize, reason: RetireReason,
        unwanted: impl Fn(&LinkKey, &PooledLink) -> bool,
    ) {
        let slots: Vec<_> = self.tables[worker]
            .lock()
            .unpoisoned()
            .iter()
            .map(|(key, slot)| (key.clone(), Arc::clone(slot)))
            .collect();
        for (key, slot) in slots {
            let pooled = slot.state().links.clone();
            for pooled in pooled.iter().filter(|pooled| unwanted(&key, pooled)) {
                self.retire(&slot, pooled, reason);
            }
        }
    }

    /// Retires the links of all workers to `address`.
    pub(super) fn retire_links_to(&self, address: SocketAddr) {
        for worker in 0..self.tables.len() {
            self.retire_all(worker, RetireReason::Peer, |key, _| key.address == address);
        }
    }

    /// Removes keys that have no links and whose address is not in `wanted`.
    pub(super) fn forget(&self, worker: usize, wanted: &HashSet<SocketAddr>) {
        self.tables[worker].lock().unpoisoned().retain(|key, slot| {
            wanted.contains(&key.address)
                || Arc::strong_count(slot) > 1
                || !slot.state().links.is_empty()
        });
    }

    /// Makes the pool retire every link that is opened from now on.
    pub(super) fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
    }

    /// Returns the status of every slot on all workers.
    pub(super) fn slot_statuses(&self) -> Vec<SlotStatus> {
        let now = self.now();
        let mut all = Vec::new();
        for (worker, table) in self.tables.iter().enumerate() {
            let table = table.lock().unpoisoned();
            all.extend(table.iter().map(|(key, slot)| slot.status(key, worker, now)));
        }
        all
    }

    /// Returns the pool's clock in milliseconds.
    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns the time since `pooled` was last used.
    pub(super) fn idle_time(&self, pooled: &PooledLink) -> Duration {
        Duration::from_millis(self.now().saturating_sub(pooled.last_used()))
    }
}

impl LinkSlot {
    fn state(&self) -> MutexGuard<'_, SlotState> {
        self.state.lock().unpoisoned()
    }

    /// Finds a link for a request at `now`.
    pub(super) fn find(&self, now: u64) -> LinkLookup {
        let mut state = self.state();
        state.last_used = Some(now);
        let mut loads = [NO_LINK; LINKS_PER_KEY_MAX];
        for (load, pooled) in loads.iter_mut().zip(&state.links) {
            *load = pooled.link.load();
        }
        let (index, saturated) = match choose(&loads) {
            LinkChoice::Use(index) => (index, None),
            LinkChoice::Add(index, reason) => (index, Some(reason)),
            LinkChoice::Open => return LinkLookup::Miss,
        };
        let Some(pooled) = state.links.get(index) else { return LinkLookup::Miss };
        pooled.last_used.store(now, Ordering::Relaxed);
        match saturated {
            None => LinkLookup::Link(pooled.link.clone()),
            Some(reason) => LinkLookup::Saturated(pooled.link.clone(), reason),
        }
    }

    /// Counts a request that borrowed another worker's link. Returns whether this worker should
    /// open its own.
    pub(super) fn record_borrow(&self, now: u64) -> bool {
        let mut state = self.state();
        let (since, count) = state.borrowed;
        let within = u64::try_from(BORROWED_WITHIN.as_millis()).unwrap_or(u64::MAX);
        let fresh = now.saturating_sub(since) >= within;
        state.borrowed = if fresh { (now, 1) } else { (since, count + 1) };
        state.borrowed.1 >= BORROWED_MAX
    }

    /// Returns whether a background attempt may start, which requires that none is in progress or
    /// has just failed. If so, it counts as in progress until `finish_opening`.
    pub(super) fn try_start_opening(&self, now: u64) -> bool {
        let mut state = self.state();
        let allowed = !state.opening && now >= state.retry_at;
        state.opening |= allowed;
        allowed
    }

    /// Ends the attempt that `try_start_opening` started, and backs off if it failed.
    pub(super) fn finish_opening(&self, now: u64, succeeded: bool) {
        let mut state = self.state();
        state.opening = false;
        if !succeeded {
            let pause = WARM_RETRY.saturating_mul(1 << state.failures.min(16)).min(WARM_RETRY_MAX);
            state.retry_at =
                now.saturating_add(u64::try_from(pause.as_millis()).unwrap_or(u64::MAX));
            state.failures = state.failures.saturating_add(1);
        }
    }

    /// Returns the number of links that accept streams and are not due for replacement.
    pub(super) fn fresh_links(&self) -> usize {
        let state = self.state();
        let is_fresh = |pooled: &&Arc<PooledLink>| {
            !pooled.aging.load(Ordering::Relaxed) && pooled.link.load().open
        };
        state.links.iter().filter(is_fresh).count()
    }

    fn status(&self, key: &LinkKey, worker: usize, now: u64) -> SlotStatus {
        let state = self.state();
        let aging =
            state.links.iter().filter(|pooled| pooled.aging.load(Ordering::Relaxed)).count();
        SlotStatus {
            key: key.clone(),
            worker,
            open: state.links.len(),
            aging,
            since_last_use: state
                .last_used
                .map(|used| Duration::from_millis(now.saturating_sub(used))),
            blocked: state.opening || now < state.retry_at,
        }
    }

    /// Returns whether `kept` is a secondary link, as opposed to the preferred or only one.
    pub(super) fn is_extra(&self, pooled: &Arc<PooledLink>) -> bool {
        self.state().links.iter().skip(1).any(|other| Arc::ptr_eq(other, pooled))
    }
}

impl PooledLink {
    fn last_used(&self) -> u64 {
        self.last_used.load(Ordering::Relaxed)
    }
}

/// Counts a request as waiting until dropped.
struct WaiterGuard<'a>(&'a AtomicUsize);

impl<'a> WaiterGuard<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The load of a link that does not exist.
const NO_LINK: Load = Load { open: false, streams: 0, streams_max: 0, bulk: 0 };

#[cfg(test)]
mod tests;
