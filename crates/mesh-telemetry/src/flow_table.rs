//! A worker's request counts, by flow.
//!
//! A request in a known flow costs one lookup and no allocation. The raw path is looked up first,
//! because most paths are their own template.

use std::fmt::{self, Write};
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hashbrown::{DefaultHashBuilder, HashTable};
use mesh_core::flow::{Class, FlowKey, Flows, Latency, OTHER, Sums, Verdict, Wire, fold};
use mesh_core::limits::{FLOW_PATH_BYTES_MAX, FLOWS_PER_REPORT_MAX};

/// Maximum number of flows in a worker's table. Beyond it, the rarest are merged.
const KNOWN_MAX: usize = 2_048;

/// A pair of services with at most this many flows is not why the table is full.
const FEW_FLOWS: usize = KNOWN_MAX / 32;

/// Maximum length of a method. Longer ones are counted together.
const METHOD_BYTES_MAX: usize = 32;

/// The attributes of a request or connection that determine its flow.
pub struct FlowSample<'a> {
    /// The caller's short name.
    pub src: &'a str,
    /// The destination.
    pub dst: &'a str,
    /// Method and canonical path; `None` for a connection.
    pub request: Option<(&'a str, &'a str)>,
    /// The authorization verdict.
    pub verdict: Verdict,
    /// The rule that decided the verdict.
    pub rule: Option<&'a dyn fmt::Display>,
    /// The response class.
    pub class: Class,
    /// The error code of a local reply, or empty.
    pub flags: &'static str,
    /// The transport that it arrived on.
    pub wire: Wire,
}

/// A flow's counters that are updated after its requests were counted.
#[derive(Debug, Default)]
pub struct FlowCounters {
    failed: AtomicU64,
    sent: AtomicU64,
    received: AtomicU64,
}

impl FlowCounters {
    /// Adds bytes sent by callers and received by them.
    pub fn add(&self, sent: u64, received: u64) {
        for (sum, more) in [(&self.sent, sent), (&self.received, received)] {
            if more > 0 {
                sum.fetch_add(more, Ordering::Relaxed);
            }
        }
    }

    /// Counts a request that failed after its response had started successfully.
    pub fn fail(&self) {
        self.failed.fetch_add(1, Ordering::Relaxed);
    }
}

/// One worker's flow counts.
#[derive(Debug, Default)]
pub struct FlowTable {
    entries: HashTable<FlowEntry>,
    hasher: DefaultHashBuilder,
    /// A reusable buffer for the key of the current flow.
    key: String,
    /// Counts that were moved out of `entries`.
    drained: Flows,
    /// The number of entries at which unreferenced ones are evicted.
    evict_threshold: usize,
}

#[derive(Debug)]
struct FlowEntry {
    /// The key, as written by `write_key_prefix` and followed by the path.
    key: Box<str>,
    calls: u64,
    latency_buckets: [u32; Latency::BUCKETS],
    /// Shared with bodies and connections that are still open.
    counters: Arc<FlowCounters>,
}

