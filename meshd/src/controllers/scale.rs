//! The leader's autoscaler. It feeds the agents' reports to `mesh_core::scale`, replies with each
//! pool's count, and records the changes in the audit log.
//!
//! State kind: *ephemeral*. It is discarded when the term changes.

mod metrics;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::api::{
    PoolPoll, ReplaceSlotRequest, ScaleDetail, ScaleList, SlotOrder, SlotReplacement,
    SubsetCapacity,
};
use mesh_core::command::{CommandKind, ScaleChange1};
use mesh_core::limits::INSTANCES_PER_NODE_MAX;
use mesh_core::name::{NodeName, ServiceName, SubsetName};
use mesh_core::policy::ScalePolicy;
use mesh_core::rollout::RolloutPhase;
use mesh_core::scale::{Replacements, ScaleInputs, ServiceScaler, TICK_MS, printable};
use mesh_core::stream::{LeaderReply1, LeaderReport1};
use mesh_core::trust::Principal;
use mesh_net::clock;
use mesh_net::tasks::Stop;
use mesh_raft::Node;
use mesh_sys::sync::Unpoisoned;
use prometheus_client::registry::Registry;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior};

use crate::flows::Flows;
use crate::leader::ReportSink;

/// The RPC that returns `Autoscaler::list`.
pub(crate) const LIST: &str = "scale-list";
/// The RPC that returns `Autoscaler::detail`.
pub(crate) const DETAIL: &str = "scale-detail";
/// The RPCs that call the methods of `Autoscaler` with these names.
pub(crate) const REPLACE: &str = "scale-replace";
pub(crate) const POLL: &str = "scale-poll";
pub(crate) const PREPARE: &str = "scale-prepare";

const PROPOSE_MAX: Duration = Duration::from_secs(2);
/// The maximum number of audit entries for one service in one tick.
const RECORDS_MAX: usize = 8;

/// Scales the pools, while this server is the leader.
pub(crate) struct Autoscaler {
    node: Node,
    flows: Arc<Flows>,
    started_at: Instant,
    table: Mutex<ScaleTable>,
    reported: Notify,
}

#[derive(Default)]
struct ScaleTable {
    term: u64,
    services: BTreeMap<ServiceName, ServiceScaler>,
    replacements: Replacements,
    /// What agents and operators have done since the last tick.
    news: BTreeMap<ServiceName, Vec<String>>,
}

impl Autoscaler {
    pub(crate) fn new(node: Node, flows: Arc<Flows>, registry: &Mutex<Registry>) -> Arc<Self> {
        let (table, reported) = Default::default();
        let autoscaler =
            Arc::new(Self { node, flows, started_at: Instant::now(), table, reported });
        let collector = Box::new(metrics::ScaleCollector(Arc::downgrade(&autoscaler)));
        registry.lock().unpoisoned().register_collector(collector);
        autoscaler
    }

    pub(crate) fn list(&self) -> ScaleList {
        ScaleList {
            services: self
                .lock()
                .services
                .values()
                .flat_map(ServiceScaler::status)
                .cloned()
                .collect(),
        }
    }

    /// Leaves out the events, which every server has.
    pub(crate) fn detail(&self, service: &ServiceName) -> ScaleDetail {
        let found = self
            .lock()
            .services
            .get(service)
            .map(|scaler| (scaler.status().to_vec(), scaler.history()));
        let (subsets, history) = found.unwrap_or_default();
        ScaleDetail { subsets, history, events: Vec::new() }
    }

    /// Returns whether the canary of `service` has yet to reach the size for its next step.
    pub(crate) fn is_growing(&self, service: &ServiceName) -> bool {
        self.lock().services.get(service).is_some_and(ServiceScaler::is_canary_growing)
    }

    /// Begins a replacement that the principal `by` asks for, or returns its progress.
    pub(crate) fn replace(
        &self, (service, request, by): &(ServiceName, ReplaceSlotRequest, String),
    ) -> SlotReplacement {
        let mut table = self.lock();
        let (progress, is_new) =
            table.replacements.request(&self.node.state(), service, request, self.now_ms());
        if is_new {
            table.add_news(
                service,
                format!("{by} restarts {} on {}", request.instance, request.node),
            );
        }
        progress
    }

    /// Takes the progress and the news of a node, and returns its orders.
    pub(crate) fn poll(&self, (node, poll): &(NodeName, PoolPoll)) -> Vec<SlotOrder> {
        let (state, mut table) = (self.node.state(), self.lock());
        for (service, text) in
            poll.news.iter().take(RECORDS_MAX).filter(|(of, _)| state.is_host(node, of))
        {
            table.add_news(service, format!("{node}: {}", printable(text)));
        }
        table.replacements.poll(node, &poll.replacements, self.now_ms())
    }

