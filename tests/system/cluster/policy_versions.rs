//! Tests policy versions and logins across server changes: an unconfirmed version is rolled back
//! even if its leader dies, and a server that joins later has every version.

use std::time::Duration;

use mesh_tests::cluster::{Mesh, path};
use mesh_tests::net::Net;
use mesh_tests::process::{CommandOutput, output};
use mesh_tests::{Needs, eventually, has};
use serde_json::Value;

use crate::acquire_slot;
use crate::cluster::history::client;
use crate::cluster::partitions::wait_voters;

const NEEDS: [Needs; 3] = [Needs::Root, Needs::Program("ip"), Needs::Program("nsenter")];

const READERS: &str = "[[allow.orders]]\nname = \"readers\"\nfrom = [\"web\"]\n";

/// Returns the versions that `server` itself has, newest first.
fn versions(mesh: &Mesh, server: &str) -> Vec<Value> {
    let log = client(mesh, server).json(&["log", "--limit", "200"]);
    log["versions"].as_array().cloned().unwrap_or_default()
}

#[test]
fn rollback_survives_leader_loss_and_new_server_gets_all_versions() {
    let _turn = acquire_slot();
    if !has(&NEEDS) {
        return;
    }
    let mut net = Net::new(&["ctl-1", "ctl-2", "ctl-3", "ctl-4"]);
    net.set_env("MESHD_CHECKPOINT_EVERY", "100");
    let mut mesh = Mesh::start(net, &["ctl-1", "ctl-2", "ctl-3"]);
    wait_voters(&mesh, 3);
    mesh.apply("orders.toml", READERS).good();
    let file = mesh.folder("trial").join("orders.toml");
    std::fs::write(&file, READERS.replace("web", "nobody")).unwrap();
    let told = mesh.cli(&["apply", path(&file), "--confirm", "10s", "-m", "careful"]).good().stdout;
    assert!(told.contains("unless it is confirmed"), "{told}");
    let leader = mesh.leader();
    mesh.server_mut(&leader).kill();
    eventually("the version is rolled back", Duration::from_secs(60), || {
        let shown = mesh.cli(&["get", "allow.orders/readers"]).stdout;
        shown.contains("\"web\"").then_some(())
    });
    mesh.server_mut(&leader).start();
    // Write enough entries for the earlier ones to be purged from the log.
    for number in 0..110 {
        mesh.apply("more.toml", &format!("# {number}\n")).good();
    }
    mesh.add_server("ctl-4");
    mesh.wait_same_state();
    let (old, new) = (versions(&mesh, "ctl-2"), versions(&mesh, "ctl-4"));
    assert_eq!(old, new);
    assert_eq!(
        (old.len(), old[110]["message"].as_str()),
        (113, Some("v2 was not confirmed in time"))
    );
    let diff = client(&mesh, "ctl-4").cli(&["diff", "v1", "v2"]).good().stdout;
    assert!(diff.contains("-from = [\"web\"]") && diff.contains("+from = [\"nobody\"]"), "{diff}");
    mesh.cli(&["rollback", "v3", "-m", "enough"]).good();
    eventually("ctl-4 has the rollback", Duration::from_secs(20), || {
        (versions(&mesh, "ctl-4").first()?["removed"][0] == "more.toml").then_some(())
    });
    check_operator_login(&mesh);
}

/// Logs in with a token once, and works without it afterwards.
fn check_operator_login(mesh: &Mesh) {
    let host = &mesh.server("ctl-1").host;
    let servers: Vec<String> =
        mesh.server_names().iter().map(|name| mesh.server(name).api()).collect();
    let dir = mesh.folder("alice");
    let file = dir.join("login.json");
    let run = |args: &[&str]| -> CommandOutput {
        let mut command = host.mesh("mesh");
        command.env("MESH_ADDR", servers.join(",")).env("MESH_LOGIN_FILE", &file).args(args);
        output(command, Duration::from_secs(60))
    };
    let token = dir.join("alice.token");
    let role =
        ["token", "create", "--role", "operator", "--service", "orders", "--out", path(&token)];
    mesh.cli(&role).good();
    run(&["login", "--token-file", path(&token), "--name", "alice", "--ttl", "30m"]).good();
    std::fs::remove_file(&token).unwrap();
    run(&["get"]).good();
    run(&["tokens"]).bad(1, "forbidden");
    let listed = mesh.cli(&["logins"]).good().stdout;
    assert!(listed.contains("alice") && listed.contains("operator of orders"), "{listed}");
    mesh.cli(&["revoke", "--operator", "alice", "--reason", "left"]).good();
    eventually("alice is rejected", Duration::from_secs(20), || {
        (run(&["get"]).code != Some(0)).then_some(())
    });
    run(&["logout"]).good();
    assert!(!file.exists());
}
