//! Traffic by subset and instance, as callers observe it. State kind: *ephemeral*.
//!
//! Each server keeps the reports of its own agents in memory, and a query sums the parts of all
//! servers. A report is stored by exactly one server, so nothing is counted twice. Only instances
//! in the catalog are counted, in the subsets that they belong to when the report arrives.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::api::GroupBy;
use mesh_core::flow::{EndpointCounts1, EndpointReport1, Traffic};
use mesh_core::limits::EDGES_MS_MAX;
use mesh_core::name::{InstanceId, NodeName, ServerName, ServiceName, SubsetName};
use mesh_core::state::MeshState;
use mesh_core::time::UnixMillis;
use mesh_raft::Node;
use mesh_sys::sync::Unpoisoned;
use serde::{Deserialize, Serialize};

use crate::rpc_codec::{decode_rpc, write};

/// The RPC that returns one server's part of a query.
pub(crate) const CALL: &str = "endpoint_series";
const CALL_MAX: Duration = Duration::from_secs(3);

/// The step and the retention of each tier, in milliseconds.
const TIERS: [(u64, u64); 3] = [(10_000, 600_000), (60_000, 3_600_000), (300_000, EDGES_MS_MAX)];
/// The maximum number of pairs of slot and instance in one tier, at about 500 bytes each. Beyond
/// it the oldest slots are dropped early.
const CELLS_MAX: usize = 60_000;
/// The maximum number of series in a response, and of those that have points.
const SERIES_MAX: usize = 5_000;
const CHARTED_MAX: usize = 100;

/// The reports of this server's agents.
#[derive(Debug)]
pub(crate) struct EndpointStore(Mutex<StoreState>);

#[derive(Debug)]
struct StoreState {
    tiers: [Tier; 3],
    /// When each agent that is too old to report was last heard from.
    older_agents: BTreeMap<NodeName, UnixMillis>,
}

#[derive(Debug)]
struct Tier {
    step_ms: u64,
    span_ms: u64,
    /// The traffic by the start of its slot.
    slots: BTreeMap<UnixMillis, BTreeMap<ServiceName, BTreeMap<Target, Traffic>>>,
    cells: usize,
    /// The time from which nothing is missing.
    known_since: UnixMillis,
}

/// An instance, with its subsets at the time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    node: NodeName,
    instance: InstanceId,
    subsets: Vec<SubsetName>,
}

/// Selects series. Every server evaluates the same query, so their slots line up.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct EndpointQuery {
    service: ServiceName,
    by: GroupBy,
    pub(crate) step_ms: u64,
    /// The start of the first slot.
    pub(crate) from: UnixMillis,
}

/// The result of a query on one server, or the sum of several.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct EndpointSeries {
    pub(crate) series: BTreeMap<String, Timeline>,
    pub(crate) known_since: UnixMillis,
    pub(crate) older_agents: BTreeSet<NodeName>,
    /// A lower bound on the number of series that were left out.
    pub(crate) omitted: u64,
}

/// Traffic in total and over time.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Timeline {
    pub(crate) total: Traffic,
    /// The traffic by the start of its slot. Empty if the series is not charted.
    pub(crate) slots: BTreeMap<UnixMillis, Traffic>,
}

impl EndpointQuery {
    /// Creates a query for the last `since_ms`, in the finest tier that reaches back that far.
    pub(crate) fn new(service: ServiceName, by: GroupBy, since_ms: u64, now: UnixMillis) -> Self {
        let [.., coarsest] = TIERS;
        let (step_ms, _) =
            TIERS.into_iter().find(|(_, span)| since_ms <= *span).unwrap_or(coarsest);
        let from = now.0.saturating_sub(since_ms);
        Self { service, by, step_ms, from: UnixMillis(from - from % step_ms) }
    }
}

impl EndpointStore {
    pub(crate) fn new(now: UnixMillis) -> Self {
        let tier = |(step_ms, span_ms): (u64, u64)| Tier {
            step_ms,
            span_ms,
            slots: BTreeMap::new(),
            cells: 0,
            known_since: now,
        };
        Self(Mutex::new(StoreState { tiers: TIERS.map(tier), older_agents: BTreeMap::new() }))
    }

    /// Counts a report that arrived at `now`.
    pub(crate) fn record(&self, state: &MeshState, report: &EndpointReport1, now: UnixMillis) {
        let mut store = self.lock();
        for counts in &report.endpoints {
            let Some(target) = Target::find(state, counts) else { continue };
            let traffic = counts.traffic();
            for tier in &mut store.tiers {
                tier.add(&counts.service, &target, &traffic, now);
            }
        }
        store.tiers.iter_mut().for_each(|tier| tier.trim(now, CELLS_MAX));
    }

