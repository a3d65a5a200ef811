//! Quotas for global rate limits. Agents report their request counts, and the leader divides each
//! limit among them.
//!
//! The state is ephemeral and not in the Raft log. A new leader learns the current quotas from the
//! agents. The allocation algorithm is in `mesh_core`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use mesh_core::limits::{LIMITS_PER_REPORT_MAX, SHARE_LEASE_MS};
use mesh_core::name::NodeName;
use mesh_core::policy::{LimitId, LimitScope};
use mesh_core::state::MeshState;
use mesh_core::stream::{Demands1, Shares1};
use mesh_net::msgpack;
use mesh_raft::Node;
use mesh_sys::sync::Unpoisoned;
use serde::{Deserialize, Serialize};

use crate::liveness::{Agents, Tick};

/// The RPC timeout. Agents report twice a second.
const CALL_MAX: Duration = Duration::from_secs(1);

/// The RPC that forwards an agent's demand report to the leader.
pub(crate) const CALL: &str = "shares";

/// The body of the `CALL` RPC.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ForwardedDemands {
    node: NodeName,
    demands: Demands1,
}

/// The quota allocations, valid while this server is the leader.
pub(crate) struct QuotaAllocator {
    node: Node,
    /// Provides the monotonic clock.
    agents: Arc<Agents>,
    table: Mutex<QuotaTable>,
}

#[derive(Debug, Default)]
struct QuotaTable {
    /// The term in which this server is the leader. `since` is when that began.
    term: u64,
    since: Tick,
    /// The policy version that `limits` was last checked against.
    policy_version: u64,
    limits: BTreeMap<LimitId, mesh_core::quota::QuotaAllocator>,
}

/// Obtains quotas from the leader for a report from `node`, which is connected to this server.
///
/// # Errors
/// Returns a message for the log if the leader did not respond.
pub(crate) async fn request_quotas(
    quota: &QuotaAllocator, node: &NodeName, demands: Demands1,
) -> Result<Shares1, String> {
    if quota.node.is_leader() {
        return Ok(allocate_quotas(quota, node, &demands));
    }
    let leader = quota.node.leader().ok_or("no leader is known")?;
    let request = ForwardedDemands { node: node.clone(), demands };
    let body = msgpack::to_vec(&request).map_err(|error| error.to_string())?;
    let response = quota.node.call(&leader, CALL, body.into(), CALL_MAX).await;
    let response = response.map_err(|error| error.to_string())?;
    msgpack::from_slice(&response).map_err(|error| error.to_string())
}

/// Handles a demand report that another server forwarded to the leader.
///
/// # Errors
/// Fails if `body` is malformed.
pub(crate) fn handle_forwarded_demands(
    quota: &QuotaAllocator, body: &[u8],
) -> Result<Bytes, String> {
    let ForwardedDemands { node, demands } =
        msgpack::from_slice(body).map_err(|error| error.to_string())?;
    let shares = allocate_quotas(quota, &node, &demands);
    msgpack::to_vec(&shares).map(Bytes::from).map_err(|error| error.to_string())
}

/// Records that this server is the leader. Call this periodically even when no agent reports, so
/// that a limit added long after the election does not wait for an earlier leader's quotas to
/// expire.
pub(crate) fn record_leadership(quota: &QuotaAllocator) {
    quota.lock().enter_term(quota.node.metrics().term, quota.agents.now());
}

fn allocate_quotas(quota: &QuotaAllocator, node: &NodeName, demands: &Demands1) -> Shares1 {
    record_leadership(quota);
    let now = quota.agents.now();
    quota.lock().allocate(&quota.node.state(), node, now, demands)
}

