//! Tests of draining, accepting loss and pruning.

use super::*;
use crate::catalog::Liveness;
use crate::command::AcceptLoss1;
use crate::compile;
use crate::limits::FORGET_LEAST_MS;
use crate::resource::EndpointState;

fn world() -> World {
    let mut world = World::new();
    world.level(2);
    for (node, with) in [("n-1", 1), ("n-2", 2)] {
        world.node(node, &["*"], with);
        world.host(node, "a", "web", &[]);
    }
    world
}

fn states(world: &World) -> Vec<EndpointState> {
    let all = compile::endpoints(&world.state, &name("web")).endpoints;
    all.into_iter().map(|endpoint| endpoint.state).collect()
}

#[test]
fn drained_node_gets_no_traffic_until_undrained() {
    use EndpointState::{Draining, Healthy};
    let mut world = world();
    world.apply_ok(&admin(), drain("n-1", Some("a disk")));
    assert_eq!(states(&world), [Draining, Healthy]);
    assert_eq!(world.state.services.get("web").unwrap().modified, world.state.revision);
    let drained = world.state.revision;
    world.apply_ok(&admin(), drain("n-1", Some("a disk")));
    assert_eq!(
        world.state.services.get("web").unwrap().modified,
        drained,
        "a repeated drain changes nothing"
    );
    // A health report from its agent does not end the drain.
    world.apply_ok(&agent("n-1"), set_health("n-1", &[("a", crate::catalog::Health::Passing)]));
    assert_eq!(states(&world), [Draining, Healthy]);
    world.apply_ok(&admin(), drain("n-1", None));
    assert_eq!(states(&world), [Healthy, Healthy]);
    let reason = rejected(world.apply(&admin(), drain("n-9", None)));
    assert_eq!(reason, not_found("node", "n-9"));
    let reason = rejected(world.apply(&agent("n-1"), drain("n-1", None)));
    assert_eq!(reason, Rejected::Forbidden { by: "node:n-1".to_owned() });
}

#[test]
fn accept_loss_affects_only_suspect_nodes() {
    let mut world = world();
    world.apply_ok(&server(), set_liveness("n-2", Liveness::Suspect));
    let nodes = vec![name("n-1"), name("n-2"), name("n-9")];
    world.apply_ok(&admin(), CommandKind::AcceptLoss1(AcceptLoss1 { nodes }));
    assert_eq!(states(&world), [EndpointState::Healthy, EndpointState::Gone]);
}

#[test]
fn only_long_unreachable_nodes_are_pruned() {
    let mut world = world();
    let began = world.at;
    let left = |world: &World| (world.state.nodes.len(), states(world).len());
    world.at = began.plus(FORGET_LEAST_MS - 1);
    world.apply_ok(&server(), set_liveness("n-1", Liveness::Gone));
    world.apply_ok(&server(), forget(&["n-1", "n-2"], world.at, true));
    assert_eq!(left(&world), (2, 2), "too early");
    world.at = began.plus(FORGET_LEAST_MS);
    world.apply_ok(&server(), forget(&["n-1"], UnixMillis(began.0 - 1), true));
    assert_eq!(left(&world), (2, 2), "it was seen later");
    world.apply_ok(&server(), forget(&["n-1", "n-2", "n-9"], began, false));
    assert_eq!(left(&world), (2, 1), "only the gone node's instances are removed");
    world.apply_ok(&server(), forget(&["n-1", "n-2"], began, true));
    assert_eq!(left(&world), (1, 1));
    assert!(world.state.revoked.is_empty(), "its key may join again");
    assert_eq!(world.invariant_violation(), None);
}
