//! OpenMetrics 1.0 exemplars, which link a metric series to the trace of one request that
//! contributed to it.
//!
//! Exemplars are stored separately from the counters. Only traced requests are considered, and only
//! a few per second, so other requests pay nothing. The state is ephemeral.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use mesh_core::time::UnixMillis;
use mesh_sys::sync::Unpoisoned;
use mesh_telemetry::trace::text;
use prometheus_client::encoding::prometheus_protobuf::prometheus_data_model as messages;
use prost::Message as _;

/// Maximum number of exemplars in the metrics exposition.
const EXEMPLARS_MAX: usize = 4_096;

/// The minimum interval between two exemplars for the same kind of request.
const EXEMPLARS_PAUSE_MS: u64 = 100;

/// The most recent exemplar of each request counter and latency bucket.
#[derive(Debug, Default)]
pub struct Exemplars {
    /// The exemplars, keyed by the text of the series line up to its value.
    by_series: Mutex<ExemplarsBySeries>,
    /// When the last exemplar was stored, for each latency bucket and, in the last slot, for
    /// errors.
    last_stored_ms: [AtomicU64; BUCKETS.len() + 2],
}

type ExemplarsBySeries = BTreeMap<String, Exemplar>;

/// One request that contributed to a series.
#[derive(Clone, Debug)]
struct Exemplar {
    trace: String,
    /// The value that the request contributed.
    value: f64,
    at: UnixMillis,
}

/// The upper bounds of the latency buckets, in seconds.
pub(crate) const BUCKETS: [f64; 13] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];

impl Exemplars {
    /// Records a request of `trace` that lasted `duration`. `latency_labels` holds the labels of its latency
    /// series, and `error_labels` those of its request counter if it failed.
    pub(crate) fn record<L: fmt::Display>(
        &self, trace: &dyn fmt::Display, (duration, now): (Duration, UnixMillis),
        latency_labels: L, error_labels: Option<L>,
    ) {
        let seconds = duration.as_secs_f64();
        let bucket = BUCKETS.iter().position(|bound| seconds <= *bound);
        let exemplar = |value| Exemplar { trace: trace.to_string(), value, at: now };
        if self.is_due(bucket.unwrap_or(BUCKETS.len()), now) {
            let bound = bucket.map_or(f64::INFINITY, |at| BUCKETS[at]);
            self.store(bucket_series(bound, latency_labels), exemplar(seconds));
        }
        if let Some(call) = error_labels.filter(|_| self.is_due(BUCKETS.len() + 1, now)) {
            self.store(counter_series(call), exemplar(1.0));
        }
    }

    fn is_due(&self, kind: usize, now: UnixMillis) -> bool {
        let Some(last) = self.last_stored_ms.get(kind) else { return false };
        let before = last.load(Ordering::Relaxed);
        let due = now.0.abs_diff(before) >= EXEMPLARS_PAUSE_MS;
        // If two threads race, one exemplar is enough.
        due && last.compare_exchange(before, now.0, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }

    fn store(&self, series: String, exemplar: Exemplar) {
        let mut lines = self.by_series.lock().unpoisoned();
        if lines.len() >= EXEMPLARS_MAX {
            lines.clear();
        }
        lines.insert(series, exemplar);
    }

    /// Returns the OpenMetrics text `page` with the exemplars added.
    pub fn add_to(&self, page: &str) -> String {
        let lines = self.lines();
        let mut text = String::with_capacity(page.len() + 128 * lines.len());
        for line in page.lines() {
            text.push_str(line);
            let series = line.rfind("} ").and_then(|end| line.get(..end + 2));
            if let Some(exemplar) = series.and_then(|series| lines.get(series)) {
                let _infallible = write!(text, "{exemplar}");
            }
            text.push('\n');
        }
        text
    }

    /// Returns the protobuf exposition `page` with the exemplars added. Bucket exemplars also serve
    /// the accompanying native histogram.
    pub fn add_to_protobuf(&self, page: &[u8]) -> Vec<u8> {
        let (lines, mut rest) = (self.lines(), page);
        let mut output = Vec::with_capacity(page.len() + 128 * lines.len());
        while !rest.is_empty() {
            let Ok(mut family) = messages::MetricFamily::decode_length_delimited(&mut rest) else {
                // Metrics without exemplars are better than no metrics.
                return page.to_vec();
            };
            if [REQUESTS, LATENCY].contains(&family.name.as_str()) {
                family.metric.iter_mut().for_each(|metric| add_to_metric(metric, &lines));
            }
            output.extend(family.encode_length_delimited_to_vec());
        }
        output
    }

    /// Returns a copy, so that requests do not wait while a large response is rendered.
    fn lines(&self) -> ExemplarsBySeries {
        self.by_series.lock().unpoisoned().clone()
    }
}

fn add_to_metric(metric: &mut messages::Metric, lines: &ExemplarsBySeries) {
    let labels = metric.label.iter().map(|one| format!("{}=\"{}\"", one.name, one.value));
    let labels = labels.collect::<Vec<_>>().join(",");
    if let Some(counter) = &mut metric.counter {
        counter.exemplar = lines.get(&counter_series(&labels)).map(Exemplar::to_protobuf);
    }
    if let Some(histogram) = &mut metric.histogram {
        for bucket in &mut histogram.bucket {
            let line = bucket_series(bucket.upper_bound, &labels);
            bucket.exemplar = lines.get(&line).map(Exemplar::to_protobuf);
        }
    }
}

fn counter_series(labels: impl fmt::Display) -> String {
    format!("{REQUESTS}{{{labels}}} ")
}

fn bucket_series(bound: f64, labels: impl fmt::Display) -> String {
    let bound = if bound.is_finite() {
        text::from_display(format_args!("{bound:?}"))
    } else {
        "+Inf".to_owned()
    };
    text::from_display(format_args!("{LATENCY}_bucket{{le=\"{bound}\",{labels}}} "))
}

impl Exemplar {
    fn to_protobuf(&self) -> messages::Exemplar {
        let trace = messages::LabelPair { name: "trace_id".to_owned(), value: self.trace.clone() };
        let at = UNIX_EPOCH + Duration::from_millis(self.at.0);
        messages::Exemplar { label: vec![trace], value: self.value, timestamp: Some(at.into()) }
    }
}

/// Formats the exemplar as the suffix of an OpenMetrics text line.
impl fmt::Display for Exemplar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { trace, value, at } = self;
        write!(f, " # {{trace_id=\"{trace}\"}} {value:?} {}", at.0 as f64 / 1000.0)
    }
}

