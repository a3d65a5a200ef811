//! Limits the cardinality of metrics that are labeled by caller. Every node can be a caller, so the
//! number of series in a scrape must be capped.

use std::fmt;
use std::hash::Hash;
use std::sync::{Arc, Mutex};

use mesh_sys::sync::Unpoisoned;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::family::Family;

use super::{PairLabels, RequestLabels, RuleLabels};

/// Maximum number of series per metric family, as documented in docs/reference/metrics.md.
const SERIES_MAX: usize = 10_000;

/// The label value for callers and rules that have no series of their own.
pub(crate) const OTHER: &str = "other";

/// A label set that includes a caller.
pub(crate) trait CallerLabels: Clone + Eq + Hash {
    /// Replaces the caller, and the rule if there is one, with `OTHER`.
    fn into_overflow(self) -> Self;
}

/// A metric family with at most `SERIES_MAX` series, plus the overflow series. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct BoundedFamily<S, M> {
    family: Family<S, M>,
    /// The number of series, excluding the overflow series.
    count: Arc<Mutex<usize>>,
}

impl<S: CallerLabels, M: Clone> BoundedFamily<S, M> {
    /// Creates an empty family that builds each metric with `make`.
    pub(crate) fn new(make: fn() -> M) -> Self {
        Self { family: Family::new_with_constructor(make), count: Arc::default() }
    }

    /// Returns the metric for `labels`, or the overflow metric if the labels are new and the limit
    /// is reached.
    pub(crate) fn get(&self, labels: S) -> M {
        if let Some(known) = self.family.get(&labels) {
            return known.clone();
        }
        let mut count = self.count.lock().unpoisoned();
        if *count >= SERIES_MAX {
            drop(count);
            return self.family.get_or_create_owned(&labels.into_overflow());
        }
        // Another worker may have created it in the meantime.
        let is_new = self.family.get(&labels).is_none();
        *count += usize::from(is_new);
        self.family.get_or_create_owned(&labels)
    }
}

impl<S: CallerLabels, M: Clone + Default> Default for BoundedFamily<S, M> {
    fn default() -> Self {
        Self::new(M::default)
    }
}

impl<S, M> EncodeMetric for BoundedFamily<S, M>
where
    Family<S, M>: EncodeMetric,
{
    fn encode(&self, encoder: MetricEncoder<'_>) -> fmt::Result {
        self.family.encode(encoder)
    }

    fn metric_type(&self) -> MetricType {
        self.family.metric_type()
    }

    fn is_empty(&self) -> bool {
        self.family.is_empty()
    }
}

impl CallerLabels for RequestLabels {
    fn into_overflow(self) -> Self {
        Self { src: OTHER.to_owned(), ..self }
    }
}

impl CallerLabels for PairLabels {
    fn into_overflow(self) -> Self {
        Self { src: OTHER.to_owned(), ..self }
    }
}

impl CallerLabels for RuleLabels {
    fn into_overflow(self) -> Self {
        Self { src: OTHER.to_owned(), rule: OTHER.to_owned(), ..self }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use prometheus_client::registry::Registry;

    use super::*;
    use crate::telemetry::metrics::{MetricCache, ProxyMetrics, RequestLabelsRef};

    #[test]
    fn callers_beyond_series_limit_share_overflow_series() {
        let (mut registry, known) = (Registry::default(), MetricCache::default());
        let metrics = ProxyMetrics::register(&mut registry);
        for src in (0..SERIES_MAX + 7).map(|at| format!("node:n{at}")) {
            let call =
                RequestLabelsRef { side: "inbound", src: &src, dst: "db", code: "200", flags: "" };
            known.count_request(&metrics, &call, (Duration::ZERO, None), || None);
            metrics.limited(&src, "db", "limit.db/all");
        }
        // A caller that already has a series keeps it.
        metrics.limited("node:n0", "db", "limit.db/all");
        let mut page = String::new();
        prometheus_client::encoding::text::encode(&mut page, &registry).unwrap();
        let pair = "side=\"inbound\",src=\"other\",dst=\"db\"";
        let cases = [
            ("mesh_requests_total", format!("{pair},code=\"200\",flags=\"\"")),
            ("mesh_request_duration_seconds_count", pair.to_owned()),
            ("mesh_limited_total", "src=\"other\",dst=\"db\",rule=\"other\"".to_owned()),
        ];
        for (name, others) in cases {
            let start = format!("{name}{{");
            let series: Vec<&str> = page.lines().filter(|line| line.starts_with(&start)).collect();
            assert_eq!(series.len(), SERIES_MAX + 1, "{name}");
            let others = format!("{start}{others}}} 7");
            assert!(series.contains(&others.as_str()), "{others}");
        }
        let kept = "mesh_limited_total{src=\"node:n0\",dst=\"db\",rule=\"limit.db/all\"} 2\n";
        assert!(page.contains(kept), "{kept}");
    }
}
