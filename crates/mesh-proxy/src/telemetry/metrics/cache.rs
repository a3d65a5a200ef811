//! A per-worker cache of metric handles, which avoids building labels for every request.

use std::hash::BuildHasher;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hashbrown::{DefaultHashBuilder, HashTable};
use mesh_core::flow::Flows;
use mesh_telemetry::flow_table::{Table, Weight};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;

use super::{Call, Pair, ProxyMetrics, Side, label_of};
use crate::telemetry::flow::Flow;

/// Maximum number of metric handles that a worker caches. Beyond it, they are looked up again.
pub(crate) const KNOWN_CALLS_MAX: usize = 4_096;

/// One worker's cached metric handles and flow counts.
#[derive(Debug, Default)]
pub(crate) struct Known {
    /// Uncontended, except briefly every few seconds when the flows are collected.
    seen: Mutex<Seen>,
    hasher: DefaultHashBuilder,
}

#[derive(Debug, Default)]
struct Seen {
    /// Request counters, looked up without building labels.
    calls: HashTable<Counted>,
    /// Counters of closed connections.
    ended: HashTable<(Call, Counter)>,
    /// Gauges of open connections.
    open: HashTable<(Call, Gauge)>,
    flows: Table,
}

/// The metrics for requests with one set of labels.
#[derive(Debug)]
struct Counted {
    call: Call,
    count: Counter,
    latency: Histogram,
    /// The part of the access log line that these requests share, from `AccessLog::common`.
    line: Option<Arc<str>>,
}

impl Known {
    /// Counts an HTTP request. Returns its byte counters, if this side counts the flow, and the
    /// cached result of `line` for these labels.
    pub(super) fn request(
        &self, metrics: &ProxyMetrics, call: &CallRef<'_>,
        (took, flow): (Duration, Option<&Flow<'_>>), line: impl FnOnce() -> Option<Arc<str>>,
    ) -> (Option<Arc<Weight>>, Option<Arc<str>>) {
        let hash = self.hasher.hash_one(call);
        let mut seen = self.lock();
        let Seen { calls, flows, .. } = &mut *seen;
        let weight = flow.map(|flow| flow.count(flows, took));
        if let Some(known) = calls.find(hash, |known| call.is(&known.call)) {
            known.count.inc();
            known.latency.observe(took.as_secs_f64());
            return (weight, known.line.clone());
        }
        let (call, line) = (call.owned(), line());
        let pair = Pair { side: call.side, src: call.src.clone(), dst: call.dst.clone() };
        let labels = Call { code: label_of(&call.code).to_owned(), ..call.clone() };
        let count = metrics.requests.get(labels);
        let latency = metrics.latency.get(pair);
        count.inc();
        latency.observe(took.as_secs_f64());
        if calls.len() >= KNOWN_CALLS_MAX {
            calls.clear();
        }
        let counted = Counted { call, count, latency, line: line.clone() };
        let again = |known: &Counted| self.hasher.hash_one(CallRef::of(&known.call));
        calls.insert_unique(hash, counted, again);
        (weight, line)
    }

    /// Counts a closed connection.
    pub(super) fn connection(&self, metrics: &ProxyMetrics, call: &CallRef<'_>) {
        let make = || metrics.connections.get(call.owned());
        self.kept(&mut self.lock().ended, call, make).inc();
    }

    /// Returns the gauge of open connections from `src` to `dst`.
    pub(super) fn open(&self, metrics: &ProxyMetrics, side: Side, src: &str, dst: &str) -> Gauge {
        let side = side.as_str();
        let call = CallRef { side, src, dst, code: "", flags: "" };
        let make = || metrics.open.get(Pair { side, src: src.to_owned(), dst: dst.to_owned() });
        self.kept(&mut self.lock().open, &call, make).clone()
    }

    /// Returns the entry of `table` for `call`, creating it with `make` if necessary.
    fn kept<'t, M>(
        &self, table: &'t mut HashTable<(Call, M)>, call: &CallRef<'_>, make: impl FnOnce() -> M,
    ) -> &'t M {
        if table.len() >= KNOWN_CALLS_MAX {
            table.clear();
        }
        let again = |(known, _): &(Call, M)| self.hasher.hash_one(CallRef::of(known));
        let entry = table.entry(self.hasher.hash_one(call), |(known, _)| call.is(known), again);
        &entry.or_insert_with(|| (call.owned(), make())).into_mut().1
    }

    /// Counts a flow without updating any metric.
    pub(crate) fn flow(&self, flow: &Flow<'_>, took: Duration) -> Arc<Weight> {
        flow.count(&mut self.lock().flows, took)
    }

    /// Returns the flows counted since the last call.
    pub(crate) fn take_flows(&self) -> Flows {
        self.lock().flows.take()
    }

    fn lock(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A borrowed `RequestLabels`.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct CallRef<'a> {
    pub(super) side: &'static str,
    pub(super) src: &'a str,
    pub(super) dst: &'a str,
    pub(super) code: &'a str,
    pub(super) flags: &'static str,
}

impl<'a> CallRef<'a> {
    fn of(call: &'a Call) -> Self {
        Self {
            side: call.side,
            src: &call.src,
            dst: &call.dst,
            code: &call.code,
            flags: call.flags,
        }
    }

    fn is(&self, call: &Call) -> bool {
        let Self { side, src, dst, code, flags } = *self;
        side == call.side
            && src == call.src
            && dst == call.dst
            && code == call.code
            // Both are usually empty, and `memcmp` is slow for empty strings because it reads from
            // a dangling pointer.
            && flags.bytes().eq(call.flags.bytes())
    }

    fn owned(self) -> Call {
        let Self { side, src, dst, code, flags } = self;
        Call { side, src: src.to_owned(), dst: dst.to_owned(), code: code.to_owned(), flags }
    }
}
