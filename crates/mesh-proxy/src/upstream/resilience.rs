//! Per-service resilience state, shared by all workers: concurrency limits, circuit breakers, retry
//! budgets and outlier ejection. The state is ephemeral.
//!
//! Workers only update atomic counters. A single evaluator task reads them, applies the pure
//! traffic rules and publishes the results. Nothing is stored for services that have no resilience
//! policy.

mod concurrency;
mod evaluator;
mod metrics;
mod outlier;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, Instant};

use concurrency::ConcurrencyLimiter;
pub(crate) use concurrency::{AcquireError, Permit};
pub(crate) use evaluator::run_evaluator;
use hashbrown::{Equivalent, HashMap};
use mesh_core::api::{CircuitState, CircuitStatus};
use mesh_core::name::{InstanceId, NodeName, ServiceName};
use mesh_core::resource::{Endpoint, Outlier, ServiceRoutes};
use mesh_sys::sync::Unpoisoned;
use mesh_traffic::breaker::{Breaker, State};
use mesh_traffic::concurrency::{AdaptiveLimit, Sample};
use mesh_traffic::outlier::EjectionReason;
use mesh_traffic::retry_budget::RetryBudget;
pub(crate) use metrics::ResilienceMetrics;
use outlier::EndpointStats;
pub(crate) use outlier::{OutlierAttempt, ResponseObserver};
use tokio::sync::Notify;

use super::external::ExternalResolver;

/// How often the counters of services with resilience settings are evaluated.
pub(crate) const RESILIENCE_INTERVAL: Duration = Duration::from_millis(100);

/// The resilience state of every service that this host tracks.
#[derive(Debug)]
pub(crate) struct ResilienceRegistry {
    services: RwLock<HashMap<ServiceName, Arc<ServiceResilience>>>,
    /// The number of ejected endpoints across all services.
    ejected_count: AtomicUsize,
    /// Wakes the evaluator when an event may change its decisions.
    wake_evaluator: Arc<Notify>,
    started_at: Instant,
    /// The resolved addresses of external services.
    resolver: Arc<ExternalResolver>,
    pub(crate) metrics: ResilienceMetrics,
}

/// The resilience state of one service.
#[derive(Debug)]
pub(crate) struct ServiceResilience {
    /// The retry budget.
    pub(crate) budget: RetryBudget,
    limiter: ConcurrencyLimiter,
    endpoints: RwLock<HashMap<InstanceKey, Arc<EndpointStats>>>,
    /// The number of ejected endpoints.
    ejected_count: AtomicUsize,
    wake_evaluator: Arc<Notify>,
    /// Only updated by the evaluator.
    evaluator_state: Mutex<EvaluatorState>,
}

#[derive(Debug, Default)]
struct EvaluatorState {
    breaker: Breaker,
    limit: AdaptiveLimit,
    /// The observations since the adaptive limit's last step.
    sample: Sample,
    /// When the adaptive limit's next step is due.
    next_step_ms: u64,
}

impl EvaluatorState {
    /// Adds a sample. The adaptive limit takes at most one step per interval, however often the
    /// evaluator runs.
    fn add(&mut self, sample: Sample, now_ms: u64) {
        self.sample = self.sample.and(sample);
        if now_ms >= self.next_step_ms {
            self.limit = self.limit.step(std::mem::take(&mut self.sample));
            self.next_step_ms = now_ms + RESILIENCE_INTERVAL.as_millis() as u64;
        }
    }
}

/// Identifies an instance within a service.
type InstanceKey = (NodeName, InstanceId);

/// A borrowed `InstanceKey` with the same hash.
#[derive(Hash)]
struct InstanceKeyRef<'a>(&'a NodeName, &'a InstanceId);

impl Equivalent<InstanceKey> for InstanceKeyRef<'_> {
    fn equivalent(&self, (node, instance): &InstanceKey) -> bool {
        self.0 == node && self.1 == instance
    }
}

impl ResilienceRegistry {
    pub(crate) fn new(metrics: ResilienceMetrics, resolver: Arc<ExternalResolver>) -> Arc<Self> {
        Arc::new(Self {
            services: RwLock::default(),
            ejected_count: AtomicUsize::new(0),
            wake_evaluator: Arc::default(),
            started_at: Instant::now(),
            resolver,
            metrics,
        })
    }

