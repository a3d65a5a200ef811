//! Golden tests of the encoded bytes of every command. A released command version never gains a
//! field.
//!
//! A failure here means that a log written by an earlier release could not be read, or would be
//! read differently. Such a change needs a new command kind, not a new golden file. To create the
//! file for a new kind, run `MESH_GOLDEN=write cargo test -p mesh-core --test commands`, which
//! never overwrites a file.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::path::PathBuf;

use mesh_core::catalog::{Health, Liveness};
use mesh_core::command::{
    AcceptLoss1, ApplyPolicy1, CaStep, Command, CommandKind, EndTrial1, SetLiveness1,
    SetNodeAddress1, TapDenied1,
};
use mesh_core::policy::AccessMode;
use mesh_core::rotation::{MissingNodes, Scope};
use mesh_core::state::ClusterState;
use mesh_core::testing::*;
use mesh_core::trust::{Principal, Revoked, Role, TokenGrant};
use serde_json::{Value, json};

const POLICY: &str = r#"[service.orders]
protocol = "http"
timeout = "2s"
connect_timeout = "1s"
access = "audit"

[service.orders.subset.v2]
meta = { version = "2" }

[[service.orders.route]]
match = { methods = ["GET"], path_prefix = "/v2", header = { x-canary = "1" } }
to = [{ subset = "v2", weight = 10 }, { service = "orders", weight = 90 }]
timeout = "1s"

[[service.orders.route]]
match = { path_regex = "/v[0-9]+", header = { a = { prefix = "x", ignore_case = true }, b = { present = true } }, query = { q = { regex = "y+" } }, from = ["web"] }
to = [{}]
rewrite = { host = "a" }
headers = { request = { set = { x-a = "1" }, add = { x-b = "2" }, remove = ["x-c"] } }
cors = { origins = ["https://a"], methods = ["PUT"], headers = ["x-d"], expose = ["x-e"], max_age = "1m" }
mirror = { subset = "v2", percent = 1.5 }
fault = { abort = { status = 500, percent = 1 }, delay = { time = "1s" }, bandwidth = "1KiB/s", from = ["web"] }

[[service.orders.route]]
redirect = { path = "/b", host = "b" }

[[service.orders.route]]
respond = { status = 404, body = "no", headers = { x-f = "3" } }

[[allow.orders]]
name = "readers"
from = ["web", "batch@dc2", "node:n-1", "*", "spiffe://td.mesh.internal/dc/dc1/node/n-2"]
http = [{ methods = ["GET"], path = "/v2/" }]

[[deny.orders]]
from = ["batch"]
mode = "audit"

[[limit.orders]]
name = "api"
rate = "100/s"
burst = 200
scope = "mesh"
on_loss = "open"
key = ["identity", "header:x-user"]
http = [{ methods = ["GET"] }]

[external.mail]
hosts = ["api.example.com:443"]
tls = { name = "example.com", ca = "/etc/ssl/own.pem" }
"#;

fn sample_state() -> mesh_core::state::MeshState {
    let mut world = World::new();
    world.node("n-1", &["web", "orders"], 1);
    world.host("n-1", "orders-1", "orders", &[("version", "2")]);
    world.apply_ok(&agent("n-1"), set_health("n-1", &[("orders-1", Health::Draining)]));
    world.policy("orders.toml", POLICY);
    for what in [
        Revoked::Key(key(7)),
        Revoked::Serial("0a1b".to_owned()),
        Revoked::Identity(name("spiffe://td.mesh.internal/dc/dc1/server/ctl-9")),
    ] {
        world.apply_ok(&admin(), revoke(what));
    }
    world.state
}

