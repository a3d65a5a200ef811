//! Control-plane metrics of the agent. There are only a few, their names are stable, and label
//! values come from fixed sets.

use std::sync::atomic::{AtomicI64, AtomicU64};

use mesh_core::limits::LEAF_LATE_PART;
use mesh_proxy::state::identities::Validity;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::status::Status;

/// Metrics about the agent's synchronization with the servers.
#[derive(Clone, Debug, Default)]
pub struct ControlMetrics {
    /// 1 while a server confirms the config, else 0.
    pub connected: Gauge,
    /// The Unix time in seconds at which the config became stale, or 0 if it is not stale.
    pub stale_since: Gauge<f64, AtomicU64>,
    /// The epoch of the active config.
    pub epoch: Gauge<i64, AtomicI64>,
    /// The index of the active config.
    pub index: Gauge<i64, AtomicI64>,
    /// Config batches, by outcome: `applied` or `refused`.
    pub batches: Family<OutcomeLabels, Counter>,
    /// Streams opened.
    pub streams: Counter,
    /// The earliest certificate expiry, as Unix time in seconds.
    pub leaf_expiry: Gauge<f64, AtomicU64>,
    /// The earliest time at which a certificate renewal becomes overdue, as Unix time in seconds.
    pub leaf_late: Gauge<f64, AtomicU64>,
    /// Instances, by service and health.
    pub instances: Family<InstanceLabels, Gauge>,
    /// Instances rejected by the servers.
    pub refused: Gauge,
    /// Problems found in the host files.
    pub problems: Gauge,
    /// Ports that can be reached without going through the agent.
    pub exposed: Gauge,
    /// DNS queries, by outcome.
    pub dns_queries: Family<OutcomeLabels, Counter>,
}

/// Labels for counters that are split by outcome.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct OutcomeLabels {
    /// The outcome, from a fixed set of values.
    pub outcome: &'static str,
}

/// Labels for the instance gauge.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct InstanceLabels {
    /// The service name.
    pub service: String,
    /// The health state, from a fixed set of values.
    pub health: &'static str,
}

impl ControlMetrics {
    /// Creates the control-plane metrics and registers them in `registry`.
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let m = metrics.clone();
        let r = registry;
        r.register("mesh_agent_connected", "1 while a server confirms the config", m.connected);
        r.register(
            "mesh_agent_stale_since_timestamp_seconds",
            "When the config became stale, in Unix time; 0 if it is not",
            m.stale_since,
        );
        r.register("mesh_agent_revision_epoch", "Epoch of the active config", m.epoch);
        r.register("mesh_agent_revision_index", "Index of the active config", m.index);
        r.register("mesh_agent_batches", "Batches of config, by outcome", m.batches);
        r.register("mesh_agent_streams_opened", "Streams opened to servers", m.streams);
        r.register(
            "mesh_agent_certificate_end_timestamp_seconds",
            "Earliest expiry of this host's certificates, in Unix time",
            m.leaf_expiry,
        );
        r.register(
            "mesh_agent_certificate_late_timestamp_seconds",
            "Earliest time at which a certificate renewal on this host becomes overdue, in Unix time",
            m.leaf_late,
        );
        r.register(
            "mesh_agent_instances",
            "Instances of this host, by service and health",
            m.instances,
        );
        r.register("mesh_agent_instances_refused", "Instances rejected by the servers", m.refused);
        r.register("mesh_agent_host_file_problems", "Problems found in host files", m.problems);
        r.register(
            "mesh_agent_exposed_ports",
            "Ports reachable without going through the agent",
            m.exposed,
        );
        r.register("mesh_agent_dns_queries", "DNS queries, by outcome", m.dns_queries);
        metrics
    }

    /// Updates the gauges from `status`.
    pub fn show(&self, status: &Status) {
        let seconds = |ms: u64| ms as f64 / 1000.0;
        self.connected.set(i64::from(status.stale_since.is_none()));
        self.stale_since.set(status.stale_since.map_or(0.0, |at| seconds(at.0)));
        self.epoch.set(i64::try_from(status.revision.epoch).unwrap_or(i64::MAX));
        self.index.set(i64::try_from(status.revision.index).unwrap_or(i64::MAX));
        let first =
            status.leaves.values().map(|validity| validity.ends.0).min().unwrap_or_default();
        self.leaf_expiry.set(seconds(first));
        let overdue_at = |validity: &Validity| {
            validity.ends.0 - validity.ends.since(validity.begins) / LEAF_LATE_PART
        };
        self.leaf_late
            .set(seconds(status.leaves.values().map(overdue_at).min().unwrap_or_default()));
        self.refused.set(count(status.refused.len()));
        self.problems.set(count(status.problems.len()));
        self.exposed.set(count(status.exposed.len()));
        self.instances.clear();
        // A client-only instance has no port. It would hide that its service cannot be called.
        for line in status.instances.values().filter(|line| line.address.port() != 0) {
            for health in ["passing", "critical", "draining"] {
                let labels = InstanceLabels { service: line.service.to_string(), health };
                let matches = i64::from(line.health.as_str() == health);
                self.instances.get_or_create(&labels).inc_by(matches);
            }
        }
    }
}

fn count(n: usize) -> i64 {
    i64::try_from(n).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

    use std::collections::BTreeMap;

    use mesh_core::catalog::Health;
    use mesh_core::time::UnixMillis;

    use super::*;
    use crate::status::InstanceLine;

    #[test]
    fn status_becomes_metrics() {
        let mut registry = Registry::default();
        let metrics = ControlMetrics::register(&mut registry);
        let board =
            crate::status::StatusRegistry::new("web-7".parse().unwrap(), 1, UnixMillis(2_500));
        metrics.show(&board.status());
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        assert!(text.contains("mesh_agent_connected 0\n"), "{text}");
        assert!(text.contains("mesh_agent_stale_since_timestamp_seconds 2.5\n"), "{text}");
    }

    #[test]
    fn client_only_instance_does_not_count_as_passing() {
        let mut registry = Registry::default();
        let metrics = ControlMetrics::register(&mut registry);
        let board = crate::status::StatusRegistry::new("web-7".parse().unwrap(), 1, UnixMillis(0));
        for (id, port, health) in [("job", 0, Health::Passing), ("web", 80, Health::Critical)] {
            let line = InstanceLine {
                service: "web".parse().unwrap(),
                address: ([127, 0, 0, 1], port).into(),
                health,
                failing: BTreeMap::new(),
                out: None,
            };
            board.update(|status| drop(status.instances.insert(id.parse().unwrap(), line)));
        }
        metrics.show(&board.status());
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        assert!(text.contains("{service=\"web\",health=\"passing\"} 0\n"), "{text}");
    }
}
