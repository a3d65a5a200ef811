//! Storage for pooled links, by worker and key, under one host-wide limit. The state is ephemeral.

use std::collections::{BTreeSet, HashSet};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use hashbrown::HashMap;
use mesh_core::identity::SpiffeId;
use mesh_link::{LinkClient, Load};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::LinkKey;
use super::choose::{LinkChoice, SaturationReason, choose};
use super::metrics::{LinkMetrics, RetireReason};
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
    places: Arc<Semaphore>,
    max: usize,
    /// The number of requests waiting for a permit.
    waiting: AtomicUsize,
    evicted: Mutex<EvictionState>,
    /// The declared (caller, service) pairs. The last link of such a pair is never closed for being
    /// idle.
    declared: Mutex<BTreeSet<(SpiffeId, SpiffeId)>>,
    /// The origin of the pool's clock.
    origin: Instant,
    /// Notified when links may need to be opened in advance.
    pub(super) changed: Notify,
    stopped: AtomicBool,
    pub(super) metrics: LinkMetrics,
}

type SlotTable = Mutex<HashMap<LinkKey, Arc<LinkSlot>>>;

/// A permit that is held for as long as its link is open.
pub(super) type LinkPermit = Arc<OwnedSemaphorePermit>;

/// The state of the most recent eviction.
#[derive(Debug, Default)]
struct EvictionState {
    /// The permits that are about to be released.
    leaving: Vec<Weak<OwnedSemaphorePermit>>,
    /// The earliest time for the next scan, set when too few links were idle.
    again: u64,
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
    kept: Vec<Arc<PooledLink>>,
    /// When a request last asked for this key, in milliseconds of the pool's clock.
    used: Option<u64>,
    /// The start of the current window, and the number of requests in it that borrowed another
    /// worker's link.
    borrowed: (u64, u32),
    /// Whether a link is being opened in the background.
    opening: bool,
    /// After a failure, the earliest time for the next background attempt.
    retry: u64,
    failures: u32,
}

/// One pooled link.
#[derive(Debug)]
pub(super) struct PooledLink {
    pub(super) link: LinkClient,
    used: AtomicU64,
    /// Whether a replacement is due.
    pub(super) aging: AtomicBool,
    place: Weak<OwnedSemaphorePermit>,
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
    pub(super) used: Option<Duration>,
    /// Whether no link should be opened now, because an attempt is in progress or has just failed.
    pub(super) waits: bool,
}

/// The result of looking for a link without waiting.
pub(super) enum LinkLookup {
    Link(LinkClient),
    /// The link is usable but saturated, so another should be opened.
    Crowded(LinkClient, SaturationReason),
    Nothing,
}

impl LinkPool {
    /// Creates an empty pool that allows `max` open links.
    pub(crate) fn new(workers: usize, max: usize, metrics: LinkMetrics) -> Arc<Self> {
        let max = max.max(1);
        Arc::new(Self {
            tables: (0..workers.max(1)).map(|_| SlotTable::default()).collect(),
            places: Arc::new(Semaphore::new(max)),
            max,
            waiting: AtomicUsize::new(0),
            evicted: Mutex::default(),
            declared: Mutex::default(),
            origin: Instant::now(),
            changed: Notify::new(),
            stopped: AtomicBool::new(false),
            metrics,
        })
    }

    /// Returns the slot of `key` on `worker`, creating it if necessary.
    pub(super) fn slot(&self, worker: usize, key: &LinkKey) -> Arc<LinkSlot> {
        let mut table = lock(&self.tables[worker]);
        if let Some(slot) = table.get(key) {
            return Arc::clone(slot);
        }
        if table.len() >= self.max {
            // Keep slots that a waiting request still holds.
            table.retain(|_, slot| Arc::strong_count(slot) > 1 || !slot.state().kept.is_empty());
        }
        Arc::clone(table.entry(key.clone()).or_default())
    }

    /// Finds another worker's link for a key that this worker has none for. A saturated link is
    /// only returned if there is no other.
    pub(super) fn borrow(&self, worker: usize, key: &LinkKey) -> LinkLookup {
        let mut best = LinkLookup::Nothing;
        for (_, table) in self.tables.iter().enumerate().filter(|(at, _)| *at != worker) {
            let Some(slot) = lock(table).get(key).cloned() else { continue };
            match slot.find(self.now()) {
                LinkLookup::Link(link) => return LinkLookup::Link(link),
                crowded @ LinkLookup::Crowded(..) => best = crowded,
                LinkLookup::Nothing => {}
            }
        }
        best
    }