impl FlowTable {
    /// Counts a request with the duration `duration`, and returns the counters for the rest of it. If
    /// the raw path is not a known flow, `template` is called to append the path's template.
    pub fn count(
        &mut self, sample: &FlowSample<'_>, duration: Duration,
        template: impl FnOnce(&str, &mut String),
    ) -> Arc<FlowCounters> {
        let bucket = Latency::bucket(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX));
        let path_at = self.write_key_prefix(sample);
        let path = sample.request.map_or("", |(_, path)| path);
        if path.len() <= FLOW_PATH_BYTES_MAX {
            self.key.push_str(path);
            if let Some(counters) = self.add(bucket) {
                return counters;
            }
        }
        if !path.is_empty() {
            self.key.truncate(path_at);
            template(path, &mut self.key);
            if let Some(counters) = self.add(bucket) {
                return counters;
            }
        }
        self.insert(bucket)
    }

    /// Writes the flow key up to the path, and returns its length.
    fn write_key_prefix(&mut self, sample: &FlowSample<'_>) -> usize {
        let key = &mut self.key;
        key.clear();
        for kind in [sample.verdict as u8, sample.class as u8, sample.wire as u8] {
            key.push(char::from(b'a' + kind));
        }
        let method = sample.request.map_or("", |(method, _)| method);
        let method = if method.len() > METHOD_BYTES_MAX { OTHER } else { method };
        for text in [sample.src, sample.dst, method, sample.flags] {
            key.push_str(text);
            key.push(SEPARATOR);
        }
        if let Some(rule) = sample.rule {
            // Writing to a `String` cannot fail.
            let _ = write!(key, "{rule}");
        }
        key.push(SEPARATOR);
        key.len()
    }

    /// Counts a request for the current key, if that flow exists.
    fn add(&mut self, bucket: usize) -> Option<Arc<FlowCounters>> {
        let hash = self.hasher.hash_one(self.key.as_str());
        let entry = self.entries.find_mut(hash, |entry| *entry.key == *self.key)?;
        entry.count(bucket);
        Some(Arc::clone(&entry.counters))
    }

    /// Inserts the flow for the current key and counts its first request.
    fn insert(&mut self, bucket: usize) -> Arc<FlowCounters> {
        if self.entries.len() >= self.evict_threshold.max(KNOWN_MAX) {
            self.drain(false);
            // Referenced entries stay, so raise the threshold to avoid draining for every new flow.
            self.evict_threshold = 2 * self.entries.len();
        }
        let counters = Arc::<FlowCounters>::default();
        let (key, latency_buckets) = (self.key.as_str().into(), [0; Latency::BUCKETS]);
        let mut entry =
            FlowEntry { key, calls: 0, latency_buckets, counters: Arc::clone(&counters) };
        entry.count(bucket);
        let hash = self.hasher.hash_one(self.key.as_str());
        let rehash = |entry: &FlowEntry| self.hasher.hash_one(&*entry.key);
        self.entries.insert_unique(hash, entry, rehash);
        counters
    }

    /// Takes the counts since the previous call.
    pub fn take(&mut self) -> Flows {
        self.drain(true);
        self.evict_threshold = 0;
        std::mem::take(&mut self.drained)
    }

    /// Moves all counts to `drained` and removes unreferenced entries. If `keep_active` is set, entries that
    /// had requests are retained. Otherwise the table is full, and the paths of the rarer half are
    /// merged, except for pairs of services that have few.
    fn drain(&mut self, keep_active: bool) {
        let rare = if keep_active { 0 } else { self.median() };
        let mut by_pair = hashbrown::HashMap::<String, usize>::new();
        for entry in self.entries.iter().filter(|_| !keep_active) {
            *by_pair.entry_ref(pair_of(&entry.key)).or_default() += 1;
        }
        let drained = &mut self.drained;
        self.entries.retain(|entry| {
            let sums = entry.take();
            let had_calls = sums.calls > 0;
            if had_calls || sums.failed > 0 || sums.sent > 0 || sums.received > 0 {
                let flow = flow_of(&entry.key);
                let has_many = by_pair.get(pair_of(&entry.key)).is_some_and(|n| *n > FEW_FLOWS);
                let flow = if sums.calls <= rare && has_many { flow.any_path() } else { flow };
                drained.entry(Arc::new(flow)).or_default().add(&sums);
            }
            keep_active && had_calls || Arc::strong_count(&entry.counters) > 1
        });
        fold(drained, FLOWS_PER_REPORT_MAX);
    }

    /// Returns the median request count of the entries.
    fn median(&self) -> u64 {
        let mut calls: Vec<u64> = self.entries.iter().map(|entry| entry.calls).collect();
        let middle = calls.len() / 2;
        if calls.is_empty() { 0 } else { *calls.select_nth_unstable(middle).1 }
    }
}

impl FlowEntry {
    fn count(&mut self, bucket: usize) {
        self.calls += 1;
        if let Some(count) = self.latency_buckets.get_mut(bucket) {
            *count = count.saturating_add(1);
        }
    }

    fn take(&mut self) -> Sums {
        let sums = Sums {
            calls: std::mem::take(&mut self.calls),
            failed: self.counters.failed.swap(0, Ordering::Relaxed),
            sent: self.counters.sent.swap(0, Ordering::Relaxed),
            received: self.counters.received.swap(0, Ordering::Relaxed),
            latency: Latency::of(&self.latency_buckets),
        };
        self.latency_buckets = [0; Latency::BUCKETS];
        sums
    }
}

/// Returns the part of `key` that names the caller and the destination.
fn pair_of(key: &str) -> &str {
    let end = key.match_indices(SEPARATOR).nth(1).map_or(0, |(at, _)| at);
    key.get(3..end).unwrap_or_default()
}

