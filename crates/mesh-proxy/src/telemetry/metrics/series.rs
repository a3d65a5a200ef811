//! [`Bounded`]: metrics by labels that name callers. Every node may call, and a page bears only so much.

use std::fmt;
use std::hash::Hash;
use std::sync::{Arc, Mutex, PoisonError};

use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::family::Family;

use super::{Call, Denial, Pair};

/// Series of one family of metrics; docs/metrics.md names it.
const SERIES_MAX: usize = 10_000;

/// Stands for callers and rules that have no series of their own.
pub(crate) const OTHER: &str = "other";

/// Labels that name a caller.
pub(crate) trait Labels: Clone + Eq + Hash {
    /// Themselves with [`OTHER`] as the caller, and as the rule if they name one.
    fn of_others(self) -> Self;
}

/// A family of at most [`SERIES_MAX`] series, and those of others. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Bounded<S, M> {
    family: Family<S, M>,
    /// How many series there are, but for those of others.
    made: Arc<Mutex<usize>>,
}

impl<S: Labels, M: Clone> Bounded<S, M> {
    /// None yet; `make` makes each.
    pub(super) fn new(make: fn() -> M) -> Self {
        Self { family: Family::new_with_constructor(make), made: Arc::default() }
    }

    /// The metric of `labels`, or that of others if it is new and there are too many.
    pub(crate) fn get(&self, labels: S) -> M {
        if let Some(known) = self.family.get(&labels) {
            return known.clone();
        }
        let mut made = self.made.lock().unwrap_or_else(PoisonError::into_inner);
        if *made >= SERIES_MAX {
            drop(made);
            return self.family.get_or_create_owned(&labels.of_others());
        }
        // another worker may have made it since
        let is_new = self.family.get(&labels).is_none();
        *made += usize::from(is_new);
        self.family.get_or_create_owned(&labels)
    }
}

impl<S: Labels, M: Clone + Default> Default for Bounded<S, M> {
    fn default() -> Self {
        Self::new(M::default)
    }
}

impl<S, M> EncodeMetric for Bounded<S, M>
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

impl Labels for Call {
    fn of_others(self) -> Self {
        Self { src: OTHER.to_owned(), ..self }
    }
}

impl Labels for Pair {
    fn of_others(self) -> Self {
        Self { src: OTHER.to_owned(), ..self }
    }
}

impl Labels for Denial {
    fn of_others(self) -> Self {
        Self { src: OTHER.to_owned(), rule: OTHER.to_owned(), ..self }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use prometheus_client::registry::Registry;

    use super::*;
    use crate::telemetry::metrics::{CallRef, Known, ProxyMetrics};

    #[test]
    fn callers_beyond_the_bound_are_counted_together() {
        let (mut registry, known) = (Registry::default(), Known::default());
        let metrics = ProxyMetrics::register(&mut registry);
        for src in (0..SERIES_MAX + 7).map(|at| format!("node:n{at}")) {
            let call = CallRef { side: "inbound", src: &src, dst: "db", code: "200", flags: "" };
            known.request(&metrics, &call, (Duration::ZERO, None), || None);
            metrics.limited(&src, "db", "limit.db/all");
        }
        // who has a series keeps it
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
