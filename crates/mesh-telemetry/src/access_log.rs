//! The access log: writes one line per request or connection to each sink whose filter matches.
//!
//! The request path only evaluates the filters and enqueues the record, so it never blocks. Each
//! sink has a `Writer` that formats the records and absorbs slow I/O. State kind: *ephemeral*.

mod client;
mod entry;
mod format;
mod frames;
mod json;
mod limits;
mod metrics;
mod otlp;
mod output;
mod queue;
mod reserve;
mod settings;
mod writer;

use std::sync::Arc;

pub use client::ClientRecord;
use entry::QueueMode;
pub use entry::{AccessRecord, ByteCounts, LogValue};
pub use format::{LineFormat, TemplatePart, put_short};
use mesh_core::filter::Filter;
use mesh_core::name::NodeName;
use mesh_net::clock;
pub use metrics::AccessMetrics;
use metrics::SinkCounters;
use queue::SinkQueue;
pub use settings::{KEYS, SinkConfig, SinkTarget, read};
pub use writer::{SinkWriter, run};

use self::reserve::Reserve;
use crate::per_second_limit::PerSecondLimit;

/// Distributes completed requests to the configured sinks without blocking.
#[derive(Debug)]
pub struct AccessLog {
    node: NodeName,
    sinks: Vec<SinkHandle>,
}

/// The sending side of one sink.
#[derive(Debug)]
struct SinkHandle {
    /// The sink's filter. `None` matches every request.
    filter: Option<Filter>,
    rate: Option<PerSecondLimit>,
    reserve: Reserve,
    queue: Arc<SinkQueue>,
    counters: SinkCounters,
}

impl AccessLog {
    /// Creates the access log for the host `node`, along with one writer per sink.
    pub fn open(
        sinks: &[SinkConfig], node: &NodeName, metrics: &AccessMetrics,
    ) -> (Arc<Self>, Vec<SinkWriter>) {
        let open = |sink: &SinkConfig| {
            let counters = metrics.for_sink(&sink.name);
            let writer = SinkWriter::new(sink, node, counters.clone());
            let (filter, rate) = (sink.when.clone(), sink.rate.map(PerSecondLimit::new));
            (
                SinkHandle {
                    filter,
                    rate,
                    reserve: Reserve::new(sink.rate),
                    queue: writer.queue(),
                    counters,
                },
                writer,
            )
        };
        let (handles, writers) = sinks.iter().map(open).unzip();
        (Arc::new(Self { node: node.clone(), sinks: handles }), writers)
    }

    /// Returns the host's name.
    pub fn node(&self) -> &str {
        self.node.as_str()
    }

    /// Returns whether any sink is configured.
    pub fn is_enabled(&self) -> bool {
        !self.sinks.is_empty()
    }

    /// Returns the JSON prefix shared by all requests like `record`, if any sink queues JSON lines.
    /// The caller caches the prefix and passes it in with each request.
    pub fn common_prefix(&self, record: &AccessRecord<'_>) -> Option<Arc<str>> {
        let is_wanted = self.sinks.iter().any(|sink| sink.queue.mode() == QueueMode::Line);
        is_wanted.then(|| record.format_common().into())
    }

    /// Logs a completed request.
    pub fn record(&self, record: &AccessRecord<'_>) {
        self.record_with_client(record, || None);
    }

    /// Like `record`, with the fields that `client` returns if a sink wants the request.
    pub fn record_with_client<'a>(
        &self, record: &AccessRecord<'_>, client: impl Fn() -> Option<ClientRecord<'a>>,
    ) {
        for sink in &self.sinks {
            if sink.filter.as_ref().is_none_or(|filter| filter.matches(record)) {
                sink.enqueue(record, client().as_ref());
            }
        }
    }
}

impl SinkHandle {
    /// Enqueues the record, or counts it as dropped if the sink is over its rate or its queue is
    /// full.
    fn enqueue(&self, record: &AccessRecord<'_>, client: Option<&ClientRecord<'_>>) {
        let at = record.at.map_or_else(clock::now, |at| clock::of(at.into_std()));
        let second = at.0 / 1000;
        let is_quiet = self.reserve.count(record, second);
        let is_over_rate = self.rate.as_ref().is_some_and(|rate| !rate.try_acquire(second));
        if is_over_rate && !(is_quiet && self.reserve.try_take(second)) {
            self.counters.over_rate.inc();
        } else if !self.queue.put(at, (record, client), is_quiet) {
            self.counters.queue_full.inc();
        }
    }
}

#[cfg(any(test, feature = "testing"))]
pub mod testing;

#[cfg(test)]
mod tests;
