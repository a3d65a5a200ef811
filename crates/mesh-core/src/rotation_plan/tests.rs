//! Tests of the leader's rotation steps, and simulations of whole rotations with unreliable agents.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod simulation;

use super::*;
use crate::api::AgentStatus;
use crate::catalog::Liveness;
use crate::command::CaStep;
use crate::stream::Heartbeat1;
use crate::testing::*;

const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;
const RULES: RotationTimings = RotationTimings { leaf: DAY, skew: HOUR / 6, grace: 90 * DAY };
/// Intermediates that are far from expiry.
const FRESH: &[CaValidity] =
    &[CaValidity { not_before: START, not_after: UnixMillis(START.0 + 365 * DAY) }];

fn world() -> World {
    let mut world = World::new();
    world.level(2);
    for (node, with) in [("n-1", 1), ("n-2", 2), ("n-3", 3)] {
        world.node(node, &["*"], with);
    }
    world
}

fn agent(node: &str, applied: Revision, leaf_ends: Option<UnixMillis>) -> AgentStatus {
    let leaves = leaf_ends.map(|end| (format!("spiffe://td/node/{node}"), end));
    AgentStatus {
        node: name(node),
        connected: true,
        server: None,
        generation: 1,
        version: String::new(),
        seen: START,
        report: Heartbeat1 { applied, leaves: leaves.into_iter().collect(), ..Default::default() },
        error: None,
        wanted: applied,
    }
}

/// Returns an up-to-date report for every node, with a leaf that expires at `end`.
fn all_agents(world: &World, end: UnixMillis) -> Vec<AgentStatus> {
    ["n-1", "n-2", "n-3"].map(|node| agent(node, world.state.revision, Some(end))).into()
}

fn next_step(world: &World, agents: &[AgentStatus], now: UnixMillis) -> Option<CaStep> {
    match next(&world.state, agents, FRESH, now, RULES)? {
        RotationAction::Propose(CommandKind::StepCa1(step)) => Some(step.step),
        other => panic!("{other:?}"),
    }
}

use crate::command::CommandKind;

#[test]
fn staged_waits_for_live_agents_and_lists_gone_ones() {
    let mut world = world();
    world.apply_ok(&admin(), stage(&world.state, Scope::Root, 1));
    let staged = world.state.revision;
    let old = Revision::new(staged.epoch, staged.index - 1);
    let mut agents = all_agents(&world, START);
    assert_eq!(next_step(&world, &agents, START), Some(acknowledge()));
    agents[1].report.applied = old;
    assert_eq!(next_step(&world, &agents, START), None, "one agent is behind");
    agents.remove(1);
    assert_eq!(
        next_step(&world, &agents, START),
        None,
        "one node is alive, but the leader has no report from it"
    );
    let rotation = world.state.rotation().unwrap();
    let found = waiting(&world.state, rotation, &agents, RULES);
    assert_eq!((found.on, found.away), (vec![(name("n-2"), WaitReason::NotHeard)], vec![]));
    for (liveness, want) in [(Liveness::Suspect, None), (Liveness::Gone, Some("n-2"))] {
        world.apply_ok(&server(), set_liveness("n-2", liveness));
        let missing = want.map(|node| MissingNodes::of(&[name(node)]));
        let want = missing.map(|missing| CaStep::Acknowledge { missing });
        assert_eq!(next_step(&world, &agents, START), want, "{liveness:?}");
    }
    // An agent in a higher epoch has resynchronized and has the current bundle.
    agents.push(agent("n-2", Revision::new(staged.epoch + 1, 0), None));
    world.apply_ok(&server(), set_liveness("n-2", Liveness::Alive));
    assert_eq!(next_step(&world, &agents, START), Some(acknowledge()));
}

