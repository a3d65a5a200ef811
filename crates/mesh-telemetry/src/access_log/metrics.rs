//! Counters for written and dropped access log lines.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

/// The counters of all sinks. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct AccessMetrics {
    lines: Family<SinkLabels, Counter>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SinkLabels {
    /// The sink's name in agent.toml.
    sink: String,
    outcome: &'static str,
}

/// The counters of one sink.
#[derive(Clone, Debug)]
pub(super) struct SinkCounters {
    pub(super) written: Counter,
    pub(super) over_rate: Counter,
    pub(super) queue_full: Counter,
    pub(super) refused: Counter,
}

impl AccessMetrics {
    /// Creates the counters and registers them in `registry`.
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let help = "Access log lines, by sink and outcome";
        registry.register("mesh_access_log_lines", help, metrics.lines.clone());
        metrics
    }

    pub(super) fn for_sink(&self, sink: &str) -> SinkCounters {
        let counter = |outcome| {
            self.lines.get_or_create(&SinkLabels { sink: sink.to_owned(), outcome }).clone()
        };
        SinkCounters {
            written: counter("written"),
            over_rate: counter("over_rate"),
            queue_full: counter("queue_full"),
            refused: counter("refused"),
        }
    }
}

impl SinkCounters {
    /// Returns the total number of dropped lines.
    pub(super) fn dropped(&self) -> u64 {
        self.over_rate.get() + self.queue_full.get() + self.refused.get()
    }
}
