//! The single task that evaluates circuit breakers, adaptive concurrency limits and outlier
//! ejection.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_core::resource::{Circuit, Endpoint, Outlier};
use mesh_core::snapshot::ProxySnapshot;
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
pub(crate) async fn run_evaluator(guards: Arc<ResilienceRegistry>, live: Arc<ConfigStore>) {
    loop {
        let is_idle = guards.services.read().unwrap_or_else(PoisonError::into_inner).is_empty();
        let due = async {
            if is_idle {
                std::future::pending::<()>().await;
            }
            sleep(RESILIENCE_INTERVAL).await;
        };
        tokio::select! {
            () = due => {}
            // Pause briefly, because a service that fails fast signals very often.
            () = guards.seen.notified() => sleep(RESILIENCE_DEBOUNCE).await,
        }
        guards.evaluate(&live.load());
    }
}

impl ResilienceRegistry {
    /// Evaluates everything observed since the last run.
    pub(super) fn evaluate(&self, snapshot: &ProxySnapshot) {
        let now_ms = self.now_ms();
        let mut services = self.services.write().unwrap_or_else(PoisonError::into_inner);
        services.retain(|service, _| {
            let stays = snapshot.endpoints.contains_key(service);
            if !stays {
                self.metrics.forget(service);
            }
            stays
        });
        let all: Vec<_> =
            services.iter().map(|(service, guard)| (service.clone(), Arc::clone(guard))).collect();
        drop(services);
        let (usual, mut out) = (Circuit::default(), 0);
        for (service, guard) in all {
            let Some(routes) = snapshot.routes.get(&service) else { continue };
            let policy = &routes.resilience;
            let circuit = policy.circuit.as_deref().unwrap_or(&usual);
            self.evaluate_circuit(&service, &guard, circuit, now_ms);
            let outside = routes.outside.as_ref().and_then(|_| self.names.endpoints(&service));
            let endpoints = outside.as_ref().or(snapshot.endpoints.get(&service));
            let usable: Vec<&Endpoint> = endpoints
                .iter()
                .flat_map(|all| &all.endpoints)
                .filter(|endpoint| policy.outlier.is_some() && endpoint.state.usable())
                .collect();
            let outlier = policy.outlier.as_deref().copied().unwrap_or_default();
            let left_out = self.evaluate_outliers(&service, &guard, outlier, &usable, now_ms);
            guard.out.store(left_out, Ordering::Relaxed);
            out += left_out;
        }
        self.out.store(out, Ordering::Relaxed);
    }

    fn evaluate_circuit(
        &self, service: &ServiceName, guard: &ServiceResilience, circuit: &Circuit, now_ms: u64,
    ) {
        let (calls, probes, sample) = guard.take_counts();
        let mut learned = guard.learned.lock().unwrap_or_else(PoisonError::into_inner);
        learned.add(sample, now_ms);
        let EvaluatorState { breaker, limit, .. } = &mut *learned;
        let before = breaker.state();
        *breaker = breaker.step(circuit, now_ms, calls, probes);
        let state = breaker.state();
        if state != before {
            tracing::info!(%service, ?state, "circuit breaker state changed");
            self.metrics.set_circuit_open(service, state != State::Closed);
        }
        // While half open, the gate holds the number of remaining probes and must not be reset.
        if state != before || !matches!(state, State::HalfOpen { .. }) {
            guard.publish(state, circuit.probes, limit.get());
        }
    }

    /// Evaluates outlier detection for `service` and returns the number of ejected or probing
    /// endpoints. Endpoints that are not `usable` are forgotten, and start afresh when they return.
    fn evaluate_outliers(
        &self, service: &ServiceName, guard: &ServiceResilience, policy: Outlier,
        usable: &[&Endpoint], now_ms: u64,
    ) -> usize {
        let all = guard.endpoints.read().unwrap_or_else(PoisonError::into_inner);
        if all.is_empty() {
            return 0;
        }
        let known = all.len();
        let watched: Vec<_> = usable
            .iter()
            .filter_map(|endpoint| {
                all.get_key_value(&InstanceKeyRef(&endpoint.node, &endpoint.instance))
            })
            .map(|(key, watched)| (key.clone(), Arc::clone(watched)))
            .collect();
        drop(all);
        let mut seen: Vec<_> = watched.iter().map(|(_, watched)| watched.take_interval()).collect();
        step(&policy, now_ms, usable.len(), &mut seen);
        let mut out = 0;
        for (((node, instance), watched), (record, _)) in watched.iter().zip(seen) {
            if watched.apply(record) {
                tracing::warn!(%service, %node, %instance, "failing endpoint ejected");
                self.metrics.ejected(service);
            }
            out += usize::from(record.standing() != EjectionState::In);
        }
        if watched.len() < known {
            let mut all = guard.endpoints.write().unwrap_or_else(PoisonError::into_inner);
            all.retain(|(node, instance), _| {
                usable.iter().any(|one| one.node == *node && one.instance == *instance)
            });
        }
        self.metrics.set_ejected(service, out);
        out
    }
}