impl QuotaAllocator {
    pub(crate) fn new(node: Node, agents: Arc<Agents>) -> Self {
        Self { node, agents, table: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, QuotaTable> {
        self.table.lock().unpoisoned()
    }
}

impl QuotaTable {
    /// Resets the table in a new term, because other servers may have been the leader in between.
    fn enter_term(&mut self, term: u64, now: Tick) {
        if self.term != term {
            *self = Self { term, since: now, ..Self::default() };
        }
    }

    /// Allocates quotas for a report that `node` makes at `now`.
    fn allocate(
        &mut self, state: &MeshState, node: &NodeName, now: Tick, demands: &Demands1,
    ) -> Shares1 {
        if self.policy_version != state.policy.version {
            self.policy_version = state.policy.version;
            self.limits.retain(|id, _| is_global_limit(state, id));
        }
        let may_grow = now.since(self.since) >= SHARE_LEASE_MS;
        // Requests to external services are counted on the calling host.
        let is_enforced_here = |id: &LimitId| {
            let service = state.services.get(&id.service);
            let policy = state.policy.services.get(&id.service);
            is_global_limit(state, id)
                && (service.is_some_and(|of| of.instances.contains_key(node))
                    || policy.is_some_and(|of| of.external.is_some()))
        };
        let mut shares = BTreeMap::new();
        let limits = demands.limits.iter().take(LIMITS_PER_REPORT_MAX);
        for (id, demand) in limits.filter(|(id, _)| is_enforced_here(id)) {
            let allocator = self.limits.entry(id.clone()).or_default();
            let share = allocator.answer(now.0, node, (demands.number, *demand), may_grow);
            shares.extend(share.map(|share| (id.clone(), share)));
        }
        Shares1 { number: demands.number, lease_ms: SHARE_LEASE_MS, shares }
    }
}

/// Returns whether the policy defines `id` as a mesh-wide limit.
fn is_global_limit(state: &MeshState, id: &LimitId) -> bool {
    let policy = state.policy.services.get(&id.service);
    let mut limits = policy.into_iter().flat_map(|policy| &policy.limits);
    limits.any(|(limit, _)| limit.id == *id && matches!(limit.scope, LimitScope::Mesh(_)))
}

#[cfg(test)]
mod tests {
    use mesh_core::quota::{Demand, WHOLE};

    use super::*;
    use crate::testing::{World, name};

    #[test]
    fn only_hosting_nodes_get_quota_and_new_leader_waits() {
        let mut world = World::new();
        for (node, with) in [("n-1", 1), ("n-2", 2), ("n-3", 3)] {
            world.node(node, &["*"], with);
        }
        world.host("n-1", "orders-1", "orders", &[]);
        let limit = |name: &str, scope: &str| {
            format!("[[limit.orders]]\nname = \"{name}\"\nrate = \"9/s\"\nscope = \"{scope}\"\n")
        };
        world.policy("a.toml", &(limit("all", "mesh") + &limit("own", "host")));
        let id = |text: &str| text.parse::<LimitId>().unwrap();
        let (all, own) = (id("limit.orders/all"), id("limit.orders/own"));
        let mut table = QuotaTable::default();
        let mut ask = |world: &World, node: &str, term, at, number, share| {
            let demand = Demand { share, calls: 5 };
            let limits = [all.clone(), own.clone(), id("limit.orders/none")];
            let limits = limits.into_iter().map(|id| (id, demand)).collect();
            let node: NodeName = name(node);
            table.enter_term(term, Tick(at));
            let demands = Demands1 { number, limits };
            let response = table.allocate(&world.state, &node, Tick(at), &demands);
            assert!(response.shares.keys().all(|id| *id == all), "{response:?}");
            assert!(table.limits.len() <= 1);
            response.shares.get(&all).copied()
        };
        let ready = SHARE_LEASE_MS;
        assert_eq!(ask(&world, "n-1", 1, 0, 1, 0), None, "other nodes may hold the whole quota");
        assert_eq!(ask(&world, "n-1", 1, ready, 2, 0), Some(WHOLE));
        assert_eq!(ask(&world, "n-2", 1, ready, 1, 0), None, "it hosts no orders");
        world.host("n-2", "orders-1", "orders", &[]);
        assert_eq!(ask(&world, "n-2", 1, ready, 2, 0), Some(0));
        assert_eq!(
            ask(&world, "n-1", 2, ready + 1, 3, WHOLE),
            Some(WHOLE),
            "the node keeps its quota"
        );
        assert_eq!(ask(&world, "n-2", 2, ready + 1, 3, 0), None);
        let outside = "[external.orders]\nhosts = [\"a.example:443\"]\n".to_owned();
        world.policy("a.toml", &(outside + &limit("all", "mesh")));
        assert_eq!(
            ask(&world, "n-3", 2, ready * 3, 1, 0),
            Some(WHOLE),
            "any caller of an external service gets a quota"
        );
        world.policy("a.toml", "");
        assert_eq!(ask(&world, "n-1", 2, ready + 2, 4, WHOLE), None, "there is no such limit");
    }

    #[test]
    fn established_leader_allocates_new_limit_immediately() {
        let mut world = World::new();
        world.node("n-1", &["*"], 1);
        world.host("n-1", "orders-1", "orders", &[]);
        let limit = "[[limit.orders]]\nname = \"all\"\nrate = \"9/s\"\nscope = \"mesh\"\n";
        world.policy("a.toml", limit);
        let (node, all): (NodeName, LimitId) = (name("n-1"), "limit.orders/all".parse().unwrap());
        let limits = BTreeMap::from([(all.clone(), Demand::default())]);
        let demands = Demands1 { number: 1, limits };
        let mut table = QuotaTable::default();
        for at in [0, SHARE_LEASE_MS] {
            table.enter_term(1, Tick(at));
        }
        let response = table.allocate(&world.state, &node, Tick(SHARE_LEASE_MS), &demands);
        assert_eq!(response.shares, BTreeMap::from([(all, WHOLE)]));
    }
}
