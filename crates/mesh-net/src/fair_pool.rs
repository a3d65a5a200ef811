//! A bounded pool of connection slots that no client can monopolize.
//!
//! A newcomer always gets a slot. If the pool is full, the owner that holds the most slots loses
//! its least recently used one. Among owners that hold equally many, the least recently used slot
//! goes. A client that opens connections without end therefore only closes its own.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug};
use std::sync::{Arc, Mutex};

use mesh_core::wording::words;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::watch;

use crate::log_throttle::LogThrottle;

/// Connection slots, shared fairly among owners of type `K`. State kind: *ephemeral*.
pub struct FairPool<K> {
    /// What the slots are for, as the log names it.
    name: &'static str,
    max: usize,
    table: Arc<Mutex<SlotTable<K>>>,
    throttle: LogThrottle,
}

/// One connection's slot in a [`FairPool`]. Dropping it frees the slot.
pub struct Slot<K: Ord + Clone> {
    id: u64,
    table: Arc<Mutex<SlotTable<K>>>,
    /// The table holds the only receiver, and drops it on eviction.
    held: watch::Sender<()>,
}

impl<K: Ord + Clone + Debug> FairPool<K> {
    /// Creates a pool of `max` slots, at least one. `name` describes the connections in the log.
    pub fn new(name: &'static str, max: usize) -> Self {
        let table = SlotTable {
            clock: 0,
            entries: BTreeMap::new(),
            by_owner: BTreeMap::new(),
            ranking: BTreeSet::new(),
        };
        let (table, throttle) = (Arc::new(Mutex::new(table)), LogThrottle::per_minute(1));
        Self { name, max: max.max(1), table, throttle }
    }

    /// Gives `owner` a slot, and evicts another one if the pool is full.
    pub fn admit(&self, owner: K) -> Slot<K> {
        self.admit_with(owner, || {})
    }

    /// Like `admit`, and calls `on_evict` if the new slot is evicted later.
    pub fn admit_with(&self, owner: K, on_evict: impl FnOnce() + Send + 'static) -> Slot<K> {
        self.admit_sparing(owner, 0, on_evict)
    }

    /// Like `admit_with`, but evicts from no owner that holds at most `spared` slots. The pool then
    /// grows beyond its size, so the caller must make room in another way.
    pub fn admit_sparing(
        &self, owner: K, spared: usize, on_evict: impl FnOnce() + Send + 'static,
    ) -> Slot<K> {
        let (held, receiver) = watch::channel(());
        let mut table = self.table.lock().unpoisoned();
        let is_full = table.entries.len() >= self.max;
        let evicted = if is_full { table.evict_above(spared) } else { None };
        table.clock += 1;
        let id = table.clock;
        let on_evict = Box::new(on_evict);
        table.insert(id, SlotEntry { owner, used: id, on_evict, _held: receiver });
        drop(table);
        if let Some(entry) = evicted {
            self.close(entry);
        }
        Slot { id, table: Arc::clone(&self.table), held }
    }

    /// Like `admit_with`, but returns `None` where `owner` would only evict one of its own slots.
    pub fn try_admit_with(
        &self, owner: K, on_evict: impl FnOnce() + Send + 'static,
    ) -> Option<Slot<K>> {
        let is_full = self.table.lock().unpoisoned().entries.len() >= self.max;
        if is_full && self.held_by(&owner) >= self.most_held() {
            self.warn(&owner);
            return None;
        }
        Some(self.admit_with(owner, on_evict))
    }

    /// Evicts one slot if some owner holds more than `count`. Returns whether it did.
    pub fn evict_above(&self, count: usize) -> bool {
        let evicted = self.table.lock().unpoisoned().evict_above(count);
        let Some(entry) = evicted else { return false };
        self.close(entry);
        true
    }

    /// Returns how many slots must be freed before another one fits.
    pub fn shortage(&self) -> usize {
        (self.table.lock().unpoisoned().entries.len() + 1).saturating_sub(self.max)
    }

    /// Returns the number of slots that `owner` holds.
    pub fn held_by(&self, owner: &K) -> usize {
        self.table.lock().unpoisoned().by_owner.get(owner).map_or(0, BTreeSet::len)
    }

    /// Returns the largest number of slots that one owner holds.
    pub fn most_held(&self) -> usize {
        self.table.lock().unpoisoned().ranking.last().map_or(0, |(held, _)| *held)
    }

    fn close(&self, entry: SlotEntry<K>) {
        self.warn(&entry.owner);
        (entry.on_evict)();
    }

    fn warn(&self, owner: &K) {
        if let Some(suppressed) = self.throttle.allow() {
            tracing::warn!(
                client = %words(owner),
                suppressed,
                "too many {}: closed one of the client that has the most",
                self.name
            );
        }
    }
}

impl<K: Ord + Clone> Slot<K> {
    /// Waits until the slot is evicted. The connection must then close at once. Cancel safe.
    pub async fn evicted(&self) {
        self.held.closed().await;
    }

    /// Runs `work` until it completes, or returns `None` as soon as the slot is evicted.
    pub async fn run<F: Future>(&self, work: F) -> Option<F::Output> {
        tokio::select! {
            output = work => Some(output),
            () = self.evicted() => None,
        }
    }