    /// Notes a heartbeat from an agent that is too old to send reports.
    pub(crate) fn record_older_agent(&self, node: &NodeName, now: UnixMillis) {
        let mut store = self.lock();
        if store.older_agents.insert(node.clone(), now).is_none() {
            store.older_agents.retain(|_, seen| now.since(*seen) <= EDGES_MS_MAX);
        }
    }

    /// Evaluates `query` on all servers. Also returns the servers that did not respond.
    ///
    /// Rates are computed over the time since `known_since`. If one server has lost its earlier
    /// counts, those of the others are therefore left out too.
    pub(crate) async fn gather(
        &self, node: &Node, query: &EndpointQuery,
    ) -> (EndpointSeries, Vec<ServerName>) {
        let (mut servers, mut missing) = (super::other_servers(node), Vec::new());
        let mut parts = self.fetch_parts(node, query, &mut servers, &mut missing).await;
        let known_since = common_start(&parts, query.step_ms);
        let from = UnixMillis(known_since.0 - known_since.0 % query.step_ms);
        if from > query.from && parts.iter().any(|part| part.known_since < from) {
            let query = EndpointQuery { from, ..query.clone() };
            parts = self.fetch_parts(node, &query, &mut servers, &mut missing).await;
        }
        let mut all = EndpointSeries { known_since, ..EndpointSeries::default() };
        for part in parts {
            all.merge(part);
        }
        (all, missing)
    }

    /// Returns the parts of this server and of `servers`. A server that does not respond is moved
    /// to `missing`.
    async fn fetch_parts(
        &self, node: &Node, query: &EndpointQuery, servers: &mut BTreeSet<ServerName>,
        missing: &mut Vec<ServerName>,
    ) -> Vec<EndpointSeries> {
        let others = std::mem::take(servers);
        let results = join_all(others.iter().map(|server| fetch_part(node, server, query))).await;
        let mut parts = vec![self.query(query)];
        for (server, result) in others.into_iter().zip(results) {
            match result {
                Ok(part) => {
                    parts.push(part);
                    servers.insert(server);
                }
                Err(error) => {
                    tracing::debug!(%server, why = error, "cannot get series from a server");
                    missing.push(server);
                }
            }
        }
        parts
    }

    /// Evaluates `query` on this server's reports.
    pub(crate) fn query(&self, query: &EndpointQuery) -> EndpointSeries {
        let store = self.lock();
        let older = store.older_agents.iter().filter(|(_, seen)| **seen >= query.from);
        let older_agents = older.map(|(node, _)| node.clone()).collect();
        let mut part = EndpointSeries { older_agents, ..EndpointSeries::default() };
        let Some(tier) = store.tiers.iter().find(|tier| tier.step_ms == query.step_ms) else {
            return part;
        };
        part.known_since = tier.known_since;
        for (at, services) in tier.slots.range(query.from..) {
            for (target, traffic) in services.get(&query.service).into_iter().flatten() {
                for name in target.names(query.by) {
                    part.series.entry(name).or_default().add(*at, traffic);
                }
            }
        }
        part.truncate();
        part
    }

    fn lock(&self) -> MutexGuard<'_, StoreState> {
        self.0.lock().unpoisoned()
    }
}

/// Returns the time from which all `parts` have data. A slot cannot be split, so this is the start
/// of the slot if some part has data from before then.
fn common_start(parts: &[EndpointSeries], step_ms: u64) -> UnixMillis {
    let starts = || parts.iter().map(|part| part.known_since);
    let (first, last) = (starts().min().unwrap_or_default(), starts().max().unwrap_or_default());
    first.max(UnixMillis(last.0 - last.0 % step_ms))
}

async fn fetch_part(
    node: &Node, server: &ServerName, query: &EndpointQuery,
) -> Result<EndpointSeries, String> {
    let body = write(query)?;
    let response = node.call(server, CALL, body, CALL_MAX).await;
    decode_rpc(&response.map_err(|error| error.to_string())?)
}

impl Tier {
    fn add(&mut self, service: &ServiceName, target: &Target, traffic: &Traffic, now: UnixMillis) {
        let slot = self.slots.entry(UnixMillis(now.0 - now.0 % self.step_ms)).or_default();
        let targets = slot.entry(service.clone()).or_default();
        match targets.get_mut(target) {
            Some(sum) => sum.add(traffic),
            None => {
                targets.insert(target.clone(), traffic.clone());
                self.cells += 1;
            }
        }
    }

    /// Drops the slots that are too old, and then the oldest until `cells_max` is respected.
    fn trim(&mut self, now: UnixMillis, cells_max: usize) {
        while let Some(oldest) = self.slots.first_entry() {
            let end = UnixMillis(oldest.key().0 + self.step_ms);
            if now.since(end) <= self.span_ms && self.cells <= cells_max {
                return;
            }
            self.cells -= oldest.remove().values().map(BTreeMap::len).sum::<usize>();
            self.known_since = self.known_since.max(end);
        }
    }
}

