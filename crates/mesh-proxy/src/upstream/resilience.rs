//! What all workers together know of services that policy guards: how much is asked of them at
//! once, how they fare, and which of their endpoints are left out. *Ephemeral.*
//!
//! Workers count in atomics; one task ([`keep`]) looks at the counts, decides by the pure rules of
//! [`crate::traffic`] and says what holds. Of services that policy does not guard nothing is kept.

mod concurrency;
mod evaluator;
mod metrics;
mod outlier;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use concurrency::Places;
pub(crate) use concurrency::{NoPlace, Place};
pub(crate) use evaluator::keep;
use hashbrown::{Equivalent, HashMap};
use mesh_core::api::{CircuitState, SeenCircuit};
use mesh_core::name::{InstanceId, NodeName, ServiceName};
use mesh_core::resource::{Endpoint, Outlier, ServiceRoutes};
use mesh_traffic::breaker::{Breaker, State};
use mesh_traffic::concurrency::{Limit, Sample};
use mesh_traffic::outlier::Fault;
use mesh_traffic::retry_budget::Budget;
pub(crate) use metrics::GuardMetrics;
use outlier::Watched;
pub(crate) use outlier::{Attempt, Rest};
use tokio::sync::Notify;

use super::endpoints::{Choice, Ejected};
use super::external::Names;

/// How often the counts of guarded services are looked at ...
pub(crate) const GUARD_LOOK: Duration = Duration::from_millis(100);

/// The guarded services of this host.
#[derive(Debug)]
pub(crate) struct Guards {
    services: RwLock<HashMap<ServiceName, Arc<Guard>>>,
    /// Endpoints that are left out, of all services.
    out: AtomicUsize,
    /// Something was seen that may change what holds.
    seen: Arc<Notify>,
    started: Instant,
    /// Where services outside of the mesh are.
    names: Arc<Names>,
    pub(crate) metrics: GuardMetrics,
}

/// One of them.
#[derive(Debug)]
pub(crate) struct Guard {
    /// What may be spent on its retries.
    pub(crate) budget: Budget,
    places: Places,
    endpoints: RwLock<HashMap<Key, Arc<Watched>>>,
    /// How many of them are left out.
    out: AtomicUsize,
    seen: Arc<Notify>,
    /// Of the keeper alone.
    learned: Mutex<Learned>,
}

#[derive(Debug, Default)]
struct Learned {
    breaker: Breaker,
    limit: Limit,
    /// What was seen since the limit's last step.
    sample: Sample,
    /// When its next step is due.
    step_ms: u64,
}

impl Learned {
    /// Adds what was seen. The limit goes a step at a time, however often somebody looks.
    fn add(&mut self, sample: Sample, now_ms: u64) {
        self.sample = self.sample.and(sample);
        if now_ms >= self.step_ms {
            self.limit = self.limit.step(std::mem::take(&mut self.sample));
            self.step_ms = now_ms + GUARD_LOOK.as_millis() as u64;
        }
    }
}

/// Which instance of a service.
type Key = (NodeName, InstanceId);

/// [`Key`], borrowed. It hashes alike.
#[derive(Hash)]
struct KeyRef<'a>(&'a NodeName, &'a InstanceId);

impl Equivalent<Key> for KeyRef<'_> {
    fn equivalent(&self, (node, instance): &Key) -> bool {
        self.0 == node && self.1 == instance
    }
}

impl Guards {
    pub(crate) fn new(metrics: GuardMetrics, names: Arc<Names>) -> Arc<Self> {
        Arc::new(Self {
            services: RwLock::default(),
            out: AtomicUsize::new(0),
            seen: Arc::default(),
            started: Instant::now(),
            names,
            metrics,
        })
    }

    /// Whether calls of `service` should go to another endpoint than this one, if there is any.
    fn ejected(&self, service: &ServiceName, endpoint: &Endpoint) -> bool {
        let services = self.services.read().unwrap_or_else(PoisonError::into_inner);
        let guard = services.get(service);
        guard.and_then(|guard| guard.known(endpoint)).is_some_and(|watched| watched.is_out())
    }