    /// Returns whether `endpoint` of `service` is ejected, so that requests should go elsewhere if
    /// possible.
    pub(crate) fn is_ejected(&self, service: &ServiceName, endpoint: &Endpoint) -> bool {
        let services = self.services.read().unpoisoned();
        let resilience = services.get(service);
        resilience
            .and_then(|resilience| resilience.endpoint_stats(endpoint))
            .is_some_and(|stats| stats.is_ejected())
    }

    /// Returns the remaining milliseconds and the reason of an endpoint's ejection.
    pub(crate) fn ejection(
        &self, service: &ServiceName, endpoint: &Endpoint,
    ) -> Option<(u64, Option<EjectionReason>)> {
        let services = self.services.read().unpoisoned();
        let (until_ms, reason) = services.get(service)?.endpoint_stats(endpoint)?.ejection()?;
        Some((until_ms.saturating_sub(self.now_ms()), reason))
    }

    /// Returns the circuit breaker status of the service with `routes`, or `None` if policy sets no
    /// concurrency limit.
    pub(crate) fn circuit(&self, routes: &ServiceRoutes) -> Option<CircuitStatus> {
        let services = self.services.read().unpoisoned();
        let known = services.get(&routes.service).cloned();
        drop(services);
        // A service that has not been called yet has the default state.
        let resilience = known.unwrap_or_else(|| Arc::new(ServiceResilience::new(Arc::default())));
        let protocol = routes.protocol.unwrap_or_default();
        let (under_way, most) = resilience.in_flight(&routes.resilience, protocol)?;
        let evaluator_state = resilience.evaluator_state.lock().unpoisoned();
        let (state, open_ms) = match evaluator_state.breaker.state() {
            State::Closed => (CircuitState::Closed, None),
            State::HalfOpen { .. } => (CircuitState::HalfOpen, None),
            State::Open { until_ms } => {
                (CircuitState::Open, Some(until_ms.saturating_sub(self.now_ms())))
            }
        };
        Some(CircuitStatus { service: routes.service.clone(), state, open_ms, under_way, most })
    }

    /// Returns how many retries the budget of `service` currently allows, or `None` if it has not
    /// been called yet.
    pub(crate) fn retries_left(&self, service: &ServiceName) -> Option<u32> {
        let services = self.services.read().unpoisoned();
        services.get(service).map(|resilience| resilience.budget.left())
    }

    /// Returns whether any endpoint of any service is ejected.
    pub(crate) fn has_ejections(&self) -> bool {
        self.ejected_count.load(Ordering::Relaxed) > 0
    }

    /// Returns the state of `service`, creating it if necessary.
    pub(crate) fn get_or_create(&self, service: &ServiceName) -> Arc<ServiceResilience> {
        let services = self.services.read().unpoisoned();
        if let Some(resilience) = services.get(service) {
            return Arc::clone(resilience);
        }
        drop(services);
        let mut services = self.services.write().unpoisoned();
        let new = || Arc::new(ServiceResilience::new(Arc::clone(&self.wake_evaluator)));
        let resilience = Arc::clone(services.entry(service.clone()).or_insert_with(new));
        self.wake_evaluator.notify_one();
        resilience
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

impl ServiceResilience {
    fn new(wake_evaluator: Arc<Notify>) -> Self {
        Self {
            budget: RetryBudget::default(),
            limiter: ConcurrencyLimiter::default(),
            endpoints: RwLock::default(),
            ejected_count: AtomicUsize::new(0),
            wake_evaluator,
            evaluator_state: Mutex::default(),
        }
    }

    /// Returns whether any of the service's endpoints is ejected.
    pub(crate) fn has_ejections(&self) -> bool {
        self.ejected_count.load(Ordering::Relaxed) > 0
    }

    /// Starts an attempt on `endpoint`, whose outcome feeds outlier detection.
    pub(crate) fn begin(&self, endpoint: &Endpoint, policy: Outlier) -> OutlierAttempt {
        let stats = self.endpoint_stats(endpoint).unwrap_or_else(|| {
            let mut all = self.endpoints.write().unpoisoned();
            let key = (endpoint.node.clone(), endpoint.instance.clone());
            Arc::clone(all.entry(key).or_default())
        });
        OutlierAttempt::new(stats, policy, Arc::clone(&self.wake_evaluator))
    }

    fn endpoint_stats(&self, endpoint: &Endpoint) -> Option<Arc<EndpointStats>> {
        let all = self.endpoints.read().unpoisoned();
        all.get(&InstanceKeyRef(&endpoint.node, &endpoint.instance)).cloned()
    }
}

#[cfg(test)]
mod tests;
