//! The links that are kept: by worker and key, under one cap for the host. *Ephemeral*.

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
use super::choose::{Choice, Crowded, choose};
use super::metrics::{LinkMetrics, Retired};
use crate::upstream::pool::choose::LINKS_PER_KEY_MAX;

/// Of which this part at once, lest all be made anew.
const LINKS_EVICTED: usize = 16;

/// How often a call that waits for a place looks for links that have come to rest.
const PLACE_LOOK: Duration = Duration::from_millis(50);

/// Calls that take another worker's link before an own one is made ...
const BORROWED_MAX: u32 = 8;

/// ... if they come within this.
const BORROWED_WITHIN: Duration = Duration::from_secs(30);

/// After one failed it is tried again, twice as late each time ...
pub(crate) const WARM_RETRY: Duration = Duration::from_secs(1);

/// ... up to this.
pub(crate) const WARM_RETRY_MAX: Duration = Duration::from_secs(60);

/// All links of the host, in one table per worker.
#[derive(Debug)]
pub(crate) struct Host {
    tables: Box<[Table]>,
    /// One permit for each link that may be open.
    places: Arc<Semaphore>,
    max: usize,
    /// Calls that wait for a place.
    waiting: AtomicUsize,
    evicted: Mutex<Evicted>,
    /// Who declares that it calls whom: the last link of these does not idle out.
    declared: Mutex<BTreeSet<(SpiffeId, SpiffeId)>>,
    /// When the host's time began.
    origin: Instant,
    /// Told when links may have to be made ahead.
    pub(super) changed: Notify,
    stopped: AtomicBool,
    pub(super) metrics: LinkMetrics,
}

type Table = Mutex<HashMap<LinkKey, Arc<Slot>>>;

/// Held as long as the link is open.
pub(super) type Place = Arc<OwnedSemaphorePermit>;

/// How links were last made to leave their places.
#[derive(Debug, Default)]
struct Evicted {
    /// The places that are about to be free.
    leaving: Vec<Weak<OwnedSemaphorePermit>>,
    /// Too few links were idle: none looks before.
    again: u64,
}

/// The links of one key at one worker, and what is remembered of the key without any.
#[derive(Debug, Default)]
pub(super) struct Slot {
    state: Mutex<State>,
    /// Held while connecting, so that a cold key makes one link.
    pub(super) connecting: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Default)]
struct State {
    /// In the order of preference; none that takes no new streams.
    kept: Vec<Arc<Kept>>,
    /// When a call last asked for it, in milliseconds of the host's time.
    used: Option<u64>,
    /// Calls that took another worker's link, since when.
    borrowed: (u64, u32),
    /// A link is being made for no call in particular.
    opening: bool,
    /// After failures, none is made ahead before.
    retry: u64,
    failures: u32,
}

/// One link.
#[derive(Debug)]
pub(super) struct Kept {
    pub(super) link: LinkClient,
    used: AtomicU64,
    /// Its successor is due.
    pub(super) aging: AtomicBool,
    place: Weak<OwnedSemaphorePermit>,
}

/// What is known of one key at one worker, for who makes links ahead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Present {
    pub(super) key: LinkKey,
    pub(super) worker: usize,
    /// Links that take streams, of which so many soon will not.
    pub(super) open: usize,
    pub(super) aging: usize,
    /// How long ago a call asked for it.
    pub(super) used: Option<Duration>,
    /// None is to be made now: one is under way, or has just failed.
    pub(super) waits: bool,
}

/// What a call gets at once.
pub(super) enum Found {
    Link(LinkClient),
    /// And another one should be made.
    Crowded(LinkClient, Crowded),
    Nothing,
}

