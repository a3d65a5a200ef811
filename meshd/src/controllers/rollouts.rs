//! The leader's controller for rollouts and for the gates of an unconfirmed policy version.
//!
//! The counts are ephemeral and belong to one term. The decisions are in `mesh_core::rollout`.

mod baselines;
mod callers;
mod peers;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use callers::CallerCache;
use mesh_core::api::{Condition, PeerReport, RolloutDetail, RolloutExtras, RolloutList};
use mesh_core::command::CommandKind;
use mesh_core::compile;
use mesh_core::flow::FlowKey;
use mesh_core::name::{Datacenter, NodeName, ServiceName};
use mesh_core::policy::{Rollout, name_at};
use mesh_core::remedy;
use mesh_core::rollout::{
    Capacity, Comparison, GateVerdict, OutcomeReport, ROLLBACK_EVIDENCE, RolloutChange1,
    RolloutRecord, Tally,
};
use mesh_core::rollout_analysis::CanaryAnalysis;
use mesh_core::state::{ClusterState, MeshState};
use mesh_core::stream::{LeaderReply1, LeaderReport1};
use mesh_core::trust::Principal;
use mesh_net::clock;
use mesh_raft::Node;
use mesh_sys::sync::Unpoisoned;

use super::scale::Autoscaler;
use crate::exchanges::{Exchanges, RECENT_MS};
use crate::flows::{FlowQuery, Flows};
use crate::leader::ReportSink;
use crate::liveness::Agents;

/// The RPC that returns `RolloutController::status`.
pub(crate) const STATUS: &str = "rollout-status";
/// The RPC that returns `RolloutController::details`.
pub(crate) const DETAILS: &str = "rollout-details";
/// The RPC that returns `RolloutController::counts`.
pub(crate) const COUNTS: &str = "rollout-counts";
/// The RPC that calls `RolloutController::add_outcomes`.
pub(crate) const OUTCOMES: &str = "rollout-outcomes";
/// The RPC that calls `RolloutController::add_peer_counts`.
pub(crate) const PEER_COUNTS: &str = "rollout-peer-counts";

const PROPOSE_MAX: Duration = Duration::from_secs(5);

/// Judges the agents' counts, while this server is the leader.
pub(crate) struct RolloutController {
    node: Node,
    /// Provides the monotonic clock.
    agents: Arc<Agents>,
    autoscaler: Arc<Autoscaler>,
    exchanges: Arc<Exchanges>,
    flows: Arc<Flows>,
    table: Mutex<RolloutTable>,
}

#[derive(Default)]
struct RolloutTable {
    term: u64,
    rollouts: BTreeMap<ServiceName, CanaryAnalysis>,
    /// Since when each rollout has been held, and why.
    held: BTreeMap<ServiceName, (u64, String)>,
    baselines: baselines::Baselines,
    callers: CallerCache,
    trial: Option<TrialCounts>,
    for_peers: peers::Outbox,
}

/// The counts for an unconfirmed policy version.
struct TrialCounts {
    version: u64,
    /// The state without that version. The callers that it locks out must be heard.
    before: MeshState,
    callers_before: CallerCache,
    services: BTreeMap<ServiceName, Tally>,
}

impl RolloutController {
    pub(crate) fn new(
        node: Node, agents: Arc<Agents>, autoscaler: Arc<Autoscaler>, exchanges: Arc<Exchanges>,
        flows: Arc<Flows>,
    ) -> Self {
        Self { node, agents, autoscaler, exchanges, flows, table: Mutex::default() }
    }

    /// Proposes the changes that are due, if this server is the leader.
    pub(crate) async fn reconcile(&self) {
        if !self.node.is_leader() {
            // A former leader's table can hold a whole old state.
            drop(self.table_of_current_term());
            return;
        }
        for change in self.due_changes() {
            let kind = CommandKind::ChangeRollout1(Box::new(change));
            if let Err(error) =
                self.node.propose_as_leader(self.principal(), kind, PROPOSE_MAX).await
            {
                return tracing::warn!(%error, "cannot change a rollout yet");
            }
        }
    }

    /// Returns the state of every rollout.
    pub(crate) fn status(&self) -> RolloutList {
        let ((mut table, state), now) = (self.lock(), self.agents.now().0);
        let rollouts = state.rollouts().values().map(|record| {
            let capacity = self.capacity(&state, record);
            let analysis = table.analysis(record, now);
            let next =
                (!record.phase.is_final()).then(|| analysis.decide(&state, record, capacity, now));
            let counts = if next.is_some() { analysis.counts() } else { &record.counts };
            status::describe(record, capacity, counts, analysis.real_weight(&state, record), next)
        });
        RolloutList { rollouts: rollouts.collect() }
    }

