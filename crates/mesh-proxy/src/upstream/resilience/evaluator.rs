//! The single task that evaluates circuit breakers, adaptive concurrency limits and outlier
//! ejection.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_core::resource::{Circuit, Endpoint, Outlier};
use mesh_core::snapshot::ProxySnapshot;
use mesh_core::wording::words;
use mesh_sys::sync::Unpoisoned;
use mesh_traffic::breaker::State;
use mesh_traffic::outlier::{EjectionState, step};
use tokio::time::sleep;

use super::{EvaluatorState, InstanceKeyRef, ResilienceRegistry, ServiceResilience};
use crate::state::config_store::ConfigStore;
use crate::upstream::resilience::RESILIENCE_INTERVAL;

/// The delay before an evaluation after an event that may change the outcome.
const RESILIENCE_DEBOUNCE: Duration = Duration::from_millis(2);

/// Evaluates all services periodically and whenever a worker signals an event, until the worker
/// stops.
pub(crate) async fn run_evaluator(registry: Arc<ResilienceRegistry>, config: Arc<ConfigStore>) {
    loop {
        let is_idle = registry.services.read().unpoisoned().is_empty();
        let due = async {
            if is_idle {
                std::future::pending::<()>().await;
            }
            sleep(RESILIENCE_INTERVAL).await;
        };
        tokio::select! {
            () = due => {}
            // Pause briefly, because a service that fails fast signals very often.
            () = registry.wake_evaluator.notified() => sleep(RESILIENCE_DEBOUNCE).await,
        }
        registry.evaluate(&config.load());
    }
}

impl ResilienceRegistry {
    /// Evaluates everything observed since the last run.
    pub(super) fn evaluate(&self, snapshot: &ProxySnapshot) {
        let now_ms = self.now_ms();
        let mut services = self.services.write().unpoisoned();
        services.retain(|service, _| {
            let keep = snapshot.endpoints.contains_key(service);
            if !keep {
                self.metrics.forget(service);
            }
            keep
        });
        let all: Vec<_> = services
            .iter()
            .map(|(service, resilience)| (service.clone(), Arc::clone(resilience)))
            .collect();
        drop(services);
        let (default_circuit, mut ejected_count) = (Circuit::default(), 0);
        for (service, resilience) in all {
            let Some(routes) = snapshot.routes.get(&service) else { continue };
            let policy = &routes.resilience;
            let circuit = policy.circuit.as_deref().unwrap_or(&default_circuit);
            self.evaluate_circuit(&service, &resilience, circuit, now_ms);
            let external = routes.outside.as_ref().and_then(|_| self.resolver.endpoints(&service));
            let endpoints = external.as_ref().or(snapshot.endpoints.get(&service));
            let usable: Vec<&Endpoint> = endpoints
                .iter()
                .flat_map(|all| &all.endpoints)
                .filter(|endpoint| policy.outlier.is_some() && endpoint.state.usable())
                .collect();
            let outlier = policy.outlier.as_deref().copied().unwrap_or_default();
            let service_ejected =
                self.evaluate_outliers(&service, &resilience, outlier, &usable, now_ms);
            resilience.ejected_count.store(service_ejected, Ordering::Relaxed);
            ejected_count += service_ejected;
        }
        self.ejected_count.store(ejected_count, Ordering::Relaxed);
    }

    fn evaluate_circuit(
        &self, service: &ServiceName, resilience: &ServiceResilience, circuit: &Circuit,
        now_ms: u64,
    ) {
        let (calls, probes, sample) = resilience.take_counts();
        let mut evaluator_state = resilience.evaluator_state.lock().unpoisoned();
        evaluator_state.add(sample, now_ms);
        let EvaluatorState { breaker, limit, .. } = &mut *evaluator_state;
        let before = breaker.state();
        *breaker = breaker.step(circuit, now_ms, calls, probes);
        let state = breaker.state();
        if state != before {
            tracing::info!(%service, state = %words(&state), "circuit breaker state changed");
            self.metrics.set_circuit_open(service, state != State::Closed);
        }
        // While half open, the gate holds the number of remaining probes and must not be reset.
        if state != before || !matches!(state, State::HalfOpen { .. }) {
            resilience.publish(state, circuit.probes, limit.get());
        }
    }

    /// Evaluates outlier detection for `service` and returns the number of ejected or probing
    /// endpoints. Endpoints that are not `usable` are forgotten, and start afresh when they return.
    fn evaluate_outliers(
        &self, service: &ServiceName, resilience: &ServiceResilience, policy: Outlier,
        usable: &[&Endpoint], now_ms: u64,
    ) -> usize {
        let all = resilience.endpoints.read().unpoisoned();
        if all.is_empty() {
            return 0;
        }
        let known = all.len();
        let stats: Vec<_> = usable
            .iter()
            .filter_map(|endpoint| {
                all.get_key_value(&InstanceKeyRef(&endpoint.node, &endpoint.instance))
            })
            .map(|(key, stats)| (key.clone(), Arc::clone(stats)))
            .collect();
        drop(all);
        let mut intervals: Vec<_> = stats.iter().map(|(_, stats)| stats.take_interval()).collect();
        step(&policy, now_ms, usable.len(), &mut intervals);
        let mut ejected_count = 0;
        for (((node, instance), stats), (record, _)) in stats.iter().zip(intervals) {
            if stats.apply(record) {
                tracing::warn!(%service, %node, %instance, "failing endpoint ejected");
                self.metrics.ejected(service);
            }
            ejected_count += usize::from(record.standing() != EjectionState::In);
        }
        if stats.len() < known {
            let mut all = resilience.endpoints.write().unpoisoned();
            all.retain(|(node, instance), _| {
                usable.iter().any(|one| one.node == *node && one.instance == *instance)
            });
        }
        self.metrics.set_ejected(service, ejected_count);
        ejected_count
    }
}
