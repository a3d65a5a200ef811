//! The replicated record of a rollout, and its transitions.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Comparison;
use crate::name::{ServiceName, SubsetName};
use crate::policy::{CanarySplit, GateSet, Meta, Percent, Rollout};
use crate::revision::Revision;
use crate::time::UnixMillis;

/// The weight of all traffic.
pub const WEIGHT_MAX: u32 = 10_000;

/// The phase of a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum RolloutPhase {
    /// The leader takes the steps.
    Progressing,
    /// The rollout stays at its step. The gates still apply.
    Paused,
    /// The canary has all traffic, and the gates no longer apply.
    Promoted,
    /// The stable subset has all traffic.
    RolledBack,
}

impl RolloutPhase {
    /// Returns whether the rollout has ended.
    pub fn is_final(self) -> bool {
        matches!(self, Self::Promoted | Self::RolledBack)
    }

    /// Returns the phase as messages spell it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Progressing => "progressing",
            Self::Paused => "paused",
            Self::Promoted => "promoted",
            Self::RolledBack => "rolled back",
        }
    }
}

/// A change to a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum RolloutAction {
    /// Stays at the current step.
    Pause,
    /// Continues after a pause.
    Resume,
    /// Takes the next step now.
    Promote,
    /// Skips the remaining steps and ends the rollout.
    PromoteFull,
    /// Returns all traffic to the stable subset.
    Abort,
    /// Starts over after a rollback.
    Retry,
}

/// The payload of `CommandKind::ChangeRollout1`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum RolloutChange1 {
    /// Changes a rollout.
    Act {
        /// The service.
        service: ServiceName,
        /// The change. `None` only records that the rollout has stalled.
        action: Option<RolloutAction>,
        /// The record's revision on which the decision was based, so that a repeated command cannot
        /// skip a step.
        expected: Option<Revision>,
        /// The reason.
        reason: String,
        /// The counts so far, if they are known.
        counts: Option<Box<Comparison>>,
    },
    /// Sets the gates of the unconfirmed policy version with the set's ID.
    GateTrial(GateSet),
    /// Rolls back an unconfirmed policy version that failed a gate.
    FailTrial {
        /// The version.
        version: u64,
        /// The reason.
        reason: String,
    },
}

/// The gates of the unconfirmed policy version. Replicated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrialGates {
    /// The gates, with the version as their ID.
    pub gates: GateSet,
    /// The services that the version changed, and their destinations.
    pub services: BTreeSet<ServiceName>,
}

/// The state of a rollout. Replicated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RolloutRecord {
    /// The table.
    pub spec: Rollout,
    /// The metadata that selects the canary. Other metadata means another release.
    pub canary_meta: Meta,
    /// The `canary_meta` of the last release that was promoted before this one.
    pub promoted_meta: Option<Meta>,
    /// Increases whenever the rollout starts over.
    pub run: u64,
    /// The phase.
    pub phase: RolloutPhase,
    /// How many steps have started.
    pub step: usize,
    /// Whether a stall was recorded since the last action.
    pub is_stalled: bool,
    /// The reason for the last action.
    pub reason: String,
    /// The counts at the last change, from which a new leader continues.
    pub counts: Comparison,
    /// The time of the last action.
    pub changed_at: UnixMillis,
    /// The revision of the last action.
    pub modified: Revision,
}

/// How a rollout divides the traffic, for the autoscaler. Weights are out of `WEIGHT_MAX`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolloutShares {
    /// The stable subset.
    pub stable: SubsetName,
    /// The canary subset.
    pub canary: SubsetName,
    /// The canary's weight.
    pub weight: u32,
    /// The canary's weight at the next step, or `weight` if there is none.
    pub next_weight: u32,
}

impl RolloutRecord {
    /// Returns the canary's share of the traffic.
    pub fn share(&self) -> Percent {
        let index = self.step.checked_sub(1).filter(|_| self.phase != RolloutPhase::RolledBack);
        index.and_then(|index| self.spec.steps.get(index)).copied().unwrap_or(Percent::NONE)
    }

    /// Returns the canary's share at the next step, if there is one.
    pub fn next_share(&self) -> Option<Percent> {
        self.spec.steps.get(self.step).copied().filter(|_| !self.phase.is_final())
    }

    /// Returns whether the gates apply.
    pub fn is_judged(&self) -> bool {
        self.step > 0 && !self.phase.is_final()
    }

    /// Returns the current and the next weight.
    pub fn shares(&self) -> RolloutShares {
        let weight = |share: Percent| u32::from(share) / (u32::from(Percent::ALL) / WEIGHT_MAX);
        RolloutShares {
            stable: self.spec.from.clone(),
            canary: self.spec.to.clone(),
            weight: weight(self.share()),
            next_weight: weight(self.next_share().unwrap_or(self.share())),
        }
    }

    /// Returns what callers' agents need to know.
    pub fn split(&self) -> CanarySplit {
        let gates = || GateSet { id: self.run, gates: self.spec.gates.clone() };
        CanarySplit {
            stable: self.spec.from.clone(),
            canary: self.spec.to.clone(),
            share: self.share(),
            gates: self.is_judged().then(gates),
        }
    }

    /// Describes the phase and the share. The text is part of audit entries.
    pub fn summary(&self) -> String {
        format!("{}, {}% to {}", self.phase.as_str(), self.share(), self.spec.to)
    }

    /// Performs `action` at `at`. Repeating a pause, resume or abort is not an error.
    ///
    /// # Errors
    /// Returns a message for the user if the phase does not allow the action.
    pub fn act(&mut self, action: RolloutAction, at: UnixMillis) -> Result<(), String> {
        use RolloutPhase::{Paused, Progressing, Promoted, RolledBack};
        let (service, steps, phase) = (&self.spec.service, self.spec.steps.len(), self.phase);
        let refuse = |fix: &str| Err(format!("rollout.{service} is {}: {fix}", phase.as_str()));
        match (action, phase) {
            (RolloutAction::Abort, _) => self.phase = RolledBack,
            (RolloutAction::Retry, RolledBack) => {
                (self.phase, self.step, self.counts) = (Progressing, 0, Comparison::default());
                self.run = self.run.saturating_add(1).max(at.0);
            }
            (RolloutAction::Retry, _) => return refuse("it can be retried only after a rollback"),
            (_, RolledBack) => {
                return refuse(&format!("run `mesh rollout retry {service}` to start over"));
            }
            (_, Promoted) => return refuse("change from and to for the next release"),
            (RolloutAction::Pause, _) => self.phase = Paused,
            (RolloutAction::Resume, _) => self.phase = Progressing,
            (RolloutAction::Promote, _) if self.step < steps => self.step += 1,
            (RolloutAction::Promote | RolloutAction::PromoteFull, _) => {
                (self.phase, self.step) = (Promoted, steps);
            }
        }
        self.changed_at = at;
        Ok(())
    }
}