    /// Returns more about every rollout.
    pub(crate) fn details(&self) -> RolloutExtras {
        let ((mut table, state), now) = (self.lock(), self.agents.now().0);
        let mut extras = RolloutExtras::default();
        for (service, record) in state.rollouts() {
            let mut detail = if record.is_judged() {
                table.analysis(record, now).detail()
            } else {
                RolloutDetail::default()
            };
            detail.failed_to_start = state.has_failed_to_start(record);
            detail.meta.clone_from(&record.canary_meta);
            detail.started_by_command =
                state.tables_of::<Rollout>(service).any(|table| !table.names_subsets());
            extras.details.insert(service.clone(), detail);
        }
        extras
    }

    /// Returns the counts of the rollout of `service`, if it is being judged.
    pub(crate) fn counts(&self, service: &ServiceName) -> Option<Box<Comparison>> {
        let (mut table, state) = self.lock();
        let record = state.rollouts().get(service).filter(|record| record.is_judged())?;
        Some(Box::new(*table.analysis(record, self.agents.now().0).counts()))
    }

    /// Counts the outcomes that the agent of a node reports.
    pub(crate) fn add_outcomes(&self, (from, report): &(NodeName, OutcomeReport)) {
        let ((mut table, state), now) = (self.lock(), self.agents.now().0);
        let ids = callers::identities(&state, from);
        let services = report.slices.iter().map(|row| row.service.as_str());
        for service in
            BTreeSet::from_iter(services.chain(report.rollouts.keys().map(ServiceName::as_str)))
        {
            if let Some(record) = state.rollouts().get(service)
                && table.callers.may_call(&state, &ids, &record.spec.service)
            {
                table.analysis(record, now).add_outcomes(record, from, report, now);
            }
        }
        table.for_peers.add_outcomes(&state, from, report);
    }

    /// Returns what this mesh's callers have counted for the rollouts of `peer` since the last call.
    pub(crate) fn take_counts_for(&self, peer: &Datacenter) -> PeerReport {
        self.table_of_current_term().for_peers.take(peer)
    }

    /// Counts what the callers in a peer have seen of the services that admit any of them.
    pub(crate) fn add_peer_counts(&self, (peer, report): &(Datacenter, PeerReport)) {
        let ((mut table, state), now) = (self.lock(), self.agents.now().0);
        let from = |node: &NodeName| name_at(node, peer).unwrap_or_else(|| node.clone());
        let outcomes = report.outcomes.iter().cloned().map(|(node, mut outcomes)| {
            outcomes
                .slices
                .iter_mut()
                .for_each(|row| row.caller = format!("{}@{peer}", row.caller));
            (from(&node), outcomes)
        });
        let outcomes = Vec::from_iter(outcomes);
        for (service, record) in state.rollouts() {
            if record.phase.is_final() || !state.admits_any_caller_in(peer, service) {
                continue;
            }
            let analysis = table.analysis(record, now);
            for (node, _, counts) in report.counts.iter().filter(|(_, name, _)| name == service) {
                analysis.add_counts(record, &from(node), counts, now);
            }
            for (node, report) in &outcomes {
                let has_slice = report.slices.iter().any(|row| row.service == service.as_str());
                if has_slice || report.rollouts.contains_key(service) {
                    analysis.add_outcomes(record, node, report, now);
                }
            }
        }
    }

    fn due_changes(&self) -> Vec<RolloutChange1> {
        let ((mut table, state), now) = (self.lock(), self.agents.now().0);
        table.rollouts.retain(|service, _| {
            state.rollouts().get(service).is_some_and(|record| !record.phase.is_final())
        });
        table.callers = CallerCache::default();
        let held_before = std::mem::take(&mut table.held);
        let mut changes = Vec::from_iter(table.trial.as_ref().and_then(|of| of.failure(&state)));
        for record in state.rollouts().values().filter(|record| !record.phase.is_final()) {
            let mut signals = std::mem::take(&mut table.analysis(record, now).signals);
            self.exchanges.update_signals(record, &mut signals);
            let running_ms = signals.began_at.map_or(0, |began_at| clock::now().since(began_at));
            let strays = |since_ms| self.stray_calls(record, since_ms);
            let strays_before = || strays(u64::MAX).saturating_sub(strays(running_ms));
            let recent = if record.step > 0 { strays(running_ms.min(RECENT_MS)) } else { 0 };
            table.baselines.keep(record, &mut signals, now, (strays_before, recent));
            let analysis = table.analysis(record, now);
            analysis.signals = signals;
            let next = analysis.decide(&state, record, self.capacity(&state, record), now);
            let (has_stalled, counts) = (analysis.has_stalled(record, now), *analysis.counts());
            if next.is_held {
                let since = held_before.get(&record.spec.service).map_or(now, |(since, _)| *since);
                table.held.insert(record.spec.service.clone(), (since, next.message.clone()));
            }
            if next.action.is_none() && !has_stalled {
                continue;
            }
            changes.push(RolloutChange1::Act {
                service: record.spec.service.clone(),
                action: next.action,
                expected: Some(record.modified),
                reason: next.message,
                counts: Some(Box::new(counts)),
            });
        }
        changes
    }