    /// Acquires a permit for one more link, evicting idle links if necessary. Waits if all links
    /// are busy, so the caller must apply a timeout. Cancel safe.
    pub(super) async fn acquire_permit(&self) -> Option<LinkPermit> {
        if let Ok(place) = Arc::clone(&self.places).try_acquire_owned() {
            return Some(Arc::new(place));
        }
        let _waiting = WaiterGuard::new(&self.waiting);
        // Reuse one future, so that it keeps its position in the queue.
        let mut acquiring = pin!(Arc::clone(&self.places).acquire_owned());
        loop {
            self.evict();
            // Check again periodically, because links that are busy now may become idle.
            if let Ok(place) = timeout(POOL_SLOT_POLL_INTERVAL, acquiring.as_mut()).await {
                return place.ok().map(Arc::new);
            }
        }
    }

    /// Retires idle links if more requests are waiting than permits are about to be released. It
    /// retires as many as are missing, but at least a fixed fraction of the pool, so that not every
    /// new link has to scan all of them.
    fn evict(&self) {
        let mut evicted = self.evicted.lock().unwrap_or_else(PoisonError::into_inner);
        evicted.leaving.retain(|place| place.strong_count() > 0);
        let (now, waiting) = (self.now(), self.waiting.load(Ordering::Relaxed));
        let missing = waiting.saturating_sub(evicted.leaving.len());
        if missing == 0 || now < evicted.again {
            return;
        }
        for (slot, kept) in self.idle_links().take(missing.max(self.max / LINKS_EVICTED)) {
            self.retire(&slot, &kept, RetireReason::Evicted);
            // A stream may have started on it in the meantime.
            if kept.link.in_flight() == 0 {
                evicted.leaving.push(Weak::clone(&kept.place));
            }
        }
        if evicted.leaving.len() < waiting {
            let pause = u64::try_from(POOL_SLOT_POLL_INTERVAL.as_millis()).unwrap_or(u64::MAX);
            evicted.again = now.saturating_add(pause);
        }
    }

    /// Returns the idle links, least recently used first.
    fn idle_links(&self) -> impl Iterator<Item = (Arc<LinkSlot>, Arc<PooledLink>)> {
        let mut idle: Vec<(u64, Arc<LinkSlot>, Arc<PooledLink>)> = Vec::new();
        for table in &self.tables {
            for slot in lock(table).values() {
                let kept = slot.state().kept.clone();
                let resting = kept.into_iter().filter(|kept| kept.link.load().streams == 0);
                idle.extend(resting.map(|kept| (kept.last_used(), Arc::clone(slot), kept)));
            }
        }
        idle.sort_unstable_by_key(|(used, ..)| *used);
        idle.into_iter().map(|(_, slot, kept)| (slot, kept))
    }

    /// Adds a new link as the least preferred one, and retires the links that it replaces.
    pub(super) fn insert(
        &self, slot: &LinkSlot, link: LinkClient, place: &LinkPermit,
    ) -> Arc<PooledLink> {
        let (used, aging) = (AtomicU64::new(self.now()), AtomicBool::new(false));
        let kept = Arc::new(PooledLink { link, used, aging, place: Arc::downgrade(place) });
        let mut state = slot.state();
        (state.failures, state.retry, state.borrowed) = (0, 0, (0, 0));
        let leaves =
            |kept: &Arc<PooledLink>| kept.aging.load(Ordering::Relaxed) || !kept.link.load().open;
        let (old, fresh): (Vec<_>, Vec<_>) = state.kept.drain(..).partition(leaves);
        state.kept = fresh;
        // If there is another link, the new one is the second choice.
        state.kept.push(Arc::clone(&kept));
        debug_assert!(state.kept.len() <= LINKS_PER_KEY_MAX, "a key never has more than two links");
        drop(state);
        for kept in old {
            kept.link.close_gracefully();
            self.metrics.retired(RetireReason::Aged);
        }
        if self.stopped.load(Ordering::SeqCst) {
            self.retire(slot, &kept, RetireReason::Stopped);
        }
        kept
    }

    /// Stops using the link for new streams, and lets open ones finish. Each link is counted only
    /// once.
    pub(super) fn retire(&self, slot: &LinkSlot, kept: &Arc<PooledLink>, why: RetireReason) {
        let mut state = slot.state();
        let before = state.kept.len();
        state.kept.retain(|other| !Arc::ptr_eq(other, kept));
        let was_kept = state.kept.len() < before;
        drop(state);
        if was_kept {
            self.metrics.retired(why);
        }
        kept.link.close_gracefully();
    }

    /// Sets which callers declare which services as upstreams.
    pub(super) fn set_declared(&self, pairs: BTreeSet<(SpiffeId, SpiffeId)>) {
        *self.declared.lock().unwrap_or_else(PoisonError::into_inner) = pairs;
    }

    /// Retires an idle link, unless it is a caller's last link to a declared upstream, which the
    /// next request should find ready.
    pub(super) fn retire_idle(&self, key: &LinkKey, slot: &LinkSlot, kept: &Arc<PooledLink>) {
        // Hold the lock, so that one link remains if several become idle at once.
        let declared = self.declared.lock().unwrap_or_else(PoisonError::into_inner);
        let pair = (key.source.clone(), key.destination.clone());
        if !declared.contains(&pair) || self.count_links(&pair) > 1 {
            self.retire(slot, kept, RetireReason::Idle);
        }
    }

