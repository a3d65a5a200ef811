//! The autoscaler's gauges. Only the leader has any series.

use std::fmt;
use std::sync::Weak;

use mesh_core::api::ScaleStatus;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

use super::Autoscaler;

#[derive(Debug)]
pub(super) struct ScaleCollector(pub(super) Weak<Autoscaler>);

impl Collector for ScaleCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let all = self.0.upgrade().map(|autoscaler| autoscaler.list().services).unwrap_or_default();
        if all.is_empty() {
            return Ok(());
        }
        let help = "Instances that should run";
        gauge(&mut encoder, "meshd_scale_desired_instances", help, &all, |one| one.desired.into())?;
        let help = "Instances in pools that pass their checks";
        gauge(&mut encoder, "meshd_scale_ready_instances", help, &all, |one| one.ready.into())?;
        let help = "The maximum number of instances in policy";
        gauge(&mut encoder, "meshd_scale_max_instances", help, &all, |one| one.max.into())?;
        let help = "Slots in available pools";
        gauge(&mut encoder, "meshd_scale_slots", help, &all, |one| one.slots.into())?;
        let help = "Load divided by the target per instance";
        gauge(&mut encoder, "meshd_scale_load_instances", help, &all, |one| {
            one.metrics.iter().map(|metric| metric.value / metric.target).fold(0.0, f64::max)
        })?;
        let help = "Pools in which a start failed recently";
        gauge(&mut encoder, "meshd_scale_failing_pools", help, &all, |one| {
            one.pools.iter().filter(|pool| pool.error.is_some()).count() as f64
        })?;
        let help = "1 if an operator has overridden autoscaling";
        gauge(&mut encoder, "meshd_scale_paused", help, &all, |one| one.paused.into())
    }
}

fn gauge(
    encoder: &mut DescriptorEncoder<'_>, name: &str, help: &str, all: &[ScaleStatus],
    read: fn(&ScaleStatus) -> f64,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for status in all {
        let subset = status.subset.as_deref().unwrap_or_default();
        let labels = [("service", status.service.as_str()), ("subset", subset)];
        family.encode_family(&labels)?.encode_gauge(&read(status))?;
    }
    Ok(())
}
