//! Decides the leader's next move in a rollout.

use std::fmt;

use super::judge::WINDOW_MS;
use super::{
    Breach, Comparison, GateReport, GateVerdict, ROLLBACK_EVIDENCE, RolloutPhase, RolloutRecord,
    Tally,
};
use crate::name::{NodeName, SubsetName};
use crate::policy::{Gate, Percent};

/// The fewest requests that the canary serves at each step.
const STEP_REQUESTS_MIN: u64 = 5;
/// How long the canary may have no healthy instance, so that a restart does not end the rollout.
const UNHEALTHY_MS_MAX: u64 = 10_000;
/// How long a step may be overdue before an event says so.
const STALLED_AFTER_MS: u64 = 3_600_000;

/// The instances of a rollout's subsets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capacity {
    /// The usable instances of the stable subset.
    pub stable: usize,
    /// The usable instances of the canary.
    pub canary: usize,
    /// Whether the autoscaler is still starting instances for the next step.
    pub is_growing: bool,
}

/// What the leader does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NextMove {
    /// Nothing yet.
    Wait(WaitReason),
    /// Takes the next step, or ends the rollout after the last one.
    Advance,
    /// Rolls back for this reason.
    RollBack(String),
}

/// What a rollout is waiting for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// A healthy instance of this subset.
    Instance(SubsetName),
    /// The autoscaler.
    Scaling,
    /// `mesh rollout resume`.
    Paused,
    /// The end of the step, in this many milliseconds.
    Time(u64),
    /// This many requests at the current step.
    Requests(u64),
    /// This many good requests, to show that the gate holds.
    Proof(Gate, u64),
    /// Enough requests to decide whether the canary is over a bound.
    Doubt(Breach),
    /// The recovery of both subsets.
    Outage(Breach),
    /// Approval of the step to this share.
    Approval(Percent),
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Instance(subset) => write!(f, "waiting for a healthy instance of {subset}"),
            Self::Scaling => write!(f, "waiting for the autoscaler to start canary instances"),
            Self::Paused => write!(f, "waiting to be resumed; the gates still apply"),
            Self::Time(ms) => match ms.div_ceil(1000) {
                seconds @ ..120 => write!(f, "this step ends in {seconds}s"),
                seconds => write!(f, "this step ends in {}m", seconds.div_ceil(60)),
            },
            Self::Requests(count) => {
                write!(f, "waiting for traffic: {count} more requests to the canary at this step")
            }
            Self::Proof(gate, count) => {
                write!(f, "waiting for traffic: {count} more good requests would show {gate}")
            }
            Self::Doubt(breach) => write!(f, "waiting for more evidence: {breach}"),
            Self::Outage(breach) => write!(f, "holding, because stable has failed too: {breach}"),
            Self::Approval(share) => write!(f, "waiting for approval of the step to {share}%"),
        }
    }
}

/// The leader's knowledge of one rollout. Ephemeral, so a new leader restarts the step's clock.
/// Times are monotonic milliseconds.
#[derive(Clone, Debug)]
pub struct Progress {
    run: u64,
    step: usize,
    step_since: u64,
    step_requests: u64,
    healthy_at: u64,
    tally: Tally,
    /// When both subsets last failed a gate, and how.
    outage: Option<(u64, Breach)>,
    brake: Option<(NodeName, Breach)>,
    /// Whether a step without traffic ends, unless the next is 100%. Pools rarely open a connection,
    /// and at a small share the canary would get none.
    pub(crate) skips_idle_steps: bool,
}

impl Progress {
    /// Continues from `record` at `now`.
    pub fn new(record: &RolloutRecord, now: u64) -> Self {
        Self {
            run: record.run,
            step: record.step,
            step_since: now,
            step_requests: 0,
            healthy_at: now,
            tally: Tally::new(record.counts, now),
            outage: None,
            brake: None,
            skips_idle_steps: false,
        }
    }

    /// Returns the counts of the run.
    pub fn counts(&self) -> &Comparison {
        self.tally.total()
    }

    /// Adds the report of the caller's host `from`, unless it is about another run.
    pub fn add(&mut self, record: &RolloutRecord, from: &NodeName, report: &GateReport, now: u64) {
        self.follow(record, now);
        if report.id != record.run || !record.is_judged() {
            return;
        }
        self.tally.add(&record.spec.gates, &report.counts, now);
        self.step_requests = self.step_requests.saturating_add(report.counts.canary.requests);
        if let Some(breach) = report.brake {
            self.brake = Some((from.clone(), breach));
        }
    }