    /// Returns a warning for each rollout that stays held, because its canary still gets calls.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        const REPORTED_AFTER_MS: u64 = 15_000;
        let ((table, _), now) = (self.lock(), self.agents.now().0);
        let warning = |(service, (since, reason)): (&ServiceName, &(u64, String))| {
            let reason = reason.trim_start_matches("holding, because ");
            // The warning has its own remedy.
            let reason = reason.split_once("; run `").map_or(reason, |(cause, _)| cause);
            let message = format!("the rollout of {service} is held: {reason}");
            let fix = remedy::end_hold(service).into();
            let warning = Condition::warning("rollout_held", Some(service.clone()), message, fix);
            (now.saturating_sub(*since) >= REPORTED_AFTER_MS).then_some(warning)
        };
        table.held.iter().filter_map(warning).collect()
    }

    /// Counts the service's calls to names that are no service. They are no exchanges, only flows.
    fn stray_calls(&self, record: &RolloutRecord, since_ms: u64) -> u64 {
        let service = record.spec.service.as_str();
        let filter = |key: &FlowKey| key.src == service && key.dst == baselines::UNKNOWN;
        let found = self.flows.flows(&FlowQuery { since_ms, filter, series: false }, clock::now());
        found.flows.iter().map(|flow| flow.sums.calls).fold(0, u64::saturating_add)
    }

    fn capacity(&self, state: &MeshState, record: &RolloutRecord) -> Capacity {
        let spec = &record.spec;
        let endpoints = compile::endpoints(state, &spec.service).endpoints;
        let usable = |subset| {
            endpoints.iter().filter(move |one| one.state.usable() && one.subsets.contains(subset))
        };
        Capacity {
            stable: usable(&spec.from).count(),
            // A pool at zero has not shown that the new version starts.
            canary: usable(&spec.to).filter(|one| !one.is_idle_pool()).count(),
            is_growing: self.autoscaler.is_growing(&spec.service),
        }
    }

    fn principal(&self) -> Principal {
        Principal::Server(self.node.name().clone())
    }

    /// Locks the table, and empties it if it is from an earlier term.
    fn table_of_current_term(&self) -> MutexGuard<'_, RolloutTable> {
        let mut table = self.table.lock().unpoisoned();
        let term = self.node.metrics().term;
        if table.term != term {
            *table = RolloutTable { term, ..RolloutTable::default() };
        }
        table
    }

    /// Returns the table and the state. The state is read under the lock, so that the table never
    /// sees an older one.
    fn lock(&self) -> (MutexGuard<'_, RolloutTable>, Arc<ClusterState>) {
        let mut table = self.table_of_current_term();
        let state = self.node.cluster_state();
        let version = state.trial_gates().map(|trial| trial.gates.id);
        if table.trial.as_ref().map(|trial| trial.version) != version {
            table.trial = version.map(|version| TrialCounts {
                version,
                before: state.without_pending_version(&self.principal()),
                callers_before: CallerCache::default(),
                services: BTreeMap::new(),
            });
        }
        (table, state)
    }
}

impl ReportSink for RolloutController {
    fn receive(&self, from: &NodeName, report: &LeaderReport1, _reply: &mut LeaderReply1) {
        let Some(report) = &report.rollouts else { return };
        let ((mut table, state), now) = (self.lock(), self.agents.now().0);
        let ids = callers::identities(&state, from);
        for (service, counts) in &report.rollouts {
            if let Some(record) = state.rollouts().get(service)
                && table.callers.may_call(&state, &ids, service)
            {
                table.analysis(record, now).add_counts(record, from, counts, now);
            }
        }
        table.for_peers.add_counts(&state, from, report);
        let RolloutTable { trial, callers, .. } = &mut *table;
        let (Some(trial), Some(gated)) = (trial, state.trial_gates()) else { return };
        for (service, counts) in &report.trial {
            if counts.id == trial.version
                && gated.services.contains(service)
                && (trial.callers_before.may_call(&trial.before, &ids, service)
                    || callers.may_call(&state, &ids, service))
            {
                let sums = Comparison { canary: counts.counts.canary, ..Comparison::default() };
                trial.services.entry(service.clone()).or_default().add(
                    &gated.gates.gates,
                    &sums,
                    now,
                );
            }
        }
    }
}

impl RolloutTable {
    fn analysis(&mut self, record: &RolloutRecord, now: u64) -> &mut CanaryAnalysis {
        let entry = self.rollouts.entry(record.spec.service.clone());
        entry.or_insert_with(|| CanaryAnalysis::new(record, now)).follow(record, now)
    }
}

impl TrialCounts {
    /// Returns the rollback, if any service fails a gate.
    fn failure(&self, state: &ClusterState) -> Option<RolloutChange1> {
        let gates = &state.trial_gates()?.gates.gates;
        self.services.iter().find_map(|(service, tally)| {
            let GateVerdict::Failed(breach) = tally.judge(gates, ROLLBACK_EVIDENCE) else {
                return None;
            };
            let reason = format!("{service}: {breach}");
            Some(RolloutChange1::FailTrial { version: self.version, reason })
        })
    }
}