/// Returns a sample of every command kind. Together they cover every variant and field of the
/// payloads.
fn samples() -> Vec<(&'static str, Principal, CommandKind)> {
    let (node, zone) = (name("n-1"), Some(name("rack-1")));
    let address = SetNodeAddress1 { node, address: name("fd00::1"), port: 7443, zone };
    let mut instance = spec("web-1", "web", &[("version", "1")]);
    instance.upstreams = vec![name("orders")];
    instance.weight = 250;
    instance.checks = health(Health::Passing).checks;
    let seen = SetLiveness1 {
        nodes: [(name("n-1"), Liveness::Gone), (name("n-2"), Liveness::Suspect)].into(),
        seen: [(name("n-1"), START)].into(),
    };
    let apply = ApplyPolicy1 {
        expected: Some(3),
        files: vec![file("orders.toml", POLICY)],
        remove: vec!["old.toml".to_owned()],
        message: "why".to_owned(),
        confirm_ms: Some(300_000),
    };
    let role = Role::Operator { services: vec![name("pay-*")] };
    let policy = node_policy(&["web", "batch-*"]);
    let mut samples = vec![
        ("init_mesh_1", server(), init(AccessMode::Enforce)),
        (
            "create_token_1",
            admin(),
            CommandKind::CreateToken1(token("t", join_node(Some("n-1"), &["*"]))),
        ),
        (
            "create_token_1-server",
            admin(),
            CommandKind::CreateToken1(token("t", TokenGrant::JoinServer { server: None })),
        ),
        (
            "create_token_1-api",
            admin(),
            CommandKind::CreateToken1(token("t", TokenGrant::Api { role })),
        ),
        ("delete_token_1", operator(&["*"]), CommandKind::DeleteToken1(name("t"))),
        ("enrol_node_1", Principal::Anonymous, CommandKind::EnrolNode1(enrol("t", "n-1", 1))),
        (
            "enrol_server_1",
            Principal::Service(name("web")),
            CommandKind::EnrolServer1(enrol_server("s", "ctl-2", 2)),
        ),
        (
            "replace_server_1",
            Principal::Anonymous,
            replace_server(enrol_server("s", "ctl-2", 2), 7),
        ),
        ("remove_server_1", server(), CommandKind::RemoveServer1(name("ctl-2"))),
        ("set_node_address_1", agent("n-1"), CommandKind::SetNodeAddress1(address)),
        ("set_node_policy_1", admin(), CommandKind::SetNodePolicy1 { node: name("n-1"), policy }),
        ("remove_node_1", admin(), CommandKind::RemoveNode1(name("n-1"))),
        ("drain_node_1", admin(), drain("n-1", Some("a disk"))),
        ("drain_node_1-back", admin(), drain("n-1", None)),
        (
            "accept_loss_1",
            admin(),
            CommandKind::AcceptLoss1(AcceptLoss1 { nodes: vec![name("n-1")] }),
        ),
        ("forget_nodes_1", server(), forget(&["n-1", "n-2"], START, true)),
        (
            "sync_instances_1",
            Principal::ExpiredNode(name("n-1")),
            sync("n-1", vec![instance], &["web-2"]),
        ),
        ("set_health_1", agent("n-1"), set_health("n-1", &[("web-1", Health::Critical)])),
        ("set_liveness_1", server(), CommandKind::SetLiveness1(seen)),
        ("apply_policy_1", admin(), CommandKind::ApplyPolicy1(apply)),
        ("revoke_1", admin(), revoke(Revoked::Serial("0a".to_owned()))),
        ("restore_1", admin(), restore(2, &sample_state())),
        ("set_feature_level_1", server(), CommandKind::SetFeatureLevel1(2)),
        ("set_server_level_1", server(), set_server_level("ctl-1", 2)),
        ("log_in_1", admin(), CommandKind::LogIn1(login("root", "alice", 8))),
        (
            "end_trial_1",
            operator(&["*"]),
            CommandKind::EndTrial1(EndTrial1 { version: 3, keep: true }),
        ),
        ("asked_1", admin(), with_request_id(CommandKind::DeleteToken1(name("t")))),
        ("tap_1", operator(&["*"]), tap("orders")),
        (
            "tap_denied_1",
            operator(&["web"]),
            CommandKind::TapDenied1(TapDenied1 { why: "may not look at orders".to_owned() }),
        ),
        ("set_access_1", admin(), CommandKind::SetAccess1 { mode: AccessMode::Enforce }),
        (
            "watch_policy_1",
            admin(),
            CommandKind::WatchPolicy1 { services: vec![name("web")], seconds: 600 },
        ),
        ("leave_node_1", agent("n-1"), CommandKind::LeaveNode1(name("n-1"))),
        (
            "request_maintenance_1",
            admin(),
            CommandKind::RequestMaintenance1 {
                node: name("n-1"),
                instance: name("web-1"),
                reason: Some("a disk".to_owned()),
            },
        ),
    ];
    samples.extend(ca_samples());
    samples.extend(secret_samples());
    samples.extend(group_samples());
    samples.extend(scale_samples());
    samples.extend(usage_samples());
    samples.extend(rollout_samples());
    samples.push(("sync_sources_1", agent("n-1"), source_sample()));
    samples
}

