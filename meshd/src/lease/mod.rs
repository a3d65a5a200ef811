//! Leases: who heartbeats, and what the log is told of it.
//!
//! State kind: *ephemeral*. Heartbeats stay out of the log: [`agents`] keeps what each server hears,
//! every server tells the leader each second, and [`rule`] says which changes the leader writes.
//! [`balance`] spreads agents over the servers, [`reach`] says whether a leader hears of them here, and
//! [`forget`] which nodes were silent for too long.

mod agents;
mod balance;
mod calls;
mod forget;
mod reach;
mod rule;
mod task;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use crate::clock_skew::Off;
use crate::raft::Node;

pub(crate) use agents::{Agents, Opened};
pub(crate) use balance::Balance;
pub(crate) use calls::{AGENTS, HEARTBEATS, all_agents, serve_agents, serve_heartbeats};
pub(crate) use forget::FORGET_BATCH;
pub(crate) use rule::Rules;
pub(crate) use task::run;

/// Tracks which agents are alive and which server each one is connected to.
pub(crate) struct LivenessTracker {
    pub(crate) node: Node,
    /// What agents report. Ephemeral.
    pub(crate) agents: Arc<Agents>,
    /// How agents spread over the servers. Ephemeral.
    pub(crate) balance: Balance,
    /// What leases go by.
    pub(crate) rules: Rules,
    /// After how long a silence the leader forgets what a node hosts, in milliseconds; none never.
    pub(crate) forget_after: Option<u64>,
    pub(crate) clock_skew: Arc<Off>,
}

/// Milliseconds of this process's own steady clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tick(pub(crate) u64);

impl Tick {
    /// Milliseconds from `earlier`; 0 if it is later.
    pub(crate) fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}
