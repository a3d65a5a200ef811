//! Tests invalid input: each case must get a clear error with a remedy, and change nothing.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use mesh_tests::cluster::Mesh;
use mesh_tests::net::Host;
use mesh_tests::process::output;
use mesh_tests::{Needs, has, within};

use crate::acquire_slot;

const NOBODY: u32 = 65_534;
const WEB: &str = "[instance.web-1]\nservice = \"web\"\nport = 8080\n";

#[test]
fn invalid_input_is_rejected_without_changes() {
    let _turn = acquire_slot();
    if !has(&[Needs::Root]) || !has(&["ip", "nsenter", "setpriv", "curl"].map(Needs::Program)) {
        return;
    }
    let mut mesh = Mesh::with_hosts(&["n1", "n2", "n3", "n4"]);
    api_validates_policy(&mesh);
    reused_token_is_rejected(&mut mesh);
    expired_or_wrong_token_is_rejected(&mut mesh);
    concurrent_token_use_admits_one_node(&mut mesh);
    agent_socket_rejects_other_users(&mesh);
    server_reports_port_in_use(&mut mesh);
    agent_reports_port_in_use(&mut mesh);
}

/// Returns the active policy version.
pub(crate) fn version(mesh: &Mesh) -> u64 {
    mesh.json(&["status"])["status"]["policy_version"].as_u64().unwrap()
}

/// Checks that the server validates policy itself, without relying on the CLI.
fn api_validates_policy(mesh: &Mesh) {
    let before = version(mesh);
    let bad = "[service.orders]\ntimeot = \"2s\"\n";
    let rows = [
        ("a policy that is wrong", apply_body("row.toml", bad), "400", "row.toml:2:1"),
        ("a file's name that is a path", apply_body("../row.toml", "[service.a]\n"), "400", ""),
        ("another shape", "{\"files\": 7}".to_owned(), "400", ""),
        ("no JSON", "{".to_owned(), "400", ""),
        ("deep JSON", "[".repeat(100_000), "400", ""),
        ("too much", apply_body("row.toml", &"#".repeat(12 << 20)), "4", ""),
    ];
    for (what, text, status, word) in rows {
        let (found, answer) = apply_by_api(mesh, &text);
        assert!(found.starts_with(status), "{what}: {found} {answer}");
        assert!(answer.contains(word), "{what}: {word:?} is not in {answer}");
    }
    assert_eq!(version(mesh), before, "policy changed");
}

/// Posts `text` directly to the apply API. Returns the response's status and body.
pub(crate) fn apply_by_api(mesh: &Mesh, text: &str) -> (String, String) {
    let (body, header) = (mesh.folder("api").join("body"), mesh.folder("api").join("header"));
    let token = fs::read_to_string(mesh.admin_token()).unwrap();
    fs::write(&header, format!("authorization: Bearer {}", token.trim())).unwrap();
    fs::write(&body, text).unwrap();
    let server = mesh.server("ctl-1");
    let mut curl = server.host.command("curl");
    // Use HTTP/1.1, because over HTTP/2 curl treats a response that arrives before the whole body
    // was sent as an error.
    curl.args(["-skS", "--http1.1", "-w", " %{http_code}", "--max-time", "10", "-X", "POST"]);
    curl.args(["--expect100-timeout", "10", "-H", "content-type: application/json"]);
    curl.args(["-H", &format!("@{}", header.display())]);
    curl.args(["--data-binary", &format!("@{}", body.display())]);
    curl.arg(format!("https://{}/v1/policy/apply", server.api()));
    let ran = output(curl, Duration::from_secs(20));
    let (answer, status) = ran.stdout.rsplit_once(' ').expect("a status");
    (status.to_owned(), format!("{answer}{}", ran.stderr))
}

/// Returns the request body that applies one file.
pub(crate) fn apply_body(name: &str, text: &str) -> String {
    serde_json::json!({
        "expected": null, "files": [[name, text]], "prune": false, "dry_run": false, "message": "",
    })
    .to_string()
}

/// Starts the agent on `host` and asserts that it fails with all of `said` in its log.
fn assert_agent_fails(mesh: &mut Mesh, host: &str, said: &[&str]) {
    let agent = mesh.agent_mut(host);
    let before = fs::read_to_string(agent.dir.join("log")).unwrap_or_default().len();
    agent.start();
    let process = agent.process.as_mut().unwrap();
    let code = process.wait(Duration::from_secs(15));
    let log = process.output().split_off(before);
    assert!(code.is_some_and(|code| code != 0), "{host} exited with {code:?}:\n{log}");
    for word in said {
        assert!(log.contains(word), "{host}: {word:?} is not in:\n{log}");
    }
    agent.process = None;
}

fn nodes(mesh: &Mesh) -> Vec<String> {
    let nodes = mesh.json(&["nodes"]);
    let names = nodes.as_array().unwrap().iter().map(|node| node["name"].as_str().unwrap());
    names.map(str::to_owned).collect()
}

