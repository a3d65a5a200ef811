//! Agent liveness: heartbeats, leases, and the liveness changes that the leader commits.
//!
//! Heartbeats are ephemeral and never enter the log. Each server records them in [`agents`] and
//! reports them to the leader every second, and [`leases`] decides which changes the leader commits.
//! [`rebalance`] spreads agents over the servers, [`leader_reachability`] redirects them when this
//! server cannot reach the leader, and [`reaper`] removes nodes that have been down for long.
//! [`elections`] notices when the leader changes too often.

mod agents;
pub(crate) mod conditions;
mod duplicates;
pub(crate) mod elections;
mod leader_reachability;
mod leases;
mod reaper;
mod rebalance;
mod rpc;
mod task;
#[cfg(test)]
mod tests;
mod vanished;

use std::sync::{Arc, Mutex};

pub(crate) use agents::{AgentStreamId, Agents};
pub(crate) use leases::Rules;
use mesh_core::limits::RECONNECT_MS_MAX;
use mesh_raft::Node;
use mesh_sys::sync::Unpoisoned;
pub(crate) use reaper::FORGET_BATCH;
pub(crate) use rebalance::Rebalancer;
pub(crate) use rpc::{
    AGENTS, BUSY, CONTESTED, HEARTBEATS, all_agents, is_contested, serve_agents, serve_contested,
    serve_heartbeats,
};
pub(crate) use task::run;

use crate::clock_skew::ClockSkew;
use crate::load::Load;

/// Tracks which agents are alive and which server each one is connected to.
pub(crate) struct LivenessTracker {
    pub(crate) node: Node,
    /// Status reported by agents. Ephemeral.
    pub(crate) agents: Arc<Agents>,
    pub(crate) conditions: conditions::ConditionTable,
    pub(crate) elections: elections::ElectionHistory,
    /// The distribution of agents over the servers. Ephemeral.
    pub(crate) rebalancer: Rebalancer,
    /// The lease settings.
    pub(crate) rules: Rules,
    /// How long a node may miss heartbeats before the leader deregisters its instances, in
    /// milliseconds. `None` means never.
    pub(crate) forget_after: Option<u64>,
    pub(crate) clock_skew: Arc<ClockSkew>,
    pub(crate) load: Arc<Load>,
    /// On the leader: when a server was last overloaded, or fell silent.
    pub(crate) hold: Mutex<Option<Tick>>,
}

impl LivenessTracker {
    /// Keeps leases from expiring until the agents that a server has kept waiting are back.
    pub(crate) fn hold_expiries(&self) {
        *self.hold.lock().unpoisoned() = Some(self.agents.now());
    }

    fn holds_expiries(&self, now: Tick) -> bool {
        let held_ms = RECONNECT_MS_MAX + self.rules.heartbeat;
        self.hold.lock().unpoisoned().is_some_and(|at| now.since(at) <= held_ms)
    }
}

/// A time in milliseconds on this process's monotonic clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tick(pub(crate) u64);

impl Tick {
    /// Returns the milliseconds since `earlier`, or 0 if `earlier` is later.
    pub(crate) fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}
