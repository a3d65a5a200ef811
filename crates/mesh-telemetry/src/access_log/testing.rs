//! An access log whose lines tests can inspect.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::attribute::Attribute;
use prometheus_client::registry::Registry;

use super::entry::{AccessRecord, ByteCounts, EntryBatch, EntryValue, QueuedEntry};
use super::queue::SinkQueue;
use super::{AccessLog, AccessMetrics, SinkHandle};

/// Returns the record of a successful request to `path`.
pub fn sample_record(path: &str) -> AccessRecord<'_> {
    AccessRecord {
        node: "web-7",
        side: "inbound",
        src: "web",
        dst: "orders",
        code: "200",
        flags: None,
        common: None,
        grpc: None,
        verdict_and_transport: None,
        request: Some(("GET", path)),
        template: None,
        route: None,
        reason: None,
        rule: None,
        upstream: None,
        trace: None,
        marks: None,
        duration: Duration::from_micros(1_500),
        at: None,
        sizes: ByteCounts::default(),
    }
}

/// The values of a line, by attribute.
pub type CapturedLine = BTreeMap<&'static str, String>;

/// An access log that captures its lines.
pub struct CapturedLog {
    log: Arc<AccessLog>,
    queue: Arc<SinkQueue>,
}

impl CapturedLog {
    /// Creates a log that captures the requests matching the filter `filter`.
    pub fn new(filter: &str) -> Self {
        let counters = AccessMetrics::register(&mut Registry::default()).for_sink("kept");
        let queue = Arc::<SinkQueue>::default();
        let filter = Some(filter.parse().unwrap());
        let sinks = vec![SinkHandle {
            reserve: super::Reserve::new(None),
            filter,
            rate: None,
            queue: Arc::clone(&queue),
            counters,
        }];
        let log = Arc::new(AccessLog { node: "test".parse().unwrap(), sinks });
        Self { log, queue }
    }

    pub fn log(&self) -> Arc<AccessLog> {
        Arc::clone(&self.log)
    }

    /// Returns the lines logged since the previous call.
    pub fn take(&self) -> Vec<CapturedLine> {
        let mut batch = EntryBatch::default();
        self.queue.try_take(&mut batch);
        batch.entries().map(line).collect()
    }
}

fn line(entry: QueuedEntry<'_>) -> CapturedLine {
    let text = |(attribute, value): (Attribute, EntryValue<'_>)| {
        let text = match value {
            EntryValue::Text(text) => text.to_owned(),
            EntryValue::Number(number) => number.to_string(),
        };
        (attribute.as_str(), text)
    };
    entry.attributes().map(text).collect()
}