impl Host {
    /// No links yet; `max` may be open.
    pub(crate) fn new(workers: usize, max: usize, metrics: LinkMetrics) -> Arc<Self> {
        let max = max.max(1);
        Arc::new(Self {
            tables: (0..workers.max(1)).map(|_| Table::default()).collect(),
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

    /// The slot of `key` at a worker.
    pub(super) fn slot(&self, worker: usize, key: &LinkKey) -> Arc<Slot> {
        let mut table = lock(&self.tables[worker]);
        if let Some(slot) = table.get(key) {
            return Arc::clone(slot);
        }
        if table.len() >= self.max {
            // who waits for one holds it
            table.retain(|_, slot| Arc::strong_count(slot) > 1 || !slot.state().kept.is_empty());
        }
        Arc::clone(table.entry(key.clone()).or_default())
    }

    /// A link of another worker, for a key that this one has none of; a crowded one only if there is
    /// no other.
    pub(super) fn borrow(&self, worker: usize, key: &LinkKey) -> Found {
        let mut best = Found::Nothing;
        for (_, table) in self.tables.iter().enumerate().filter(|(at, _)| *at != worker) {
            let Some(slot) = lock(table).get(key).cloned() else { continue };
            match slot.find(self.now()) {
                Found::Link(link) => return Found::Link(link),
                crowded @ Found::Crowded(..) => best = crowded,
                Found::Nothing => {}
            }
        }
        best
    }

    /// A place for one more link; idle ones make room for it. Waits if all are in use, so put a
    /// deadline around it. Cancel safe.
    pub(super) async fn place(&self) -> Option<Place> {
        if let Ok(place) = Arc::clone(&self.places).try_acquire_owned() {
            return Some(Arc::new(place));
        }
        let _waiting = Waiting::new(&self.waiting);
        // one all along, for it keeps its turn
        let mut acquiring = pin!(Arc::clone(&self.places).acquire_owned());
        loop {
            self.evict();
            // what is in use now may rest then
            if let Ok(place) = timeout(PLACE_LOOK, acquiring.as_mut()).await {
                return place.ok().map(Arc::new);
            }
        }
    }

    /// Retires links that nobody uses if more calls wait than places are about to be free: as many
    /// as are missing, and a part of all at once, lest every new link look through all.
    fn evict(&self) {
        let mut evicted = self.evicted.lock().unwrap_or_else(PoisonError::into_inner);
        evicted.leaving.retain(|place| place.strong_count() > 0);
        let (now, waiting) = (self.now(), self.waiting.load(Ordering::Relaxed));
        let missing = waiting.saturating_sub(evicted.leaving.len());
        if missing == 0 || now < evicted.again {
            return;
        }
        for (slot, kept) in self.idle().take(missing.max(self.max / LINKS_EVICTED)) {
            self.retire(&slot, &kept, Retired::Evicted);
            // unless a stream came first
            if kept.link.in_flight() == 0 {
                evicted.leaving.push(Weak::clone(&kept.place));
            }
        }
        if evicted.leaving.len() < waiting {
            let pause = u64::try_from(PLACE_LOOK.as_millis()).unwrap_or(u64::MAX);
            evicted.again = now.saturating_add(pause);
        }
    }

    /// The links that nobody uses, those first that were not used for longest.
    fn idle(&self) -> impl Iterator<Item = (Arc<Slot>, Arc<Kept>)> {
        let mut idle: Vec<(u64, Arc<Slot>, Arc<Kept>)> = Vec::new();
        for table in &self.tables {
            for slot in lock(table).values() {
                let kept = slot.state().kept.clone();
                let resting = kept.into_iter().filter(|kept| kept.link.load().streams == 0);
                idle.extend(resting.map(|kept| (kept.used(), Arc::clone(slot), kept)));
            }
        }
        idle.sort_unstable_by_key(|(used, ..)| *used);
        idle.into_iter().map(|(_, slot, kept)| (slot, kept))
    }

    /// Keeps a link that was made, last in line; those whose successor it is take no more.
    pub(super) fn keep(&self, slot: &Slot, link: LinkClient, place: &Place) -> Arc<Kept> {
        let (used, aging) = (AtomicU64::new(self.now()), AtomicBool::new(false));
        let kept = Arc::new(Kept { link, used, aging, place: Arc::downgrade(place) });
        let mut state = slot.state();
        (state.failures, state.retry, state.borrowed) = (0, 0, (0, 0));
        let leaves =
            |kept: &Arc<Kept>| kept.aging.load(Ordering::Relaxed) || !kept.link.load().open;
        let (old, fresh): (Vec<_>, Vec<_>) = state.kept.drain(..).partition(leaves);
        state.kept = fresh;
        // beside another one it is the second choice
        state.kept.push(Arc::clone(&kept));
        debug_assert!(state.kept.len() <= LINKS_PER_KEY_MAX, "no third link is made");
        drop(state);
        for kept in old {
            kept.link.close_gracefully();
            self.metrics.retired(Retired::Aged);
        }
        if self.stopped.load(Ordering::SeqCst) {
            self.retire(slot, &kept, Retired::Stopped);
        }
        kept
    }

    /// Takes no new streams on the link; those that are open finish. Counted once.
    pub(super) fn retire(&self, slot: &Slot, kept: &Arc<Kept>, why: Retired) {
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

    /// Says which callers declare which services.
    pub(super) fn declare(&self, pairs: BTreeSet<(SpiffeId, SpiffeId)>) {
        *self.declared.lock().unwrap_or_else(PoisonError::into_inner) = pairs;
    }

    /// Retires a link that nobody used, unless it is the last one of a caller to a service that it
    /// declares: the next call is to find one.
    pub(super) fn idled(&self, key: &LinkKey, slot: &Slot, kept: &Arc<Kept>) {
        // held meanwhile, so that of several that idle out at once one stays
        let declared = self.declared.lock().unwrap_or_else(PoisonError::into_inner);
        let pair = (key.source.clone(), key.destination.clone());
        if !declared.contains(&pair) || self.open_of(&pair) > 1 {
            self.retire(slot, kept, Retired::Idle);
        }
    }

    /// How many links a caller has to a service, to all its agents.
    fn open_of(&self, (source, destination): &(SpiffeId, SpiffeId)) -> usize {
        let of = |table: &Table| -> usize {
            let table = lock(table);
            let own = table
                .iter()
                .filter(|(key, _)| key.source == *source && key.destination == *destination);
            own.map(|(_, slot)| slot.state().kept.len()).sum()
        };
        self.tables.iter().map(of).sum()
    }

    /// Retires every link of one worker that `wanted` does not hold.
    pub(super) fn retire_all(
        &self, worker: usize, why: Retired, unwanted: impl Fn(&LinkKey, &Kept) -> bool,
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

    /// Forgets keys without links that lead to no address of `wanted`.
    pub(super) fn forget(&self, worker: usize, wanted: &HashSet<SocketAddr>) {
        lock(&self.tables[worker]).retain(|key, slot| {
            wanted.contains(&key.address)
                || Arc::strong_count(slot) > 1
                || !slot.state().kept.is_empty()
        });
    }

    /// From now on every link that is made is retired.
    pub(super) fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
    }

    /// What there is, at all workers.
    pub(super) fn present(&self) -> Vec<Present> {
        let now = self.now();
        let mut all = Vec::new();
        for (worker, table) in self.tables.iter().enumerate() {
            let table = lock(table);
            all.extend(table.iter().map(|(key, slot)| slot.present(key, worker, now)));
        }
        all
    }

    /// Milliseconds of the host's time.
    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// The time that a link was not used, in which `kept` was.
    pub(super) fn rested(&self, kept: &Kept) -> Duration {
        Duration::from_millis(self.now().saturating_sub(kept.used()))
    }
}

impl Slot {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A link for a call at `now`.
    pub(super) fn find(&self, now: u64) -> Found {
        let mut state = self.state();
        state.used = Some(now);
        let mut loads = [NONE; LINKS_PER_KEY_MAX];
        for (load, kept) in loads.iter_mut().zip(&state.kept) {
            *load = kept.link.load();
        }
        let (at, crowded) = match choose(&loads) {
            Choice::Use(at) => (at, None),
            Choice::Add(at, why) => (at, Some(why)),
            Choice::Make => return Found::Nothing,
        };
        let Some(kept) = state.kept.get(at) else { return Found::Nothing };
        kept.used.store(now, Ordering::Relaxed);
        match crowded {
            None => Found::Link(kept.link.clone()),
            Some(why) => Found::Crowded(kept.link.clone(), why),
        }
    }

    /// Counts a call that took another worker's link; says whether an own one pays.
    pub(super) fn borrowed(&self, now: u64) -> bool {
        let mut state = self.state();
        let (since, count) = state.borrowed;
        let within = u64::try_from(BORROWED_WITHIN.as_millis()).unwrap_or(u64::MAX);
        let fresh = now.saturating_sub(since) >= within;
        state.borrowed = if fresh { (now, 1) } else { (since, count + 1) };
        state.borrowed.1 >= BORROWED_MAX
    }

    /// Whether a link is to be made that no call waits for: no other is under way, and none has
    /// just failed. If so it is under way until [`Self::opened`].
    pub(super) fn opening(&self, now: u64) -> bool {
        let mut state = self.state();
        let may = !state.opening && now >= state.retry;
        state.opening |= may;
        may
    }

    /// What [`Self::opening`] allowed is over.
    pub(super) fn opened(&self, now: u64, made: bool) {
        let mut state = self.state();
        state.opening = false;
        if !made {
            let pause = WARM_RETRY.saturating_mul(1 << state.failures.min(16)).min(WARM_RETRY_MAX);
            state.retry = now.saturating_add(u64::try_from(pause.as_millis()).unwrap_or(u64::MAX));
            state.failures = state.failures.saturating_add(1);
        }
    }

    /// Links that take streams and go on to.
    pub(super) fn lasting(&self) -> usize {
        let state = self.state();
        let lasts =
            |kept: &&Arc<Kept>| !kept.aging.load(Ordering::Relaxed) && kept.link.load().open;
        state.kept.iter().filter(lasts).count()
    }

    fn present(&self, key: &LinkKey, worker: usize, now: u64) -> Present {
        let state = self.state();
        let aging = state.kept.iter().filter(|kept| kept.aging.load(Ordering::Relaxed)).count();
        Present {
            key: key.clone(),
            worker,
            open: state.kept.len(),
            aging,
            used: state.used.map(|used| Duration::from_millis(now.saturating_sub(used))),
            waits: state.opening || now < state.retry,
        }
    }

    /// Whether `kept` is not its only link and not the preferred one.
    pub(super) fn is_extra(&self, kept: &Arc<Kept>) -> bool {
        self.state().kept.iter().skip(1).any(|other| Arc::ptr_eq(other, kept))
    }
}

impl Kept {
    fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }
}

/// Counts a call among those that wait, until dropped.
struct Waiting<'a>(&'a AtomicUsize);

impl<'a> Waiting<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The load of a link that is not there.
const NONE: Load = Load { open: false, streams: 0, streams_max: 0, bulk: 0 };

fn lock(table: &Table) -> MutexGuard<'_, HashMap<LinkKey, Arc<Slot>>> {
    table.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
