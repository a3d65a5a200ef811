//! Tests of endpoint states. Complete resources are covered by the golden tests.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use super::*;
use crate::command::CommandKind;
use crate::policy::AccessMode;
use crate::testing::{World, admin, agent, drain, name, server, set_health, set_liveness};

#[test]
fn endpoint_state_follows_liveness_and_health() {
    use EndpointState as S;
    let (alive, suspect, gone) = (Liveness::Alive, Liveness::Suspect, Liveness::Gone);
    let cases = [
        (alive, Health::Passing, S::Healthy),
        (alive, Health::Critical, S::Critical),
        (alive, Health::Draining, S::Draining),
        (suspect, Health::Passing, S::Suspect),
        (suspect, Health::Critical, S::Critical),
        (suspect, Health::Draining, S::Draining),
        (gone, Health::Passing, S::Gone),
        (gone, Health::Critical, S::Gone),
        (gone, Health::Draining, S::Draining),
    ];
    for (liveness, health, want) in cases {
        let mut world = World::new();
        world.node("n-1", &["*"], 1);
        world.host("n-1", "i", "web", &[]);
        world.apply_ok(&agent("n-1"), set_health("n-1", &[("i", health)]));
        world.apply_ok(&server(), set_liveness("n-1", liveness));
        let endpoints = endpoints(&world.state, &name("web")).endpoints;
        assert_eq!(endpoints.len(), 1);
        assert_eq!(endpoints[0].state, want, "{liveness:?} {health:?}");
        assert_eq!(
            endpoints[0].address.to_string(),
            "10.0.0.1:7443",
            "the address is the agent's, not the application's"
        );
    }
}

#[test]
fn drained_node_stays_draining_after_lease_expiry() {
    let mut world = World::new();
    world.level(2);
    world.node("n-1", &["*"], 1);
    world.host("n-1", "i", "web", &[]);
    world.apply_ok(&admin(), drain("n-1", Some("it is replaced")));
    world.apply_ok(&server(), set_liveness("n-1", Liveness::Gone));
    let endpoints = endpoints(&world.state, &name("web")).endpoints;
    assert_eq!(endpoints[0].state, EndpointState::Draining);
}

#[test]
fn subset_requires_all_meta_pairs() {
    let mut world = World::new();
    world.node("n-1", &["*"], 1);
    world.policy(
        "a.toml",
        "[service.web.subset.a]\nmeta = { v = \"1\" }\n[service.web.subset.b]\nmeta = { v = \"1\", z = \"x\" }\n",
    );
    for (meta, want) in [
        (&[("v", "1")][..], &["a"][..]),
        (&[("v", "1"), ("z", "x"), ("y", "")], &["a", "b"]),
        (&[("z", "x")], &[]),
        (&[("v", "10")], &[]),
    ] {
        world.host("n-1", "i", "web", meta);
        let endpoints = endpoints(&world.state, &name("web")).endpoints;
        let got: Vec<_> = endpoints[0].subsets.iter().map(SubsetName::as_str).collect();
        assert_eq!(got, want, "{meta:?}");
    }
}

#[test]
fn mesh_mode_change_updates_every_service() {
    let mut world = World::with_access(AccessMode::Audit);
    world.level(3);
    world.node("n-1", &["*"], 1);
    world.host("n-1", "i", "hosted", &[]);
    world.policy(
        "a.toml",
        "[service.web]\nprotocol = \"http\"\n\n[service.own]\naccess = \"audit\"\n\n\
         [external.mail]\nhosts = [\"a.example:1\"]\n",
    );
    let change = |world: &mut World| {
        world.apply_ok(&admin(), CommandKind::SetAccess1 { mode: AccessMode::Enforce });
        world.state.revision
    };
    let changed = change(&mut world);
    change(&mut world);
    let cases = [
        ("hosted", AccessMode::Enforce),
        ("web", AccessMode::Enforce),
        ("mail", AccessMode::Enforce),
        ("unheard-of", AccessMode::Enforce),
        ("own", AccessMode::Audit),
    ];
    for (service, want) in cases {
        let access = access(&world.state, &name(service)).unwrap();
        assert_eq!((access.mode, access.revision), (want, changed), "{service}");
        let routes = routes(&world.state, &name(service)).unwrap();
        assert_eq!(routes.revision, changed, "{service}");
        assert!(routes.outside.is_none_or(|outside| outside.access.mode == want), "{service}");
    }
}