/// Returns a mesh with a rotation in progress, an earlier rotation and a pending CSR.
fn rotating_state() -> mesh_core::state::MeshState {
    let mut world = World::new();
    world.level(2);
    for number in [1, 2] {
        world.apply_ok(&admin(), stage(&world.state, Scope::Root, number as u8));
        let missing = MissingNodes::of(&[name("n-1")]);
        world.apply_ok(&server(), step(number, CaStep::Acknowledge { missing }));
        world.apply_ok(&server(), step(number, CaStep::Activate));
        if number == 1 {
            world.apply_ok(&server(), step(number, CaStep::Retire));
        }
    }
    world.apply_ok(&admin(), request_anchor());
    world.apply_ok(&admin(), CommandKind::LogIn1(login("root", "alice", 8)));
    world.policy("orders.toml", POLICY);
    world.apply_ok(&admin(), with_confirmation(files(vec![file("orders.toml", "")], &[]), 1000));
    world.state
}

fn ca_samples() -> Vec<(&'static str, Principal, CommandKind)> {
    let state = World::new().state;
    let missing = MissingNodes { nodes: vec![name("n-1")], count: 2 };
    let steps = [
        ("step_ca_1-acknowledge", CaStep::Acknowledge { missing }),
        ("step_ca_1-activate", CaStep::Activate),
        ("step_ca_1-retire", CaStep::Retire),
        ("step_ca_1-abort", CaStep::Abort),
        ("step_ca_1-forget", CaStep::Forget),
    ];
    let steps = steps.into_iter().map(|(file, what)| (file, server(), step(3, what)));
    let others = [
        ("stage_ca_1", admin(), stage(&state, Scope::Root, 1)),
        ("stage_ca_1-intermediates", server(), stage(&state, Scope::Intermediates, 1)),
        ("request_anchor_1", admin(), request_anchor()),
        ("restore_1-rotating", admin(), restore(2, &rotating_state())),
    ];
    steps.chain(others).collect()
}

fn source_sample() -> CommandKind {
    use mesh_core::command::{SourceReport, SourceResult, SyncSources1};
    let mut world = World::new();
    world.level(4);
    world.policy("db.toml", "[external.db]\nsource = { name = 'consul', service = 'db' }\n");
    let query = &world.state.discovery(&name("db")).unwrap().query;
    let listed = vec![mesh_core::policy::DiscoveredEndpoint::new(name("10.0.0.7:5432"))];
    let results = [
        SourceResult::Listed(listed),
        SourceResult::Unchanged,
        SourceResult::Failed("timeout".into()),
    ];
    let report = |result| SourceReport {
        service: name("db"),
        query: query.clone(),
        kind: "consul".into(),
        result,
    };
    CommandKind::SyncSources1(SyncSources1 {
        node: name("n-1"),
        reports: results.map(report).into(),
    })
}