    /// Decides what to do at `now` about a rollout that has not ended.
    pub fn decide(&mut self, record: &RolloutRecord, capacity: Capacity, now: u64) -> NextMove {
        self.follow(record, now);
        let spec = &record.spec;
        if capacity.canary > 0 || capacity.stable == 0 || record.step == 0 {
            self.healthy_at = now;
        }
        let verdict = self.tally.judge(&spec.gates, ROLLBACK_EVIDENCE);
        let failure = match (verdict, &self.brake) {
            (GateVerdict::Failed(breach), _) => Some(breach.to_string()),
            (_, Some((node, breach))) => Some(format!("local brake on {node}: {breach}")),
            (_, None) => (now.saturating_sub(self.healthy_at) >= UNHEALTHY_MS_MAX)
                .then(|| format!("{} has no healthy instance", spec.to)),
        };
        // A rollback to a subset without instances would fail every request.
        if capacity.stable == 0 && (failure.is_some() || record.step == 0) {
            return NextMove::Wait(WaitReason::Instance(spec.from.clone()));
        }
        if let Some(reason) = failure {
            return NextMove::RollBack(reason);
        }
        // An outage resets the counts, so the first clear verdicts after it show nothing.
        if let GateVerdict::BothFail(breach) = verdict {
            (self.outage, self.step_requests) = (Some((now, breach)), 0);
        }
        self.outage.take_if(|(at, _)| now.saturating_sub(*at) >= WINDOW_MS);
        let wait = match verdict {
            _ if record.phase == RolloutPhase::Paused => Some(WaitReason::Paused),
            _ if capacity.canary == 0 => Some(WaitReason::Instance(spec.to.clone())),
            GateVerdict::BothFail(breach) => Some(WaitReason::Outage(breach)),
            GateVerdict::Doubtful(breach) => Some(WaitReason::Doubt(breach)),
            GateVerdict::Clear | GateVerdict::Failed(_) => match self.outage {
                Some((_, breach)) => Some(WaitReason::Outage(breach)),
                None => self.unfinished_step(record, now),
            },
        };
        let approval = record.next_share().filter(|next| spec.approve.contains(next));
        wait.or(capacity.is_growing.then_some(WaitReason::Scaling))
            .or(approval.map(WaitReason::Approval))
            .map_or(NextMove::Advance, NextMove::Wait)
    }

    /// Returns whether the step is long overdue, and the record does not say so yet.
    pub fn has_stalled(&self, record: &RolloutRecord, now: u64) -> bool {
        let overdue = now.saturating_sub(self.step_since).saturating_sub(record.spec.every_ms);
        overdue >= STALLED_AFTER_MS && !record.is_stalled && record.phase != RolloutPhase::Paused
    }

    /// Starts the time of the current step again.
    pub(crate) fn restart_step(&mut self, record: &RolloutRecord, now: u64) {
        self.follow(record, now);
        self.step_since = now;
    }

    /// Counts good exchanges on TCP connections that have been counted.
    pub(crate) fn add_turns(&mut self, record: &RolloutRecord, turns: u64, now: u64) {
        self.follow(record, now);
        self.step_requests = self.step_requests.saturating_add(turns);
        self.tally.turns = self.tally.turns.saturating_add(turns);
    }

    /// Keeps the time until `now` from counting against a canary that has no healthy instance.
    pub(crate) fn excuse_absence(&mut self, now: u64) {
        self.healthy_at = now;
    }

    /// See [`Tally::forecast`].
    pub(crate) fn forecast(
        &self, record: &RolloutRecord, gate: Gate,
    ) -> Option<(Breach, Option<u64>)> {
        self.tally.forecast(record.spec.gates.iter().position(|own| *own == gate)?, gate)
    }

    /// See [`Tally::unproven`]. Before the first step, no waiting would bring any counts.
    pub(crate) fn unproven(&self, record: &RolloutRecord) -> Option<Breach> {
        self.tally.unproven(&record.spec.gates).filter(|_| record.step > 0)
    }

    fn unfinished_step(&self, record: &RolloutRecord, now: u64) -> Option<WaitReason> {
        let left = record.spec.every_ms.saturating_sub(now.saturating_sub(self.step_since));
        if record.step == 0 {
            return None;
        }
        if left > 0 {
            return Some(WaitReason::Time(left));
        }
        // Demanding proof at the small steps too would stall services with little traffic.
        let needs_proof = record.next_share().is_none_or(|next| next == Percent::ALL);
        if needs_proof && let Some((gate, count)) = self.tally.shortfall(&record.spec.gates) {
            return Some(WaitReason::Proof(gate, count));
        }
        let lacking = STEP_REQUESTS_MIN.saturating_sub(self.step_requests);
        (lacking > 0 && (needs_proof || !self.skips_idle_steps))
            .then_some(WaitReason::Requests(lacking))
    }

    fn follow(&mut self, record: &RolloutRecord, now: u64) {
        if self.run != record.run {
            *self = Self::new(record, now);
        } else if self.step != record.step {
            (self.step, self.step_since, self.step_requests) = (record.step, now, 0);
            self.tally.start_window(&record.spec.gates, now);
        }
    }
}