    /// Marks the slot as the most recently used. If `owner` is given, the slot passes to it.
    pub fn touch(&self, owner: Option<K>) {
        let mut table = self.table.lock().unpoisoned();
        let Some(mut entry) = table.remove(self.id) else { return };
        table.clock += 1;
        entry.used = table.clock;
        if let Some(owner) = owner {
            entry.owner = owner;
        }
        table.insert(self.id, entry);
    }
}

impl<K: Ord + Clone> Drop for Slot<K> {
    fn drop(&mut self) {
        self.table.lock().unpoisoned().remove(self.id);
    }
}

impl<K> Debug for FairPool<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FairPool").field("name", &self.name).finish_non_exhaustive()
    }
}

impl<K: Ord + Clone> Debug for Slot<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Slot").field("id", &self.id).finish_non_exhaustive()
    }
}

/// The slots in use. Every operation takes logarithmic time.
struct SlotTable<K> {
    /// A logical clock, which provides slot IDs and times of use.
    clock: u64,
    entries: BTreeMap<u64, SlotEntry<K>>,
    by_owner: BTreeMap<K, BTreeSet<LastUse>>,
    /// One rank for each owner. The greatest names the slot that is evicted next.
    ranking: BTreeSet<Rank>,
}

/// When a slot was last used, and its ID.
type LastUse = (u64, u64);
/// An owner's number of slots, and its least recently used one.
type Rank = (usize, Reverse<LastUse>);

struct SlotEntry<K> {
    owner: K,
    used: u64,
    on_evict: Box<dyn FnOnce() + Send>,
    _held: watch::Receiver<()>,
}

impl<K: Ord + Clone> SlotTable<K> {
    fn insert(&mut self, id: u64, entry: SlotEntry<K>) {
        self.update_owner(&entry.owner, |slots| slots.insert((entry.used, id)));
        self.entries.insert(id, entry);
    }

    fn remove(&mut self, id: u64) -> Option<SlotEntry<K>> {
        let entry = self.entries.remove(&id)?;
        self.update_owner(&entry.owner, |slots| slots.remove(&(entry.used, id)));
        Some(entry)
    }

    fn evict_above(&mut self, count: usize) -> Option<SlotEntry<K>> {
        let (held, Reverse((_, id))) = *self.ranking.last()?;
        if held > count { self.remove(id) } else { None }
    }

    /// Applies `change` to the slots of `owner`, and updates its rank.
    fn update_owner(&mut self, owner: &K, change: impl FnOnce(&mut BTreeSet<LastUse>) -> bool) {
        let mut slots = self.by_owner.remove(owner).unwrap_or_default();
        if let Some(before) = rank(&slots) {
            self.ranking.remove(&before);
        }
        change(&mut slots);
        if let Some(after) = rank(&slots) {
            self.ranking.insert(after);
            self.by_owner.insert(owner.clone(), slots);
        }
    }
}

fn rank(slots: &BTreeSet<LastUse>) -> Option<Rank> {
    slots.first().map(|oldest| (slots.len(), Reverse(*oldest)))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    fn is_evicted<K: Ord + Clone>(slot: &Slot<K>) -> bool {
        slot.held.is_closed()
    }

    #[test]
    fn flooding_owner_only_evicts_itself() {
        let pool = FairPool::new("connections", 4);
        let quiet = pool.admit("quiet");
        let flood: Vec<_> = (0..100).map(|_| pool.admit("flood")).collect();
        let late = pool.admit("late");
        assert!(!is_evicted(&quiet) && !is_evicted(&late));
        assert_eq!(flood.iter().position(|slot| !is_evicted(slot)), Some(98));
        assert_eq!(pool.held_by(&"flood"), 2);
        drop((quiet, flood, late));
        let table = pool.table.lock().unpoisoned();
        assert!(table.entries.is_empty() && table.by_owner.is_empty() && table.ranking.is_empty());
    }

    #[test]
    fn least_recently_used_slot_goes_among_equals() {
        let pool = FairPool::new("connections", 2);
        let (first, second) = (pool.admit(1), pool.admit(2));
        first.touch(None);
        let _third = pool.admit(3);
        assert!(!is_evicted(&first) && is_evicted(&second));
        second.touch(None);
        assert_eq!(pool.held_by(&2), 0, "an evicted slot does not return");
    }

    #[test]
    fn slot_counts_for_its_new_owner() {
        let pool = FairPool::new("connections", 3);
        let moved = pool.admit("address");
        moved.touch(Some("token"));
        let _flood: Vec<_> = (0..10).map(|_| pool.admit("address")).collect();
        assert!(!is_evicted(&moved));
        assert!(!pool.evict_above(2) && pool.evict_above(1));
        assert_eq!((pool.held_by(&"address"), pool.held_by(&"token")), (1, 1));
    }

    #[tokio::test]
    async fn eviction_ends_the_work_and_calls_back() {
        let (pool, called) = (FairPool::new("connections", 1), Arc::new(AtomicBool::new(false)));
        let flag = Arc::clone(&called);
        let first = pool.admit_with(1, move || flag.store(true, Ordering::Relaxed));
        assert_eq!(first.run(async { 7 }).await, Some(7));
        let _second = pool.admit(2);
        assert_eq!(first.run(std::future::pending::<()>()).await, None);
        assert!(called.load(Ordering::Relaxed));
    }
}