    /// For how many more milliseconds an endpoint is left out, and for what.
    pub(crate) fn out(
        &self, service: &ServiceName, endpoint: &Endpoint,
    ) -> Option<(u64, Option<Fault>)> {
        let services = self.services.read().unwrap_or_else(PoisonError::into_inner);
        let (until_ms, fault) = services.get(service)?.known(endpoint)?.out()?;
        Some((until_ms.saturating_sub(self.now_ms()), fault))
    }

    /// What is asked of the service with `routes`; `None` if policy does not count that.
    pub(crate) fn circuit(&self, routes: &ServiceRoutes) -> Option<SeenCircuit> {
        let services = self.services.read().unwrap_or_else(PoisonError::into_inner);
        let known = services.get(&routes.service).cloned();
        drop(services);
        // of one that nobody called the usual holds
        let guard = known.unwrap_or_else(|| Arc::new(Guard::new(Arc::default())));
        let protocol = routes.protocol.unwrap_or_default();
        let (under_way, most) = guard.under_way(&routes.resilience, protocol)?;
        let learned = guard.learned.lock().unwrap_or_else(PoisonError::into_inner);
        let (state, open_ms) = match learned.breaker.state() {
            State::Closed => (CircuitState::Closed, None),
            State::HalfOpen { .. } => (CircuitState::HalfOpen, None),
            State::Open { until_ms } => {
                (CircuitState::Open, Some(until_ms.saturating_sub(self.now_ms())))
            }
        };
        Some(SeenCircuit { service: routes.service.clone(), state, open_ms, under_way, most })
    }

    /// Retries that may be sent to `service` now; `None` if nothing was sent to it yet.
    pub(crate) fn retries_left(&self, service: &ServiceName) -> Option<u32> {
        let services = self.services.read().unwrap_or_else(PoisonError::into_inner);
        services.get(service).map(|guard| guard.budget.left())
    }

    /// Whether any endpoint of any service is left out.
    fn ejects(&self) -> bool {
        self.out.load(Ordering::Relaxed) > 0
    }

    /// What is known of `service`, from now on if nothing was.
    pub(crate) fn of(&self, service: &ServiceName) -> Arc<Guard> {
        let services = self.services.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(guard) = services.get(service) {
            return Arc::clone(guard);
        }
        drop(services);
        let mut services = self.services.write().unwrap_or_else(PoisonError::into_inner);
        let new = || Arc::new(Guard::new(Arc::clone(&self.seen)));
        let guard = Arc::clone(services.entry(service.clone()).or_insert_with(new));
        self.seen.notify_one();
        guard
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

impl Guard {
    fn new(seen: Arc<Notify>) -> Self {
        Self {
            budget: Budget::default(),
            places: Places::default(),
            endpoints: RwLock::default(),
            out: AtomicUsize::new(0),
            seen,
            learned: Mutex::default(),
        }
    }

    /// Whether any of its endpoints is left out.
    pub(crate) fn ejects(&self) -> bool {
        self.out.load(Ordering::Relaxed) > 0
    }

    /// A call to `endpoint` begins, of which it will be told how it ended.
    pub(crate) fn begin(&self, endpoint: &Endpoint, policy: Outlier) -> Attempt {
        let watched = self.known(endpoint).unwrap_or_else(|| {
            let mut all = self.endpoints.write().unwrap_or_else(PoisonError::into_inner);
            let key = (endpoint.node.clone(), endpoint.instance.clone());
            Arc::clone(all.entry(key).or_default())
        });
        Attempt::new(watched, policy, Arc::clone(&self.seen))
    }

    fn known(&self, endpoint: &Endpoint) -> Option<Arc<Watched>> {
        let all = self.endpoints.read().unwrap_or_else(PoisonError::into_inner);
        all.get(&KeyRef(&endpoint.node, &endpoint.instance)).cloned()
    }
}

#[cfg(test)]
mod tests;
