//! Tests of who may propose each command, and of each reason for rejection.

use super::*;
use crate::catalog::Liveness;
use crate::command::CaStep;

/// One command of every kind.
fn kinds(state: &MeshState) -> Vec<(&'static str, CommandKind)> {
    let address = crate::command::SetNodeAddress1 {
        node: name("n-1"),
        address: "10.0.0.1".parse().unwrap(),
        port: 7443,
        zone: None,
    };
    let policy = node_policy(&["*"]);
    vec![
        ("init", init(AccessMode::Enforce)),
        ("create token", CommandKind::CreateToken1(token("x", join_node(None, &[])))),
        ("delete token", CommandKind::DeleteToken1(name("root"))),
        ("enrol node", CommandKind::EnrolNode1(enrol("t", "n-2", 2))),
        ("enrol server", CommandKind::EnrolServer1(enrol_server("s", "ctl-2", 2))),
        ("remove server", CommandKind::RemoveServer1(name("ctl-1"))),
        ("address", CommandKind::SetNodeAddress1(address)),
        ("node policy", CommandKind::SetNodePolicy1 { node: name("n-1"), policy }),
        ("remove node", CommandKind::RemoveNode1(name("n-1"))),
        ("sync", sync("n-1", vec![], &[])),
        ("health", set_health("n-1", &[])),
        ("liveness", set_liveness("n-1", Liveness::Gone)),
        ("policy", files(vec![file("a.toml", "[service.web]\n")], &[])),
        ("revoke", revoke(Revoked::Key(key(7)))),
        ("restore", restore(2, state)),
        ("level", CommandKind::SetFeatureLevel1(2)),
        ("server level", set_server_level("ctl-1", 1)),
        ("stage ca", stage(&World::new().state, crate::rotation::Scope::Root, 1)),
        ("acknowledge ca", step(1, acknowledge())),
        ("activate ca", step(1, CaStep::Activate)),
        ("retire ca", step(1, CaStep::Retire)),
        ("abort ca", step(1, CaStep::Abort)),
        ("forget ca", step(1, CaStep::Forget)),
        ("request anchor", request_anchor()),
    ]
}

#[test]
fn each_command_accepts_only_its_principals() {
    let node = agent("n-1");
    let expired = Principal::ExpiredNode(name("n-1"));
    let viewer = Principal::Token { id: name("v"), role: crate::trust::Role::Viewer };
    let callers: [(&str, Principal); 8] = [
        ("anonymous", Principal::Anonymous),
        ("server", server()),
        ("node", node),
        ("expired", expired),
        ("service", Principal::Service(name("web"))),
        ("admin", admin()),
        ("operator", operator(&["web"])),
        ("viewer", viewer),
    ];
    let all: &[&str] =
        &["anonymous", "server", "node", "expired", "service", "admin", "operator", "viewer"];
    let may = |kind: &str| -> &[&str] {
        match kind {
            "init" | "liveness" | "level" | "server level" | "activate ca" | "forget ca" => {
                &["server"]
            }
            "enrol node" | "enrol server" => all,
            "create token" | "remove server" | "stage ca" | "acknowledge ca" | "retire ca" => {
                &["server", "admin"]
            }
            "address" | "sync" => &["node"],
            "health" => &["server", "node"],
            "policy" => &["admin", "operator"],
            _ => &["admin"],
        }
    };
    for (caller, by) in &callers {
        for (what, kind) in kinds(&MeshState::default()) {
            let got = crate::command::may_propose(by, &kind);
            assert_eq!(got, may(what).contains(caller), "{caller}: {what}");
            let mut world = World::new();
            let outcome = world.apply(by, kind);
            let forbidden =
                outcome == Outcome::Rejected(Rejected::Forbidden { by: by.to_string() });
            assert_eq!(forbidden, !got, "{caller}: {what}: {outcome:?}");
        }
    }
}

#[test]
fn missing_objects_are_named_in_errors() {
    let mut world = World::new();
    let cases = [
        (admin(), CommandKind::DeleteToken1(name("x")), not_found("token", "x")),
        (admin(), CommandKind::RemoveServer1(name("x")), not_found("server", "x")),
        (admin(), CommandKind::RemoveNode1(name("x")), not_found("node", "x")),
        (agent("x"), sync("x", vec![], &[]), not_found("node", "x")),
        (agent("x"), set_health("x", &[]), not_found("node", "x")),
        (admin(), files(vec![], &["x"]), not_found("policy file", "x")),
        (
            admin(),
            CommandKind::SetNodePolicy1 { node: name("x"), policy: node_policy(&[]) },
            not_found("node", "x"),
        ),
    ];
    for (by, kind, want) in cases {
        assert_eq!(rejected(world.apply(&by, kind)), want);
    }
    let again = CommandKind::CreateToken1(token("root", join_node(None, &[])));
    assert_eq!(rejected(world.apply(&admin(), again)), exists("token", "root"));
}

