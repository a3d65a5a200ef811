#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use super::*;
use crate::catalog::Health;
use crate::compile;
use crate::state::MeshState;
use crate::testing::{TestRng, World, agent, command, name, set_health, sync};

/// Applying a delta to the endpoints of any state yields those of the later state.
#[test]
fn base_plus_delta_equals_full_state() {
    let services: [ServiceName; 3] = [name("web"), name("orders"), name("batch-a")];
    let mut deltas = 0;
    for seed in 0..60 {
        let (mut draw, mut state) = (TestRng(seed), MeshState::default());
        let mut held = services.clone().map(|service| compile::endpoints(&state, &service));
        for index in 1..400 {
            let command = command(&mut draw, &state);
            state.apply(index, &command);
            for held in &mut held {
                // An agent receives only some of the states.
                if draw.below(3) > 0 {
                    continue;
                }
                let whole = compile::endpoints(&state, &held.service);
                if let Some(delta) = EndpointsDelta::between(held, &whole) {
                    assert_eq!(delta.apply(held).as_ref(), Some(&whole), "seed {seed} at {index}");
                    deltas += 1;
                }
                *held = whole;
            }
        }
    }
    assert!(deltas > 200, "only {deltas} deltas");
}

#[test]
fn delta_holds_only_the_change_and_needs_its_base() {
    let mut world = World::new();
    world.node("n-1", &["*"], 1);
    let specs = (0..500).map(|n| crate::testing::spec(&format!("i-{n}"), "web", &[])).collect();
    world.apply_ok(&agent("n-1"), sync("n-1", specs, &[]));
    let before = compile::endpoints(&world.state, &name("web"));
    world.apply_ok(&agent("n-1"), set_health("n-1", &[("i-7", Health::Critical)]));
    let after = compile::endpoints(&world.state, &name("web"));
    let delta = EndpointsDelta::between(&before, &after).unwrap();
    assert_eq!((delta.changed.len(), delta.removed.len()), (1, 0));
    assert_eq!(delta.apply(&before), Some(after.clone()));
    assert_eq!(delta.apply(&after), None, "the base is of another revision");
    let other = ServiceEndpoints { service: name("orders"), ..before.clone() };
    assert_eq!(delta.apply(&other), None, "the base is of another service");
    let none = ServiceEndpoints { endpoints: Vec::new(), ..before };
    assert_eq!(
        EndpointsDelta::between(&none, &after),
        None,
        "the delta would be no smaller than the full list"
    );
}
