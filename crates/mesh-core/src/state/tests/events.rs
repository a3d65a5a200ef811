//! Tests of the events derived from state changes.

use super::*;
use crate::catalog::{Health, Liveness};

#[test]
fn events_are_reported_once_and_in_order() {
    let mut world = World::new();
    world.level(2);
    world.node("n-1", &["*"], 1);
    world.node("n-2", &["*"], 2);
    world.host("n-1", "web-1", "web", &[]);
    let before = world.state.clone();
    world.apply_ok(&agent("n-1"), set_health("n-1", &[("web-1", Health::Critical)]));
    world.apply_ok(&server(), set_liveness("n-2", Liveness::Gone));
    world.policy("web.toml", "[[allow.web]]\nfrom = [\"*\"]\n");
    let after = world.state.clone();
    let told = |events: Vec<StateEvent>| -> Vec<(String, String)> {
        events.iter().map(StateEvent::event).map(|event| (event.what, event.subject)).collect()
    };
    let pair = |what: &str, subject: &str| (what.to_owned(), subject.to_owned());
    let want = [
        pair("instance_critical", "web-1 on n-1"),
        pair("node_gone", "n-2"),
        pair("apply_policy", "web.toml"),
    ];
    assert_eq!(told(after.events_since(&before)), want);
    assert_eq!(told(after.events_since(&after)), []);
    // Starting from this state yields the audit entries, but no past liveness or health changes.
    let first = told(after.events_since(&MeshState::default()));
    assert!(first.contains(&want[2]) && !first.contains(&want[1]), "{first:?}");
}
