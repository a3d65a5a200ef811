//! Exports the readings, so that they can be seen without the servers.

use std::sync::atomic::AtomicU64;

use mesh_core::evidence::{InstanceReadings, LinkReadings};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

type ByService<M> = Family<[(&'static str, String); 1], M>;

/// The metrics of the instances' cgroups, and of the outbound links.
#[derive(Debug, Default)]
pub(crate) struct ReadingMetrics {
    oom_kills: ByService<Counter>,
    restarts: ByService<Counter>,
    new_programs: ByService<Counter>,
    throttled: ByService<Gauge<f64, AtomicU64>>,
    segments: Counter,
    retransmitted: Counter,
}

impl ReadingMetrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "mesh_agent_instance_oom_kills",
            "Processes of local instances that were killed for memory",
            self.oom_kills.clone(),
        );
        registry.register(
            "mesh_agent_instance_restarts",
            "Restarts of the units of local instances",
            self.restarts.clone(),
        );
        registry.register(
            "mesh_agent_instance_new_programs",
            "Restarts after which a unit ran a new program",
            self.new_programs.clone(),
        );
        registry.register(
            "mesh_agent_instance_cpu_throttled_ratio",
            "Share of the recent scheduler periods in which an instance used up its CPU quota",
            self.throttled.clone(),
        );
        registry.register(
            "mesh_agent_link_segments",
            "TCP segments sent on outbound links",
            self.segments.clone(),
        );
        registry.register(
            "mesh_agent_link_retransmitted_segments",
            "TCP segments retransmitted on outbound links",
            self.retransmitted.clone(),
        );
    }

    pub(super) fn add_instances(&self, instances: &[InstanceReadings]) {
        self.throttled.clear();
        for instance in instances {
            let labels = [("service", instance.service.to_string())];
            self.oom_kills.get_or_create(&labels).inc_by(instance.oom_kills.into());
            self.restarts.get_or_create(&labels).inc_by(instance.restarts.into());
            self.new_programs.get_or_create(&labels).inc_by(instance.new_program.is_some().into());
            let throttled = self.throttled.get_or_create(&labels);
            throttled.set(throttled.get().max(f64::from(instance.throttled) / 100.0));
        }
    }

    pub(crate) fn add_links(&self, links: &[LinkReadings]) {
        for link in links {
            self.segments.inc_by(link.segments.into());
            self.retransmitted.inc_by(link.retransmitted.into());
        }
    }
}
