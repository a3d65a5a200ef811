//! An access log whose lines tests can inspect.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::attribute::Attribute;
use prometheus_client::registry::Registry;

use super::entry::{Batch, Ended, Entry, Known, Sizes};
use super::queue::Queue;
use super::{AccessLog, AccessMetrics, Door};

/// Returns the record of a successful request to `path`.
pub fn seen(path: &str) -> Ended<'_> {
    Ended {
        node: "web-7",
        side: "inbound",
        src: "web",
        dst: "orders",
        code: "200",
        flags: None,
        common: None,
        grpc: None,
        passage: None,
        request: Some(("GET", path)),
        template: None,
        route: None,
        why: None,
        rule: None,
        upstream: None,
        trace: None,
        marks: None,
        took: Duration::from_micros(1_500),
        at: None,
        sizes: Sizes::default(),
    }
}

/// The values of a line, by attribute.
pub type Line = BTreeMap<&'static str, String>;

/// An access log that captures its lines.
pub struct Kept {
    log: Arc<AccessLog>,
    queue: Arc<Queue>,
}

impl Kept {
    /// Creates a log that captures the requests matching the filter `when`.
    pub fn new(when: &str) -> Self {
        let counts = AccessMetrics::register(&mut Registry::default()).of("kept");
        let queue = Arc::<Queue>::default();
        let when = Some(when.parse().unwrap());
        let doors = vec![Door { when, rate: None, queue: Arc::clone(&queue), counts }];
        let log = Arc::new(AccessLog { node: "test".parse().unwrap(), doors });
        Self { log, queue }
    }

    pub fn log(&self) -> Arc<AccessLog> {
        Arc::clone(&self.log)
    }

    /// Returns the lines logged since the previous call.
    pub fn take(&self) -> Vec<Line> {
        let mut batch = Batch::default();
        self.queue.try_take(&mut batch);
        batch.entries().map(line).collect()
    }
}

fn line(entry: Entry<'_>) -> Line {
    let text = |(attribute, known): (Attribute, Known<'_>)| {
        let text = match known {
            Known::Text(text) => text.to_owned(),
            Known::Number(number) => number.to_string(),
        };
        (attribute.as_str(), text)
    };
    entry.all().map(text).collect()
}