    /// See `ServiceScaler::prepare`.
    pub(crate) fn prepare(
        &self, (service, subset, gets_all): &(ServiceName, SubsetName, bool),
    ) -> SubsetCapacity {
        let mut table = self.lock();
        let scaler = table.services.get_mut(service);
        scaler.map(|scaler| scaler.prepare(subset, *gets_all, self.now_ms())).unwrap_or_default()
    }

    /// Decides for every service, and returns the changes.
    fn tick(&self) -> Vec<(ServiceName, String)> {
        let (state, now_ms, clock) = (self.node.cluster_state(), self.now_ms(), clock::now());
        let rejected = self.flows.rejected_per_second(clock);
        let mut table = self.lock();
        let (mut news, services) = (std::mem::take(&mut table.news), &mut table.services);
        let policies: BTreeMap<_, _> =
            state.tables::<ScalePolicy>().map(|table| (&table.service, table)).collect();
        if !self.node.is_leader() {
            services.clear();
            return Vec::new();
        }
        services.retain(|service, scaler| scaler.has_pools() || policies.contains_key(service));
        for service in policies.keys() {
            services.entry((*service).clone()).or_default();
        }
        let mut changes = Vec::new();
        for (service, scaler) in services {
            let rollout = state.rollouts().get(service);
            scaler.set_rejected(rejected.get(service.as_str()).copied().unwrap_or(0.0));
            let mut texts = news.remove(service).unwrap_or_default();
            texts.extend(scaler.tick(&ScaleInputs {
                state: &state,
                service,
                policy: policies.get(service).copied(),
                manual: state.scale_override(service, clock),
                rollout: rollout.map(|record| record.shares()).as_ref(),
                is_promoted: rollout.is_some_and(|record| record.phase == RolloutPhase::Promoted),
                now_ms,
                clock,
            }));
            texts.iter().for_each(|text| tracing::info!(%service, "scaling: {text}"));
            let excess = texts.len().saturating_sub(RECORDS_MAX);
            changes.extend(texts.into_iter().skip(excess).map(|text| (service.clone(), text)));
        }
        changes
    }

    async fn record(&self, (service, text): (ServiceName, String)) {
        let kind = CommandKind::ChangeScale1(service, ScaleChange1::Record(text));
        let by = Principal::Server(self.node.name().clone());
        if let Err(error) = self.node.propose_as_leader(by, kind, PROPOSE_MAX).await {
            tracing::warn!(%error, "cannot add a scaling change to the audit log");
        }
    }

    fn is_unused(&self) -> bool {
        let table = self.lock();
        table.services.is_empty()
            && self.node.cluster_state().tables::<ScalePolicy>().next().is_none()
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn lock(&self) -> MutexGuard<'_, ScaleTable> {
        let mut table = self.table.lock().unpoisoned();
        let term = self.node.metrics().term;
        if table.term != term {
            *table = ScaleTable { term, ..ScaleTable::default() };
        }
        table
    }
}

impl ScaleTable {
    fn add_news(&mut self, service: &ServiceName, text: String) {
        let news = self.news.entry(service.clone()).or_default();
        news.extend((news.len() < RECORDS_MAX).then_some(text));
    }
}

impl ReportSink for Autoscaler {
    fn receive(&self, from: &NodeName, report: &LeaderReport1, reply: &mut LeaderReply1) {
        if report.pools.is_empty() {
            return;
        }
        let (state, mut table) = (self.node.state(), self.lock());
        let pools = report.pools.iter().take(INSTANCES_PER_NODE_MAX);
        for pool in pools.filter(|pool| ServiceScaler::accepts(&state, from, pool)) {
            let scaler = table.services.entry(pool.service.clone()).or_default();
            reply.pools.extend(scaler.receive(from, pool, self.now_ms()));
        }
        self.reported.notify_one();
    }
}

/// Runs until `stop`.
pub(crate) async fn run(autoscaler: Arc<Autoscaler>, mut stop: Stop) -> Result<(), Infallible> {
    let mut changed = autoscaler.node.changed();
    let mut ticks = tokio::time::interval(Duration::from_millis(TICK_MS));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let work = async {
        loop {
            ticks.tick().await;
            join_all(autoscaler.tick().into_iter().map(|change| autoscaler.record(change))).await;
            if autoscaler.is_unused() {
                // Both branches are cancel safe.
                tokio::select! {
                    () = autoscaler.reported.notified() => {}
                    Ok(()) = changed.changed() => {}
                }
            }
        }
    };
    tokio::select! {
        () = stop.requested() => Ok(()),
        result = work => result,
    }
}
