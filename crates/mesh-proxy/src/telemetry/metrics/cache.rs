//! A per-worker cache of metric handles, which avoids building labels for every request.

use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use hashbrown::{DefaultHashBuilder, HashTable};
use mesh_core::flow::Flows;
use mesh_sys::sync::Unpoisoned;
use mesh_telemetry::flow_table::{FlowCounters, FlowTable};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;

use super::{PairLabels, ProxyMetrics, RequestLabels, Side, status_label};
use crate::telemetry::flow::Flow;

/// Maximum number of metric handles that a worker caches. Beyond it, they are looked up again.
pub(crate) const KNOWN_CALLS_MAX: usize = 4_096;

/// One worker's cached metric handles and flow counts.
#[derive(Debug, Default)]
pub(crate) struct MetricCache {
    /// Uncontended, except briefly every few seconds when the flows are collected.
    tables: Mutex<MetricTables>,
    hasher: DefaultHashBuilder,
}

#[derive(Debug, Default)]
struct MetricTables {
    /// Request counters, looked up without building labels.
    requests: HashTable<RequestHandles>,
    /// Counters of closed connections.
    closed: HashTable<(RequestLabels, Counter)>,
    /// Gauges of open connections.
    open: HashTable<(RequestLabels, Gauge)>,
    flows: FlowTable,
}

/// The metrics for requests with one set of labels.
#[derive(Debug)]
struct RequestHandles {
    labels: RequestLabels,
    count: Counter,
    latency: Histogram,
    /// The part of the access log line that these requests share, from `AccessLog::common`.
    log_prefix: Option<Arc<str>>,
}

impl MetricCache {
    /// Counts an HTTP request. Returns its byte counters, if this side counts the flow, and the
    /// cached result of `log_prefix` for these labels.
    pub(super) fn count_request(
        &self, metrics: &ProxyMetrics, key: &RequestLabelsRef<'_>,
        (duration, flow): (Duration, Option<&Flow<'_>>),
        log_prefix: impl FnOnce() -> Option<Arc<str>>,
    ) -> (Option<Arc<FlowCounters>>, Option<Arc<str>>) {
        let hash = self.hasher.hash_one(key);
        let mut tables = self.lock();
        let MetricTables { requests, flows, .. } = &mut *tables;
        let flow_counters = flow.map(|flow| flow.count(flows, duration));
        if let Some(cached) = requests.find(hash, |cached| key.matches(&cached.labels)) {
            cached.count.inc();
            cached.latency.observe(duration.as_secs_f64());
            return (flow_counters, cached.log_prefix.clone());
        }
        let (key, log_prefix) = (key.to_labels(), log_prefix());
        let pair = PairLabels { side: key.side, src: key.src.clone(), dst: key.dst.clone() };
        let labels = RequestLabels { code: status_label(&key.code).to_owned(), ..key.clone() };
        let count = metrics.requests.get(labels);
        let latency = metrics.latency.get(pair);
        count.inc();
        latency.observe(duration.as_secs_f64());
        if requests.len() >= KNOWN_CALLS_MAX {
            requests.clear();
        }
        let handles =
            RequestHandles { labels: key, count, latency, log_prefix: log_prefix.clone() };
        let rehash =
            |cached: &RequestHandles| self.hasher.hash_one(RequestLabelsRef::of(&cached.labels));
        requests.insert_unique(hash, handles, rehash);
        (flow_counters, log_prefix)
    }

    /// Counts a closed connection.
    pub(super) fn count_connection(&self, metrics: &ProxyMetrics, labels: &RequestLabelsRef<'_>) {
        let make = || metrics.connections.get(labels.to_labels());
        self.get_or_insert(&mut self.lock().closed, labels, make).inc();
    }

    /// Returns the gauge of open connections from `src` to `dst`.
    pub(super) fn open_gauge(
        &self, metrics: &ProxyMetrics, side: Side, src: &str, dst: &str,
    ) -> Gauge {
        let side = side.as_str();
        let labels = RequestLabelsRef { side, src, dst, code: "", flags: "" };
        let make =
            || metrics.open.get(PairLabels { side, src: src.to_owned(), dst: dst.to_owned() });
        self.get_or_insert(&mut self.lock().open, &labels, make).clone()
    }

    /// Returns the entry of `table` for `labels`, creating it with `make` if necessary.
    fn get_or_insert<'t, M>(
        &self, table: &'t mut HashTable<(RequestLabels, M)>, labels: &RequestLabelsRef<'_>,
        make: impl FnOnce() -> M,
    ) -> &'t M {
        if table.len() >= KNOWN_CALLS_MAX {
            table.clear();
        }
        let rehash =
            |(cached, _): &(RequestLabels, M)| self.hasher.hash_one(RequestLabelsRef::of(cached));
        let entry =
            table.entry(self.hasher.hash_one(labels), |(cached, _)| labels.matches(cached), rehash);
        &entry.or_insert_with(|| (labels.to_labels(), make())).into_mut().1
    }

    /// Counts a flow without updating any metric.
    pub(crate) fn count_flow(&self, flow: &Flow<'_>, duration: Duration) -> Arc<FlowCounters> {
        flow.count(&mut self.lock().flows, duration)
    }

    /// Returns the flows counted since the last call.
    pub(crate) fn take_flows(&self) -> Flows {
        self.lock().flows.take()
    }

    fn lock(&self) -> MutexGuard<'_, MetricTables> {
        self.tables.lock().unpoisoned()
    }
}

/// A borrowed `RequestLabels`.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestLabelsRef<'a> {
    pub(super) side: &'static str,
    pub(super) src: &'a str,
    pub(super) dst: &'a str,
    pub(super) code: &'a str,
    pub(super) flags: &'static str,
}

/// Leaves out `side` and `flags`, which have few values for the same other labels.
impl Hash for RequestLabelsRef<'_> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        for label in [self.src, self.dst, self.code] {
            hasher.write(label.as_bytes());
        }
    }
}

impl<'a> RequestLabelsRef<'a> {
    fn of(labels: &'a RequestLabels) -> Self {
        Self {
            side: labels.side,
            src: &labels.src,
            dst: &labels.dst,
            code: &labels.code,
            flags: labels.flags,
        }
    }

    fn matches(&self, labels: &RequestLabels) -> bool {
        let Self { side, src, dst, code, flags } = *self;
        side == labels.side
            && src == labels.src
            && dst == labels.dst
            && code == labels.code
            // Both are usually empty, and `memcmp` is slow for empty strings because it reads from
            // a dangling pointer.
            && flags.bytes().eq(labels.flags.bytes())
    }

    fn to_labels(self) -> RequestLabels {
        let Self { side, src, dst, code, flags } = self;
        RequestLabels {
            side,
            src: src.to_owned(),
            dst: dst.to_owned(),
            code: code.to_owned(),
            flags,
        }
    }
}
