//! Tests a third-party WebSocket client and server, across hosts and on the same host.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use mesh_tests::cluster::{Mesh, path};
use mesh_tests::net::{Host, Net};
use mesh_tests::process::{CommandOutput, Process, output};
use mesh_tests::{Needs, eventually, has, python, within};

use crate::acquire_slot;

/// The port to orders on each client host. `BATCH_ORDERS` is the port of `batch`, which is denied.
const ORDERS: u16 = 9001;
const BATCH_ORDERS: u16 = 9101;
/// The listener that routes by Host.
const BY_HOST: u16 = 7380;
/// The backend's port.
const APP: u16 = 8081;
/// How long a connection stays idle, unless `MESH_TESTS_IDLE_SECONDS` overrides it.
const IDLE_SECONDS: u64 = 4;
/// The PyPI package to install.
const LIBRARY: &str = "websockets==15.0.1";

const FRONT: &str = r#"
[instance.web-1]
service = "web"
port = 8080
upstreams = [{ service = "orders", listen = "127.0.0.1:9001" }]
[instance.batch-1]
service = "batch"
port = 8090
upstreams = [{ service = "orders", listen = "127.0.0.1:9101" }]
[instance.job-1]
service = "job"
port = 8101
user = "root"
"#;

const BACK: &str = r#"
[instance.orders-1]
service = "orders"
port = 8081
[instance.shop-1]
service = "shop"
port = 8082
upstreams = [{ service = "orders", listen = "127.0.0.1:9001" }]
"#;

/// The request timeout is shorter than the time for which connections stay idle.
const POLICY: &str = r#"[service.orders]
protocol = "http"
timeout = "3s"

[[allow.orders]]
name = "callers"
from = ["web", "job", "shop"]
"#;

/// The test programs and a virtual environment with `LIBRARY`.
struct Python {
    venv: PathBuf,
    folder: PathBuf,
}

impl Python {
    /// Writes the programs into `folder`. Returns `None` if the library cannot be installed.
    fn new(folder: PathBuf) -> Option<Self> {
        let venv = python::venv(Path::new(env!("CARGO_TARGET_TMPDIR")), LIBRARY)?;
        fs::write(folder.join("server.py"), include_str!("websocket/server.py")).unwrap();
        fs::write(folder.join("client.py"), include_str!("websocket/client.py")).unwrap();
        Some(Self { venv, folder })
    }

    /// Returns the command that runs one of the programs on `host`.
    fn command(&self, host: &Host, program: &str, what: &str, port: u16) -> Command {
        let mut command = host.command(path(&self.venv.join("bin/python")));
        command.arg(self.folder.join(program)).arg(what).arg(port.to_string());
        command.arg(idle_seconds().to_string());
        command
    }

    /// Runs the client scenario `what` through `port` of `host`.
    fn client(&self, host: &Host, what: &str, port: u16) -> CommandOutput {
        let idle = if what == "all" { idle_seconds() } else { 0 };
        output(self.command(host, "client.py", what, port), Duration::from_secs(120 + idle))
    }
}

#[test]
fn third_party_websockets_work_on_every_path() {
    let _turn = acquire_slot();
    let needs = ["ip", "nsenter", "curl", "python3"].map(Needs::Program);
    if !has(&[&[Needs::Root][..], &needs].concat()) {
        return;
    }
    let mut mesh = Mesh::new(Net::new(&["ctl-1", "front", "back"]));
    let Some(python) = Python::new(mesh.folder("python")) else { return };
    mesh.add_server("ctl-1");
    mesh.add_agent("back", "orders,shop", BACK);
    mesh.add_agent("front", "web,batch,job", FRONT);
    mesh.apply("mesh.toml", POLICY);
    mesh.wait_synced();
    let (front, back) = (mesh.net.host("front").clone(), mesh.net.host("back").clone());
    let server = python.command(&back, "server.py", "listen", APP);
    let _server = Process::start(server, &mesh.folder("python").join("server.log"));
    let callers = [(&front, ORDERS, "web"), (&front, BY_HOST, "job"), (&back, ORDERS, "shop")];
    for (host, port, name) in callers {
        wait_for_identity(name, || python.client(host, "caller", port));
    }
    check_many_idle_connections(&mesh, &python, &front);
    for (host, port, name) in callers {
        let ran = python.client(host, "all", port).good();
        println!("measured: from {name}: {}", ran.stdout.trim().replace('\n', ", "));
    }
    python.client(&front, "denied", BATCH_ORDERS).good();
    check_denied_connection_is_closed(&mesh, &python, &front);
}

