//! The Prometheus metrics of whole exchanges. They are fed from the reports, off the request path.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};

use mesh_core::evidence::{ExchangeReport, RouteSample, Sample};
use mesh_core::flow::OTHER;
use mesh_sys::sync::Unpoisoned;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

/// The most edges with series of their own. Further ones have the caller and the destination `other`.
const EDGES_MAX: usize = 2_000;
/// The buckets end at these powers of two, in microseconds.
const BUCKET_EXPONENTS: std::ops::RangeInclusive<u32> = 9..=23;

/// The sums since the start by caller, destination and protocol. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct ExchangeMetrics(Arc<Mutex<BTreeMap<[String; 3], Sample>>>);

impl ExchangeMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register_collector(Box::new(metrics.clone()));
        metrics
    }

    /// Adds the `reports` of one period.
    pub(crate) fn add(&self, reports: &[ExchangeReport]) {
        let mut edges = self.0.lock().unpoisoned();
        edges.values_mut().for_each(|sum| sum.waiting = 0);
        for RouteSample { src, dst, route, sample, .. } in reports.iter().flat_map(|it| &it.routes)
        {
            let protocol = if route.is_empty() { "tcp" } else { "http" };
            let mut key = [src, dst.as_str(), protocol].map(str::to_owned);
            if edges.len() >= EDGES_MAX && !edges.contains_key(&key) {
                key = [OTHER, OTHER, protocol].map(str::to_owned);
            }
            edges.entry(key).or_default().add(sample);
        }
    }
}

impl Collector for ExchangeMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let edges = self.0.lock().unpoisoned().clone();
        if edges.is_empty() {
            return Ok(());
        }
        let all = || {
            edges.iter().map(|([src, dst, protocol], sum)| {
                ([("src", src.as_str()), ("dst", dst), ("protocol", protocol)], sum)
            })
        };
        let counter =
            |encoder: &mut DescriptorEncoder<'_>, name, help, value: fn(&Sample) -> u64| {
                let mut family =
                    encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
                all().try_for_each(|(labels, sum)| {
                    family
                        .encode_family(&labels)?
                        .encode_counter::<NoLabelSet, _, u64>(&value(sum), None)
                })
            };
        let help = "Attempts of requests, and turns of TCP connections";
        counter(&mut encoder, "mesh_exchanges", help, |sum| sum.count)?;
        let help = "Bytes that callers sent on TCP connections";
        counter(&mut encoder, "mesh_exchange_sent_bytes", help, |sum| sum.sent)?;
        let help = "Bytes of response bodies and replies";
        counter(&mut encoder, "mesh_exchange_received_bytes", help, |sum| sum.received)?;
        let help = "Exchanges that did not simply succeed";
        let mut family =
            encoder.encode_descriptor("mesh_exchange_outcomes", help, None, MetricType::Counter)?;
        for ([src, dst, protocol], sum) in all() {
            let mut by_name = BTreeMap::<&str, u64>::new();
            for one in &sum.outcomes {
                *by_name.entry(one.outcome.as_str()).or_default() += one.count;
            }
            for (outcome, count) in by_name {
                let labels = [src, dst, protocol, ("outcome", outcome)];
                family
                    .encode_family(&labels)?
                    .encode_counter::<NoLabelSet, _, u64>(&count, None)?;
            }
        }
        let help = "Exchanges that have waited for five seconds";
        let mut family =
            encoder.encode_descriptor("mesh_exchanges_waiting", help, None, MetricType::Gauge)?;
        for (labels, sum) in all() {
            family.encode_family(&labels)?.encode_gauge(&sum.waiting.cast_signed())?;
        }
        let help = "Time to the last byte of a response, or to the reply on a TCP connection";
        let mut family = encoder.encode_descriptor(
            "mesh_exchange_duration_seconds",
            help,
            None,
            MetricType::Histogram,
        )?;
        for (labels, sum) in all() {
            let (seconds, count) = (sum.time_us as f64 / 1e6, sum.time.calls());
            let mut series = family.encode_family(&labels)?;
            series.encode_histogram::<NoLabelSet>(seconds, count, &buckets(sum), None)?;
        }
        Ok(())
    }
}

/// Returns the upper bound in seconds and the count of each bucket.
fn buckets(sum: &Sample) -> Vec<(f64, u64)> {
    let (mut buckets, mut rest) = (Vec::new(), sum.time.calls());
    for us in BUCKET_EXPONENTS.map(|exponent| 1_u64 << exponent) {
        let above = sum.time.at_least(us);
        buckets.push((us as f64 / 1e6, rest - above));
        rest = above;
    }
    buckets.push((f64::MAX, rest));
    buckets
}