/// Parses a key back into its flow.
fn flow_of(key: &str) -> FlowKey {
    fn kind<T: Copy>(all: &[T], byte: Option<u8>, default: T) -> T {
        let at = byte.and_then(|byte| byte.checked_sub(b'a')).map(usize::from);
        at.and_then(|at| all.get(at).copied()).unwrap_or(default)
    }
    let (kinds, rest) = key.split_at_checked(3).unwrap_or_default();
    let mut kinds = kinds.bytes();
    let mut texts = rest.splitn(6, SEPARATOR).map(str::to_owned);
    let mut text = || texts.next().unwrap_or_default();
    let verdict = kind(Verdict::ALL, kinds.next(), Verdict::Undecided);
    let class = kind(Class::ALL, kinds.next(), Class::Connection);
    let wire = kind(Wire::ALL, kinds.next(), Wire::Nowhere);
    let (src, dst, method, flags, rule, template) =
        (text(), text(), text(), text(), text(), text());
    FlowKey { src, dst, method, template, verdict, rule, class, flags, wire }
}

/// The key's field separator, which no field contains.
const SEPARATOR: char = '\n';

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    fn call(path: &str) -> FlowSample<'_> {
        FlowSample {
            src: "web",
            dst: "orders",
            request: Some(("GET", path)),
            verdict: Verdict::Denied,
            rule: Some(&"deny.orders/no-web"),
            class: Class::Client,
            flags: "denied",
            wire: Wire::Host,
        }
    }

    fn count(table: &mut FlowTable, path: &str) -> Arc<FlowCounters> {
        let template = |path: &str, out: &mut String| mesh_core::flow::template(path, None, out);
        table.count(&call(path), Duration::from_micros(700), template)
    }

    fn calls(flows: &Flows) -> u64 {
        flows.values().map(|sums| sums.calls).sum()
    }

    #[test]
    fn requests_are_grouped_by_flow() {
        let mut table = FlowTable::default();
        for path in ["/a/1", "/a/2", "/a/3", "/b", "/b"] {
            count(&mut table, path).add(1, 10);
        }
        let connection = FlowSample { request: None, ..call("") };
        for _ in 0..2 {
            table.count(&connection, Duration::ZERO, |_, _| panic!("it has no path"));
        }
        let flows = table.take();
        let found: Vec<_> = flows
            .iter()
            .map(|(key, s)| (key.template.as_str(), s.calls, s.sent, s.received))
            .collect();
        assert_eq!(found, [("", 2, 0, 0), ("/a/*", 3, 3, 30), ("/b", 2, 2, 20)]);
        let of_b = flows.keys().find(|key| key.template == "/b").unwrap();
        let want = FlowKey {
            src: "web".to_owned(),
            dst: "orders".to_owned(),
            method: "GET".to_owned(),
            template: "/b".to_owned(),
            verdict: Verdict::Denied,
            rule: "deny.orders/no-web".to_owned(),
            class: Class::Client,
            flags: "denied".to_owned(),
            wire: Wire::Host,
        };
        assert_eq!(**of_b, want);
        assert_eq!(flows[&want].latency.calls(), 2);
    }

    #[test]
    fn long_lived_bytes_are_counted_as_they_pass() {
        let mut table = FlowTable::default();
        let lasting = count(&mut table, "/stream");
        assert_eq!(calls(&table.take()), 1);
        assert!(table.take().is_empty());
        lasting.add(0, 7);
        let later = table.take();
        assert_eq!(
            later.values().map(|sums| (sums.calls, sums.received)).collect::<Vec<_>>(),
            [(0, 7)]
        );
        drop(lasting);
        table.take();
        assert_eq!(table.entries.len(), 0, "an unreferenced idle entry is removed");
    }

    #[test]
    fn many_paths_are_limited_without_losing_counts() {
        let mut table = FlowTable::default();
        let mut held = Vec::new();
        let many = 200_000;
        for number in 0..many {
            // Use letters, so that no template merges the paths.
            let name: String =
                format!("{number:06}").bytes().map(|b| char::from(b - b'0' + b'a')).collect();
            let counters = count(&mut table, &format!("/{name}"));
            if number % 1_000 == 0 {
                held.push(counters);
            }
            if number % 8 == 0 {
                count(&mut table, "/often");
            }
        }
        assert!(table.entries.len() <= 2 * (KNOWN_MAX + held.len()), "{}", table.entries.len());
        let flows = table.take();
        assert!(flows.len() <= FLOWS_PER_REPORT_MAX);
        assert_eq!(calls(&flows), many + many / 8);
        let often = flows.iter().find(|(key, _)| key.template == "/often").unwrap();
        assert_eq!(often.1.calls, many / 8, "a frequent path keeps its own flow");
    }
}