#[test]
fn active_waits_for_leaf_lifetime_and_agent_reports() {
    let mut world = world();
    world.apply_ok(&admin(), stage(&world.state, Scope::Root, 1));
    world.apply_ok(&server(), step(1, acknowledge()));
    assert_eq!(
        next_step(&world, &[], START),
        Some(CaStep::Activate),
        "activation needs no agent reports"
    );
    world.apply_ok(&server(), step(1, CaStep::Activate));
    let (since, late) = (world.state.clock, world.state.clock.plus(DAY + RULES.skew));
    let fresh = all_agents(&world, since.plus(DAY + 1));
    assert_eq!(next_step(&world, &fresh, UnixMillis(late.0 - 1)), None);
    assert_eq!(next_step(&world, &fresh, late), Some(CaStep::Retire));
    // A leader whose clock is ahead relies on the agents' reports instead.
    let old = all_agents(&world, since.plus(DAY));
    assert_eq!(next_step(&world, &old, late.plus(365 * DAY)), None);
    let found = waiting(&world.state, world.state.rotation().unwrap(), &old, RULES);
    assert_eq!(found.on[0], (name("n-1"), WaitReason::OldLeaf(since.plus(DAY))));
    assert_eq!(next_step(&world, &[], late), None, "a new leader has no reports yet");
    for node in ["n-1", "n-2", "n-3"] {
        world.apply_ok(&server(), set_liveness(node, Liveness::Gone));
    }
    assert_eq!(
        next_step(&world, &[], late),
        Some(CaStep::Retire),
        "unreachable nodes are not waited for"
    );
}

/// An example is the leaf of a service that the node may no longer host.
#[test]
fn expired_unrenewed_leaf_does_not_block() {
    let mut world = world();
    world.apply_ok(&admin(), stage(&world.state, Scope::Root, 1));
    for what in [acknowledge(), CaStep::Activate] {
        world.apply_ok(&server(), step(1, what));
    }
    let end = world.state.clock.plus(DAY);
    let ended = end.plus(RULES.skew);
    // Builds the reports of agents whose own leaves were issued at `made`.
    let agents = |made: UnixMillis| {
        let mut agents = all_agents(&world, made.plus(DAY));
        agents[1].report.leaves.insert("spiffe://td/service/db".to_owned(), end);
        agents
    };
    let early = agents(UnixMillis(ended.0 - 1));
    assert_eq!(
        next_step(&world, &early, ended.plus(365 * DAY)),
        None,
        "the leader's clock may be ahead"
    );
    assert_eq!(next_step(&world, &agents(ended), ended), Some(CaStep::Retire));
}

#[test]
fn retired_root_is_dropped_after_grace_period() {
    let mut world = world();
    world.apply_ok(&admin(), stage(&world.state, Scope::Root, 1));
    for what in [acknowledge(), CaStep::Activate, CaStep::Retire] {
        world.apply_ok(&server(), step(1, what));
    }
    let end = world.state.clock.plus(RULES.grace);
    assert_eq!(next_step(&world, &[], UnixMillis(end.0 - 1)), None);
    assert_eq!(next_step(&world, &[], end), Some(CaStep::Forget));
    // This also happens while another rotation is in progress.
    world.apply_ok(&admin(), stage(&world.state, Scope::Root, 2));
    assert_eq!(next_step(&world, &[], end), Some(CaStep::Forget));
}

#[test]
fn intermediates_renew_at_half_lifetime() {
    let mut world = world();
    let half = START.plus(365 * DAY / 2);
    let go = |world: &World, now| next(&world.state, &[], FRESH, now, RULES);
    assert_eq!(go(&world, UnixMillis(half.0 - 1)), None);
    assert_eq!(go(&world, half), Some(RotationAction::RenewIntermediates));
    world.apply_ok(&server(), stage(&world.state, Scope::Intermediates, 0));
    // Intermediates are not in the bundle, so no agent needs to acknowledge them.
    assert_eq!(next_step(&world, &[], half), Some(acknowledge()));
}