fn usage_samples() -> [(&'static str, Principal, CommandKind); 3] {
    let account = |kind| json!({ "period": "2027-01-31", "service": "web", "name": "api", "key": ["identity"], "kind": kind });
    let price = json!({ "meter": { "currency": "EUR", "million_requests": 4, "gib": 2 } });
    let record = json!({
        "node": "n-1", "chain": 5, "number": 2, "previous": key(1), "follows": 4, "from": 6,
        "to": 7, "is_last": true, "recovered_at": 8,
        "usage": [[account(price), { "db\t2xx": [1, 2, 3, 4, 5, 6] }]],
    });
    let add = json!({ "Add": {
        "epoch": 1, "node": "n-1", "started_at": 5, "fault": { "since": 6, "message": "full" },
        "lost": [3], "chain": 5,
        "records": [null, { "record": record, "hash": key(2), "key": key(3) }],
    } });
    let quota = account(json!({ "quota": "bytes" }));
    let grant =
        json!({ "Grant": { "account": quota, "row": "db\t", "amount": 9, "replace": true } });
    let kind = |change: Value| CommandKind::ChangeUsage1(serde_json::from_value(change).unwrap());
    let old_agent = json!({ "SetOldAgent": { "node": "n-1", "since": 5 } });
    [
        ("change_usage_1-old_agent", Principal::Server(name("ctl-1")), kind(old_agent)),
        ("change_usage_1-add", Principal::Node(name("n-1")), kind(add)),
        ("change_usage_1-grant", admin(), kind(grant)),
    ]
}

fn rollout_samples() -> [(&'static str, Principal, CommandKind); 3] {
    use mesh_core::rollout::{GateSet, RolloutAction, RolloutChange1};
    let act = RolloutChange1::Act {
        service: name("web"),
        action: Some(RolloutAction::Promote),
        expected: Some(name("1.9")),
        reason: "the gates passed".to_owned(),
        counts: Some(Box::default()),
    };
    let gate = RolloutChange1::GateTrial(GateSet { id: 2, gates: vec![name("p99 < 300ms")] });
    let fail = RolloutChange1::FailTrial { version: 2, reason: "too slow".to_owned() };
    [
        ("change_rollout_1-act", server(), act),
        ("change_rollout_1-gate-trial", admin(), gate),
        ("change_rollout_1-fail-trial", server(), fail),
    ]
    .map(|(name, by, change)| (name, by, CommandKind::ChangeRollout1(Box::new(change))))
}

fn group_samples() -> [(&'static str, Principal, CommandKind); 3] {
    use mesh_core::command::GroupChange1::{Admit, Set};
    use mesh_core::testing::groups::{group_settings, group_token};
    let admit = Admit { proof: mesh_core::group::JoinProof::Machine("i-1".into()), secret: key(1) };
    [
        ("change_group_1-set", admin(), Set(group_settings(9)).of(name("web"))),
        ("change_group_1-create-token", admin(), group_token(20).of(name("web"))),
        ("change_group_1-admit", server(), admit.of(name("web"))),
    ]
}

fn scale_samples() -> [(&'static str, Principal, CommandKind); 3] {
    use mesh_core::command::ScaleChange1::{Override, Record, Resume};
    let of_web = |change| CommandKind::ChangeScale1(name("web"), change);
    [
        (
            "change_scale_1-override",
            admin(),
            of_web(Override { instances: Some(3), until: Some(START) }),
        ),
        ("change_scale_1-resume", admin(), of_web(Resume)),
        ("change_scale_1-record", server(), of_web(Record("1 -> 2 instances".into()))),
    ]
}

fn secret_samples() -> Vec<(&'static str, Principal, CommandKind)> {
    let (put, create) = (put_secret("web", "a", Some(0), b"sealed"), create_api_key(&["web"], "a"));
    let mut world = World::new();
    world.level(4);
    let mut backup = ClusterState::from(world.state);
    for (kind, index) in [put.clone(), create.clone()].into_iter().zip(10..) {
        backup.apply(index, &Command { at: START, by: admin(), kind }).revision().unwrap();
    }
    vec![
        ("change_secrets_1-put", admin(), put),
        ("change_secrets_1-delete", admin(), delete_secret("web", "a")),
        ("change_secrets_1-create-key", admin(), create),
        ("change_secrets_1-revoke-key", admin(), revoke_api_key(&["web"], "a")),
        ("change_secrets_1-renew", admin(), renew_site("shop")),
        ("change_secrets_1-revoke-user", admin(), revoke_user("shop", "alice")),
        ("restore_2", admin(), restore_cluster(2, &backup)),
    ]
}

/// Returns the golden file name for `kind`. The match is exhaustive, so a new kind does not compile
/// without one.
fn file_of(kind: &CommandKind) -> &'static str {
    match kind {
        CommandKind::InitMesh1(_) => "init_mesh_1",
        CommandKind::CreateToken1(_) => "create_token_1",
        CommandKind::DeleteToken1(_) => "delete_token_1",
        CommandKind::EnrolNode1(_) => "enrol_node_1",
        CommandKind::EnrolServer1(_) => "enrol_server_1",
        CommandKind::RemoveServer1(_) => "remove_server_1",
        CommandKind::SetNodeAddress1(_) => "set_node_address_1",
        CommandKind::SetNodePolicy1 { .. } => "set_node_policy_1",
        CommandKind::RemoveNode1(_) => "remove_node_1",
        CommandKind::DrainNode1(_) => "drain_node_1",
        CommandKind::AcceptLoss1(_) => "accept_loss_1",
        CommandKind::ForgetNodes1(_) => "forget_nodes_1",
        CommandKind::SyncInstances1(_) => "sync_instances_1",
        CommandKind::SetHealth1(_) => "set_health_1",
        CommandKind::SetLiveness1(_) => "set_liveness_1",
        CommandKind::ApplyPolicy1(_) => "apply_policy_1",
        CommandKind::Revoke1(_) => "revoke_1",
        CommandKind::Restore1(_) => "restore_1",
        CommandKind::SetFeatureLevel1(_) => "set_feature_level_1",
        CommandKind::SetServerLevel1(_) => "set_server_level_1",
        CommandKind::StageCa1(_) => "stage_ca_1",
        CommandKind::StepCa1(_) => "step_ca_1",
        CommandKind::RequestAnchor1(_) => "request_anchor_1",
        CommandKind::ReplaceServer1(_) => "replace_server_1",
        CommandKind::LogIn1(_) => "log_in_1",
        CommandKind::EndTrial1(_) => "end_trial_1",
        CommandKind::Asked1(_) => "asked_1",
        CommandKind::Tap1(_) => "tap_1",
        CommandKind::TapDenied1(_) => "tap_denied_1",
        CommandKind::SetAccess1 { .. } => "set_access_1",
        CommandKind::WatchPolicy1 { .. } => "watch_policy_1",
        CommandKind::LeaveNode1(_) => "leave_node_1",
        CommandKind::RequestMaintenance1 { .. } => "request_maintenance_1",
        CommandKind::ChangeSecrets1(_) => "change_secrets_1",
        CommandKind::ChangeRollout1(_) => "change_rollout_1",
        CommandKind::ChangeUsage1(_) => "change_usage_1",
        CommandKind::ChangeGroup1(..) => "change_group_1",
        CommandKind::ChangeScale1(..) => "change_scale_1",
        CommandKind::Restore2(_) => "restore_2",
        CommandKind::SyncSources1(_) => "sync_sources_1",
    }
}

fn commands() -> Vec<(&'static str, Command)> {
    let command = |(name, by, kind)| (name, Command { at: START, by, kind });
    samples().into_iter().map(command).collect()
}

fn path(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden/commands")
        .join(format!("{name}.hex"))
}

/// Formats hex in lines of 32 bytes, so that a diff shows where a change is.
fn to_hex(bytes: &[u8]) -> String {
    let line = |line: &[u8]| line.iter().map(|b| format!("{b:02x}")).collect::<String>() + "\n";
    bytes.chunks(32).map(line).collect()
}

fn from_hex(text: &str) -> Vec<u8> {
    let digits: Vec<_> = text.split_whitespace().collect::<String>().chars().collect();
    let byte = |pair: &[char]| u8::from_str_radix(&pair.iter().collect::<String>(), 16).unwrap();
    digits.chunks(2).map(byte).collect()
}

#[test]
fn commands_match_golden_bytes() {
    for (name, command) in commands() {
        assert!(name.starts_with(file_of(&command.kind)), "{name}");
        let bytes = rmp_serde::to_vec_named(&command).unwrap();
        let path = path(name);
        if !path.exists() && std::env::var("MESH_GOLDEN").is_ok_and(|how| how == "write") {
            std::fs::write(&path, to_hex(&bytes)).unwrap();
        }
        let golden = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(to_hex(&bytes) == golden, "{name}: the bytes changed, a new version is needed");
        let decoded: Command = rmp_serde::from_slice(&from_hex(&golden)).unwrap();
        assert_eq!(decoded, command, "{name}");
    }
}

#[test]
fn every_golden_file_has_a_sample() {
    let names: Vec<_> = commands().iter().map(|(name, _)| format!("{name}.hex")).collect();
    for entry in std::fs::read_dir(path("x").parent().unwrap()).unwrap() {
        let entry = entry.unwrap();
        let file = entry.file_name().into_string().unwrap();
        assert!(names.contains(&file), "{file}: a released command kind must remain decodable");
    }
}

#[test]
fn unknown_fields_are_errors_at_any_depth() {
    let mut tried = 0;
    for (name, command) in commands() {
        let value = serde_json::to_value(&command).unwrap();
        assert_eq!(serde_json::from_value::<Command>(value.clone()).unwrap(), command, "{name}");
        for path in objects(&value, String::new()) {
            let mut changed = value.clone();
            let table = changed.pointer_mut(&path).and_then(Value::as_object_mut).unwrap();
            table.insert("later".to_owned(), json!({ "later": [1] }));
            let read = serde_json::from_value::<Command>(changed);
            assert!(read.is_err(), "{name}: an unknown field at {path:?} was accepted");
            tried += 1;
        }
    }
    assert!(tried > 100, "only {tried} places tried");
}

/// Returns the JSON pointers of all objects in `value`.
fn objects(value: &Value, at: String) -> Vec<String> {
    let escaped = |key: &str| key.replace('~', "~0").replace('/', "~1");
    match value {
        Value::Object(table) => {
            let below = table.iter().flat_map(|(k, v)| objects(v, format!("{at}/{}", escaped(k))));
            below.chain([at.clone()]).collect()
        }
        Value::Array(items) => {
            items.iter().enumerate().flat_map(|(i, v)| objects(v, format!("{at}/{i}"))).collect()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Vec::new(),
    }
}
