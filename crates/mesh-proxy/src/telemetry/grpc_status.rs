//! Counts gRPC calls by their final status, which arrives in the trailers after the response has
//! started.

use std::hash::BuildHasher;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use hashbrown::{DefaultHashBuilder, HashTable};
use mesh_http::message::{Body, Part, Response};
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
    known: Arc<RwLock<HashTable<Arc<GrpcPairCounters>>>>,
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
    of: Arc<GrpcPairCounters>,
    status: u16,
    /// The deferred record for access logs and taps, if any are active.
    held: Option<Box<DeferredRecord>>,
    /// The callee side's tracker for the same call, if the callee is on this host too.
    within: Option<Box<Self>>,
}

impl GrpcMetrics {
    /// Creates the counters and registers them in `registry`.
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let calls = metrics.calls.clone();
        registry.register("mesh_grpc_answers", "gRPC responses, by final status", calls);
        metrics
    }

    /// Returns a tracker that counts `answer` when it ends, or `None` if it is not a gRPC response.
    pub(crate) fn track(
        &self, side: Side, (src, dst): (&str, &str), answer: &Response<impl Body>,
    ) -> Option<GrpcStatusTracker> {
        if !is_grpc_response(answer) {
            return None;
        }
        // A client that leaves before the end has cancelled the call.
        let usual = if answer.body.is_end() { UNKNOWN } else { CANCELLED };
        let status = status_in(&answer.fields).unwrap_or(usual);
        Some(GrpcStatusTracker {
            of: self.pair(side.as_str(), src, dst),
            status,
            held: None,
            within: None,
        })
    }

    fn pair(&self, side: &'static str, src: &str, dst: &str) -> Arc<GrpcPairCounters> {
        let hash = self.hasher.hash_one((side, src, dst));
        let is =
            |pair: &Arc<GrpcPairCounters>| pair.side == side && pair.src == src && pair.dst == dst;
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(pair) = known.find(hash, is) {
            return Arc::clone(pair);
        }
        drop(known);
        let (src, dst, calls) = (src.to_owned(), dst.to_owned(), self.calls.clone());
        let pair = Arc::new(GrpcPairCounters { side, src, dst, calls, counts: Default::default() });
        let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= KNOWN_CALLS_MAX {
            known.clear();
        }
        let again = |pair: &Arc<GrpcPairCounters>| {
            self.hasher.hash_one((pair.side, &*pair.src, &*pair.dst))
        };
        // Another worker may have inserted the same pair. That is harmless, because both use the
        // same counters.
        known.insert_unique(hash, Arc::clone(&pair), again);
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
    pub(crate) fn with_deferred_record(mut self, held: Option<Box<DeferredRecord>>) -> Self {
        self.held = held;
        self
    }

    /// Attaches `other`, which then ends together with this tracker.
    pub(crate) fn with_inner(mut self, other: Option<Self>) -> Self {
        self.within = other.map(Box::new);
        self
    }

    /// Observes a part of the response body.
    pub(crate) fn observe_part(&mut self, part: &Result<Part, BodyError>) {
        if let Some(within) = &mut self.within {
            within.observe_part(part);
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
        if let Some(held) = &self.held {
            held.emit(self.of.side, (&self.of.src, &self.of.dst), status_name(self.status));
        }
        self.of.count(self.status);
    }
}
