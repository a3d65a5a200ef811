//! Decides the leader's next step in a CA rotation, and which nodes it is waiting for. All
//! functions are pure.

use std::collections::BTreeMap;

use crate::api::AgentStatus;
use crate::catalog::Liveness;
use crate::command::{CaStep, CommandKind, StepCa1};
use crate::name::NodeName;
use crate::revision::Revision;
use crate::rotation::{CaHistory, MissingNodes, Phase, Rotation, Scope};
use crate::state::MeshState;
use crate::time::UnixMillis;

/// The durations that govern a rotation, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RotationTimings {
    /// The maximum lifetime of a leaf certificate.
    pub leaf: u64,
    /// The maximum clock skew between servers.
    pub skew: u64,
    /// How long after expiry a node certificate can still be used to renew itself.
    pub grace: u64,
}

/// The validity period of a CA certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CaValidity {
    /// The start of the period.
    pub not_before: UnixMillis,
    /// The end of the period.
    pub not_after: UnixMillis,
}

/// The leader's next action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RotationAction {
    /// Propose this command.
    Propose(CommandKind),
    /// Create and stage new intermediates.
    RenewIntermediates,
}

/// What a rotation is waiting for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Waiting {
    /// The live nodes that it is waiting for, sorted by name, each with the reason.
    pub on: Vec<(NodeName, WaitReason)>,
    /// Unreachable nodes. They are reported but not waited for.
    pub away: Vec<NodeName>,
    /// The earliest time at which it can proceed.
    pub until: Option<UnixMillis>,
}

/// Why a rotation is waiting for a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// The node is alive, but the leader has no report from its agent.
    NotHeard,
    /// The agent has applied only this revision, which predates the new root.
    Behind(Revision),
    /// The agent still uses a certificate from the previous CA, which expires at this time.
    OldLeaf(UnixMillis),
}

/// Returns the next action, if one is due.
///
/// `agents` holds the leader's latest agent reports, and `intermediates` the validity of the active
/// intermediates. The result depends only on the replicated state and these inputs, so a new or
/// restarted leader continues correctly.
pub fn next(
    state: &MeshState, agents: &[AgentStatus], intermediates: &[CaValidity], now: UnixMillis,
    timings: RotationTimings,
) -> Option<RotationAction> {
    let empty = CaHistory::default();
    let history = state.ca.as_deref().unwrap_or(&empty);
    let step = |number, step| {
        Some(RotationAction::Propose(CommandKind::StepCa1(StepCa1 { number, step })))
    };
    if let Some(retired) = history.former.iter().find(|f| now >= f.retired_at.plus(timings.grace)) {
        return step(retired.number, CaStep::Forget);
    }
    let Some(rotation) = &history.rotation else {
        return intermediates
            .iter()
            .any(|history| due(*history, now))
            .then_some(RotationAction::RenewIntermediates);
    };
    let waiting = waiting(state, rotation, agents, timings);
    if !waiting.on.is_empty() || waiting.until.is_some_and(|until| now < until) {
        return None;
    }
    let next_step = match rotation.phase {
        Phase::Staged { .. } => CaStep::Acknowledge { missing: MissingNodes::of(&waiting.away) },
        Phase::Acknowledged { .. } => CaStep::Activate,
        Phase::Active { .. } => CaStep::Retire,
    };
    step(rotation.number, next_step)
}

/// Returns which nodes `rotation` is waiting for before its next step, and until when.
pub fn waiting(
    state: &MeshState, rotation: &Rotation, agents: &[AgentStatus], timings: RotationTimings,
) -> Waiting {
    let mut waiting = Waiting::default();
    let agents: BTreeMap<_, _> = agents.iter().map(|agent| (&agent.node, agent)).collect();
    let rotates_root = match rotation.scope {
        Scope::Root => true,
        Scope::Intermediates => false,
    };
    for (name, node) in &state.nodes {
        match node.liveness {
            Liveness::Gone => waiting.away.push(name.clone()),
            // A suspect node may still be serving traffic, so it must not be left behind.
            Liveness::Alive | Liveness::Suspect => {
                let reason =
                    wait_reason(rotation, agents.get(name).copied(), rotates_root, timings);
                waiting.on.extend(reason.map(|reason| (name.clone(), reason)));
            }
        }
    }
    if let Phase::Active { at, .. } = rotation.phase {
        waiting.until = Some(at.plus(timings.leaf).plus(timings.skew));
    }
    waiting
}

fn wait_reason(
    rotation: &Rotation, agent: Option<&AgentStatus>, rotates_root: bool, timings: RotationTimings,
) -> Option<WaitReason> {
    match rotation.phase {
        Phase::Staged { .. } if rotates_root => {
            let Some(agent) = agent else { return Some(WaitReason::NotHeard) };
            let applied = agent.report.applied;
            (applied < rotation.staged_in).then_some(WaitReason::Behind(applied))
        }
        Phase::Staged { .. } | Phase::Acknowledged { .. } => None,
        Phase::Active { at, .. } => {
            let leaves = agent.map(|agent| &agent.report.leaves).filter(|all| !all.is_empty());
            let Some(leaves) = leaves else { return Some(WaitReason::NotHeard) };
            // A leaf is valid for at most `leaf`, so one that expires later came from the new CA.
            // Agent reports are checked in addition to the time, because the leader's clock may be
            // ahead.
            let old = leaves.values().filter(|end| **end <= at.plus(timings.leaf));
            // A leaf that is not renewed expires but is still reported. The agent's newest leaf
            // proves that it has expired, because that leaf was issued no earlier than `leaf`
            // before its own expiry.
            let newest = leaves.values().max().copied().unwrap_or_default();
            let may_be_valid =
                |end: &&UnixMillis| newest < end.plus(timings.leaf).plus(timings.skew);
            old.filter(may_be_valid).min().map(|end| WaitReason::OldLeaf(*end))
        }
    }
}

/// Returns whether a CA certificate is due for renewal, which happens halfway through its lifetime.
pub fn due(validity: CaValidity, now: UnixMillis) -> bool {
    now >= validity.not_before.plus(validity.not_after.since(validity.not_before) / 2)
}

#[cfg(test)]
mod tests;