/// Retries `ask` until the WebSocket server identifies the caller as `name`.
fn wait_for_identity(name: &str, ask: impl Fn() -> CommandOutput) {
    let mut last = None;
    let had = within(Duration::from_secs(30), || {
        let ran = last.insert(ask());
        ran.stdout.trim().ends_with(&format!("/svc/{name}")).then_some(())
    });
    assert!(had.is_some(), "{name} has no WebSocket: {last:?}");
}

/// Measures the memory of many idle WebSockets, and checks that none stays open after the client is
/// killed.
fn check_many_idle_connections(mesh: &Mesh, python: &Python, front: &Host) {
    let agents = ["front", "back"].map(|host| mesh.agent(host).process.as_ref().unwrap().pid());
    let before = agents.map(resident_kib);
    let client = python.command(front, "client.py", "many", ORDERS);
    let mut client = Process::start(client, &mesh.folder("python").join("many.log"));
    eventually("they are open", Duration::from_secs(60), || {
        client.output().contains("connected").then_some(())
    });
    let [callers, callees] = open_connections(mesh);
    assert!(callers == callees && callers > 100, "{callers} and {callees} are open");
    let after = agents.map(resident_kib);
    let each = |at: usize| (after[at] - before[at]) as f64 / callers as f64;
    println!(
        "measured: each of {callers} idle connections takes {:.1} KiB at the caller's agent, {:.1} at the callee's",
        each(0),
        each(1)
    );
    client.kill();
    eventually("none is open", Duration::from_secs(20), || {
        (open_connections(mesh) == [0, 0]).then_some(())
    });
}

/// Returns the number of open WebSockets of `web` at the client-side and the server-side agent.
fn open_connections(mesh: &Mesh) -> [i64; 2] {
    [("front", "outbound"), ("back", "inbound")].map(|(host, side)| {
        let text = mesh.agent(host).admin("/metrics");
        let parts = ["mesh_connections_open{", &format!("side=\"{side}\""), "src=\"web\""];
        let line = text.lines().find(|line| parts.iter().all(|part| line.contains(part)));
        line.map_or(0, |line| line.rsplit(' ').next().unwrap().parse().unwrap())
    })
}

fn idle_seconds() -> u64 {
    let given = std::env::var("MESH_TESTS_IDLE_SECONDS").ok();
    given.map_or(IDLE_SECONDS, |text| text.parse().expect("MESH_TESTS_IDLE_SECONDS"))
}

pub(crate) fn resident_kib(pid: i32) -> i64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

/// Checks that an open WebSocket is counted, and is closed when its rule is removed.
fn check_denied_connection_is_closed(mesh: &Mesh, python: &Python, front: &Host) {
    let client = python.command(front, "client.py", "kept", ORDERS);
    let mut client = Process::start(client, &mesh.folder("python").join("kept.log"));
    eventually("it is open", Duration::from_secs(20), || {
        client.output().contains("connected").then_some(())
    });
    assert_eq!(open_connections(mesh), [1, 1]);
    mesh.apply("mesh.toml", &POLICY.replace("\"web\", ", ""));
    eventually("the connection is closed", Duration::from_secs(10), || {
        client.output().contains("ended None").then_some(())
    });
    assert_eq!(client.wait(Duration::from_secs(10)), Some(0), "{}", client.output());
    python.client(front, "denied", ORDERS).good();
}
