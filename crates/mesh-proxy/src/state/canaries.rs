//! The host's view of rollouts and of the gates of an unconfirmed policy version: the split, the
//! counts for the leader, and the local brake. Ephemeral.
//!
//! The brake is evaluated when a bad attempt is counted, so it needs neither a server nor a timer.
//! Once engaged, it holds until the run ends. A host without rollouts pays one atomic load.

mod attempt;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
pub(crate) use attempt::{GateAttempt, GateProbe};
use mesh_core::name::{ServiceName, SubsetName};
use mesh_core::resource::ServiceEndpoints;
use mesh_core::rollout::{
    BRAKE_EVIDENCE, Breach, CanarySplit, Comparison, Counts, GateReport, GateSet, GateVerdict,
    OutcomeReport, RolloutReport, Tally,
};
use mesh_core::snapshot::ProxySnapshot;
use mesh_sys::sync::Unpoisoned;

use crate::state::model::{Rollout, ServiceConfig};

/// The rollouts and gates of the services that this host calls.
#[derive(Debug, Default)]
pub struct Canaries {
    is_used: AtomicBool,
    services: ArcSwap<BTreeMap<ServiceName, GatedService>>,
}

#[derive(Debug)]
struct GatedService {
    split: Option<Arc<Rollout>>,
    rollout: Option<Arc<GateCounter>>,
    trial: Option<Arc<GateCounter>>,
}

impl Canaries {
    /// Returns the counts since the last call, if there are any.
    pub fn take_report(&self) -> Option<RolloutReport> {
        let mut report = RolloutReport::default();
        for (name, service) in self.services.load().iter() {
            let take = |counter: &Arc<GateCounter>| Some((name.clone(), counter.take_report()?));
            report.rollouts.extend(service.rollout.as_ref().and_then(take));
            report.trial.extend(service.trial.as_ref().and_then(take));
        }
        (report != RolloutReport::default()).then_some(report)
    }

    /// Returns the outcomes since the last call, if there are any.
    pub fn take_outcomes(&self) -> Option<OutcomeReport> {
        let mut report = OutcomeReport::default();
        for (name, service) in self.services.load().iter() {
            let outcomes = service.rollout.as_ref().and_then(|counter| counter.take_outcomes());
            report.rollouts.extend(outcomes.map(|outcomes| (name.clone(), outcomes)));
        }
        (!report.rollouts.is_empty()).then_some(report)
    }

