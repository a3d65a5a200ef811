//! Tests the panels for alerts, circuits and gRPC. Producing their series makes requests fail, so
//! this runs once alerts are already firing.

use std::fs;

use mesh_tests::backends::local;
use mesh_tests::eventually;
use mesh_tests::faulty_apps::{App, AppBehavior};
use mesh_tests::http::Connection;

use super::{MORE_FILES, MonitoredMesh, POLICY, SOON};

const GRPC: &str = "[[service.orders.route]]\nrespond = { grpc = 14 }\n";
const CIRCUIT: &str = "[service.orders.circuit]\nopen_at = \"50%\"\nopen_calls = 5\n";

/// Returns whether `query` needs a series that this module produces.
pub(super) fn is_needed_by(query: &str) -> bool {
    let of_failures = [
        "mesh_grpc_answers_total",
        "mesh_circuit_open",
        "meshd_incidents",
        "mesh_exchange_outcomes_total",
        "ALERTS",
    ];
    of_failures.iter().any(|name| query.contains(name))
}

/// Makes `orders`, whose instance was killed, fail a gRPC call and then the load until its circuit
/// opens, and checks the panels.
pub(super) fn check_failure_panels(world: &MonitoredMesh) {
    let mesh = &world.mesh;
    let _failing = App::start(mesh.net.host("back"), 8089, AppBehavior::Answer(503));
    for (host, file) in MORE_FILES {
        fs::write(mesh.agent(host).dir.join("services.d/more.toml"), file).unwrap();
    }
    mesh.apply("mesh.toml", &(POLICY.replace("\"http\"", "\"grpc\"") + GRPC));
    eventually("a gRPC response is counted", SOON, || {
        let fields = [("content-type", "application/grpc")];
        let call = || Connection::open(local(9001), "orders")?.send("POST", "/a.B/C", &fields, "");
        mesh.net.host("front").run(call).ok()?;
        world.run_query("mesh_grpc_answers_total").pop()
    });
    mesh.apply("mesh.toml", &format!("{POLICY}{CIRCUIT}"));
    eventually("the circuit opens", SOON, || world.run_query("mesh_circuit_open == 1").pop());
    world.panels_have_series(is_needed_by);
    world.restore_normal_traffic();
}
