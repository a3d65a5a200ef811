//! Keeps the slowest requests of each minute, by source and destination.

use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use hashbrown::{DefaultHashBuilder, HashTable};
use mesh_core::query::SlowCall;
use mesh_sys::sync::Unpoisoned;
use tokio::time::Instant;

/// The number of slowest requests retained per caller, service and minute.
const SLOWEST_MAX: usize = 3;

/// Maximum number of caller and service pairs per worker and minute.
const PAIRS_MAX: usize = 512;

/// Maximum number of slow requests retained overall. Each takes about 400 bytes.
const SLOW_KEPT_MAX: usize = 4_096;

/// One worker's slowest requests of the current minute. Earlier minutes are shared by all workers.
/// The state is ephemeral.
#[derive(Debug)]
pub struct SlowRequests {
    started_at: Instant,
    minute: Mutex<CurrentMinute>,
    hasher: DefaultHashBuilder,
    history: Arc<SlowHistory>,
}

/// The slowest requests of earlier minutes, oldest first.
#[derive(Debug, Default)]
pub struct SlowHistory(Mutex<VecDeque<SlowCall>>);

#[derive(Debug, Default)]
struct CurrentMinute {
    number: u64,
    pairs: HashTable<SlowestOfPair>,
}

#[derive(Debug)]
struct SlowestOfPair {
    src: String,
    dst: String,
    calls: Vec<SlowCall>,
}

impl SlowestOfPair {
    fn matches(&self, src: &str, dst: &str) -> bool {
        self.src == src && self.dst == dst
    }

    /// Returns the duration that a request must exceed to be among the slowest.
    fn threshold_us(&self) -> u64 {
        let fastest = self.calls.iter().map(|call| call.took_us).min().unwrap_or_default();
        if self.calls.len() < SLOWEST_MAX { 0 } else { fastest }
    }
}

impl SlowRequests {
    pub fn new(history: &Arc<SlowHistory>) -> Self {
        let (minute, hasher) = (Mutex::default(), DefaultHashBuilder::default());
        Self { started_at: Instant::now(), minute, hasher, history: Arc::clone(history) }
    }

    /// Returns whether a request from `src` to `dst` that lasted `duration` and ended at `now` would be
    /// among the slowest.
    pub fn qualifies(&self, (src, dst): (&str, &str), duration: Duration, now: Instant) -> bool {
        let minute = self.minute(now);
        let hash = self.hasher.hash_one((src, dst));
        match minute.pairs.find(hash, |pair| pair.matches(src, dst)) {
            Some(pair) => duration.as_micros() > u128::from(pair.threshold_us()),
            None => minute.pairs.len() < PAIRS_MAX,
        }
    }

    /// Stores a request that ended at `now`, if it is among the slowest.
    pub fn record(&self, call: SlowCall, now: Instant) {
        let mut minute = self.minute(now);
        let (src, dst) = (call.src.as_str(), call.dst.as_str());
        let hash = self.hasher.hash_one((src, dst));
        if let Some(pair) = minute.pairs.find_mut(hash, |pair| pair.matches(src, dst)) {
            if pair.calls.len() < SLOWEST_MAX {
                pair.calls.push(call);
            } else if let Some(fastest) = pair.calls.iter_mut().min_by_key(|call| call.took_us)
                && fastest.took_us < call.took_us
            {
                *fastest = call;
            }
            return;
        }
        if minute.pairs.len() < PAIRS_MAX {
            let (src, dst) = (src.to_owned(), dst.to_owned());
            let rehash =
                |pair: &SlowestOfPair| self.hasher.hash_one((pair.src.as_str(), pair.dst.as_str()));
            minute.pairs.insert_unique(hash, SlowestOfPair { src, dst, calls: vec![call] }, rehash);
        }
    }

    /// Returns the requests of this worker's latest minute that match `filter`.
    pub fn matching(&self, filter: impl Fn(&SlowCall) -> bool) -> Vec<SlowCall> {
        let minute = self.minute.lock().unpoisoned();
        let calls = minute.pairs.iter().flat_map(|pair| &pair.calls);
        calls.filter(|call| filter(call)).cloned().collect()
    }

    /// Returns the history of earlier minutes, shared by all workers.
    pub fn past(&self) -> &SlowHistory {
        &self.history
    }

    /// Returns the minute that contains `now`, after moving any earlier one to the history.
    fn minute(&self, now: Instant) -> MutexGuard<'_, CurrentMinute> {
        let number = now.saturating_duration_since(self.started_at).as_secs() / 60;
        let mut minute = self.minute.lock().unpoisoned();
        if minute.number < number {
            minute.number = number;
            let calls = minute.pairs.drain().flat_map(|pair| pair.calls);
            self.history.add(calls);
        }
        minute
    }
}

impl SlowHistory {
    fn add(&self, calls: impl Iterator<Item = SlowCall>) {
        let mut history = self.0.lock().unpoisoned();
        history.extend(calls);
        let excess = history.len().saturating_sub(SLOW_KEPT_MAX);
        history.drain(..excess);
    }

    /// Returns the requests that match `filter`.
    pub fn matching(&self, filter: impl Fn(&SlowCall) -> bool) -> Vec<SlowCall> {
        let history = self.0.lock().unpoisoned();
        history.iter().filter(|call| filter(call)).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use mesh_core::query::Stages;
    use mesh_core::time::UnixMillis;

    use super::*;

    fn call(dst: &str, took_us: u64) -> SlowCall {
        SlowCall {
            at: UnixMillis(0),
            src: "web".to_owned(),
            dst: dst.to_owned(),
            method: "GET".to_owned(),
            template: "/".to_owned(),
            code: "200".to_owned(),
            instance: None,
            node: None,
            trace: String::new(),
            took_us,
            stages: Stages::default(),
        }
    }

    fn took(mut calls: Vec<SlowCall>) -> Vec<u64> {
        calls.sort_by_key(|call| call.took_us);
        calls.iter().map(|call| call.took_us).collect()
    }

    #[test]
    fn the_slowest_of_each_pair_and_minute_are_kept() {
        let history = Arc::<SlowHistory>::default();
        let slow = SlowRequests::new(&history);
        let now = slow.started_at;
        let wants = |dst, us| slow.qualifies(("web", dst), Duration::from_micros(us), now);
        for us in [5, 9, 2, 7, 1, 8] {
            slow.record(call("orders", us), now);
        }
        slow.record(call("mail", 3), now);
        assert_eq!(took(slow.matching(|call| call.dst == "orders")), [7, 8, 9]);
        assert!(!wants("orders", 7) && wants("orders", 10) && wants("mail", 1));
        let later = now + Duration::from_secs(60);
        assert!(slow.qualifies(("web", "orders"), Duration::from_micros(1), later), "a new minute");
        assert_eq!(
            (took(slow.matching(|_| true)), took(history.matching(|_| true))),
            (vec![], vec![3, 7, 8, 9])
        );
    }

    #[test]
    fn pair_and_history_limits_hold() {
        let history = Arc::<SlowHistory>::default();
        let slow = SlowRequests::new(&history);
        for minute in 0..2 * (SLOW_KEPT_MAX / PAIRS_MAX) as u64 {
            let now = slow.started_at + Duration::from_secs(60 * minute);
            for pair in 0..2 * PAIRS_MAX {
                slow.record(call(&format!("s{pair}"), minute), now);
            }
            assert!(!slow.qualifies(("web", "another"), Duration::MAX, now));
            assert_eq!(slow.matching(|_| true).len(), PAIRS_MAX);
        }
        assert_eq!(history.matching(|_| true).len(), SLOW_KEPT_MAX);
    }
}