    /// Returns whether any service has a rollout or gates.
    #[inline]
    pub(crate) fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Acquire)
    }

    /// Follows new settings. A run that continues keeps its counts and its brake.
    pub(super) fn update<'a>(
        &self, all: impl Iterator<Item = (&'a ServiceName, &'a ServiceConfig)>,
    ) {
        let (before, mut services) = (self.services.load(), BTreeMap::new());
        for (name, settings) in
            all.filter(|(_, of)| of.rollout.is_some() || of.trial_gates.is_some())
        {
            let counter = |gates: Option<&GateSet>, old: Option<Arc<GateCounter>>| {
                let gates = gates?;
                let old = old.filter(|old| old.gates == *gates);
                Some(old.unwrap_or_else(|| Arc::new(GateCounter::new(name, gates))))
            };
            let (split, old) = (settings.rollout().map(Arc::new), before.get(name));
            let gates = split.as_ref().and_then(|split| split.gates.as_ref());
            let rollout = counter(gates, old.and_then(|old| old.rollout.clone()));
            let trial =
                counter(settings.trial_gates.as_deref(), old.and_then(|old| old.trial.clone()));
            services.insert(name.clone(), GatedService { split, rollout, trial });
        }
        let is_used = !services.is_empty();
        self.services.store(Arc::new(services));
        self.is_used.store(is_used, Ordering::Release);
    }

    /// Replaces `subset` by the side that `draw` selects, if a rollout of `service` covers it. The
    /// same draw only ever moves towards the canary as its share grows. `session` identifies a client
    /// whose draw is always the same.
    pub(crate) fn split(
        &self, snapshot: &ProxySnapshot, service: &ServiceName, subset: &mut Option<SubsetName>,
        session: Option<u64>, draw: impl FnOnce() -> u64,
    ) -> Option<Arc<GateProbe>> {
        let services = self.services.load();
        let GatedService { split, rollout, .. } = services.get(service)?;
        let split = split.as_ref().filter(|split| split.covers(subset.as_ref()))?;
        let endpoints = &snapshot.endpoints.get(service)?.endpoints;
        let has_instance = |subset: &SubsetName| {
            endpoints.iter().any(|one| one.state.usable() && one.subsets.contains(subset))
        };
        let is_braked = rollout.as_ref().is_some_and(|counter| counter.brake.get().is_some());
        let is_canary = split.share.takes(draw()) && !(is_braked && has_instance(&split.stable));
        *subset = split.destination(subset.as_ref(), is_canary, has_instance).cloned();
        // While stable is down, the canary is all that there is, and its gates should apply.
        let mut usable = endpoints.iter().filter(|endpoint| endpoint.state.usable());
        if rollout.is_some()
            && usable.all(|endpoint| endpoint.subsets.contains(&split.canary))
            && has_instance(&split.canary)
        {
            *subset = Some(split.canary.clone());
        }
        let is_canary = *subset.as_ref()? == split.canary;
        let (counter, rollout) = (rollout.clone()?, Arc::clone(split));
        let has_stable = is_canary && has_instance(&split.stable);
        Some(Arc::new(GateProbe { counter, is_canary, has_stable, session, rollout }))
    }

    /// Returns the stable subset among `all`, if they have a rollout to `canary`, and whether that
    /// rollout is being judged.
    pub(crate) fn stable<'a>(
        &self, all: &'a ServiceEndpoints, canary: &SubsetName,
    ) -> Option<(&'a SubsetName, bool)> {
        let services = self.services.load();
        let split = services.get(&all.service)?.split.as_ref().filter(|it| it.canary == *canary)?;
        let mut subsets = all.endpoints.iter().flat_map(|endpoint| &endpoint.subsets);
        Some((subsets.find(|subset| **subset == split.stable)?, split.gates.is_some()))
    }

    /// Returns the rollouts that are being judged.
    pub(crate) fn judged(&self) -> BTreeMap<ServiceName, CanarySplit> {
        let services = self.services.load();
        let judged = services.iter().filter(|(_, service)| service.rollout.is_some());
        judged
            .filter_map(|(name, service)| {
                Some((name.clone(), CanarySplit::clone(service.split.as_ref()?)))
            })
            .collect()
    }

    /// Counts a request to `service` for the gates of the unconfirmed policy version.
    pub(crate) fn count_for_trial(&self, service: &ServiceName, took: Duration, has_failed: bool) {
        if let Some(counter) = self.services.load().get(service).and_then(|of| of.trial.as_ref()) {
            let latency_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
            let canary = Counts::of_attempt(&counter.gates.gates, latency_us, has_failed);
            counter.lock().unreported.add(&Comparison { canary, ..Comparison::default() });
        }
    }
}

/// The counts of one run, shared by all workers.
#[derive(Debug)]
struct GateCounter {
    service: ServiceName,
    gates: GateSet,
    started: Instant,
    sums: Mutex<GateSums>,
    brake: OnceLock<Breach>,
}

#[derive(Debug, Default)]
struct GateSums {
    unreported: Comparison,
    tally: Tally,
    outcomes: attempt::Outcomes,
}

impl GateCounter {
    fn new(service: &ServiceName, gates: &GateSet) -> Self {
        Self {
            service: service.clone(),
            gates: gates.clone(),
            started: Instant::now(),
            sums: Mutex::default(),
            brake: OnceLock::new(),
        }
    }

    fn add(&self, counts: &Comparison) {
        let (now, gates, mut sums) = (self.now(), &self.gates.gates, self.lock());
        sums.unreported.add(counts);
        sums.tally.add(gates, counts, now);
        if counts.canary.has_bad()
            && let GateVerdict::Failed(breach) = sums.tally.judge(gates, BRAKE_EVIDENCE)
            && self.brake.set(breach).is_ok()
        {
            tracing::warn!(service = %self.service, "local brake: avoiding the canary: {breach}");
        }
    }

    fn take_report(&self) -> Option<GateReport> {
        let counts = std::mem::take(&mut self.lock().unreported);
        let report = GateReport { id: self.gates.id, counts, brake: self.brake.get().copied() };
        (counts != Comparison::default() || report.brake.is_some()).then_some(report)
    }

    /// Returns the age of the counter in milliseconds.
    fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn lock(&self) -> MutexGuard<'_, GateSums> {
        self.sums.lock().unpoisoned()
    }
}
