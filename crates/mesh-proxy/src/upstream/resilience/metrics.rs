//! Metrics for retries, hedging, fallbacks, ejections and circuit breakers.

use mesh_core::name::ServiceName;
use mesh_traffic::retry::Outcome;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DstLabels {
    dst: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DstReasonLabels {
    dst: String,
    reason: &'static str,
}

/// Resilience metrics of the caller's side. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResilienceMetrics {
    retries: Family<DstReasonLabels, Counter>,
    hedges: Family<DstLabels, Counter>,
    fallbacks: Family<DstReasonLabels, Counter>,
    ejections: Family<DstLabels, Counter>,
    ejected: Family<DstLabels, Gauge>,
    circuits: Family<DstLabels, Gauge>,
    aborted_responses: Family<DstLabels, Counter>,
}

impl ResilienceMetrics {
    /// Creates the metrics and registers them in `registry`.
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let m = metrics.clone();
        registry.register("mesh_retries", "Retries, by the failure that caused them", m.retries);
        registry.register(
            "mesh_hedges",
            "Hedged requests sent because the first attempt was slow",
            m.hedges,
        );
        registry.register(
            "mesh_fallbacks",
            "Fallback responses returned instead of a proxy error",
            m.fallbacks,
        );
        registry.register("mesh_ejections", "Ejections of failing endpoints", m.ejections);
        registry.register("mesh_endpoints_ejected", "Endpoints currently ejected", m.ejected);
        registry.register(
            "mesh_circuit_open",
            "1 while the circuit breaker of a service is open or half open",
            m.circuits,
        );
        let help = "HTTP responses that were aborted after they started";
        registry.register("mesh_answers_broken", help, m.aborted_responses);
        metrics
    }

    /// Returns the counter of aborted responses from `service`.
    pub(crate) fn aborted_responses(&self, service: &ServiceName) -> Counter {
        self.aborted_responses.get_or_create_owned(&DstLabels::new(service))
    }

    pub(crate) fn retried(&self, service: &ServiceName, outcome: Outcome) {
        let reason = outcome.as_str();
        self.retries.get_or_create(&DstReasonLabels { dst: service.to_string(), reason }).inc();
    }

    pub(crate) fn hedged(&self, service: &ServiceName) {
        self.hedges.get_or_create(&DstLabels::new(service)).inc();
    }

    /// Counts a fallback response. `reason` is the code of the error that it replaced.
    pub(crate) fn fell_back(&self, service: &ServiceName, reason: &'static str) {
        self.fallbacks.get_or_create(&DstReasonLabels { dst: service.to_string(), reason }).inc();
    }

    pub(super) fn ejected(&self, service: &ServiceName) {
        self.ejections.get_or_create(&DstLabels::new(service)).inc();
    }

    pub(super) fn set_ejected(&self, service: &ServiceName, endpoints: usize) {
        let endpoints = i64::try_from(endpoints).unwrap_or(i64::MAX);
        self.ejected.get_or_create(&DstLabels::new(service)).set(endpoints);
    }

    /// Removes the gauges of a service that is no longer used. Its counters remain.
    pub(super) fn forget(&self, service: &ServiceName) {
        let labels = DstLabels::new(service);
        self.ejected.remove(&labels);
        self.circuits.remove(&labels);
    }

    pub(super) fn set_circuit_open(&self, service: &ServiceName, is_open: bool) {
        self.circuits.get_or_create(&DstLabels::new(service)).set(i64::from(is_open));
    }
}

impl DstLabels {
    fn new(service: &ServiceName) -> Self {
        Self { dst: service.to_string() }
    }
}
