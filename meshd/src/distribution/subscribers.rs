//! Tracks which streams each change affects, and each stream's progress. Ephemeral state.
//!
//! A change wakes only the affected streams, so its cost does not depend on the number of
//! connections. The other streams learn the new revision later, at a limited rate.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mesh_core::compile::Touched;
use mesh_core::name::ServiceName;
use mesh_core::revision::Revision;
use tokio::sync::Notify;
use tokio::time::Instant;

pub(super) const ACK_POLL_EVERY: Duration = Duration::from_millis(10);
/// The minimum interval at which an agent is notified of revisions that change nothing for it.
pub(super) const EMPTY_EVERY: Duration = Duration::from_secs(1);

/// The streams of this server. Clones share the same table.
#[derive(Clone, Debug, Default)]
pub(crate) struct Subscribers(Arc<Mutex<SubscriberTable>>);

/// A stream's registration in `Subscribers`, removed on drop.
#[derive(Debug)]
pub(super) struct Subscription {
    all: Subscribers,
    number: u64,
    news: Arc<Notify>,
}

#[derive(Debug, Default)]
struct SubscriberTable {
    streams: BTreeMap<u64, Subscriber>,
    by_service: HashMap<ServiceName, BTreeSet<u64>>,
    /// Streams whose agents are ahead of this server. Any change may be the one that they are
    /// waiting for.
    ahead: BTreeSet<u64>,
    /// The most recently assigned stream number.
    last: u64,
    /// The revision up to which every affected stream has been woken.
    announced: Revision,
    /// The stream number at which `Subscribers::remind` resumes.
    turn: u64,
    /// The cached result of `Subscribers::all_have_applied`, and when it was computed.
    known: Option<(Instant, Revision)>,
}

#[derive(Debug)]
struct Subscriber {
    news: Arc<Notify>,
    services: BTreeSet<ServiceName>,
    /// The last revision that the stream was woken for.
    woken: Revision,
    /// The revision of the last state that the stream examined.
    looked: Revision,
    /// The latest revision in that state that changed one of the agent's subscriptions.
    wanted: Revision,
    /// The revision of the last batch, and when it was sent.
    sent: (Revision, Instant),
    /// The last revision that the agent acknowledged.
    acked: Revision,
}

impl Subscribers {
    /// Registers a stream whose agent has applied revision `applied`.
    pub(super) fn register(&self, applied: Revision) -> Subscription {
        let mut table = self.lock();
        table.last += 1;
        let (number, news) = (table.last, Arc::new(Notify::new()));
        let subscriber = Subscriber {
            news: Arc::clone(&news),
            services: BTreeSet::new(),
            // The new stream has not examined this revision yet.
            woken: table.announced,
            looked: Revision::ZERO,
            wanted: Revision::ZERO,
            sent: (applied, Instant::now()),
            acked: applied,
        };
        table.streams.insert(number, subscriber);
        Subscription { all: self.clone(), number, news }
    }

    /// Returns whether there are no streams.
    pub(super) fn is_empty(&self) -> bool {
        self.lock().streams.is_empty()
    }

    /// Wakes the streams affected by the changes from the last announced revision to `revision`.
    pub(super) fn announce(&self, revision: Revision, touched: &Touched) {
        let mut table = self.lock();
        let SubscriberTable { streams, by_service, ahead, announced, .. } = &mut *table;
        *announced = revision;
        let wake = |subscriber: &mut Subscriber| {
            subscriber.woken = revision;
            subscriber.news.notify_one();
        };
        for number in std::mem::take(ahead) {
            streams.get_mut(&number).map(wake);
        }
        match touched {
            Touched::All => streams.values_mut().for_each(wake),
            Touched::Services(names) => {
                for number in names.iter().filter_map(|name| by_service.get(name)).flatten() {
                    streams.get_mut(number).map(wake);
                }
            }
        }
    }

