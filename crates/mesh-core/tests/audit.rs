//! Golden test of the exact audit log text for every kind of command.
//!
//! The log is replicated, so a release that wrote different text at the same feature level would
//! diverge from the others. For a change that comes with a new level, regenerate the file with
//! `MESH_GOLDEN=write cargo test -p mesh-core --test audit`.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::path::PathBuf;

use mesh_core::audit::AuditScope;
use mesh_core::catalog::{Health, Liveness};
use mesh_core::command::{
    AcceptLoss1, CaStep, CommandKind, EndTrial1, SetNodeAddress1, TapDenied1,
};
use mesh_core::policy::AccessMode;
use mesh_core::rotation::{MissingNodes, Scope};
use mesh_core::testing::*;
use mesh_core::trust::{Principal, Revoked, Role, TokenGrant};

/// Returns a mesh that started at level 2 and has applied the commands under test.
fn world_with_all_commands() -> World {
    let mut world = World::blank();
    let CommandKind::InitMesh1(mut begin) = init(AccessMode::Enforce) else { unreachable!() };
    begin.server.feature_level = 2;
    world.apply_ok(&server(), CommandKind::InitMesh1(begin));
    tokens_and_servers(&mut world);
    nodes(&mut world);
    world.apply_ok(
        &operator(&["*"]),
        with_request_id(policy(&[("orders.toml", POLICY), ("web.toml", "")], &[])),
    );
    world.apply_ok(
        &admin(),
        policy(&[("orders.toml", "[[deny.orders]]\nfrom = [\"*\"]\n")], &["web.toml"]),
    );
    for keep in [true, false] {
        let version = world.state.policy.version + 1;
        let by = operator(&["*"]);
        world.apply_ok(
            &by,
            with_confirmation(policy(&[("web.toml", &format!("# {version}\n"))], &[]), 60_000),
        );
        world.apply_ok(&by, with_request_id(CommandKind::EndTrial1(EndTrial1 { version, keep })));
    }
    world.apply_ok(&admin(), with_request_id(CommandKind::LogIn1(login("root", "alice", 8))));
    world.apply_ok(&admin(), with_request_id(tap("orders")));
    world.apply_ok(&operator(&["*"]), with_request_id(tap("web")));
    let reason = "the role viewer lacks the permission Tap".to_owned();
    world.apply_ok(
        &operator(&["web"]),
        with_request_id(CommandKind::TapDenied1(TapDenied1 { why: reason })),
    );
    let identity = name("spiffe://td.mesh.internal/dc/dc1/node/n-9");
    for what in
        [Revoked::Identity(identity), Revoked::Key(key(8)), Revoked::Serial("0a".to_owned())]
    {
        world.apply_ok(&admin(), with_request_id(revoke(what)));
    }
    rotate_ca(&mut world);
    lose_and_prune_node(&mut world);
    world.apply_ok(&admin(), CommandKind::RemoveNode1(name("n-1")));
    let backup = world.state.clone();
    world.apply_ok(&admin(), with_request_id(restore(2, &backup)));
    world
}

const POLICY: &str = "[[allow.orders]]\nfrom = [\"web\"]\n";

fn policy(put: &[(&str, &str)], remove: &[&str]) -> CommandKind {
    files(put.iter().map(|(name, text)| file(name, text)).collect(), remove)
}

fn tokens_and_servers(world: &mut World) {
    let role = |role| TokenGrant::Api { role };
    let operator = Role::Operator { services: vec![name("pay-*")] };
    let grants = [
        ("t-op", role(operator)),
        ("t-admin", role(Role::Admin)),
        ("t-view", role(Role::Viewer)),
        ("t-count", role(Role::Metrics)),
        ("s-any", TokenGrant::JoinServer { server: None }),
        ("s-2", TokenGrant::JoinServer { server: Some(name("ctl-2")) }),
        ("n-any", join_node(None, &[])),
    ];
    for (id, grant) in grants {
        let mut token = token(id, grant);
        token.note = if id == "t-op" { "for \"pay\"".to_owned() } else { String::new() };
        world.apply_ok(&admin(), with_request_id(CommandKind::CreateToken1(token)));
    }
    world.apply_ok(&admin(), with_request_id(CommandKind::DeleteToken1(name("t-op"))));
    let mut enrol = enrol_server("s-any", "ctl-2", 2);
    enrol.feature_level = 2;
    world.apply_ok(&Principal::Anonymous, with_request_id(CommandKind::EnrolServer1(enrol)));
    let mut again = enrol_server("s-2", "ctl-2", 3);
    again.feature_level = 2;
    world.apply_ok(&Principal::Anonymous, with_request_id(replace_server(again, 2)));
    world.apply_ok(&server(), CommandKind::RemoveServer1(name("ctl-2")));
    world.apply_ok(&server(), set_server_level("ctl-1", 3));
    world.apply_ok(&server(), CommandKind::SetFeatureLevel1(3));
}

