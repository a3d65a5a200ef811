//! Autopilot: who takes part in the cluster, by the leader.
//!
//! State kind: *ephemeral*. What it decides becomes membership, which is Raft's.
//!
//! [`rule`] is pure: what the leader sees of the servers in, one change at most out. [`task`] looks
//! and carries out, and tells the other servers what it saw; [`clock_skew`](crate::clock_skew) is what it makes of their
//! clocks.

pub(crate) mod rule;
pub(crate) mod task;

#[cfg(test)]
mod tests;

pub(crate) use rule::Rules;
pub(crate) use task::{Autopilot, HEALTH, MARK, View, mark, run, view};
