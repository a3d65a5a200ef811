//! The access log: a line for each call that somebody wants one of, in as many places as he wants.
//!
//! A call only looks who wants it, and leaves what is known of it in a queue. A [`Writer`] for each sink
//! makes lines of that, and waits for whatever is slow. State kind: *ephemeral*.

mod entry;
mod format;
mod frames;
mod json;
mod limits;
mod metrics;
mod otlp;
mod output;
mod queue;
mod settings;
mod writer;

use std::sync::Arc;

use entry::Keeps;
pub use entry::{Ended, Sizes, Tell};
pub use format::{Format, Part, put_short};
use mesh_core::filter::Filter;
use mesh_core::name::NodeName;
use mesh_net::clock;
pub use metrics::AccessMetrics;
use metrics::Counts;
use queue::Queue;
pub use settings::{KEYS, Sink, Target, read};
pub use writer::{Writer, run};

use crate::per_second_limit::Rate;

/// Where calls are told to whoever wants a line of them. Nothing here waits.
#[derive(Debug)]
pub struct AccessLog {
    node: NodeName,
    doors: Vec<Door>,
}

/// The way to one sink.
#[derive(Debug)]
struct Door {
    /// `None`: all calls.
    when: Option<Filter>,
    rate: Option<Rate>,
    queue: Arc<Queue>,
    counts: Counts,
}

impl AccessLog {
    /// The log of the host `node` with these sinks, and what writes to each.
    pub fn open(
        sinks: &[Sink], node: &NodeName, metrics: &AccessMetrics,
    ) -> (Arc<Self>, Vec<Writer>) {
        let open = |sink: &Sink| {
            let counts = metrics.of(&sink.name);
            let writer = Writer::new(sink, node, counts.clone());
            let (when, rate) = (sink.when.clone(), sink.rate.map(Rate::new));
            (Door { when, rate, queue: writer.queue(), counts }, writer)
        };
        let (doors, writers) = sinks.iter().map(open).unzip();
        (Arc::new(Self { node: node.clone(), doors }), writers)
    }

    /// The host's name.
    pub fn node(&self) -> &str {
        self.node.as_str()
    }

    /// Whether it has a sink.
    pub fn is_on(&self) -> bool {
        !self.doors.is_empty()
    }

    /// What the lines of all calls like `seen` begin with, if somebody writes such: it is made once, and
    /// then comes with each of them.
    pub fn common(&self, seen: &Ended<'_>) -> Option<Arc<str>> {
        let is_wanted = self.doors.iter().any(|door| door.queue.keeps() == Keeps::Line);
        is_wanted.then(|| seen.written().into())
    }

    /// A call ended.
    pub fn see(&self, seen: &Ended<'_>) {
        for door in &self.doors {
            if door.when.as_ref().is_none_or(|when| when.matches(seen)) {
                door.tell(seen);
            }
        }
    }
}

impl Door {
    /// Leaves it in the queue.
    fn tell(&self, seen: &Ended<'_>) {
        let at = seen.at.map_or_else(clock::now, |at| clock::of(at.into_std()));
        if self.rate.as_ref().is_some_and(|rate| !rate.takes(at.0 / 1000)) {
            self.counts.over_rate.inc();
        } else if !self.queue.put(at, seen) {
            self.counts.queue_full.inc();
        }
    }
}

#[cfg(any(test, feature = "testing"))]
pub mod testing;

#[cfg(test)]
mod tests;
