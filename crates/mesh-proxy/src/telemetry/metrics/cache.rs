//! A per-worker cache of metric handles, which avoids building labels for every request.

use std::hash::BuildHasher;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hashbrown::{DefaultHashBuilder, HashTable};
use mesh_core::flow::Flows;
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
    seen: Mutex<MetricTables>,
    hasher: DefaultHashBuilder,
}

#[derive(Debug, Default)]
struct MetricTables {
    /// Request counters, looked up without building labels.
    calls: HashTable<RequestHandles>,
    /// Counters of closed connections.
    ended: HashTable<(RequestLabels, Counter)>,
    /// Gauges of open connections.
    open: HashTable<(RequestLabels, Gauge)>,
    flows: FlowTable,
}

/// The metrics for requests with one set of labels.
#[derive(Debug)]
struct RequestHandles {
    call: RequestLabels,
    count: Counter,
    latency: Histogram,
    /// The part of the access log line that these requests share, from `AccessLog::common`.
    line: Option<Arc<str>>,
}

impl MetricCache {
    /// Counts an HTTP request. Returns its byte counters, if this side counts the flow, and the
    /// cached result of `line` for these labels.
    pub(super) fn count_request(
        &self, metrics: &ProxyMetrics, call: &RequestLabelsRef<'_>,
        (took, flow): (Duration, Option<&Flow<'_>>), line: impl FnOnce() -> Option<Arc<str>>,
    ) -> (Option<Arc<FlowCounters>>, Option<Arc<str>>) {
        let hash = self.hasher.hash_one(call);
        let mut seen = self.lock();
        let MetricTables { calls, flows, .. } = &mut *seen;
        let weight = flow.map(|flow| flow.count(flows, took));
        if let Some(known) = calls.find(hash, |known| call.matches(&known.call)) {
            known.count.inc();
            known.latency.observe(took.as_secs_f64());
            return (weight, known.line.clone());
        }
        let (call, line) = (call.to_labels(), line());
        let pair = PairLabels { side: call.side, src: call.src.clone(), dst: call.dst.clone() };
        let labels = RequestLabels { code: status_label(&call.code).to_owned(), ..call.clone() };
        let count = metrics.requests.get(labels);
        let latency = metrics.latency.get(pair);
        count.inc();
        latency.observe(took.as_secs_f64());
        if calls.len() >= KNOWN_CALLS_MAX {
            calls.clear();
        }
        let counted = RequestHandles { call, count, latency, line: line.clone() };
        let again =
            |known: &RequestHandles| self.hasher.hash_one(RequestLabelsRef::of(&known.call));
        calls.insert_unique(hash, counted, again);
        (weight, line)
    }

    /// Counts a closed connection.
    pub(super) fn count_connection(&self, metrics: &ProxyMetrics, call: &RequestLabelsRef<'_>) {
        let make = || metrics.connections.get(call.to_labels());
        self.get_or_insert(&mut self.lock().ended, call, make).inc();
    }

    /// Returns the gauge of open connections from `src` to `dst`.
    pub(super) fn open_gauge(
        &self, metrics: &ProxyMetrics, side: Side, src: &str, dst: &str,
    ) -> Gauge {
        let side = side.as_str();
        let call = RequestLabelsRef { side, src, dst, code: "", flags: "" };
        let make =
            || metrics.open.get(PairLabels { side, src: src.to_owned(), dst: dst.to_owned() });
        self.get_or_insert(&mut self.lock().open, &call, make).clone()
    }

    /// Returns the entry of `table` for `call`, creating it with `make` if necessary.
    fn get_or_insert<'t, M>(
        &self, table: &'t mut HashTable<(RequestLabels, M)>, call: &RequestLabelsRef<'_>,
        make: impl FnOnce() -> M,
    ) -> &'t M {
        if table.len() >= KNOWN_CALLS_MAX {
            table.clear();
        }
        let again =
            |(known, _): &(RequestLabels, M)| self.hasher.hash_one(RequestLabelsRef::of(known));
        let entry =
            table.entry(self.hasher.hash_one(call), |(known, _)| call.matches(known), again);
        &entry.or_insert_with(|| (call.to_labels(), make())).into_mut().1
    }

    /// Counts a flow without updating any metric.
    pub(crate) fn count_flow(&self, flow: &Flow<'_>, took: Duration) -> Arc<FlowCounters> {
        flow.count(&mut self.lock().flows, took)
    }

    /// Returns the flows counted since the last call.
    pub(crate) fn take_flows(&self) -> Flows {
        self.lock().flows.take()
    }

    fn lock(&self) -> MutexGuard<'_, MetricTables> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A borrowed `RequestLabels`.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct RequestLabelsRef<'a> {
    pub(super) side: &'static str,
    pub(super) src: &'a str,
    pub(super) dst: &'a str,
    pub(super) code: &'a str,
    pub(super) flags: &'static str,
}

impl<'a> RequestLabelsRef<'a> {
    fn of(call: &'a RequestLabels) -> Self {
        Self {
            side: call.side,
            src: &call.src,
            dst: &call.dst,
            code: &call.code,
            flags: call.flags,
        }
    }

    fn matches(&self, call: &RequestLabels) -> bool {
        let Self { side, src, dst, code, flags } = *self;
        side == call.side
            && src == call.src
            && dst == call.dst
            && code == call.code
            // Both are usually empty, and `memcmp` is slow for empty strings because it reads from
            // a dangling pointer.
            && flags.bytes().eq(call.flags.bytes())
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