fn reused_token_is_rejected(mesh: &mut Mesh) {
    let token = mesh.token(&["--any-node", "--service", "web"]);
    mesh.prepare_agent("n1", &token, WEB);
    mesh.prepare_agent("n2", &token, WEB);
    mesh.agent_mut("n1").start();
    mesh.wait_ready("n1");
    assert_agent_fails(mesh, "n2", &["the token was used at", "mesh token create"]);
    assert_eq!(nodes(mesh), ["n1"]);
}

fn expired_or_wrong_token_is_rejected(mesh: &mut Mesh) {
    let token = mesh.token(&["--node", "n2", "--service", "web", "--ttl", "1s"]);
    mesh.agent("n2").give_token(&token);
    std::thread::sleep(Duration::from_millis(1500));
    assert_agent_fails(mesh, "n2", &["the token expired at", "mesh token create"]);
    let other = mesh.token(&["--node", "other", "--service", "web"]);
    mesh.agent("n2").give_token(&other);
    assert_agent_fails(mesh, "n2", &["the token is for"]);
    mesh.agent("n2").give_token("mesh1.j.not-a-token");
    assert_agent_fails(mesh, "n2", &["token"]);
    assert_eq!(nodes(mesh), ["n1"]);
}

fn concurrent_token_use_admits_one_node(mesh: &mut Mesh) {
    let token = mesh.token(&["--any-node", "--service", "web"]);
    for host in ["n3", "n4"] {
        mesh.prepare_agent(host, &token, WEB);
    }
    for host in ["n3", "n4"] {
        mesh.agent_mut(host).start();
    }
    let ended = within(Duration::from_secs(20), || {
        ["n3", "n4"].into_iter().find(|host| {
            let process = mesh.agent_mut(host).process.as_mut();
            !process.is_some_and(|process| process.is_alive())
        })
    });
    let loser = ended.expect("one of two concurrent uses of a token is rejected");
    let winner = if loser == "n3" { "n4" } else { "n3" };
    let log = mesh.agent(loser).process.as_ref().unwrap().output();
    assert!(log.contains("the token was used at"), "{log}");
    mesh.wait_ready(winner);
    assert_eq!(nodes(mesh), ["n1", winner]);
    for host in ["n2", "n3", "n4"] {
        mesh.agent_mut(host).kill();
    }
}

fn agent_socket_rejects_other_users(mesh: &Mesh) {
    let agent = mesh.agent("n1");
    agent.local_cli(None, &["service", "list"]).good();
    agent.local_cli(Some(NOBODY), &["service", "list"]).bad(1, "run this as root or as a member");
    // Even if the file mode allows everyone, the agent checks the peer's credentials.
    let socket = agent.dir.join("agent.sock");
    fs::set_permissions(&socket, fs::Permissions::from_mode(0o666)).unwrap();
    let add = ["service", "add", "evil", "--port", "1"];
    agent.local_cli(Some(NOBODY), &add).bad(1, "expected root or a member of group mesh");
    fs::set_permissions(&socket, fs::Permissions::from_mode(0o660)).unwrap();
    let listed = agent.local_cli(None, &["service", "list"]).good().stdout;
    assert!(!listed.contains("evil"), "{listed}");
}

fn occupy_port(host: &Host, address: SocketAddr) -> TcpListener {
    host.run(|| TcpListener::bind(address)).unwrap()
}

fn server_reports_port_in_use(mesh: &mut Mesh) {
    let host = mesh.net.host("ctl-1").clone();
    for (port, key) in [(7300, "api"), (7301, "raft")] {
        mesh.server_mut("ctl-1").kill();
        let address = SocketAddr::from((host.ip, port));
        let listener = occupy_port(&host, address);
        let server = mesh.server_mut("ctl-1");
        server.start();
        let process = server.process.as_mut().unwrap();
        let code = process.wait(Duration::from_secs(15));
        let said = process.output();
        let last = said.lines().last().unwrap_or_default();
        assert_eq!(code, Some(1), "{said}");
        assert!(last.contains(&address.to_string()) && last.contains(key), "{last}");
        drop(listener);
    }
    mesh.start_server("ctl-1");
}

fn agent_reports_port_in_use(mesh: &mut Mesh) {
    let host = mesh.net.host("n1").clone();
    let ports = [
        ("[::]:7443", "change inbound in agent.toml"),
        ("127.0.0.1:7302", "change admin in agent.toml"),
        ("127.0.0.1:7380", "change http in agent.toml"),
        ("127.0.0.1:15001", "change intercept in agent.toml"),
    ];
    for (address, advice) in ports {
        mesh.agent_mut("n1").kill();
        let listener = occupy_port(&host, address.parse().unwrap());
        assert_agent_fails(mesh, "n1", &[address, advice]);
        drop(listener);
    }
    mesh.agent_mut("n1").start();
    mesh.wait_ready("n1");
}