    /// Returns the number of links from a caller to a service, across all of its agents.
    fn count_links(&self, (source, destination): &(SpiffeId, SpiffeId)) -> usize {
        let of = |table: &SlotTable| -> usize {
            let table = lock(table);
            let own = table
                .iter()
                .filter(|(key, _)| key.source == *source && key.destination == *destination);
            own.map(|(_, slot)| slot.state().kept.len()).sum()
        };
        self.tables.iter().map(of).sum()
    }

    /// Retires every link of `worker` for which `unwanted` returns `true`.
    pub(super) fn retire_all(
        &self, worker: usize, why: RetireReason, unwanted: impl Fn(&LinkKey, &PooledLink) -> bool,
    ) {
        let slots: Vec<_> = lock(&self.tables[worker])
            .iter()
            .map(|(key, slot)| (key.clone(), Arc::clone(slot)))
            .collect();
        for (key, slot) in slots {
            let kept = slot.state().kept.clone();
            for kept in kept.iter().filter(|kept| unwanted(&key, kept)) {
                self.retire(&slot, kept, why);
            }
        }
    }

    /// Removes keys that have no links and whose address is not in `wanted`.
    pub(super) fn forget(&self, worker: usize, wanted: &HashSet<SocketAddr>) {
        lock(&self.tables[worker]).retain(|key, slot| {
            wanted.contains(&key.address)
                || Arc::strong_count(slot) > 1
                || !slot.state().kept.is_empty()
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
            let table = lock(table);
            all.extend(table.iter().map(|(key, slot)| slot.status(key, worker, now)));
        }
        all
    }

    /// Returns the pool's clock in milliseconds.
    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns the time since `kept` was last used.
    pub(super) fn idle_time(&self, kept: &PooledLink) -> Duration {
        Duration::from_millis(self.now().saturating_sub(kept.last_used()))
    }
}

impl LinkSlot {
    fn state(&self) -> MutexGuard<'_, SlotState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Finds a link for a request at `now`.
    pub(super) fn find(&self, now: u64) -> LinkLookup {
        let mut state = self.state();
        state.used = Some(now);
        let mut loads = [NO_LINK; LINKS_PER_KEY_MAX];
        for (load, kept) in loads.iter_mut().zip(&state.kept) {
            *load = kept.link.load();
        }
        let (at, crowded) = match choose(&loads) {
            LinkChoice::Use(at) => (at, None),
            LinkChoice::Add(at, why) => (at, Some(why)),
            LinkChoice::Make => return LinkLookup::Nothing,
        };
        let Some(kept) = state.kept.get(at) else { return LinkLookup::Nothing };
        kept.used.store(now, Ordering::Relaxed);
        match crowded {
            None => LinkLookup::Link(kept.link.clone()),
            Some(why) => LinkLookup::Crowded(kept.link.clone(), why),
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
        let may = !state.opening && now >= state.retry;
        state.opening |= may;
        may
    }

    /// Ends the attempt that `try_start_opening` started, and backs off if it failed.
    pub(super) fn finish_opening(&self, now: u64, made: bool) {
        let mut state = self.state();
        state.opening = false;
        if !made {
            let pause = WARM_RETRY.saturating_mul(1 << state.failures.min(16)).min(WARM_RETRY_MAX);
            state.retry = now.saturating_add(u64::try_from(pause.as_millis()).unwrap_or(u64::MAX));
            state.failures = state.failures.saturating_add(1);
        }
    }

    /// Returns the number of links that accept streams and are not due for replacement.
    pub(super) fn fresh_links(&self) -> usize {
        let state = self.state();
        let lasts =
            |kept: &&Arc<PooledLink>| !kept.aging.load(Ordering::Relaxed) && kept.link.load().open;
        state.kept.iter().filter(lasts).count()
    }

    fn status(&self, key: &LinkKey, worker: usize, now: u64) -> SlotStatus {
        let state = self.state();
        let aging = state.kept.iter().filter(|kept| kept.aging.load(Ordering::Relaxed)).count();
        SlotStatus {
            key: key.clone(),
            worker,
            open: state.kept.len(),
            aging,
            used: state.used.map(|used| Duration::from_millis(now.saturating_sub(used))),
            waits: state.opening || now < state.retry,
        }
    }

    /// Returns whether `kept` is a secondary link, as opposed to the preferred or only one.
    pub(super) fn is_extra(&self, kept: &Arc<PooledLink>) -> bool {
        self.state().kept.iter().skip(1).any(|other| Arc::ptr_eq(other, kept))
    }
}

impl PooledLink {
    fn last_used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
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

fn lock(table: &SlotTable) -> MutexGuard<'_, HashMap<LinkKey, Arc<LinkSlot>>> {
    table.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