fn nodes(world: &mut World) {
    world.node("n-1", &["web", "orders"], 1);
    world.host("n-1", "web-1", "web", &[("version", "1")]);
    let mut both = spec("web-1", "web", &[("version", "2")]);
    both.upstreams = vec![name("orders")];
    world.apply_ok(&agent("n-1"), sync("n-1", vec![both, spec("o-1", "orders", &[])], &[]));
    world.apply_ok(&agent("n-1"), sync("n-1", Vec::new(), &["o-1"]));
    world.apply_ok(&agent("n-1"), set_health("n-1", &[("web-1", Health::Critical)]));
    let address =
        SetNodeAddress1 { node: name("n-1"), address: name("fd00::1"), port: 7444, zone: None };
    world.apply_ok(&agent("n-1"), CommandKind::SetNodeAddress1(address));
    let policy = node_policy(&["web"]);
    world.apply_ok(
        &admin(),
        with_request_id(CommandKind::SetNodePolicy1 { node: name("n-1"), policy }),
    );
}

/// A node becomes suspect, is marked as gone, and is pruned a month later.
fn lose_and_prune_node(world: &mut World) {
    world.apply_ok(&admin(), with_request_id(drain("n-1", Some("a disk"))));
    world.apply_ok(&admin(), with_request_id(drain("n-1", None)));
    world.node("n-2", &["web"], 6);
    world.host("n-2", "web-2", "web", &[]);
    world.apply_ok(&server(), set_liveness("n-2", Liveness::Suspect));
    let nodes = vec![name("n-1"), name("n-2")];
    world.apply_ok(&admin(), with_request_id(CommandKind::AcceptLoss1(AcceptLoss1 { nodes })));
    let began = world.at;
    world.at = began.plus(30 * 86_400_000);
    world.apply_ok(&server(), forget(&["n-1", "n-2"], began, false));
    world.apply_ok(&admin(), with_request_id(forget(&["n-1", "n-2"], began, true)));
}

fn rotate_ca(world: &mut World) {
    world.apply_ok(&admin(), with_request_id(request_anchor()));
    world.apply_ok(&admin(), with_request_id(stage(&world.state, Scope::Root, 1)));
    let missing = MissingNodes::of(&[name("n-1")]);
    world.apply_ok(&server(), step(1, CaStep::Acknowledge { missing }));
    world.apply_ok(&server(), step(1, CaStep::Activate));
    world.apply_ok(&server(), step(1, CaStep::Retire));
    world.apply_ok(
        &admin(),
        with_request_id(stage_compromised(&world.state, 2, &[key(71), key(72)])),
    );
}

#[test]
fn audit_log_matches_golden_file() {
    let world = world_with_all_commands();
    assert_eq!(world.state.verify_audit(), Ok(()));
    let line = |entry: &std::sync::Arc<mesh_core::audit::AuditEntry>| {
        let entry = entry.as_ref();
        let request = entry.request.as_ref().map_or("-", |id| id.as_str());
        format!(
            "{} {} {} {request} {} {}\n    - {}\n    + {}\n    {}\n",
            entry.number,
            entry.revision,
            entry.by,
            entry.what,
            entry.target,
            entry.before,
            entry.after,
            entry.hash,
        )
    };
    let logs = AuditScope::ALL.into_iter().filter_map(|of| world.state.audit_log(of));
    let text: String = logs.flat_map(|log| log.entries.values()).map(line).collect();
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden/audit.txt");
    if std::env::var("MESH_GOLDEN").is_ok_and(|how| how == "write") {
        std::fs::write(&path, &text).unwrap();
    }
    let golden = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(text == golden, "the audit texts changed, which requires a new feature level:\n{text}");
}

/// The log contains neither the hash of a token's secret nor a sealed key.
#[test]
fn no_secret_is_in_the_audit_log() {
    let world = world_with_all_commands();
    let log = format!("{:?}", AuditScope::ALL.map(|of| world.state.audit_log(of)));
    assert!(world.state.tokens.values().all(|token| token.secret == key(9)));
    assert!(!log.contains(&key(9).to_string()), "the hash of a secret");
    assert!(
        log.contains(&key(1).to_string()),
        "node keys are public, and show that a leaked hash would be found"
    );
    let sealed = [world.state.mesh.as_ref().unwrap().ca.root_key.0.as_slice(), &[0xfe; 4]];
    for key in sealed {
        let hex: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
        assert!(!log.contains(&hex) && !log.contains(&format!("{key:?}")), "a sealed key");
    }
}
