//! The autoscaler's gauges. Only the leader has any series.

use std::fmt;
use std::sync::Weak;

use mesh_core::api::ScaleStatus;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

use super::Autoscaler;

type ReadGauge = fn(&ScaleStatus) -> f64;

const GAUGES: [(&str, &str, ReadGauge); 7] = [
    ("meshd_scale_desired_instances", "Instances that should run", |one| one.desired.into()),
    ("meshd_scale_ready_instances", "Instances in pools that pass their checks", |one| one.ready.into()),
    ("meshd_scale_max_instances", "The maximum number of instances in policy", |one| one.max.into()),
    ("meshd_scale_slots", "Slots in available pools", |one| one.slots.into()),
    ("meshd_scale_load_instances", "Load divided by the target per instance", |one| {
        one.metrics.iter().map(|metric| metric.value / metric.target).fold(0.0, f64::max)
    }),
    ("meshd_scale_failing_pools", "Pools in which a start failed recently", |one| {
        one.pools.iter().filter(|pool| pool.error.is_some()).count() as f64
    }),
    ("meshd_scale_paused", "1 if an operator has overridden autoscaling", |one| one.paused.into()),
];

#[derive(Debug)]
pub(super) struct ScaleCollector(pub(super) Weak<Autoscaler>);

impl Collector for ScaleCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let all = self.0.upgrade().map(|autoscaler| autoscaler.list().services).unwrap_or_default();
        for (name, help, read) in GAUGES.into_iter().filter(|_| !all.is_empty()) {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for status in &all {
                let subset = status.subset.as_deref().unwrap_or_default();
                let labels = [("service", status.service.as_str()), ("subset", subset)];
                family.encode_family(&labels)?.encode_gauge(&read(status))?;
            }
        }
        Ok(())
    }
}
