//! Tests that the audit log records who changed what, survives server failures and reveals
//! tampering.

use std::fs;
use std::path::Path;
use std::time::Duration;

use mesh_net::token::JoinToken;
use mesh_tests::cluster::{Mesh, path};
use mesh_tests::net::Net;
use mesh_tests::{Needs, eventually, has};
use serde_json::{Value, json};

use crate::acquire_slot;
use crate::cluster::partitions::wait_voters;

const NEEDS: [Needs; 3] = [Needs::Root, Needs::Program("ip"), Needs::Program("nsenter")];

fn entries(log: &Value) -> &Vec<Value> {
    log["entries"].as_array().unwrap()
}

/// Verifies the log and returns its head, in the form that `--expect` takes.
fn head(mesh: &Mesh, args: &[&str]) -> String {
    let told = mesh.cli(&[&["audit", "verify"], args].concat()).good().stdout;
    told.lines().last().unwrap().to_owned()
}

#[test]
fn audit_log_chains_every_change_and_detects_tampering() {
    let _turn = acquire_slot();
    if !has(&NEEDS) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut mesh =
        Mesh::start(Net::new(&["ctl-1", "ctl-2", "ctl-3"]), &["ctl-1", "ctl-2", "ctl-3"]);
    wait_voters(&mesh, 3);
    let secret = make_changes(&mesh);
    let log = mesh.json(&["audit", "list"]);
    check_actors_and_targets(&mesh, &log, &secret);
    check_tampering_is_detected(&mesh, &log, dir.path());
    let before = head(&mesh, &[]);
    check_chain_survives_leader_loss(&mut mesh, &before);
    check_restore_keeps_audit_log(&mesh, dir.path());
}

/// Makes some changes as the admin, and returns a viewer token.
fn make_changes(mesh: &Mesh) -> String {
    let viewer = mesh.token(&["--role", "viewer"]);
    mesh.apply("orders.toml", "[[allow.orders]]\nname = \"all\"\nfrom = [\"*\"]\n").good();
    mesh.cli(&["revoke", "--serial", "0f0b", "--reason", "seen in a log"]).good();
    viewer
}

fn check_actors_and_targets(mesh: &Mesh, log: &Value, viewer: &str) {
    let of = |what: &str| {
        let found = entries(log).iter().filter(|entry| entry["what"] == what);
        found.cloned().collect::<Vec<_>>()
    };
    assert_eq!(of("init_mesh").len(), 1, "{log:#}");
    assert_eq!(of("enrol_server").len(), 2, "{log:#}");
    let admin: JoinToken = fs::read_to_string(mesh.admin_token()).unwrap().trim().parse().unwrap();
    let by = json!(format!("token:{}", admin.id));
    for (what, target) in [("apply_policy", "orders.toml"), ("revoke", "serial 0f0b")] {
        let [entry] = &of(what)[..] else { panic!("{log:#}") };
        assert_eq!((&entry["by"], &entry["target"]), (&by, &json!(target)));
        assert_eq!(entry["request"].as_str().map(str::len), Some(16), "{entry}");
    }
    let token: JoinToken = viewer.parse().unwrap();
    let text = log.to_string();
    assert!(text.contains(token.id.as_str()) && !text.contains(&*token.secret_hex()));
    let shown = mesh.cli(&["audit", "list", "--what", "revoke", "--since", "1h"]).good().stdout;
    assert!(shown.contains("serial 0f0b") && !shown.contains("orders.toml"), "{shown}");
    // A viewer token may read the log, but a metrics token may not.
    let folder = mesh.folder("readers");
    fs::create_dir_all(&folder).unwrap();
    for (role, token, good) in [
        ("viewer", viewer.to_owned(), true),
        ("metrics", mesh.token(&["--role", "metrics"]), false),
    ] {
        let file = folder.join(role);
        fs::write(&file, token).unwrap();
        let ran = mesh.cli(&["audit", "verify", "--token-file", path(&file)]);
        if good {
            ran.good()
        } else {
            ran.bad(1, "lacks the permission")
        };
    }
}

/// Checks that a saved copy is verified without a server, and that the error names the changed
/// entry.
fn check_tampering_is_detected(mesh: &Mesh, log: &Value, dir: &Path) {
    let file = dir.join("audit.json");
    let verify = |log: &Value| {
        fs::write(&file, log.to_string()).unwrap();
        mesh.cli(&["audit", "verify", "--file", path(&file)])
    };
    verify(log).good();
    let count = entries(log).len();
    assert!(count > 5, "{log:#}");
    let tampered = |tamper: &dyn Fn(&mut Vec<Value>)| {
        let mut bad = log.clone();
        tamper(bad["entries"].as_array_mut().unwrap());
        bad
    };
    let changed = tampered(&|all| all[2]["by"] = json!("token:other"));
    verify(&changed).bad(1, "entry 3 was changed");
    let dropped = tampered(&|all| drop(all.remove(2)));
    verify(&dropped).bad(1, "entry 3 is missing: found entry 4 instead");
    let moved = tampered(&|all| all.swap(1, 3));
    verify(&moved).bad(1, "entry 2 is missing: found entry 4 instead");
    let cut = tampered(&|all| drop(all.pop()));
    verify(&cut).bad(1, "missing at the end");
    let other = format!("2:{}", "0".repeat(64));
    mesh.cli(&["audit", "verify", "--expect", &other])
        .bad(1, "entry 2 does not match the expected hash");
}

/// Checks that the chain continues under a new leader and is the same on every server.
fn check_chain_survives_leader_loss(mesh: &mut Mesh, before: &str) {
    let leader = mesh.leader();
    mesh.server_mut(&leader).kill();
    eventually("a new leader accepts writes", Duration::from_secs(30), || {
        let args = ["revoke", "--serial", "0c0d", "--reason", "later"];
        (mesh.cli(&args).code == Some(0)).then_some(())
    });
    let after = head(mesh, &["--expect", before]);
    assert_ne!(after, before);
    mesh.server_mut(&leader).start();
    mesh.wait_server(&leader);
    mesh.wait_same_state();
    for name in mesh.server_names() {
        let address = mesh.server(&name).api();
        assert_eq!(head(mesh, &["--addr", &address, "--expect", before]), after, "{name}");
    }
}

fn check_restore_keeps_audit_log(mesh: &Mesh, dir: &Path) {
    let backup = dir.join("mesh.snap");
    mesh.cli(&["snapshot", "save", path(&backup)]).good();
    mesh.cli(&["revoke", "--serial", "0e0f", "--reason", "after the backup"]).good();
    let before = head(mesh, &["--consistent"]);
    mesh.cli(&["snapshot", "restore", "--yes", path(&backup)]).good();
    head(mesh, &["--consistent", "--expect", &before]);
    let log = mesh.json(&["audit", "list", "--consistent"]);
    let last = entries(&log).last().unwrap();
    assert_eq!(last["what"], "restore", "{last}");
}
