//! Canary releases: their replicated record, the callers' counts, and the test that judges them.
//!
//! A caller's agent splits the traffic and counts attempts. The leader adds the counts up and
//! proposes each step. Steps change the record and never the policy files.

pub(crate) mod alone;
mod bodies;
mod connection_ends;
mod counts;
pub(crate) mod history;
pub(crate) mod judge;
mod outcomes;
mod progress;
mod record;
mod signals;
mod slice_report;
pub(crate) mod slice_verdict;
pub(crate) mod slices;
mod start;

pub use bodies::BodyCounts;
pub use connection_ends::{ConnectionEnd, ConnectionEnds};
pub use counts::{Breach, Comparison, Counts, GateReport, RolloutReport};
pub use history::{Release, ReleaseHistory, ReleaseState};
pub use judge::{BRAKE_EVIDENCE, GateVerdict, ROLLBACK_EVIDENCE, Tally};
pub use outcomes::{
    ClientShares, OutcomeReport, OutcomeTally, OutcomeVerdict, RunOutcomes, SubsetOutcomes,
};
pub use progress::{Capacity, NextMove, Progress, WaitReason};
pub use record::{
    RolloutAction, RolloutChange1, RolloutPhase, RolloutRecord, RolloutShares, TrialGates,
    WEIGHT_MAX,
};
pub use signals::{ServiceExchanges, ServiceSignals};
pub use slice_report::SliceRow;
pub use start::ReleaseStart;

pub use crate::evidence::{AttemptOutcome, OutcomeCount};
pub use crate::policy::{CanarySplit, Gate, GateSet, Percent};

#[cfg(test)]
mod tests;
