//! Wakes the blocking queries whose keys may have changed.
//!
//! All of them share one request to a server, which names the changed keys under a few prefixes.
//! Those prefixes cover a query before it first reads, so it misses no change after that read. If the
//! request fails, every query reads again, and so learns that the servers are gone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mesh_core::api::KvChangesRequest;
use mesh_core::kv::KvQuery;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use super::client::KvClient;

/// The pause between requests, which batches the changes of a busy prefix.
const PAUSE: Duration = Duration::from_millis(5);
const FAILURE_PAUSE: Duration = Duration::from_millis(500);
/// How often prefixes that no query needs any more are dropped.
const NARROW_EVERY: Duration = Duration::from_secs(60);

/// A key, and whether it is a prefix.
type WatchTarget = (String, bool);

#[derive(Default)]
pub(super) struct KeyWatches {
    state: Mutex<WatchState>,
    /// Notified when the prefixes have grown.
    widened: Notify,
}

#[derive(Default)]
struct WatchState {
    targets: BTreeMap<WatchTarget, watch::Sender<()>>,
    prefixes: BTreeSet<String>,
}

/// One blocking query's interest in a key or a prefix.
pub(super) struct KeyWatch<'a> {
    watches: &'a KeyWatches,
    target: WatchTarget,
    receiver: Option<watch::Receiver<()>>,
}

impl KeyWatches {
    /// Returns a watch, if `query` reads keys.
    pub(super) fn subscribe(&self, query: &KvQuery) -> Option<KeyWatch<'_>> {
        let target = match query {
            KvQuery::Key(key) => (key.clone(), false),
            KvQuery::Tree(prefix) | KvQuery::Keys { prefix, .. } => (prefix.clone(), true),
            _ => return None,
        };
        let mut state = self.lock();
        if !state.prefixes.iter().any(|prefix| target.0.starts_with(prefix)) {
            state.prefixes = cover(state.prefixes.iter().chain([&target.0]));
            self.widened.notify_one();
        }
        let receiver = Some(state.targets.entry(target.clone()).or_default().subscribe());
        Some(KeyWatch { watches: self, target, receiver })
    }

    /// Never returns. It sends no request while nothing is watched.
    pub(super) async fn follow(&self, client: &KvClient) {
        let (mut request, mut narrowed_at) = (KvChangesRequest::default(), Instant::now());
        loop {
            request.prefixes = {
                let mut state = self.lock();
                if narrowed_at.elapsed() >= NARROW_EVERY {
                    state.prefixes = cover(state.targets.keys().map(|(key, _)| key));
                    narrowed_at = Instant::now();
                }
                state.prefixes.iter().cloned().collect()
            };
            // Cancel safe: a request that is dropped leaves `after` as it was.
            let result = tokio::select! {
                biased;
                () = self.widened.notified() => None,
                result = client.changes(&request), if !request.prefixes.is_empty() => Some(result),
            };
            match result {
                Some(Ok(changes)) => {
                    request.after = changes.index;
                    self.wake(changes.keys.as_deref());
                }
                Some(Err(_)) => {
                    self.wake(None);
                    sleep(FAILURE_PAUSE).await;
                }
                None => {}
            }
            sleep(PAUSE).await;
        }
    }

    /// Wakes the queries for `keys`, or else all.
    fn wake(&self, keys: Option<&[String]>) {
        let state = self.lock();
        let Some(keys) = keys else {
            return state.targets.values().for_each(|it| it.send_replace(()));
        };
        for key in keys {
            let starts = (0..=key.len()).filter_map(|end| Some((key.get(..end)?.to_owned(), true)));
            let found =
                starts.chain([(key.clone(), false)]).filter_map(|it| state.targets.get(&it));
            found.for_each(|sender| sender.send_replace(()));
        }
    }

    fn lock(&self) -> MutexGuard<'_, WatchState> {
        self.state.lock().unpoisoned()
    }
}

impl KeyWatch<'_> {
    /// Waits until the key may have changed since the last call.
    pub(super) async fn changed(&mut self) {
        if let Some(receiver) = &mut self.receiver {
            // The sender lives as long as it has a receiver.
            let _ = receiver.changed().await;
        }
    }
}

impl Drop for KeyWatch<'_> {
    fn drop(&mut self) {
        let mut state = self.watches.lock();
        self.receiver = None;
        if state.targets.get(&self.target).is_some_and(|sender| sender.receiver_count() == 0) {
            state.targets.remove(&self.target);
        }
    }
}

/// Returns the longest prefixes of `keys` that are few enough for one request.
fn cover<'a>(keys: impl Iterator<Item = &'a String>) -> BTreeSet<String> {
    let mut all: BTreeSet<&str> = keys.map(String::as_str).collect();
    while all.len() > KvChangesRequest::PREFIXES_MAX {
        let longest = all.iter().map(|key| key.len()).max().unwrap_or(0);
        let shorten =
            |key: &'a str| (0..longest).rev().find_map(|end| key.get(..end.min(key.len())));
        all = all.into_iter().filter_map(shorten).collect();
    }
    all.into_iter().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn change_wakes_the_key_and_its_prefixes() {
        let watches = KeyWatches::default();
        let queries = [
            (KvQuery::Key("a/b".to_owned()), true),
            (KvQuery::Key("a/".to_owned()), false),
            (KvQuery::Tree("a".to_owned()), true),
            (KvQuery::Tree(String::new()), true),
            (KvQuery::Tree("a/b/".to_owned()), false),
        ];
        let mut all = queries.each_ref().map(|(query, _)| watches.subscribe(query).unwrap());
        watches.wake(Some(&["a/b".to_owned()]));
        let woken = all.each_mut().map(|watch| watch.changed().now_or_never().is_some());
        assert_eq!(woken, queries.map(|(_, is_woken)| is_woken));
        drop(all);
        assert!(watches.lock().targets.is_empty());
    }

    proptest! {
        #[test]
        fn few_prefixes_cover_all_keys(keys in proptest::collection::vec("[a-z/é]{0,6}", 0..200)) {
            let prefixes = cover(keys.iter());
            prop_assert!(prefixes.len() <= KvChangesRequest::PREFIXES_MAX);
            prop_assert!(keys.iter().all(|key| prefixes.iter().any(|it| key.starts_with(it))));
        }
    }
}
