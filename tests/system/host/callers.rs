//! Tests callers that are not one process with one port: a job without a port, a process that
//! provides two services, and a container in another network namespace.

use std::fs;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use mesh_tests::cluster::Mesh;
use mesh_tests::net::Host;
use mesh_tests::{Needs, eventually, has, http, process};

use crate::acquire_slot;
use crate::world::{local, nginx};

/// The host `app` is 10.88.0.2, and `container` is 10.88.0.3. Their link stands in for the bridge.
const SERVICES: &str = r#"
[instance.orders]
service = "orders"
port = 8081

[instance.job]
service = "job"
upstreams = [{ service = "orders", listen = "127.0.0.1:9001" }]

[instance.mq]
service = "mq"
port = 5672
user = 0
upstreams = [{ service = "orders", listen = "127.0.0.1:9002" }]

[instance.mq-admin]
service = "mq-admin"
port = 15672
user = 0
calls_as = "mq"

[instance.shop]
service = "shop"
bridge = { interface = "eth0", source = "10.88.0.2/31" }
upstreams = [{ service = "orders", listen = "10.88.0.2:9003" }]
"#;

const POLICY: &str = r#"
[service.orders]
protocol = "http"

[[allow.orders]]
name = "callers"
from = ["job", "mq", "shop"]
"#;

#[test]
fn jobs_shared_processes_and_containers_call_with_their_identity() {
    let _turn = acquire_slot();
    if !has(&[Needs::Root]) || !has(&["ip", "nsenter", "curl", "nginx"].map(Needs::Program)) {
        return;
    }
    let mut mesh = Mesh::with_hosts(&["app", "container"]);
    let [other, app, container] =
        ["ctl-1", "app", "container"].map(|name| mesh.net.host(name).clone());
    let _orders = nginx(&mesh, &app, "orders", 8081);
    mesh.add_agent("app", "orders,job,mq,mq-admin,shop", SERVICES);
    mesh.apply("mesh.toml", POLICY);
    let on_bridge = SocketAddr::new(app.ip, 9003);
    wait_for_call(&app, local(9001), "job");
    wait_for_call(&app, local(9002), "mq");
    wait_for_call(&container, on_bridge, "shop");

    let job = mesh.json(&["service", "show", "job"]);
    assert_eq!(job["endpoints"], serde_json::json!([]), "{job}");
    mesh.wait_synced();

    for (why, host) in [("outside the source network", &other), ("the host itself", &app)] {
        let response = host.run(|| http::get(on_bridge, "orders", "/")).unwrap();
        assert_eq!(response.status, 403, "{why}: {response:?}");
        assert_eq!(response.headers["mesh-error"], "port_of_other", "{why}");
    }

    // The source address still matches, but the connection now arrives on another interface.
    let mut add_bridge = app.command("ip");
    add_bridge.args(["link", "add", "br-shop", "type", "bridge"]);
    let (code, output) = process::run(add_bridge, Duration::from_secs(10));
    assert_eq!(code, Some(0), "{output}");
    let file = mesh.agent("app").dir.join("services.d/host.toml");
    fs::write(file, SERVICES.replace("eth0", "br-shop")).unwrap();
    eventually("the port is closed on eth0", Duration::from_secs(30), || {
        let error = container.run(|| http::get(on_bridge, "orders", "/")).err()?;
        (error.kind() == ErrorKind::ConnectionRefused).then_some(())
    });
}

/// Waits until a call from `host` to `address` reaches the application as `service`.
fn wait_for_call(host: &Host, address: SocketAddr, service: &str) {
    let response =
        eventually(&format!("{service} reaches orders"), Duration::from_secs(30), || {
            host.run(|| http::get(address, "orders", "/")).ok().filter(|found| found.status == 200)
        });
    assert!(response.body.contains(&format!("/svc/{service}")), "{response:?}");
}
