//! Tests that the agent detects an application port that other hosts can reach directly, bypassing
//! the mesh, and that the status reports it until it is fixed.

use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use mesh_tests::cluster::Mesh;
use mesh_tests::net::Host;
use mesh_tests::{Needs, eventually, has};

use crate::acquire_slot;

const ORDERS: &str = "[instance.orders-1]\nservice = \"orders\"\nport = 8081\n";

#[test]
fn exposed_port_is_reported_until_closed() {
    let _turn = acquire_slot();
    if !has(&[Needs::Root]) || !has(&["ip", "nsenter", "curl"].map(Needs::Program)) {
        return;
    }
    let mut mesh = Mesh::with_hosts(&["back"]);
    let (other, back) = (mesh.net.host("ctl-1").clone(), mesh.net.host("back").clone());
    let around = SocketAddr::new(back.ip, 8081);
    let open = listen(&back, "0.0.0.0:8081");
    mesh.add_agent("back", "orders,cache", ORDERS);
    assert!(reaches(&other, around), "the test's own port is not exposed");
    wait_for_status_problem(
        &mesh,
        &format!("back: orders-1 of service orders is reachable at {around} "),
    );

    drop(open);
    let closed = listen(&back, "127.0.0.1:8081");
    assert!(!reaches(&other, around), "the port is still exposed");
    mesh.wait_synced();
    let status = mesh.cli(&["status"]).good().stdout;
    assert!(!status.contains(":8081"), "{status}");
    drop(closed);

    declared_on_the_hosts_address(&mesh, &back);
}

/// An instance that declares a non-loopback address of the host cannot be protected, whether or not
/// it is running.
fn declared_on_the_hosts_address(mesh: &Mesh, back: &Host) {
    let file = mesh.agent("back").dir.join("services.d/cache.toml");
    let address = SocketAddr::new(back.ip, 6379);
    let text = format!(
        "[instance.cache-1]\nservice = \"cache\"\nport = 6379\naddress = \"{}\"\n",
        back.ip
    );
    fs::write(&file, &text).unwrap();
    wait_for_status_problem(
        mesh,
        &format!("back: cache-1 of service cache is reachable at {address} "),
    );
    fs::write(&file, text.replace(&back.ip.to_string(), "127.0.0.1")).unwrap();
    mesh.wait_synced();
}

/// Waits until `mesh status` exits with 1 and prints `text`.
fn wait_for_status_problem(mesh: &Mesh, text: &str) {
    eventually(&format!("the status says {text:?}"), Duration::from_secs(15), || {
        let ran = mesh.cli(&["status"]);
        (ran.code == Some(1) && ran.stdout.contains(text)).then_some(())
    });
}

fn listen(host: &Host, address: &str) -> TcpListener {
    host.run(|| TcpListener::bind(address)).unwrap()
}

fn reaches(host: &Host, address: SocketAddr) -> bool {
    host.run(|| TcpStream::connect_timeout(&address, Duration::from_secs(2))).is_ok()
}
