//! Autopilot: the leader manages Raft membership automatically.
//!
//! Its own state is ephemeral; its decisions become membership changes. [`rule`] is a pure function
//! from the servers' health to at most one change. [`task`] probes the servers, applies the change,
//! and reports their health and [clock skew](crate::clock_skew) to the followers.

mod comparison;
pub(crate) mod rule;
pub(crate) mod task;

#[cfg(test)]
mod tests;

pub(crate) use rule::Rules;
pub(crate) use task::{Autopilot, HEALTH, HealthView, MARK, mark, run, view};