#[test]
fn empty_services_are_evicted_for_new_ones() {
    let mut world = World::new();
    world.node("n-1", &["*"], 1);
    world.host("n-1", "a-1", "a", &[]);
    let kept = world.state.services.clone();
    let key = crate::resource::ResourceKey::Endpoints(name("s1"));
    let gone = |n: u64| {
        let entry =
            ServiceInstances { modified: Revision::new(1, n % 2 + 1), ..Default::default() };
        (name::<ServiceName>(&format!("s{n}")), Arc::new(entry))
    };
    let all = (0..limits::SERVICES_MAX as u64 - 1).map(gone);
    world.state.services = all.chain(kept).collect();
    let before = crate::compile::modified(&world.state, &key);
    world.host("n-1", "b-1", "b", &[]);
    assert!(world.state.services.len() < limits::SERVICES_MAX);
    let held =
        ["a", "b"].map(|service| world.state.services.contains_key(&name::<ServiceName>(service)));
    assert_eq!(held, [true, true]);
    assert_eq!(
        world.state.services_forgotten,
        Some(Revision::new(1, 1)),
        "the oldest are evicted first"
    );
    assert!(before <= crate::compile::modified(&world.state, &key));
    assert_eq!(world.invariant_violation(), None);
}

#[test]
fn services_without_policy_are_evicted_for_new_ones() {
    let key = crate::resource::ResourceKey::Routes(name("s0"));
    for level in [2, 3] {
        let mut world = World::new();
        world.level(level);
        world.policy("a.toml", "[[allow.a]]\nfrom = [\"*\"]\n");
        let kept = world.state.policy.services.clone();
        let silent = |n: u64| {
            let entry =
                PolicyOfService { modified: Revision::new(1, n % 2 + 1), ..Default::default() };
            (name::<ServiceName>(&format!("s{n}")), Arc::new(entry))
        };
        let all = (0..limits::SERVICES_MAX as u64 - 1).map(silent);
        world.state.policy.services = all.chain(kept).collect();
        let before = crate::compile::modified(&world.state, &key);
        let more = files(vec![file("b.toml", "[[allow.b]]\nfrom = [\"*\"]\n")], &[]);
        if level < 3 {
            let reason = rejected(world.apply(&admin(), more));
            assert!(matches!(reason, Rejected::TooMany { found: 65_537, .. }), "{reason}");
            continue;
        }
        world.apply_ok(&admin(), more);
        let services = &world.state.policy.services;
        assert!(services.len() < limits::SERVICES_MAX);
        assert_eq!(["a", "b"].map(|service| services.contains_key(service)), [true, true]);
        assert_eq!(
            world.state.services_forgotten,
            Some(Revision::new(1, 1)),
            "the oldest are evicted first"
        );
        assert!(before <= crate::compile::modified(&world.state, &key));
        assert_eq!(world.invariant_violation(), None);
    }
}

#[test]
fn token_revocation_and_file_counts_are_limited() {
    let mut world = World::new();
    for n in 1..limits::TOKENS_MAX {
        let id = name(&format!("t{n}"));
        world.state.tokens.insert(id, Arc::new(token("any", join_node(None, &[]))));
    }
    let one_more = CommandKind::CreateToken1(token("more", join_node(None, &[])));
    let cause = rejected(world.apply(&admin(), one_more));
    assert!(matches!(cause, Rejected::TooMany { max: 10_000, .. }), "{cause}");
    for n in 0..limits::REVOCATIONS_MAX {
        let (at, reason) = (START, String::new());
        world.state.revoked.insert(Revocation { what: Revoked::Serial(n.to_string()), at, reason });
    }
    let cause = rejected(world.apply(&admin(), revoke(Revoked::Key(key(1)))));
    assert!(matches!(cause, Rejected::TooMany { found: 10_001, .. }), "{cause}");
    let many = (0..4097).map(|n| file(&format!("f{n}.toml"), "")).collect();
    let cause = rejected(world.apply(&admin(), files(many, &[])));
    assert!(matches!(cause, Rejected::TooMany { found: 4097, .. }), "{cause}");
}
