//! What the leader does next about the CA, and for whom it waits. Pure.

use std::collections::BTreeMap;

use crate::api::AgentStatus;
use crate::catalog::Liveness;
use crate::command::{CaStep, CommandKind, StepCa1};
use crate::name::NodeName;
use crate::revision::Revision;
use crate::rotation::{CaLife, Missing, Phase, Rotation, Scope};
use crate::state::MeshState;
use crate::time::UnixMillis;

/// How long things last, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// The longest life of a leaf.
    pub leaf: u64,
    /// How far the clocks of servers may be apart.
    pub skew: u64,
    /// How long after its end a node's certificate may renew itself.
    pub grace: u64,
}

/// From when to when a certificate of the CA is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lives {
    /// Its begin.
    pub not_before: UnixMillis,
    /// Its end.
    pub not_after: UnixMillis,
}

/// What the leader does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// Proposes this.
    Propose(CommandKind),
    /// Makes new intermediates and stages them.
    RenewIntermediates,
}

/// Why a rotation does not go on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Waiting {
    /// Live nodes that are waited for, and why, in order.
    pub on: Vec<(NodeName, Why)>,
    /// Nodes that are away: not waited for, but named.
    pub away: Vec<NodeName>,
    /// Until when it waits at least.
    pub until: Option<UnixMillis>,
}

/// Why a node is waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    /// It lives, but has not opened a stream to any server that told the leader.
    NotHeard,
    /// It has this in force, and not yet what tells of the new anchor.
    Behind(Revision),
    /// It still shows a certificate of the CA before, which ends then.
    OldLeaf(UnixMillis),
}

/// The next step, if it is time for one.
///
/// `agents` is what the leader knows of them; `intermediates` are the lives of those in force.
/// It is a function of what is replicated and what is so now: a leader that is new, or that died
/// half-way, goes on the same.
pub fn next(
    state: &MeshState, agents: &[AgentStatus], intermediates: &[Lives], now: UnixMillis,
    rules: Rules,
) -> Option<Next> {
    let none = CaLife::default();
    let life = state.ca.as_deref().unwrap_or(&none);
    let step = |number, step| Some(Next::Propose(CommandKind::StepCa1(StepCa1 { number, step })));
    if let Some(former) = life.former.iter().find(|f| now >= f.retired_at.plus(rules.grace)) {
        return step(former.number, CaStep::Forget);
    }
    let Some(rotation) = &life.rotation else {
        return intermediates
            .iter()
            .any(|life| due(*life, now))
            .then_some(Next::RenewIntermediates);
    };
    let waiting = waiting(state, rotation, agents, rules);
    if !waiting.on.is_empty() || waiting.until.is_some_and(|until| now < until) {
        return None;
    }
    let what = match rotation.phase {
        Phase::Staged { .. } => CaStep::Acknowledge { missing: Missing::of(&waiting.away) },
        Phase::Acknowledged { .. } => CaStep::Activate,
        Phase::Active { .. } => CaStep::Retire,
    };
    step(rotation.number, what)
}

/// For whom and how long `rotation` waits before its next step.
pub fn waiting(
    state: &MeshState, rotation: &Rotation, agents: &[AgentStatus], rules: Rules,
) -> Waiting {
    let mut waiting = Waiting::default();
    let agents: BTreeMap<_, _> = agents.iter().map(|agent| (&agent.node, agent)).collect();
    let anchors = match rotation.scope {
        Scope::Root => true,
        Scope::Intermediates => false,
    };
    for (name, node) in &state.nodes {
        match node.liveness {
            Liveness::Gone => waiting.away.push(name.clone()),
            // one that may only seem dead serves, and is not left behind
            Liveness::Alive | Liveness::Suspect => {
                let why = why(rotation, agents.get(name).copied(), anchors, rules);
                waiting.on.extend(why.map(|why| (name.clone(), why)));
            }
        }
    }
    if let Phase::Active { at, .. } = rotation.phase {
        waiting.until = Some(at.plus(rules.leaf).plus(rules.skew));
    }
    waiting
}

fn why(
    rotation: &Rotation, agent: Option<&AgentStatus>, anchors: bool, rules: Rules,
) -> Option<Why> {
    match rotation.phase {
        Phase::Staged { .. } if anchors => {
            let Some(agent) = agent else { return Some(Why::NotHeard) };
            let has = agent.report.applied;
            (has < rotation.staged_in).then_some(Why::Behind(has))
        }
        Phase::Staged { .. } | Phase::Acknowledged { .. } => None,
        Phase::Active { at, .. } => {
            let leaves = agent.map(|agent| &agent.report.leaves).filter(|all| !all.is_empty());
            let Some(leaves) = leaves else { return Some(Why::NotHeard) };
            // A leaf lives for `leaf` at most, so that one which ends later is of the new CA. The
            // agents' word counts beside the clock: the leader's own may be ahead.
            let old = leaves.values().filter(|end| **end <= at.plus(rules.leaf));
            // One that is not renewed ends, and is reported for ever. That it has ended is told by
            // the newest beside it, which was made `leaf` before its own end at the earliest.
            let newest = leaves.values().max().copied().unwrap_or_default();
            let lasts = |end: &&UnixMillis| newest < end.plus(rules.leaf).plus(rules.skew);
            old.filter(lasts).min().map(|end| Why::OldLeaf(*end))
        }
    }
}

/// Whether a certificate of the CA is to be replaced: at half of its life.
pub fn due(life: Lives, now: UnixMillis) -> bool {
    now >= life.not_before.plus(life.not_after.since(life.not_before) / 2)
}

#[cfg(test)]
mod tests;
