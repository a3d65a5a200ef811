//! [`Subscribers`]: which streams a change concerns, and how far each one is. State kind: *ephemeral*.
//!
//! A change wakes those streams alone, so that it costs what it concerns and not what is connected.
//! The others hear of its revision later, so many in a second.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mesh_core::compile::Touched;
use mesh_core::name::ServiceName;
use mesh_core::revision::Revision;
use tokio::sync::Notify;
use tokio::time::Instant;

pub(super) const KNOW_LOOK: Duration = Duration::from_millis(10);
/// How often, at most, an agent is told of revisions that change nothing for it ...
pub(super) const EMPTY_EVERY: Duration = Duration::from_secs(1);

/// The streams of this server. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Subscribers(Arc<Mutex<Table>>);

/// One stream's place among the [`Subscribers`], until it is dropped.
#[derive(Debug)]
pub(super) struct Subscription {
    all: Subscribers,
    number: u64,
    news: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Table {
    streams: BTreeMap<u64, Subscriber>,
    by_service: HashMap<ServiceName, BTreeSet<u64>>,
    /// Streams whose agents are further than this server: any change may be the one that they wait for.
    ahead: BTreeSet<u64>,
    /// The number of the last stream.
    last: u64,
    /// Up to here every stream was woken for what concerns it.
    announced: Revision,
    /// The stream at which [`Subscribers::remind`] goes on.
    turn: u64,
    /// What [`Subscribers::know`] found last, and when.
    known: Option<(Instant, Revision)>,
}

#[derive(Debug)]
struct Subscriber {
    news: Arc<Notify>,
    services: BTreeSet<ServiceName>,
    /// The last revision that it was woken for.
    woken: Revision,
    /// The state that it looked at last.
    looked: Revision,
    /// The newest revision in that state that touches what the agent holds.
    wanted: Revision,
    /// Its last batch, and when that left.
    sent: (Revision, Instant),
    /// What the agent acknowledged last.
    acked: Revision,
}

impl Subscribers {
    /// Enters a stream whose agent has `applied` in force.
    pub(super) fn enter(&self, applied: Revision) -> Subscription {
        let mut table = self.lock();
        table.last += 1;
        let (number, news) = (table.last, Arc::new(Notify::new()));
        let subscriber = Subscriber {
            news: Arc::clone(&news),
            services: BTreeSet::new(),
            // it has yet to look at this
            woken: table.announced,
            looked: Revision::ZERO,
            wanted: Revision::ZERO,
            sent: (applied, Instant::now()),
            acked: applied,
        };
        table.streams.insert(number, subscriber);
        Subscription { all: self.clone(), number, news }
    }

    /// Whether there is no stream.
    pub(super) fn is_empty(&self) -> bool {
        self.lock().streams.is_empty()
    }

    /// Wakes the streams that the way from the last announced state to that of `revision` concerns.
    pub(super) fn announce(&self, revision: Revision, touched: &Touched) {
        let mut table = self.lock();
        let Table { streams, by_service, ahead, announced, .. } = &mut *table;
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

    /// Wakes up to `max` streams, in turn, whose agents have not heard of the announced revision and
    /// of nothing for [`EMPTY_EVERY`].
    pub(super) fn remind(&self, max: usize, now: Instant) {
        let mut table = self.lock();
        let Table { streams, announced, turn, .. } = &mut *table;
        let is_due = |(revision, at): (Revision, Instant)| {
            revision < *announced && now.saturating_duration_since(at) >= EMPTY_EVERY
        };
        let in_turn = streams.range(*turn..).chain(streams.range(..*turn));
        for (number, subscriber) in in_turn.filter(|(_, one)| is_due(one.sent)).take(max) {
            subscriber.news.notify_one();
            *turn = number + 1;
        }
    }

    /// Whether every agent with a stream here has all that concerns it up to `revision`. Looked for
    /// every [`KNOW_LOOK`], however many ask.
    pub(crate) fn know(&self, revision: Revision) -> bool {
        let mut table = self.lock();
        if let Some((_, known)) = table.known.filter(|(at, _)| at.elapsed() < KNOW_LOOK) {
            return known >= revision;
        }
        let known = table.streams.values().map(|one| one.knows(table.announced)).min();
        table.known = known.map(|known| (Instant::now(), known));
        known.is_none_or(|known| known >= revision)
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Subscription {
    /// Waits until there may be something to send. For one waiter; cancel safe.
    pub(super) async fn news(&self) {
        self.news.notified().await;
    }

    /// There may be something to send.
    pub(super) fn wake(&self) {
        self.news.notify_one();
    }

    /// Is woken for `services` from now on, and for no others. Whoever calls this looks at the state
    /// afterwards: so no change falls between.
    pub(super) fn follow(&self, services: BTreeSet<ServiceName>) {
        self.all.lock().follow(self.number, services);
    }

    /// It looked at the state of `revision`, in which `wanted` last touched what the agent holds.
    pub(super) fn looked(&self, revision: Revision, wanted: Revision) {
        let mut table = self.all.lock();
        let Table { streams, ahead, announced, .. } = &mut *table;
        let Some(own) = streams.get_mut(&self.number) else { return };
        (own.looked, own.wanted) = (revision, wanted);
        if revision < own.sent.0 {
            ahead.insert(self.number);
            if revision < *announced {
                // what it waits for may have come while it looked
                self.wake();
            }
        }
    }

    /// A batch of `revision` left.
    pub(super) fn sent(&self, revision: Revision, at: Instant) {
        self.change(|own| own.sent = (revision, at));
    }

    /// The agent has `revision` in force.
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

impl Table {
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
    /// Up to which revision the agent has all that concerns it.
    fn knows(&self, announced: Revision) -> Revision {
        if self.acked < self.wanted {
            return self.acked;
        }
        let is_current = self.looked != Revision::ZERO && self.looked >= self.woken;
        if is_current { self.looked.max(announced) } else { self.looked }
    }
}

#[cfg(test)]
mod tests;
