//! What callers' agents count and report. Reports are untrusted, so all sums saturate.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::name::ServiceName;
use crate::policy::Gate;

/// The attempts on one subset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Counts {
    /// All attempts.
    pub requests: u64,
    /// The sum of their times to the response headers, in microseconds.
    pub latency_us: u64,
    /// The attempts that were bad for each gate, in the order of the gates.
    pub bad: [u64; Gate::COUNT_MAX],
}

impl Counts {
    /// Returns the counts of one attempt.
    pub fn of_attempt(gates: &[Gate], latency_us: u64, has_failed: bool) -> Self {
        let mut bad = [0; Gate::COUNT_MAX];
        for (count, gate) in bad.iter_mut().zip(gates) {
            *count = u64::from(gate.latency_ms().map_or(has_failed, |ms| latency_us / 1000 >= ms));
        }
        Self { requests: 1, latency_us, bad }
    }

    /// Returns how many attempts were bad for the gate at `index`.
    pub fn bad_for(&self, index: usize) -> u64 {
        self.bad.get(index).map_or(0, |bad| self.requests.min(*bad))
    }

    /// Returns whether any attempt was bad for any gate.
    pub fn has_bad(&self) -> bool {
        self.bad.iter().any(|bad| *bad > 0)
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.latency_us = self.latency_us.saturating_add(other.latency_us);
        for (sum, bad) in self.bad.iter_mut().zip(other.bad) {
            *sum = sum.saturating_add(bad);
        }
    }
}

/// The attempts on both subsets in the same period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Comparison {
    /// The stable subset's.
    pub stable: Counts,
    /// The canary's. For a policy version, these are all requests.
    pub canary: Counts,
}

impl Comparison {
    /// Adds `other`.
    pub fn add(&mut self, other: &Self) {
        self.stable.add(&other.stable);
        self.canary.add(&other.canary);
    }
}

/// The counts that made a gate fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Breach {
    /// The gate.
    pub gate: Gate,
    /// The bad attempts.
    pub bad: u64,
    /// All attempts.
    pub requests: u64,
}

impl std::fmt::Display for Breach {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { gate, bad, requests } = self;
        let outcome = if gate.latency_ms().is_some() { "were too slow" } else { "failed" };
        write!(f, "{bad} of {requests} requests {outcome}, expected {gate}")
    }
}

/// An agent's counts for one service since its previous report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GateReport {
    /// The ID of the `GateSet`.
    pub id: u64,
    /// The new attempts.
    pub counts: Comparison,
    /// Why the agent has stopped using the canary. Every report repeats it.
    pub brake: Option<Breach>,
}

/// The rollout controller's section of an agent's report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RolloutReport {
    /// The attempts on services that have a rollout.
    pub rollouts: BTreeMap<ServiceName, GateReport>,
    /// The requests to services that the unconfirmed policy version changed.
    pub trial: BTreeMap<ServiceName, GateReport>,
}
