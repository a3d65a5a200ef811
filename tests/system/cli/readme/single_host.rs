//! The life of a single host: `mesh setup`, test calls with `mesh service exec`, and `mesh node leave`.

use std::fs;
use std::time::Duration;

use mesh_tests::backends::nginx;
use mesh_tests::process::Process;
use mesh_tests::{eventually, has};

use super::{Lab, Machine, NEEDS, STEP_TIMEOUT, Units};

/// `stopped.service` has no cgroup, like any unit that is not running.
const SERVICES: &str = r#"
[instance.orders]
service = "orders"
port = 8081

[instance.web]
service = "web"
port = 8080
unit = "stopped.service"
upstreams = [{ service = "orders", listen = "127.0.0.1:9001" }]

[instance.batch]
service = "batch"
port = 8082
user = "nobody"
upstreams = [{ service = "orders", listen = "127.0.0.1:9002" }]
"#;
const POLICY: &str =
    "[service.orders]\nprotocol = \"http\"\n[[allow.orders]]\nfrom = [\"web\", \"batch\"]\n";
/// Hands its arguments to the test, which plays systemd, and waits until the test is done.
const SYSTEMCTL: &str = r#"#!/bin/sh
case "$1" in enable | disable) ;; stop) exit 0 ;; *) exit 1 ;; esac
echo "$*" >/run/systemctl.new && mv /run/systemctl.new /run/systemctl.args
while [ -e /run/systemctl.args ]; do sleep 0.05; done
"#;

#[test]
fn single_host_is_set_up_tested_and_removed() {
    if !has(NEEDS) {
        return;
    }
    let _turn = crate::acquire_slot();
    let Some(units) = Units::make("single") else { return };
    let stopped_unit = units.unit("stopped.service");
    let mut lab = Lab::new(units);
    let dir = lab.home.path().join("orders");
    fs::create_dir(&dir).unwrap();
    let host = lab.at_mut("web-1");
    let _orders = nginx(&host.host, &dir, "orders", 8081);
    host.write("bin/systemctl", SYSTEMCTL);
    host.shell("chmod +x bin/systemctl").good();

    let printed = run_with_systemd(host, "mesh setup");
    assert!(printed.contains("key-encryption key: /etc/mesh/kek"), "{printed}");
    host.write("/etc/mesh/services.d/all.toml", SERVICES);
    host.write("policy.toml", POLICY);
    host.shell("mesh apply policy.toml").good();

    commands_get_the_identity_of_their_service(host);
    assert!(!stopped_unit.exists(), "the temporary cgroup is removed");
    assert!(host.logs().contains("with mesh service exec"), "{}", host.logs());

    host.shell("mesh node leave </dev/null").bad(2, "--yes");
    let printed = run_with_systemd(host, "mesh node leave --yes --max-wait 5s");
    assert!(printed.contains("orders has no healthy instance on another host"), "{printed}");
    assert!(!host.shell("mesh node list").good().stdout.contains("web-1"));
    assert_eq!(fs::read_dir(host.path("/var/lib/mesh-agent")).unwrap().count(), 0);
}

fn commands_get_the_identity_of_their_service(host: &Machine) {
    for (service, port, status) in [("web", 9001, 200), ("batch", 9002, 200), ("batch", 9001, 403)]
    {
        let call = format!("mesh service exec {service} -- curl -si 127.0.0.1:{port}/v2/x");
        host.until(&format!("{call} | grep '^HTTP/1.1 {status}'"), 0, STEP_TIMEOUT);
    }
    let strict_umask = "umask 077; mesh service exec web -- curl -si 127.0.0.1:9001/v2/x";
    host.until(&format!("{strict_umask} | grep '^HTTP/1.1 200'"), 0, STEP_TIMEOUT);
    let denied = host.shell("curl -s 127.0.0.1:9001/v2/x").good().stdout;
    assert!(denied.contains("mesh service exec web --"), "{denied}");
    assert_eq!(host.shell("mesh service exec batch -- id -un").good().stdout.trim(), "nobody");
    for (command, code) in [("sh -c 'exit 7'", 7), ("sh -c 'kill $$'", 143), ("/nowhere", 127)] {
        assert_eq!(
            host.shell(&format!("mesh service exec web -- {command}")).code,
            Some(code),
            "{command}"
        );
    }
    host.shell("mesh service exec db -- true").bad(1, "db is not a service of this host");
    host.shell("mesh service exec batch -- mesh service exec web -- true").bad(1, "only root");
}

/// Runs `line`, which must succeed, and carries out its `systemctl` commands. Returns its output.
fn run_with_systemd(host: &mut Machine, line: &str) -> String {
    let mut command = host.command("sh");
    command.args(["-c", &format!("PATH=/root/bin:$PATH exec {line}")]);
    let mut process = Process::start(command, &host.dir.join("command.log"));
    let request = host.path("/run/systemctl.args");
    eventually(line, 3 * STEP_TIMEOUT, || {
        if let Ok(args) = fs::read_to_string(&request) {
            host.systemctl(args.trim());
            fs::remove_file(&request).unwrap();
        }
        (!process.is_alive()).then_some(())
    });
    assert_eq!(process.wait(Duration::ZERO), Some(0), "{line}: {}", process.output());
    process.output()
}
