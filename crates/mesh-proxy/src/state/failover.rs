//! What this host has found out about the services that fail over, their standbys, and imports.
//!
//! The prober (`crate::failover`) writes it, and requests read it. State kind: *ephemeral*.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use mesh_core::api::Condition;
use mesh_core::name::{InstanceId, NodeName, ServiceName};
use mesh_core::resource::{Endpoint, EndpointState, ServiceEndpoints};
use mesh_sys::sync::Unpoisoned;
use tokio::sync::Notify;

/// The judgment of one service.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Verdict {
    /// The share of its traffic that it keeps, from 0 to 1.
    pub(crate) share: f64,
    /// The endpoints that requests skip.
    pub(crate) down: BTreeSet<(NodeName, InstanceId)>,
    /// The endpoints that the servers list as critical, but whose own agents find them healthy.
    pub(crate) recovered: BTreeSet<(NodeName, InstanceId)>,
}

#[derive(Debug, Default)]
pub(crate) struct FailoverState {
    verdicts: ArcSwap<BTreeMap<ServiceName, Verdict>>,
    /// Whether any verdict has an endpoint that is down.
    has_down: AtomicBool,
    conditions: ArcSwap<Vec<Condition>>,
    /// The services that were called without a verdict, or that have just failed a request.
    doubted: Mutex<BTreeSet<ServiceName>>,
    pub(crate) has_doubts: Notify,
}

impl FailoverState {
    /// Returns `service` and its `standbys` in the order in which a request tries them. `draw`, from 0
    /// to 1, decides whether it is among the share that stays.
    pub(crate) fn order(
        &self, service: &ServiceName, standbys: &[ServiceName], draw: f64,
    ) -> Vec<ServiceName> {
        let verdicts = self.verdicts.load();
        if !verdicts.contains_key(service) {
            self.doubt(service);
        }
        let share = |name: &ServiceName| verdicts.get(name).map_or(1.0, |verdict| verdict.share);
        let mut sites: Vec<_> = [service].into_iter().chain(standbys).cloned().collect();
        sites.sort_by_key(|name| share(name) <= if name == service { draw } else { 0.0 });
        sites
    }

    /// Has the endpoints of `service` probed.
    pub(crate) fn doubt(&self, service: &ServiceName) {
        if self.doubted.lock().unpoisoned().insert(service.clone()) {
            self.has_doubts.notify_one();
        }
    }

    /// Returns those of `all` that requests skip.
    pub(crate) fn down_endpoints<'a>(&self, all: &'a ServiceEndpoints) -> Vec<&'a Endpoint> {
        if !self.has_down.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let verdicts = self.verdicts.load();
        let Some(verdict) = verdicts.get(&all.service) else { return Vec::new() };
        all.endpoints
            .iter()
            .filter(|one| verdict.down.contains(&(one.node.clone(), one.instance.clone())))
            .collect()
    }

    /// Returns those of `all` that have recovered without the servers' knowledge.
    pub(crate) fn recovered_endpoints<'a>(&self, all: &'a ServiceEndpoints) -> Vec<&'a Endpoint> {
        let verdicts = self.verdicts.load();
        let Some(verdict) = verdicts.get(&all.service) else { return Vec::new() };
        let critical = all.endpoints.iter().filter(|one| one.state == EndpointState::Critical);
        critical
            .filter(|one| verdict.recovered.contains(&(one.node.clone(), one.instance.clone())))
            .collect()
    }

    pub(crate) fn take_doubts(&self) -> BTreeSet<ServiceName> {
        std::mem::take(&mut self.doubted.lock().unpoisoned())
    }

    pub(crate) fn publish(
        &self, verdicts: BTreeMap<ServiceName, Verdict>, conditions: Vec<Condition>,
    ) {
        self.has_down.store(verdicts.values().any(|one| !one.down.is_empty()), Ordering::Relaxed);
        let verdicts = Arc::new(verdicts);
        let before = self.verdicts.swap(Arc::clone(&verdicts));
        for (service, Verdict { share, .. }) in verdicts.iter() {
            if before.get(service).is_none_or(|old| old.share > 0.0) != (*share > 0.0) {
                tracing::info!(%service, share, "the share of its traffic that a service gets has changed");
            }
        }
        self.conditions.store(Arc::new(conditions));
    }

    pub(crate) fn conditions(&self) -> Vec<Condition> {
        Vec::clone(&self.conditions.load())
    }
}