const REQUESTS: &str = "mesh_requests_total";
const LATENCY: &str = "mesh_request_duration_seconds";

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::prometheus_protobuf::encode_to_vec;
    use prometheus_client::metrics::counter::Counter;
    use prometheus_client::metrics::family::Family;
    use prometheus_client::metrics::histogram::Histogram;
    use prometheus_client::registry::Registry;

    use super::*;

    #[test]
    fn text_exposition_includes_exemplars() {
        let exemplars = Exemplars::default();
        let pair = "side=\"inbound\",src=\"web\",dst=\"orders\"";
        let call = format!("{pair},code=\"503\",flags=\"connect\"");
        let at = UnixMillis(1_700_000_000_250);
        exemplars.record(&"ab12", (Duration::from_millis(3), at), pair, Some(&call));
        // The first of these is too soon after the previous one, and the second exceeds all bucket
        // bounds.
        exemplars.record(&"cd34", (Duration::from_millis(4), at), pair, None);
        exemplars.record(&"ef56", (Duration::from_secs(60), at), pair, None);
        let bucket = |bound: &str| {
            format!("mesh_request_duration_seconds_bucket{{le=\"{bound}\",{pair}}} 7")
        };
        let page = format!(
            "# TYPE x counter\n{}\n{}\n{}\nmesh_requests_total{{{call}}} 3\nx_total 1\n# EOF\n",
            bucket("0.0025"),
            bucket("0.005"),
            bucket("+Inf"),
        );
        let want = page
            .replace(
                &bucket("0.005"),
                &(bucket("0.005") + " # {trace_id=\"ab12\"} 0.003 1700000000.25"),
            )
            .replace(
                &bucket("+Inf"),
                &(bucket("+Inf") + " # {trace_id=\"ef56\"} 60.0 1700000000.25"),
            )
            .replace("} 3\n", "} 3 # {trace_id=\"ab12\"} 1.0 1700000000.25\n");
        assert_eq!(exemplars.add_to(&page), want);
    }

    #[test]
    fn protobuf_exposition_includes_exemplars() {
        type Labels = Vec<(&'static str, &'static str)>;
        let (mut registry, labels) = (Registry::default(), vec![("src", "web"), ("dst", "orders")]);
        for name in ["mesh_requests", "mesh_connections"] {
            let calls = Family::<Labels, Counter>::default();
            calls.get_or_create(&labels).inc();
            registry.register(name, "Calls", calls);
        }
        let new = || Histogram::new_classic_and_native(BUCKETS, mesh_net::metrics::native());
        let latency = Family::<Labels, Histogram, fn() -> Histogram>::new_with_constructor(new);
        latency.get_or_create(&labels).observe(0.003);
        latency.get_or_create(&labels).observe(60.0);
        registry.register("mesh_request_duration_seconds", "Time", latency);

        let (exemplars, pair) = (Exemplars::default(), "src=\"web\",dst=\"orders\"");
        let at = UnixMillis(1_700_000_000_250);
        exemplars.record(&"ab12", (Duration::from_millis(3), at), pair, Some(pair));
        exemplars.record(&"ef56", (Duration::from_secs(60), at), pair, None);
        let page = exemplars.add_to_protobuf(&encode_to_vec(&registry).unwrap());

        let (mut rest, mut found) = (page.as_slice(), Vec::new());
        while !rest.is_empty() {
            let family = messages::MetricFamily::decode_length_delimited(&mut rest).unwrap();
            for metric in family.metric {
                let of_count = metric.counter.and_then(|counter| counter.exemplar);
                let buckets = metric.histogram.map(|all| all.bucket).unwrap_or_default();
                let of_buckets = buckets.into_iter().filter_map(|bucket| bucket.exemplar);
                for one in of_count.into_iter().chain(of_buckets) {
                    let at = one.timestamp.map(|at| (at.seconds, at.nanos));
                    assert_eq!(at, Some((1_700_000_000, 250_000_000)));
                    found.push((family.name.clone(), one.label[0].value.clone(), one.value));
                }
            }
        }
        let want = [(REQUESTS, "ab12", 1.0), (LATENCY, "ab12", 0.003), (LATENCY, "ef56", 60.0)];
        let want = want.map(|(name, trace, value)| (name.to_owned(), trace.to_owned(), value));
        assert_eq!(found, want);
    }
}
