//! Tests gRPC with the official library.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use mesh_tests::cluster::path;
use mesh_tests::net::Host;
use mesh_tests::process::{CommandOutput, Process, output};
use mesh_tests::{Needs, has, python};

use super::{APP, BATCH, CALLED, Pair, retry_until_success};
use crate::acquire_slot;

/// The PyPI package to install.
pub(crate) const LIBRARY: &str = "grpcio==1.71.0";

const DENIED: &str = r#"
[[deny.app]]
name = "no-secrets"
from = ["*"]
http = [{ path = "/tests.App/secret" }]
"#;

/// A client service on the application's own host. `BY_USER` is one that is identified by its user.
const BESIDE: &str = r#"
[instance.shop-1]
service = "shop"
port = 8085
upstreams = [{ service = "app", listen = "127.0.0.1:9001" }]
"#;
const BY_USER: &str = r#"
[instance.job-1]
service = "job"
port = 8101
user = "root"
"#;
/// The listener that routes by Host.
const BY_HOST: u16 = 7380;

/// Writes the Python client and server into `folder`.
pub(crate) fn write_programs(folder: &Path) {
    fs::write(folder.join("server.py"), include_str!("grpc_server.py")).unwrap();
    fs::write(folder.join("client.py"), include_str!("grpc_client.py")).unwrap();
}

/// Starts the application on `port` of `host`, using a virtual environment with `LIBRARY`.
pub(crate) fn server(venv: &Path, folder: &Path, host: &Host, port: u16) -> Process {
    let mut command = host.command(path(&venv.join("bin/python")));
    command.arg(folder.join("server.py")).arg(port.to_string());
    Process::start(command, &folder.join("server.log"))
}

/// Returns the client command that runs the scenario `what` through `port` of `host`.
pub(crate) fn client(venv: &Path, folder: &Path, host: &Host, what: &str, port: u16) -> Command {
    let mut command = host.command(path(&venv.join("bin/python")));
    command.arg(folder.join("client.py")).arg(what).arg(port.to_string());
    command
}

#[test]
fn official_grpc_client_and_server_work() {
    let _turn = acquire_slot();
    let needs = ["ip", "nsenter", "curl", "python3"].map(Needs::Program);
    if !has(&[&[Needs::Root][..], &needs].concat()) {
        return;
    }
    let root = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let Some(venv) = python::venv(root, LIBRARY) else { return };
    let pair = Pair::start("grpc", DENIED);
    let folder = pair.mesh.folder("python");
    write_programs(&folder);
    let server = server(&venv, &folder, &pair.back, APP);
    let run = |host: &Host, what: &str, port: u16, more: &[&str]| -> CommandOutput {
        let mut command = client(&venv, &folder, host, what, port);
        command.args(more);
        output(command, Duration::from_secs(120))
    };
    let ran = retry_until_success("gRPC", || run(&pair.front, "caller", CALLED, &[]));
    assert!(ran.stdout.trim().ends_with("/svc/web"), "{ran:?}");
    let ran = run(&pair.front, "all", CALLED, &[]).good();
    println!("measured: gRPC, {}", ran.stdout.trim().replace('\n', ", "));
    let by_rule = run(&pair.front, "denied_method", CALLED, &[]).good();
    assert!(by_rule.stdout.contains("deny.app/no-secrets"), "{by_rule:?}");
    let by_none = run(&pair.front, "denied", BATCH, &[]).good();
    assert!(by_none.stdout.contains("denied by default"), "{by_none:?}");
    println!("measured: {}; {}", by_rule.stdout.trim(), by_none.stdout.trim());
    // Also test routing by `:authority`, and a client on the application's own host.
    let files = [("front", BY_USER), ("back", BESIDE)];
    for (host, file) in files {
        fs::write(pair.mesh.folder(host).join("services.d/more.toml"), file).unwrap();
    }
    let ways = [(&pair.front, "job", BY_HOST, &["app"][..]), (&pair.back, "shop", CALLED, &[])];
    for (host, who, port, more) in ways {
        let ran = retry_until_success(who, || run(host, "caller", port, more));
        assert!(ran.stdout.trim().ends_with(&format!("/svc/{who}")), "{ran:?}");
        let ran = run(host, "all", port, more).good();
        println!("measured: gRPC from {who}, {}", ran.stdout.trim().replace('\n', ", "));
        let denied = run(host, "denied_method", port, more).good();
        assert!(denied.stdout.contains("deny.app/no-secrets"), "{who}: {denied:?}");
    }
    let said = server.output();
    assert!(said.is_empty(), "the application logged errors: {said}");
}
