//! Tracks which streams each change affects, and each stream's progress. Ephemeral state.
//!
//! A change wakes only the affected streams, so its cost does not depend on the number of
//! connections. The other streams learn the new revision later, at a limited rate.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mesh_core::compile::Touched;
use mesh_core::name::ServiceName;
use mesh_core::revision::Revision;
use mesh_sys::sync::Unpoisoned;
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
    subscribers: Subscribers,
    number: u64,
    notify: Arc<Notify>,
}

#[derive(Debug, Default)]
struct SubscriberTable {
    streams: BTreeMap<u64, Subscriber>,
    by_service: HashMap<ServiceName, BTreeSet<u64>>,
    /// Streams whose agents are ahead of this server. Any change may be the one that they are
    /// waiting for.
    ahead: BTreeSet<u64>,
    /// The most recently assigned stream number.
    last_number: u64,
    /// The revision up to which every affected stream has been woken.
    announced: Revision,
    /// The stream number at which `Subscribers::remind` resumes.
    remind_cursor: u64,
    /// The cached result of `Subscribers::all_have_applied`, and when it was computed.
    applied_cache: Option<(Instant, Revision)>,
}

#[derive(Debug)]
struct Subscriber {
    notify: Arc<Notify>,
    services: BTreeSet<ServiceName>,
    /// The last revision that the stream was woken for.
    woken: Revision,
    /// The revision of the last state that the stream examined.
    examined: Revision,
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
        table.last_number += 1;
        let (number, notify) = (table.last_number, Arc::new(Notify::new()));
        let subscriber = Subscriber {
            notify: Arc::clone(&notify),
            services: BTreeSet::new(),
            // The new stream has not examined this revision yet.
            woken: table.announced,
            examined: Revision::ZERO,
            wanted: Revision::ZERO,
            sent: (applied, Instant::now()),
            acked: applied,
        };
        table.streams.insert(number, subscriber);
        Subscription { subscribers: self.clone(), number, notify }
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
            subscriber.notify.notify_one();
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
        let SubscriberTable { streams, announced, remind_cursor, .. } = &mut *table;
        let is_due = |(revision, at): (Revision, Instant)| {
            revision < *announced && now.saturating_duration_since(at) >= EMPTY_EVERY
        };
        let round_robin = streams.range(*remind_cursor..).chain(streams.range(..*remind_cursor));
        for (number, subscriber) in round_robin.filter(|(_, one)| is_due(one.sent)).take(max) {
            subscriber.notify.notify_one();
            *remind_cursor = number + 1;
        }
    }

    /// Returns whether every agent connected here has applied all relevant changes up to
    /// `revision`. The result is computed at most once per `ACK_POLL_EVERY`.
    pub(crate) fn all_have_applied(&self, revision: Revision) -> bool {
        let mut table = self.lock();
        if let Some((_, applied)) =
            table.applied_cache.filter(|(at, _)| at.elapsed() < ACK_POLL_EVERY)
        {
            return applied >= revision;
        }
        let applied = table.streams.values().map(|one| one.applied_through(table.announced)).min();
        table.applied_cache = applied.map(|applied| (Instant::now(), applied));
        applied.is_none_or(|applied| applied >= revision)
    }

    fn lock(&self) -> MutexGuard<'_, SubscriberTable> {
        self.0.lock().unpoisoned()
    }
}

impl Subscription {
    /// Waits until there may be something to send. Supports a single waiter. Cancel safe.
    pub(super) async fn wait_for_change(&self) {
        self.notify.notified().await;
    }

    /// Signals that there may be something to send.
    pub(super) fn wake(&self) {
        self.notify.notify_one();
    }

    /// Replaces the set of services whose changes wake this stream. The caller must read the state
    /// afterwards, so that it misses no change.
    pub(super) fn follow(&self, services: BTreeSet<ServiceName>) {
        self.subscribers.lock().follow(self.number, services);
    }

    /// Records that the stream examined the state at `revision`, where its subscriptions last
    /// changed at `wanted`.
    pub(super) fn record_examined(&self, revision: Revision, wanted: Revision) {
        let mut table = self.subscribers.lock();
        let SubscriberTable { streams, ahead, announced, .. } = &mut *table;
        let Some(subscriber) = streams.get_mut(&self.number) else { return };
        (subscriber.examined, subscriber.wanted) = (revision, wanted);
        if revision < subscriber.sent.0 {
            ahead.insert(self.number);
            if revision < *announced {
                // The awaited revision may have been announced in the meantime.
                self.wake();
            }
        }
    }

    /// Records that a batch at `revision` was sent.
    pub(super) fn sent(&self, revision: Revision, at: Instant) {
        self.change(|subscriber| subscriber.sent = (revision, at));
    }

    /// Records that the agent has applied `revision`.
    pub(super) fn acked(&self, revision: Revision) {
        self.change(|subscriber| subscriber.acked = revision);
    }

    fn change(&self, change: impl FnOnce(&mut Subscriber)) {
        self.subscribers.lock().streams.get_mut(&self.number).map(change);
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut table = self.subscribers.lock();
        table.follow(self.number, BTreeSet::new());
        table.streams.remove(&self.number);
        table.ahead.remove(&self.number);
    }
}

impl SubscriberTable {
    fn follow(&mut self, number: u64, services: BTreeSet<ServiceName>) {
        let Some(subscriber) = self.streams.get_mut(&number) else { return };
        for removed in subscriber.services.difference(&services) {
            let Some(numbers) = self.by_service.get_mut(removed) else { continue };
            numbers.remove(&number);
            if numbers.is_empty() {
                self.by_service.remove(removed);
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
        let is_current = self.examined != Revision::ZERO && self.examined >= self.woken;
        if is_current { self.examined.max(announced) } else { self.examined }
    }
}

#[cfg(test)]
mod tests;