    /// Wakes up to `max` streams, round robin, that have not been sent the announced revision and
    /// have had no batch for `EMPTY_EVERY`.
    pub(super) fn remind(&self, max: usize, now: Instant) {
        let mut table = self.lock();
        let SubscriberTable { streams, announced, turn, .. } = &mut *table;
        let is_due = |(revision, at): (Revision, Instant)| {
            revision < *announced && now.saturating_duration_since(at) >= EMPTY_EVERY
        };
        let in_turn = streams.range(*turn..).chain(streams.range(..*turn));
        for (number, subscriber) in in_turn.filter(|(_, one)| is_due(one.sent)).take(max) {
            subscriber.news.notify_one();
            *turn = number + 1;
        }
    }

    /// Returns whether every agent connected here has applied all relevant changes up to
    /// `revision`. The result is computed at most once per `KNOW_LOOK`.
    pub(crate) fn all_have_applied(&self, revision: Revision) -> bool {
        let mut table = self.lock();
        if let Some((_, known)) = table.known.filter(|(at, _)| at.elapsed() < ACK_POLL_EVERY) {
            return known >= revision;
        }
        let known = table.streams.values().map(|one| one.applied_through(table.announced)).min();
        table.known = known.map(|known| (Instant::now(), known));
        known.is_none_or(|known| known >= revision)
    }

    fn lock(&self) -> MutexGuard<'_, SubscriberTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Subscription {
    /// Waits until there may be something to send. Supports a single waiter. Cancel safe.
    pub(super) async fn wait_for_change(&self) {
        self.news.notified().await;
    }

    /// Signals that there may be something to send.
    pub(super) fn wake(&self) {
        self.news.notify_one();
    }

    /// Replaces the set of services whose changes wake this stream. The caller must read the state
    /// afterwards, so that it misses no change.
    pub(super) fn follow(&self, services: BTreeSet<ServiceName>) {
        self.all.lock().follow(self.number, services);
    }

    /// Records that the stream examined the state at `revision`, where its subscriptions last
    /// changed at `wanted`.
    pub(super) fn record_examined(&self, revision: Revision, wanted: Revision) {
        let mut table = self.all.lock();
        let SubscriberTable { streams, ahead, announced, .. } = &mut *table;
        let Some(own) = streams.get_mut(&self.number) else { return };
        (own.looked, own.wanted) = (revision, wanted);
        if revision < own.sent.0 {
            ahead.insert(self.number);
            if revision < *announced {
                // The awaited revision may have been announced in the meantime.
                self.wake();
            }
        }
    }

    /// Records that a batch at `revision` was sent.
    pub(super) fn sent(&self, revision: Revision, at: Instant) {
        self.change(|own| own.sent = (revision, at));
    }

    /// Records that the agent has applied `revision`.
    pub(super) fn acked(&self, revision: Revision) {
        self.change(|own| own.acked = revision);
    }

    fn change(&self, change: impl FnOnce(&mut Subscriber)) {
        self.all.lock().streams.get_mut(&self.number).map(change);
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut table = self.all.lock();
        table.follow(self.number, BTreeSet::new());
        table.streams.remove(&self.number);
        table.ahead.remove(&self.number);
    }
}

impl SubscriberTable {
    fn follow(&mut self, number: u64, services: BTreeSet<ServiceName>) {
        let Some(subscriber) = self.streams.get_mut(&number) else { return };
        for gone in subscriber.services.difference(&services) {
            let Some(numbers) = self.by_service.get_mut(gone) else { continue };
            numbers.remove(&number);
            if numbers.is_empty() {
                self.by_service.remove(gone);
            }
        }
        for new in services.difference(&subscriber.services) {
            self.by_service.entry(new.clone()).or_default().insert(number);
        }
        subscriber.services = services;
    }
}

impl Subscriber {
    /// Returns the revision up to which the agent has all relevant changes.
    fn applied_through(&self, announced: Revision) -> Revision {
        if self.acked < self.wanted {
            return self.acked;
        }
        let is_current = self.looked != Revision::ZERO && self.looked >= self.woken;
        if is_current { self.looked.max(announced) } else { self.looked }
    }
}

#[cfg(test)]
mod tests;