impl Target {
    /// Looks up the instance that `counts` is about.
    fn find(state: &MeshState, counts: &EndpointCounts1) -> Option<Self> {
        let EndpointCounts1 { service, node, instance, .. } = counts;
        let meta = &state.services.get(service)?.instances.get(node)?.get(instance)?.spec.meta;
        let subsets = state.service_policy(service).into_iter().flat_map(|policy| &policy.subsets);
        let subsets = subsets
            .filter(|(_, subset)| mesh_core::consul::labels::selects(&subset.meta, meta))
            .map(|(name, _)| name.clone())
            .collect();
        Some(Self { node: node.clone(), instance: instance.clone(), subsets })
    }

    /// Returns the names of the series in which the instance counts.
    fn names(&self, by: GroupBy) -> Vec<String> {
        match by {
            GroupBy::Instance => vec![format!("{}/{}", self.node, self.instance)],
            GroupBy::Subset if self.subsets.is_empty() => vec![String::new()],
            GroupBy::Subset => self.subsets.iter().map(ToString::to_string).collect(),
        }
    }
}

impl EndpointSeries {
    fn merge(&mut self, other: Self) {
        for (name, timeline) in other.series {
            let sum = self.series.entry(name).or_default();
            sum.total.add(&timeline.total);
            for (at, traffic) in timeline.slots {
                sum.slots.entry(at).or_default().add(&traffic);
            }
        }
        self.older_agents.extend(other.older_agents);
        self.omitted = self.omitted.max(other.omitted);
        self.truncate();
    }

    /// Applies the size limits in the order of names. A series that is among the first of the sum
    /// is among the first of every part, so what remains is complete.
    fn truncate(&mut self) {
        self.omitted = self.omitted.max(self.series.len().saturating_sub(SERIES_MAX) as u64);
        while self.series.len() > SERIES_MAX {
            self.series.pop_last();
        }
        self.series.values_mut().skip(CHARTED_MAX).for_each(|timeline| timeline.slots.clear());
    }
}

impl Timeline {
    /// Adds `traffic` to the slot that starts `at`.
    pub(crate) fn add(&mut self, at: UnixMillis, traffic: &Traffic) {
        self.total.add(traffic);
        self.slots.entry(at).or_default().add(traffic);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::name;

    #[test]
    fn oldest_slots_are_dropped_by_age_and_by_size() {
        let store = EndpointStore::new(UnixMillis(0));
        let target = Target { node: name("n-1"), instance: name("a"), subsets: Vec::new() };
        let traffic = Traffic { calls: 1, ..Traffic::default() };
        let fill = |seconds: std::ops::Range<u64>, cells_max: usize| {
            let mut state = store.lock();
            for now in seconds.map(|second| UnixMillis(second * 1_000)) {
                state.tiers[0].add(&name("orders"), &target, &traffic, now);
                state.tiers[0].trim(now, cells_max);
            }
            state.tiers[0].cells
        };
        assert!((60..=62).contains(&fill(0..2_000, CELLS_MAX)), "ten minutes remain");
        assert_eq!(fill(2_000..2_010, 3), 3);
        let query =
            EndpointQuery::new(name("orders"), GroupBy::Subset, 600_000, UnixMillis(2_010_000));
        let part = store.query(&query);
        assert_eq!((part.series[""].total.calls, part.known_since), (30, UnixMillis(1_980_000)));
    }

    #[test]
    fn sum_starts_with_the_slot_in_which_the_last_server_started() {
        let start = |known_since: &[u64]| {
            let part = |at: &u64| EndpointStore::new(UnixMillis(*at));
            let query = EndpointQuery::new(name("orders"), GroupBy::Subset, 0, UnixMillis(0));
            let parts: Vec<_> = known_since.iter().map(|at| part(at).query(&query)).collect();
            common_start(&parts, query.step_ms).0
        };
        assert_eq!(start(&[25_000]), 25_000);
        assert_eq!(start(&[25_000, 22_000]), 22_000);
        assert_eq!(start(&[0, 25_000, 3_000]), 20_000);
    }

    #[test]
    fn merged_series_are_limited_but_complete() {
        let part = |first: usize| {
            let mut part = EndpointSeries::default();
            for number in first..first + SERIES_MAX {
                let timeline = part.series.entry(format!("{number:05}")).or_default();
                timeline.add(UnixMillis(0), &Traffic { calls: 1, ..Traffic::default() });
            }
            part.truncate();
            part
        };
        let mut all = part(0);
        all.merge(part(7));
        assert_eq!((all.series.len(), all.omitted), (SERIES_MAX, 7));
        assert_eq!(all.series["00099"].slots[&UnixMillis(0)].calls, 2);
        assert_eq!((all.series["00100"].total.calls, all.series["00100"].slots.len()), (2, 0));
    }
}
