//! Operator mistakes are caught beforehand, or heal once they are corrected.

use std::fs;
use std::process::Command;
use std::time::Duration;

use mesh_tests::cluster::{Mesh, path};
use mesh_tests::process::{Process, output};
use mesh_tests::{Needs, eventually, has};

use crate::acquire_slot;

/// Far below the five minutes after which an agent compares its registrations unprompted.
const SOON: Duration = Duration::from_secs(30);

const ORDERS: &str =
    "[instance.orders-1]\nservice = \"orders\"\nport = 8081\nmeta = { version = \"2\" }\n";

const CANARY: &str = r#"[service.orders]
protocol = "http"
subset.v1.meta = { version = "1" }
subset.v2.meta = { version = "2" }
[[service.orders.route]]
to = [{ subset = "v1", weight = 90 }, { subset = "v2", weight = 10 }]
"#;

#[test]
fn mistakes_are_reported_and_heal() {
    let _turn = acquire_slot();
    if !has(&[Needs::Root]) || !has(&["ip", "nsenter", "curl"].map(Needs::Program)) {
        return;
    }
    let mut mesh = Mesh::with_hosts(&["db-1", "db-2"]);
    mesh.add_agent("db-1", "orders", ORDERS);
    wait_until_db_1_serves(&mesh);
    join_fails_with_the_cause(&mesh);
    last_instance_and_empty_subset_cause_warnings(&mesh);
    corrected_node_policy_heals(&mesh);
    original_recovers_from_its_clone(&mesh);
    removed_agent_says_so(&mesh);
}

fn wait_until_db_1_serves(mesh: &Mesh) {
    let address = format!("{}:7443", mesh.net.host("db-1").ip);
    eventually("orders is healthy on db-1", SOON, || {
        let shown = mesh.cli(&["service", "show", "orders", "-o", "json"]).stdout;
        let shown: serde_json::Value = serde_json::from_str(&shown).ok()?;
        let endpoint = &shown["endpoints"][0];
        (endpoint["state"] == "healthy" && endpoint["address"] == address.as_str()).then_some(())
    });
}

fn join_fails_with_the_cause(mesh: &Mesh) {
    let dir = mesh.folder("join");
    let (config, token_out) = (dir.join("agent.toml"), dir.join("join.token"));
    let join = |server: &str, token: &str, node: &str| {
        let mut command = mesh.net.host("db-2").mesh("mesh");
        command.args(["join", server, "--token", token, "--node", node]);
        command.args(["--config", path(&config), "--token-out", path(&token_out)]);
        output(command, SOON)
    };
    let server = mesh.net.host("ctl-1").ip.to_string();
    let own = mesh.token(&["--node", "DB-2.example.com", "--service", "orders"]);
    let any = mesh.token(&["--any-node", "--service", "orders"]);
    join(&format!("{server}:7301"), &own, "db-2").bad(1, "is not the API port");
    join(&server, &own, "db-3").bad(1, "the token is for node db-2");
    join(&server, &any, "db-1").bad(1, "choose a different name with --node");
    assert!(!config.exists() && !token_out.exists());
    let joined = join(&server, &own, "db-2").good();
    assert!(!joined.stderr.contains("warning"), "{joined:?}");
    assert!(fs::read_to_string(&config).unwrap().contains(&format!("{server}:7300")));
}

fn last_instance_and_empty_subset_cause_warnings(mesh: &Mesh) {
    let last = "service orders loses its last usable instance";
    let drained = mesh.cli(&["node", "drain", "DB-1", "--wait"]).bad(0, last);
    assert!(drained.stdout.contains("safe to stop"), "{drained:?}");
    mesh.cli(&["get", "node", "DB-1"]).good();
    mesh.cli(&["node", "undrain", "db-1"]).good();
    mesh.cli(&["wait"]).good();
    let agent = mesh.agent("db-1");
    agent.local_cli(None, &["service", "drain", "orders", "--yes"]).bad(0, last);
    agent.local_cli(None, &["service", "undrain", "orders"]).good();
    mesh.cli(&["wait"]).good();
    eventually("the apply warns", SOON, || {
        let applied = mesh.apply("orders.toml", CANARY).stdout;
        applied.contains("subset v1 of orders has no usable instance").then_some(())
    });
    mesh.apply("orders.toml", "[service.orders]\nprotocol = \"http\"\n");
    let restored = mesh.cli(&["rollback", "--yes"]).good();
    assert!(restored.stdout.contains("subset v1 of orders has no usable instance"), "{restored:?}");
}

fn corrected_node_policy_heals(mesh: &Mesh) {
    mesh.cli(&["node", "policy", "db-1", "--service", "mail"]).bad(0, "deregisters orders");
    let add = ["service", "add", "report", "--port", "8082"];
    mesh.agent("db-1").local_cli(None, &add).bad(1, "mesh node allow db-1 report");
    let allowed = mesh.cli(&["node", "allow", "db-1", "orders", "report"]).good();
    assert!(allowed.stdout.contains("may host mail, orders, report"), "{allowed:?}");
    wait_until_db_1_serves(mesh);
    mesh.agent("db-1").local_cli(None, &add).good();
}

fn original_recovers_from_its_clone(mesh: &Mesh) {
    let (original, clone) = (&mesh.agent("db-1").dir, mesh.folder("clone"));
    let mut copy = Command::new("cp");
    copy.arg("-a").args([original.join("data"), original.join("services.d")]).arg(&clone);
    output(copy, SOON).good();
    let (from, to) = (mesh.net.host("db-1").ip, mesh.net.host("db-2").ip);
    let config = fs::read_to_string(original.join("agent.toml")).unwrap();
    let config = config.replace(path(original), path(&clone));
    let config = config.replace(&format!("address = \"{from}\""), &format!("address = \"{to}\""));
    fs::write(clone.join("agent.toml"), config).unwrap();
    let mut command = mesh.net.host("db-2").mesh("mesh-agent");
    command.arg("--config").arg(clone.join("agent.toml"));
    let mut process = Process::start(command, &clone.join("log"));
    // The report takes 8 s, in which agents that take turns would each write several times.
    eventually("the servers report the clone", SOON, || {
        mesh.cli(&["status"]).stdout.contains("two agents are running").then_some(())
    });
    let takeovers = |log: std::path::PathBuf| {
        let log = fs::read_to_string(log).unwrap();
        log.matches("the servers have another address for this node").count()
    };
    let takeovers = takeovers(original.join("log")) + takeovers(clone.join("log"));
    assert!(takeovers <= 2, "the agents took the address from each other {takeovers} times");
    process.stop(SOON);
    wait_until_db_1_serves(mesh);
}

fn removed_agent_says_so(mesh: &Mesh) {
    mesh.cli(&["node", "remove", "db-1"]).bad(0, "until it rejoins");
    eventually("the agent reports its removal", SOON, || {
        mesh.agent("db-1").admin("/status").contains("this node was removed").then_some(())
    });
}
