//! Counts gRPC calls by their final status, which arrives in the trailers after the response has
//! started.

use std::hash::BuildHasher;
use std::sync::{Arc, OnceLock, RwLock};

use hashbrown::{DefaultHashBuilder, HashTable};
use mesh_http::message::{Body, Part, Response};
use mesh_sys::sync::Unpoisoned;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::deferred_record::DeferredRecord;
use super::metrics::{BoundedFamily, CallerLabels, OTHER, Side};
use crate::error::BodyError;
use crate::http::grpc::{
    CANCELLED, UNAVAILABLE, UNKNOWN, is_grpc_response, status_in, status_name,
};
use crate::telemetry::metrics::cache::KNOWN_CALLS_MAX;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct GrpcLabels {
    side: &'static str,
    src: String,
    dst: String,
    /// The status name.
    grpc: &'static str,
}

impl CallerLabels for GrpcLabels {
    fn into_overflow(self) -> Self {
        Self { src: OTHER.to_owned(), ..self }
    }
}

/// Counts gRPC responses. Clones share the counters.
#[derive(Clone, Debug, Default)]
pub(crate) struct GrpcMetrics {
    calls: BoundedFamily<GrpcLabels, Counter>,
    /// The counters by source and destination, cached to avoid rebuilding the labels.
    cache: Arc<RwLock<HashTable<Arc<GrpcPairCounters>>>>,
    hasher: DefaultHashBuilder,
}

/// The counters for calls from one service to another, on one side.
#[derive(Debug)]
struct GrpcPairCounters {
    side: &'static str,
    src: String,
    dst: String,
    calls: BoundedFamily<GrpcLabels, Counter>,
    /// One counter per status. The last one counts statuses that gRPC does not define.
    counts: [OnceLock<Counter>; STATUS_COUNT + 1],
}

/// The number of statuses that gRPC defines, starting at 0.
const STATUS_COUNT: usize = 17;

/// Tracks the status of one gRPC response and counts it when dropped.
#[derive(Debug)]
pub(crate) struct GrpcStatusTracker {
    counters: Arc<GrpcPairCounters>,
    status: u16,
    /// The deferred record for access logs and taps, if any are active.
    deferred_record: Option<Box<DeferredRecord>>,
    /// The callee side's tracker for the same call, if the callee is on this host too.
    inner: Option<Box<Self>>,
}

impl GrpcMetrics {
    /// Creates the counters and registers them in `registry`.
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let calls = metrics.calls.clone();
        registry.register("mesh_grpc_answers", "gRPC responses, by final status", calls);
        metrics
    }

    /// Returns a tracker that counts `response` when it ends, or `None` if it is not a gRPC response.
    pub(crate) fn track(
        &self, side: Side, (src, dst): (&str, &str), response: &Response<impl Body>,
    ) -> Option<GrpcStatusTracker> {
        if !is_grpc_response(response) {
            return None;
        }
        // A client that leaves before the end has cancelled the call.
        let default_status = if response.body.is_end() { UNKNOWN } else { CANCELLED };
        let status = status_in(&response.fields).unwrap_or(default_status);
        Some(GrpcStatusTracker {
            counters: self.pair(side.as_str(), src, dst),
            status,
            deferred_record: None,
            inner: None,
        })
    }

    fn pair(&self, side: &'static str, src: &str, dst: &str) -> Arc<GrpcPairCounters> {
        let hash = self.hasher.hash_one((side, src, dst));
        let is_match =
            |pair: &Arc<GrpcPairCounters>| pair.side == side && pair.src == src && pair.dst == dst;
        let cache = self.cache.read().unpoisoned();
        if let Some(pair) = cache.find(hash, is_match) {
            return Arc::clone(pair);
        }
        drop(cache);
        let (src, dst, calls) = (src.to_owned(), dst.to_owned(), self.calls.clone());
        let pair = Arc::new(GrpcPairCounters { side, src, dst, calls, counts: Default::default() });
        let mut cache = self.cache.write().unpoisoned();
        if cache.len() >= KNOWN_CALLS_MAX {
            cache.clear();
        }
        let rehash = |pair: &Arc<GrpcPairCounters>| {
            self.hasher.hash_one((pair.side, &*pair.src, &*pair.dst))
        };
        // Another worker may have inserted the same pair. That is harmless, because both use the
        // same counters.
        cache.insert_unique(hash, Arc::clone(&pair), rehash);
        pair
    }
}

impl GrpcPairCounters {
    fn count(&self, status: u16) {
        let new = || {
            let Self { side, src, dst, .. } = self;
            let (src, dst, grpc) = (src.clone(), dst.clone(), status_name(status));
            self.calls.get(GrpcLabels { side, src, dst, grpc })
        };
        if let Some(count) = self.counts.get(usize::from(status).min(STATUS_COUNT)) {
            count.get_or_init(new).inc();
        }
    }
}

impl GrpcStatusTracker {
    /// Attaches a deferred record, which is written with the final status.
    pub(crate) fn with_deferred_record(
        mut self, deferred_record: Option<Box<DeferredRecord>>,
    ) -> Self {
        self.deferred_record = deferred_record;
        self
    }

    /// Attaches `other`, which then ends together with this tracker.
    pub(crate) fn with_inner(mut self, other: Option<Self>) -> Self {
        self.inner = other.map(Box::new);
        self
    }

    /// Observes a part of the response body.
    pub(crate) fn observe_part(&mut self, part: &Result<Part, BodyError>) {
        if let Some(inner) = &mut self.inner {
            inner.observe_part(part);
        }
        self.status = match part {
            Ok(Part::Data(_)) => return,
            Ok(Part::Trailers(fields)) => status_in(fields).unwrap_or(UNKNOWN),
            Err(_) => UNAVAILABLE,
        };
    }
}

impl Drop for GrpcStatusTracker {
    fn drop(&mut self) {
        if let Some(deferred_record) = &self.deferred_record {
            deferred_record.emit(
                self.counters.side,
                (&self.counters.src, &self.counters.dst),
                status_name(self.status),
            );
        }
        self.counters.count(self.status);
    }
}
