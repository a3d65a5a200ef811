//! [`Ending`]: a gRPC call until its status, which comes after its answer, and counts by it.

use std::hash::BuildHasher;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use hashbrown::{DefaultHashBuilder, HashTable};
use mesh_http::message::{Body, Part, Response};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::deferred_record::Held;
use super::metrics::{Bounded, Labels, OTHER, Side};
use crate::error::BodyError;
use crate::http::grpc::{CANCELLED, UNAVAILABLE, UNKNOWN, is_answer, name_of, status_in};
use crate::telemetry::metrics::cache::KNOWN_CALLS_MAX;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Call {
    side: &'static str,
    src: String,
    dst: String,
    /// The status by its name.
    grpc: &'static str,
}

impl Labels for Call {
    fn of_others(self) -> Self {
        Self { src: OTHER.to_owned(), ..self }
    }
}

/// Counts answers of gRPC. Clones share the counters.
#[derive(Clone, Debug, Default)]
pub(crate) struct GrpcMetrics {
    calls: Bounded<Call, Counter>,
    /// Who calls whom, found without making labels anew.
    known: Arc<RwLock<HashTable<Arc<Pair>>>>,
    hasher: DefaultHashBuilder,
}

/// The calls of one service to another, at one side.
#[derive(Debug)]
struct Pair {
    side: &'static str,
    src: String,
    dst: String,
    calls: Bounded<Call, Counter>,
    /// By status; the last one is of those that gRPC does not know.
    counts: [OnceLock<Counter>; STATUSES + 1],
}

/// How many statuses gRPC knows, from 0.
const STATUSES: usize = 17;

/// The answer to one call, which is counted once it is dropped.
#[derive(Debug)]
pub(crate) struct Ending {
    of: Arc<Pair>,
    status: u16,
    /// For logs and taps, if there are any.
    held: Option<Box<Held>>,
    /// The same call on its callee's side, where that is on this host too.
    within: Option<Box<Self>>,
}

impl GrpcMetrics {
    /// Counters, entered in `registry`.
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let calls = metrics.calls.clone();
        registry.register("mesh_grpc_answers", "Answers to gRPC calls, by how they ended", calls);
        metrics
    }

    /// Has `answer` counted once it ends, if it is one of gRPC.
    pub(crate) fn watch(
        &self, side: Side, (src, dst): (&str, &str), answer: &Response<impl Body>,
    ) -> Option<Ending> {
        if !is_answer(answer) {
            return None;
        }
        // who leaves before the end cancels the call
        let usual = if answer.body.is_end() { UNKNOWN } else { CANCELLED };
        let status = status_in(&answer.fields).unwrap_or(usual);
        Some(Ending { of: self.pair(side.as_str(), src, dst), status, held: None, within: None })
    }

    fn pair(&self, side: &'static str, src: &str, dst: &str) -> Arc<Pair> {
        let hash = self.hasher.hash_one((side, src, dst));
        let is = |pair: &Arc<Pair>| pair.side == side && pair.src == src && pair.dst == dst;
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(pair) = known.find(hash, is) {
            return Arc::clone(pair);
        }
        drop(known);
        let (src, dst, calls) = (src.to_owned(), dst.to_owned(), self.calls.clone());
        let pair = Arc::new(Pair { side, src, dst, calls, counts: Default::default() });
        let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= KNOWN_CALLS_MAX {
            known.clear();
        }
        let again = |pair: &Arc<Pair>| self.hasher.hash_one((pair.side, &*pair.src, &*pair.dst));
        // another worker may have made one too: both count to the same counters
        known.insert_unique(hash, Arc::clone(&pair), again);
        pair
    }
}

impl Pair {
    fn count(&self, status: u16) {
        let new = || {
            let Self { side, src, dst, .. } = self;
            let (src, dst, grpc) = (src.clone(), dst.clone(), name_of(status));
            self.calls.get(Call { side, src, dst, grpc })
        };
        if let Some(count) = self.counts.get(usize::from(status).min(STATUSES)) {
            count.get_or_init(new).inc();
        }
    }
}

impl Ending {
    /// Has `held` told with its status.
    pub(crate) fn telling(mut self, held: Option<Box<Held>>) -> Self {
        self.held = held;
        self
    }

    /// Goes with `other` as well, which ends with this one.
    pub(crate) fn with(mut self, other: Option<Self>) -> Self {
        self.within = other.map(Box::new);
        self
    }

    /// A part of the answer passes.
    pub(crate) fn see(&mut self, part: &Result<Part, BodyError>) {
        if let Some(within) = &mut self.within {
            within.see(part);
        }
        self.status = match part {
            Ok(Part::Data(_)) => return,
            Ok(Part::Trailers(fields)) => status_in(fields).unwrap_or(UNKNOWN),
            Err(_) => UNAVAILABLE,
        };
    }
}

impl Drop for Ending {
    fn drop(&mut self) {
        if let Some(held) = &self.held {
            held.tell(self.of.side, (&self.of.src, &self.of.dst), name_of(self.status));
        }
        self.of.count(self.status);
    }
}
